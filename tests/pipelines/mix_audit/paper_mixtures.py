"""Pack the images of the paper's six mixtures, from a source whose topics differ in all scores."""

import io
import json
import math
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import yaml
from PIL import Image

from nextscale.operators.operator import Operator
from nextscale.pipelines.recipes.built_in import recipe_path
from tests.pipelines.mix_audit.project import DOCUMENTS, PAPER, TOKENIZER, caption_settings
from tests.pipelines.projects import command, save_recipe

STAGES = ("alignment", "pretrain_256", "pretrain_512", "pretrain_1024", "ct", "sft")
SHRINK = 4  # All levels are divided by this number.
# The number of images at each level, and their mean aesthetic score. Landscapes are large and fine.
TOPICS = {
    "people": ({64: 200, 128: 60, 256: 20}, 4.5),
    "landscapes": ({64: 0, 128: 10, 256: 60}, 6.0),
    "food": ({64: 10, 128: 10, 256: 20}, 5.0),
    "plants": ({64: 10, 128: 10, 256: 20}, 5.5),
    "cars": ({64: 20, 128: 10, 256: 20}, 5.0),
}


@dataclass(frozen=True)
class GivenScores(Operator):
    """Stands for the encoder's operators, and copies their scores from the metadata."""

    version = 1
    reads = ("metadata", "error")
    writes = pa.schema([("topic", pa.string()), ("aesthetic", pa.float64())])

    def __call__(self, batch: pa.Table) -> pa.Table:
        fields = [json.loads(text) for text in batch["metadata"].to_pylist()]
        for field in self.writes:
            values = pa.array([row[f"given_{field.name}"] for row in fields], field.type)
            batch = batch.append_column(field, values)
        return batch


def write_photos(url: str) -> pd.DataFrame:
    """Write the source and the recipe `photos`, and return each image's topic, side and score."""
    rng = np.random.default_rng(0)
    rows = []
    for topic, (counts, mean) in TOPICS.items():
        for side in rng.permutation(list(Counter(counts).elements())).tolist():
            file = io.BytesIO()
            image = Image.fromarray(rng.integers(0, 255, (4, 4, 3), np.uint8))
            image.resize((side, side), Image.Resampling.NEAREST).save(file, "PNG")
            caption = f"source a, topic {topic}, and the number {len(rows)}."
            scores = {"given_topic": topic, "given_aesthetic": rng.normal(mean, 0.3), "side": side}
            rows.append({"image": file.getvalue(), "caption": caption} | scores)
    Path("photos").mkdir()
    pq.write_table(pa.Table.from_pylist(rows), "photos/0.parquet")
    save_recipe(
        "photos",
        "parquet",
        scores=[{"name": "models", "operators": [{"use": f"{__name__}:GivenScores"}]}],
        decide={"balance": PAPER["decide"]["balance"]},
        captions={"operator": caption_settings(url, 1)},
        documents=DOCUMENTS | {"level": PAPER["documents"]["level"] // SHRINK},
        tokenizer=TOKENIZER,
        tokenize=PAPER["tokenize"],
    )
    return pd.DataFrame(rows).rename(columns=lambda name: name.removeprefix("given_"))


def pack_mixtures() -> Iterator[tuple[str, dict]]:
    """Pack each mixture's component of `photos`, and yield the name of its packs with it."""
    for stage in STAGES:
        mixture = yaml.safe_load(Path(recipe_path(f"mixture_{stage}")).read_text())
        [component] = [item for item in mixture["components"] if item["recipe"] == "photos.yaml"]
        component["level"] //= SHRINK
        # The budget of the alignment takes about half of the documents. The others take all.
        budget = 5_000 if stage == "alignment" else None
        mixture |= {"workspace": "workspace", "components": [component], "num_tokens": budget}
        mixture |= {"tokenizer": None, "later_recipes": [], "packing": {"tokens_per_pack": 1024}}
        Path("mixture.yaml").write_text(json.dumps(mixture))
        command("pack", "mixture.yaml")
        yield mixture["name"], component


def expect_topics(photos: pd.DataFrame, component: dict) -> dict[str, int]:
    """Return the documents of each topic, without any code of the product.

    In this source, the default's third condition always gives the cap of the smallest topic.
    """
    usable = photos[photos["side"] >= component["level"]]
    counts = usable["topic"].value_counts()
    return dict.fromkeys(TOPICS, math.ceil(component.get("top", 1) * counts.min()))
