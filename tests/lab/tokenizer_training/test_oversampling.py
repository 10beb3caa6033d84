from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import encode_jpeg
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.lab.tokenizer_training.images import open_images, split
from nextscale.lab.tokenizer_training.oversampling import (
    Oversample,
    WeightedSampler,
    compute_weights,
)
from nextscale.pipelines.checks.columns import check_scores
from nextscale.pipelines.decisions.rules import check_condition
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.recipes.load import build_recipe

NAMES = pa.chunked_array([["a", "b"], ["c", "d", "it's; --"]], pa.large_string())
SCORES = pa.table(
    {
        "sample_id": ["d", "b", "other", "a", "b", None, "it's; --"],
        "faces": [0, 2, 9, None, 0, 5, 3],
        "text_area": [0.5, 0.0, 0.9, 0.2, 0.0, 1.0, 0.0],
        "number": [1, 2, 3, 4, 5, 6, 7],
    }
)


@pytest.fixture
def scores(tmp_path: Path) -> str:
    pq.write_table(SCORES, tmp_path / "scores.parquet")
    return str(tmp_path / "scores.parquet")


@pytest.mark.parametrize(
    ("where", "weights"),
    [
        ("faces > 0", [1, 3, 1, 1, 3]),  # One matching row of b is enough. Null does not match.
        ("text_area >= 0.2", [3, 1, 1, 3, 1]),
        ("faces > 0 AND text_area > 0.1 OR number = 4 -- a comment", [3, 1, 1, 1, 1]),
        ("sample_id LIKE 'it''s%'", [1, 1, 1, 1, 3]),
    ],
)
def test_images_that_match_the_condition_get_the_factor_as_their_weight(
    scores: str, where: str, weights: list[float]
) -> None:
    """`weights` has one value for each image of `NAMES`, whose rows are in `SCORES`."""
    assert (
        compute_weights(NAMES, [Oversample(table=scores, where=where, factor=3)]).tolist()
        == weights
    )


def test_factors_multiply(scores: str) -> None:
    faces = Oversample(table=scores, where="faces > 0", factor=4)
    text = Oversample(table=scores, where="number >= 5", factor=0.5)
    # The second and the last image match both conditions, and get 4 * 0.5.
    assert compute_weights(NAMES, [faces, text]).tolist() == [1, 2, 1, 1, 2]
    assert compute_weights(NAMES, []).tolist() == [1] * 5


@pytest.mark.parametrize("place", ["local", "s3"])
def test_scores_are_read_from_a_workspace_table_or_a_glob_pattern(
    place: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    root = str(tmp_path) if place == "local" else request.getfixturevalue("s3") + "/deep"
    storage = Storage(root)
    schema = SCORES.schema
    # Write a table whose two parts have the rows of the images b and a.
    for number, part in enumerate((SCORES.slice(1, 1), SCORES.slice(3, 1))):
        file = f"scores/photos/ocr/v-1/part-{number:05d}.parquet"
        storage.write_part(file, part, schema, "sample_id")
    parts = tuple(Part(f"v-1/part-{n:05d}.parquet", 1) for n in range(2))
    record = TableRecord("scores/photos/ocr", "f", "r", "sample_id", parts)
    records.save_record(storage, record)
    # This file has the row of image d, and does not belong to the table.
    storage.write_part(
        "scores/photos/ocr/v-1/part-00009.parquet", SCORES.slice(0, 1), schema, "sample_id"
    )
    table = Oversample(table=storage.path("scores/photos/ocr"), where="true", factor=2)
    # The record lists only the parts with a and b, but the patterns also match the part with d.
    assert compute_weights(NAMES, [table]).tolist() == [2, 2, 1, 1, 1]
    for pattern in ("scores/*/ocr/v-?/part-*.parquet", "scores/photos/ocr/v-1/*.parquet"):
        files = Oversample(table=storage.path(pattern), where="true", factor=2)
        assert compute_weights(NAMES, [files]).tolist() == [2, 2, 1, 2, 1]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"where": "nose > 0"}, r"where `nose > 0`: Binder Error: .*nose"),
        ({"where": "faces >"}, "where `faces >`: Parser Error"),
        ({"where": "faces > 100"}, "where `faces > 100` does not match any image: .* such as a$"),
        ({"where": "text_area::DATE > '2020-01-01'"}, r"where `text_area::DATE .*` *: "),
        ({"key": "file"}, "file is not a text column: .* faces, number, sample_id, text"),
        ({"key": "number"}, "number is not a text column"),
        ({"table": "nowhere/x.parquet"}, "nowhere/x.parquet cannot be read: "),
        ({"table": "nowhere/*.parquet"}, r"nowhere/\*.parquet cannot be read: "),
        ({"table": "workspace/scores/none"}, "scores/none is not a complete table"),
    ],
)
def test_mistakes_are_reported_in_one_line(
    scores: str, change: dict[str, Any], message: str
) -> None:
    entry: dict[str, Any] = {"table": scores, "where": "faces > 0", "factor": 2} | change
    with pytest.raises(ConfigError, match=message) as caught:
        compute_weights(NAMES, [Oversample(**entry)])
    assert "\n" not in str(caught.value)
    assert "oversample: " in str(caught.value)


def test_a_condition_cannot_read_other_files(scores: str, tmp_path: Path) -> None:
    outside = tmp_path.parent / "outside.csv"
    outside.write_text("x\n1\n")
    where = f"faces > (SELECT max(x) FROM read_csv('{outside}'))"
    with pytest.raises(ConfigError, match="Permission Error"):
        compute_weights(NAMES, [Oversample(table=scores, where=where, factor=2)])


@pytest.mark.parametrize("factor", [0.0, -1.0, float("nan"), float("inf")])
def test_impossible_factors_are_rejected(factor: float) -> None:
    tree = {"table": "x.parquet", "where": "true", "factor": factor}
    with pytest.raises(ConfigError, match=r"oversample.*factor.* is .*: use a (positive )?number"):
        config.build(Oversample, tree, "oversample")

    # A blank condition is also rejected.
    with pytest.raises(ConfigError, match="where is empty"):
        config.build(Oversample, tree | {"factor": 2, "where": " "}, "oversample")


def test_oversampled_files_are_drawn_more_often(tmp_path: Path) -> None:
    for number in range(4):
        rgb = np.full((8, 8, 3), number, np.uint8)
        (tmp_path / f"{number}.png").write_bytes(encode_jpeg(rgb))
    pq.write_table(pa.table({"file": ["2.png"], "faces": [1]}), tmp_path / "faces.parquet")
    entry = Oversample(table=f"{tmp_path}/faces.parquet", where="faces > 0", factor=3, key="file")
    images = open_images([tmp_path], short_side=8, oversample=[entry])
    assert images.weights.tolist() == [1, 1, 3, 1]
    rng = np.random.default_rng(0)
    names = [images.draw(rng).name for _ in range(3_000)]
    counts = np.array([names.count(f"{n}.png") for n in range(4)])
    expected = np.array([1, 1, 3, 1]) / 6 * 3_000
    # With 3 degrees of freedom, chi-square exceeds this limit by chance in 1 of 1,000 cases.
    assert ((counts - expected) ** 2 / expected).sum() < 16.3

    # The weights are kept when the first image is held out.
    training, _ = split(images, "0.png", 0.999, seed=0)
    assert training.weights.tolist() == [1, 3, 1]


GROUPS = np.array([0, 0, 0, 1, 4, 4, 4, 4, 7, 7], np.int32)


@pytest.mark.parametrize("equal", [True, False])
def test_drawing_by_groups_follows_the_weights(equal: bool) -> None:
    weights = np.ones(10) if equal else np.array([1, 2, 0, 5, 1, 1, 3, 1, 0, 2], np.float64)
    sampler = WeightedSampler(weights, GROUPS)
    rng = np.random.default_rng(0)
    group_rng = np.random.default_rng(1)
    counts = np.bincount([sampler.sample(rng, group_rng) for _ in range(30_000)], minlength=10)
    # The tolerance allows for the sampling error of 30,000 draws.
    np.testing.assert_allclose(counts / 30_000, weights / weights.sum(), atol=0.015)
    assert not counts[weights == 0].any()


def test_the_same_group_seed_always_draws_from_the_same_group() -> None:
    sampler = WeightedSampler(np.linspace(1, 2, 10), GROUPS)
    seen_groups = set()
    for seed in range(40):
        indices = {
            sampler.sample(np.random.default_rng(index_seed), np.random.default_rng(seed))
            for index_seed in range(60)
        }
        # All 60 draws come from one group, and they reach each of its images.
        (group,) = {int(GROUPS[index]) for index in indices}
        assert indices == set(np.flatnonzero(group == GROUPS).tolist())
        seen_groups.add(group)
    # The 40 group seeds reach every group of `GROUPS`.
    assert seen_groups == {0, 1, 4, 7}


@pytest.mark.parametrize("weights", [np.ones(50), np.linspace(1, 2, 50)])
def test_a_single_group_gives_the_same_draws_as_no_groups(weights: np.ndarray) -> None:
    sampler = WeightedSampler(weights, np.zeros(50, np.int32))
    grouped_rng = np.random.default_rng(3)
    ungrouped_rng = np.random.default_rng(3)
    group_rng = np.random.default_rng(9)
    assert [sampler.sample(grouped_rng, group_rng) for _ in range(99)] == [
        sampler.sample(ungrouped_rng) for _ in range(99)
    ]
    # Equal weights also give the same draws as uniform integers.
    if np.ptp(weights) == 0:
        fresh_rng = np.random.default_rng(3)
        drawn = [sampler.sample(np.random.default_rng(seed)) for seed in range(9)]
        assert drawn == [int(np.random.default_rng(seed).integers(50)) for seed in range(9)]
        assert sampler.sample(fresh_rng) == int(np.random.default_rng(3).integers(50))


def test_the_advice_for_missing_ocr_gives_the_scores_that_the_papers_tokenizer_reads(tmp_path):
    full = recipe_path("train_tokenizer_full")
    entry = config.read(full)["oversample"][-1]
    missing = Oversample(**entry | {"table": str(tmp_path / "scores/photos/ocr")})
    (tmp_path / "scores/photos").mkdir(parents=True)
    with pytest.raises(ConfigError, match="add `") as raised:
        compute_weights(NAMES, [missing])

    line = str(raised.value).split("`")[1]
    assert line in full.read_text()
    photos = config.read(recipe_path("photos"))
    with pytest.raises(ConfigError, match="unknown column `text_fraction`"):
        check_condition(entry["where"], check_scores(build_recipe(photos)), "where")
    photos["scores"] += yaml.safe_load(line)
    check_condition(entry["where"], check_scores(build_recipe(photos)), "where")
