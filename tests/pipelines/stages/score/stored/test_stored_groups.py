"""Score groups that read stored columns: topics, learned scores and references."""

import json
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pytest
from PIL import Image

from nextscale.examples import fit_score
from nextscale.infra.errors import ConfigError
from nextscale.operators.operator import Operator
from nextscale.pipelines.sources.labels import save_labels
from nextscale.pipelines.stages import inputs
from nextscale.tools.commands.cli import main
from nextscale.tools.reports.report import write_report
from tests.pipelines.as_large import check_as_large
from tests.scenes import EMBEDDINGS, add_photos, add_shapes, curate_scenes, query


def group(*operators, **settings):
    return {"name": "meaning", "operators": list(operators), **settings}


@dataclass(frozen=True)
class Area(Operator):
    reads = ("width", "height", "caption")
    writes = pa.schema([("area", pa.int32())])
    version = 1

    def __call__(self, batch):
        return batch.append_column("area", pc.multiply(batch["width"], batch["height"]))


@pytest.mark.integration
@pytest.mark.usefixtures("curated_shapes")
def test_a_group_of_stored_columns_opens_no_file_and_follows_changes(monkeypatch):
    # The operator `Area` multiplies the stored columns `width` and `height`.
    area = group(
        f"{__name__}:Area", gate="key <> '003.png'", pool={"batch_rows": 7, "unit_rows": 16}
    )
    with monkeypatch.context() as patch:
        # Any attempt to read an image now raises a TypeError.
        patch.setattr(inputs, "read_media", None)
        recipe = curate_scenes(area)
    # The shapes have 128 x 128 pixels, and the gate excludes one of them.
    assert query(recipe, "SELECT area, count(*) FROM scores GROUP BY 1 ORDER BY 1") == [
        (128 * 128, 49),
        (None, 1),
    ]

    # The area of a changed image is computed again.
    Image.new("RGB", (100, 200), "red").save("images/007.png")
    curate_scenes(area)
    assert query(recipe, "SELECT area FROM scores WHERE key = '007.png'") == [(20_000,)]


@pytest.mark.integration
def test_topics_from_stored_embeddings_equal_those_from_images(photos, siglip2):
    Path("images").mkdir()
    for name in ("astronaut.png", "chelsea.png", "coffee.png", "rocket.jpg"):
        shutil.copy(photos / name, "images")
        Path("images", name).with_suffix(".txt").write_text("A photograph.")
    embedding = {"name": "a", "operators": ["image_embedding"]}
    encoder = {"model": siglip2, "batch_rows": 2}  # Four images need no padding.
    sql = "SELECT score_topic, topic_score, topic_food FROM scores_meaning ORDER BY sample_id"
    # Only the first recipe has an earlier group that stores the embeddings.
    stored_recipe = curate_scenes(encoder=encoder, scores=[embedding, group("topics")])
    rows_from_stored = query(stored_recipe, sql)
    direct_recipe = curate_scenes(encoder=encoder, scores=[group("topics")])
    assert stored_recipe.reads_stored(stored_recipe.scores[1])

    # The topics must be equal, while their scores may differ by rounding.
    for row, expected in zip(rows_from_stored, query(direct_recipe, sql), strict=True):
        assert row == pytest.approx(expected, abs=0.005)


@pytest.mark.nightly
@pytest.mark.usefixtures("curated_shapes")
def test_the_report_warns_about_what_the_rules_remove():
    add_shapes(range(50, 90))
    rules = [{"name": "colour", "keep": "NOT contains(caption, 'red')"}]
    decide = {"rules": rules, "balance": {"by": "right(key, 5)", "share": 0.8}}
    recipe = curate_scenes(decide=decide)
    # One of six colours is red, so 75 of 90 shapes pass. Balancing keeps 80% of them.
    assert query(recipe, "SELECT count(*) FROM decisions WHERE status = 'kept'") == [(60,)]
    page = " ".join(Path(write_report(recipe)).read_text().split())
    assert ": <b>red</b> (0 of 15 pass)." in page

    # The reports that large datasets get from a subset agree.
    check_as_large(recipe)


def fit(name, *options):
    """Run the example, which writes ``<name>.json``."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "argv", ["fit_score.py", "scenes.yaml", name, f"{name}.json", *options])
        fit_score.main()


@pytest.mark.integration
@pytest.mark.usefixtures("curated_shapes", "without_summaries")
def test_a_learned_score_follows_the_file_that_is_fitted_to_labels(capsys):
    add_shapes(range(50, 120))
    curate_scenes()
    labels = ("--labels", "CASE WHEN key < '080' THEN contains(caption, 'triangle') END")
    learned = group({"use": "learned", "name": "pointed", "weights": "pointed.json"})
    with pytest.raises(ConfigError, match="fit_score"):
        curate_scenes(learned)
    with pytest.raises(SystemExit, match="0 yes and 0 no"):
        fit("pointed")

    # The score learns from the first 80 shapes, and is checked on the other 40.
    fit("pointed", *labels)
    assert "not measured" in capsys.readouterr().out  # All are similar.
    recipe = curate_scenes(learned)
    accuracy_sql = "avg(((pointed >= 0.5) = contains(caption, 'triangle'))::INT)"
    assert query(recipe, f"SELECT {accuracy_sql} FROM scores WHERE key >= '080'")[0][0] >= 0.9

    # A person's label wins against the condition, but only a new file changes the scores.
    lowest_sql = "SELECT sample_id, pointed FROM scores WHERE key < '080' ORDER BY pointed LIMIT 1"
    [(id_, score)] = query(recipe, lowest_sql)
    score_sql = f"SELECT pointed FROM scores WHERE sample_id = '{id_}'"
    save_labels(recipe.storage, "scenes", "pointed", {id_: True})
    assert query(curate_scenes(learned), score_sql) == [(score,)]
    fit("pointed", *labels)
    assert query(curate_scenes(learned), score_sql)[0][0] > score

    Path("pointed.json").write_text(json.dumps({"weights": [1, 2], "bias": 0}))
    with pytest.raises(ConfigError, match="2 weights"):
        curate_scenes(learned)


def test_copies_do_not_raise_the_results_of_cross_validation():
    rng = np.random.default_rng(0)
    # Each of 60 random vectors has four noisy copies.
    vectors = np.repeat(rng.normal(size=(60, 200)), 4, axis=0) + 0.1 * rng.normal(size=(240, 200))
    vectors = (vectors / np.linalg.norm(vectors, axis=1, keepdims=True)).astype(np.float32)
    labels = np.repeat(np.arange(60) % 2 == 0, 4)  # These labels cannot be learned.

    # Grouped copies give an accuracy near chance. Ungrouped copies leak their labels.
    assert (fit_score.cross_validate(vectors, labels, 0.95) == labels).mean() < 0.7
    assert (fit_score.cross_validate(vectors, labels, 0.9999) == labels).mean() > 0.9


@pytest.mark.integration
def test_the_results_name_the_reference_image(photos):
    add_photos(photos)
    # The benchmark has an identical, a resized and a mirrored copy of three photos.
    Path("benchmark").mkdir()
    shutil.copy(photos / "astronaut.png", "benchmark/same.png")
    with Image.open(photos / "chelsea.png") as cat:
        cat.resize((300, 200)).save("benchmark/small.jpg")
    with Image.open(photos / "rocket.jpg") as rocket:
        rocket.transpose(Image.Transpose.FLIP_LEFT_RIGHT).save("benchmark/mirrored.png")
    reference = group({"use": "reference_images", "paths": ["benchmark"]})
    decide = {"rules": [{"name": "benchmark", "keep": "reference IS NULL"}]}
    recipe = curate_scenes(reference, decide=decide)

    # `reference_by` is the method that has found each copy.
    sql = "SELECT key, reference, reference_by FROM results"
    assert query(recipe, f"{sql} WHERE reason = 'benchmark' ORDER BY 1") == [
        ("astronaut.png", "same.png", "file"),
        ("chelsea.png", "small.jpg", "hash"),
        ("rocket.jpg", "mirrored.png", "embedding"),
    ]

    # A reference file that is not an image stops the run.
    Path("benchmark/same.png").write_text("no image")
    with pytest.raises(ConfigError, match=r"reference same\.png: "):
        curate_scenes(reference)


LEARNED = {"use": "learned", "name": "x", "weights": "x.json"}


@pytest.mark.parametrize(
    ("scores", "message"),
    [
        ([EMBEDDINGS, group(LEARNED | {"weights": None})], "add `weights: x.json`"),
        ([EMBEDDINGS, group(LEARNED)], "cannot read .*x.json.*fit_score.py RECIPE x "),
        ([EMBEDDINGS, group("clarity", LEARNED)], "either media or the columns of earlier"),
        ([group(LEARNED)], "reads `embedding`, which no earlier operator writes"),
        ([EMBEDDINGS, group(LEARNED | {"labels": "width > 1"})], "labels"),
        ([EMBEDDINGS, group({"use": "reference_images", "paths": ["none"]})], "does not exist"),
    ],
)
def test_invalid_score_groups_are_reported(scores, message):
    add_shapes(range(2))
    with pytest.raises(ConfigError, match=message):
        curate_scenes(scores=scores)


@pytest.mark.integration
def test_forget_removes_a_sample_that_is_also_a_reference():
    add_shapes(range(8))
    for folder, name in ("blocked", "003"), ("benchmark", "005"):
        Path(folder).mkdir()
        shutil.copy(f"images/{name}.png", folder)
    references = {"use": "reference_images", "paths": ["blocked", "benchmark"], "by": ["file"]}
    recipe = curate_scenes(group(references))
    sql = "SELECT reference FROM scores WHERE reference > '' ORDER BY key"
    assert query(recipe, sql) == [("blocked/003.png",), ("benchmark/005.png",)]

    Path("images/003.txt").write_text("annabelle")
    curate_scenes(group(references))
    assert main(["forget", "scenes.yaml", "--where", "caption = 'annabelle'", "--verify"]) == 0
    curate_scenes(group(references))
    assert query(recipe, sql) == [("benchmark/005.png",)]


@pytest.mark.integration
@pytest.mark.usefixtures("curated_shapes")
def test_forget_uses_the_scores_of_its_own_dataset():
    # Both datasets have a score `bad`, which each learns for its own colour.
    for colour in "red", "blue":
        curate_scenes()
        fit(colour, "--labels", f"contains(caption, '{colour} ')")
        learned = {"use": "learned", "name": "bad", "weights": f"{colour}.json"}
        recipe = curate_scenes(group(learned), dataset=colour)
        shutil.copy("scenes.yaml", f"{colour}.yaml")
    sql = "SELECT count(*) FROM samples WHERE contains(caption, '{} ')"
    blue_count = query(recipe, sql.format("blue"))

    # A takedown with the recipe of red removes all red shapes, and no blue shape.
    assert main(["forget", "red.yaml", "--where", "bad > 0.5", "--verify"]) == 0
    assert (query(recipe, sql.format("red")), query(recipe, sql.format("blue"))) == (
        [(0,)],
        blue_count,
    )
