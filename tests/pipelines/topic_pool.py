"""The source `pool` in the current folder, whose tiny images have a `subject` and a `beauty`."""

import io
import json
from collections import Counter
from collections.abc import Collection
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from PIL import Image

import nextscale
from nextscale.infra.schema import doc_id
from tests.pipelines.mix_audit.project import TOKENIZER
from tests.pipelines.projects import save_recipe, select

BALANCE = {"by": "metadata ->> 'subject'"}
BEAUTY = "(metadata ->> 'beauty')::FLOAT"


def add_images(
    name: str, counts: dict[str, int], side=64, caption="A field of colours.", beauty=5.0
) -> None:
    """Write a table with images of each subject, whose keys are such as `<name> people 3`."""
    rows = []
    for subject, count in counts.items():
        for number in range(count):
            key = f"{name} {subject} {number}"
            rng = np.random.default_rng(int.from_bytes(key.encode()))
            file = io.BytesIO()
            image = Image.fromarray(rng.integers(60, 225, (6, 6, 3), np.uint8))
            image.resize((side, side)).save(file, "PNG", compress_level=0)
            fields = {"subject": subject, "beauty": beauty + number / 1000}
            rows.append({"id": key, "image": file.getvalue(), "caption": caption} | fields)
    Path("pool").mkdir(exist_ok=True)
    pq.write_table(pa.Table.from_pylist(rows), f"pool/{name}.parquet")


def relabel(name: str, keys: Collection[str], **fields) -> None:
    """Change the fields of some rows in a table."""
    table = pq.read_table(f"pool/{name}.parquet")
    rows = [row | fields if row["id"] in keys else row for row in table.to_pylist()]
    pq.write_table(pa.Table.from_pylist(rows, table.schema), f"pool/{name}.parquet")


def write_recipe(balance=BALANCE, rules=(), **sections) -> str:
    sections |= {"decide": {"balance": balance, "rules": rules}, "tokenize": {}, "pack": {}}
    return save_recipe("pool", "parquet", {"key_column": "id"}, tokenizer=TOKENIZER, **sections)


def write_mixture(name: str, **settings) -> str:
    """Write a mixture of the pool alone, with these settings of its component."""
    component = {"name": "images", "recipe": "pool.yaml", "share": 1} | settings
    mixture = {"kind": "mixture", "name": name, "workspace": "workspace", "components": [component]}
    Path(f"{name}.yaml").write_text(json.dumps(mixture))
    return f"{name}.yaml"


def packed_keys(name: str) -> list[str]:
    """Return the key of each document in the shards of some packs."""
    samples = select("SELECT sample_id, key FROM samples")
    keys = {doc_id("pool", "t2i", [sample_id]): key for sample_id, key in samples}
    packs = nextscale.open_packs(f"workspace/packs/{name}")
    return [keys[record.doc_id] for number in range(len(packs)) for record in packs[number].records]


def count_subjects(keys: Collection[str]) -> Counter[str]:
    return Counter(key.split()[1] for key in keys)
