"""Score groups that read stored columns: topics, learned scores and references."""

import logging
import re
import shutil
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pytest
from PIL import Image

from nextscale.infra.errors import ConfigError
from nextscale.operators.operator import Operator
from nextscale.pipelines.sources.labels import save_labels
from nextscale.pipelines.stages import inputs
from nextscale.pipelines.stages.score.fitted.fit_filter import cross_validate, group_copies
from nextscale.pipelines.tools.commands.cli import main
from nextscale.pipelines.tools.reports.report import write_report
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


@pytest.mark.nightly
@pytest.mark.usefixtures("curated_shapes", "without_summaries")
def test_a_learned_score_follows_its_labels_and_forgets_a_sample(caplog):
    caplog.set_level(logging.INFO, "nextscale")
    add_shapes(range(50, 120))
    labels = "CASE WHEN key < '080' THEN contains(caption, 'triangle') END"

    # Without labels, the score is null.
    learned = {"use": "learned", "name": "pointed"}
    recipe = curate_scenes(group(learned))
    assert query(recipe, "SELECT count(pointed) FROM scores") == [(0,)]
    assert re.search(r"`pointed` .*null.* 0 yes and 0 no", caplog.text)

    # The score learns from the first 80 shapes, and is checked on the other 40.
    curate_scenes(group(learned | {"labels": labels}))
    accuracy_sql = "avg(((pointed >= 0.5) = contains(caption, 'triangle'))::INT)"
    assert query(recipe, f"SELECT {accuracy_sql} FROM scores WHERE key >= '080'")[0][0] >= 0.9
    assert "not measured" in caplog.text  # All are similar.

    # A saved label overrides the label from SQL.
    [(id_, label)] = query(recipe, "SELECT sample_id, label FROM filters_pointed LIMIT 1")
    save_labels(recipe.storage, "scenes", "pointed", {id_: not label})
    curate_scenes(group(learned | {"labels": labels}))
    label_sql = f"SELECT label FROM filters_pointed WHERE sample_id = '{id_}'"
    assert query(recipe, label_sql) == [(not label,)]

    # A takedown removes the label, and the next run computes other scores.
    assert main(["forget", "scenes.yaml", "--where", f"sample_id = '{id_}'", "--verify"]) == 0
    assert query(recipe, label_sql) == query(recipe, "FROM labels") == []
    scores_before = query(recipe, "SELECT pointed FROM scores ORDER BY key")
    assert main(["curate", "scenes.yaml"]) == 0
    assert query(recipe, "SELECT pointed FROM scores ORDER BY key") != scores_before


def test_copies_do_not_raise_the_results_of_cross_validation():
    rng = np.random.default_rng(0)
    # Each of 60 random vectors has four noisy copies.
    vectors = np.repeat(rng.normal(size=(60, 200)), 4, axis=0) + 0.1 * rng.normal(size=(240, 200))
    vectors = (vectors / np.linalg.norm(vectors, axis=1, keepdims=True)).astype(np.float32)
    labels = np.repeat(np.arange(60) % 2 == 0, 4)  # These labels cannot be learned.

    def accuracy(groups):
        return ((cross_validate(vectors, labels, groups) >= 0.5) == labels).mean()

    # Grouped copies give an accuracy near chance. Ungrouped copies leak their labels.
    # Vectors with a cosine of at least 0.95 form a group. The permutation gives each its own.
    assert accuracy(group_copies(vectors, 0.95)) < 0.7
    assert accuracy(rng.permutation(240)) > 0.9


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


LEARNED = {"use": "learned", "name": "x"}


@pytest.mark.parametrize(
    ("scores", "message"),
    [
        ([group("image_embedding", LEARNED)], "move it to a later group"),
        ([EMBEDDINGS, group("clarity", LEARNED)], "either media or the columns of earlier"),
        ([group(LEARNED)], "reads `embedding`, which no earlier operator writes"),
        ([EMBEDDINGS, group(LEARNED | {"labels": "width"})], "a condition"),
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
        learned = {"use": "learned", "name": "bad", "labels": f"contains(caption, '{colour} ')"}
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
