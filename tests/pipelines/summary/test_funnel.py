"""The funnel, distributions, columns and topics of a dataset."""

import math
import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import ClassVar

import pyarrow as pa
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord, save_record
from nextscale.operators.operator import Operator
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.decisions.snapshot import decided
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.recipes.sections import ScoreGroup
from nextscale.pipelines.summary.counts import frames_of
from nextscale.pipelines.summary.funnel import STALE, distributions, funnel, text_table, topics
from nextscale.tools.reports.stats import stats_lines


def test_every_sample_is_counted_once(curated: Recipe, mixed_photos: Path) -> None:
    steps = funnel(curated.storage, curated.dataset)
    by_step = dict(steps)
    assert len(by_step) == len(steps)
    names = [name for name, _ in steps]
    images = [path for path in mixed_photos.iterdir() if path.suffix in (".png", ".jpg", ".webp")]
    assert steps[0] == ("seen", len(images))

    # Every seen sample is either selected, or lost in one of the steps before.
    early_losses = steps[1 : names.index("selected")]
    assert by_step["seen"] == sum(count for _, count in early_losses) + by_step["selected"]
    # `mixed_photos` has three kinds of damaged files, and the recipe has three rules and balancing.
    failed_steps = {name for name, _ in early_losses if name.startswith("failed")}
    assert failed_steps == {
        "failed index:bad_sidecar",
        "failed probe:truncated",
        "failed probe:unknown_format",
    }
    rejected_steps = [name for name, _ in early_losses if name.startswith("rejected")]
    assert rejected_steps == [
        "rejected small",
        "rejected blurred",
        "rejected best",
        "rejected balance",
    ]
    # Only tiny.png has a side below 128 pixels.
    assert by_step["rejected small"] == 1

    # One kept sample has no document, because it is too small for the level.
    later_losses = {name: count for name, count in steps if " later " in name}
    assert by_step["not packed documents:too_small_for_level"] == 1
    assert (
        by_step["selected"] - sum(later_losses.values())
        == by_step["kept"]
        == by_step["documents"] + 1
    )
    # The file `no caption.png` has no caption.
    assert later_losses["failed later caption:no_caption"] >= 1


def test_the_funnel_ends_with_tokens_and_packs(
    curated: Recipe, write_tokens: Callable[[Recipe], None]
) -> None:
    write_tokens(curated)
    by_step = dict(funnel(curated.storage, curated.dataset))
    assert by_step["not packed tokenize:text_too_long"] == 1
    num_tokenized = by_step["documents"] - 1
    # One kept sample has no document, and one document could not be tokenized.
    assert by_step["kept"] == num_tokenized + 2
    # `write_tokens` gives document n a length of 900 + n, and lets document 0 fail.
    assert by_step["tokens mixed-256"] == sum(900 + 1 + i for i in range(num_tokenized))

    # `write_tokens` also writes two packs, and records one document as too long for them.
    assert by_step["packs mixed-256"] == 2
    assert list(by_step)[-2:] == ["packs mixed-256", "packs mixed-256 lack over_token_cap"]


def test_the_funnel_counts_kept_frames_and_clips_without_frames(
    curated: Recipe, write_frames: Callable[..., TableRecord]
) -> None:
    # These are the kept samples in the first part of the decisions.
    kept_ids = [
        row["sample_id"]
        for row in curated.storage.read_table(
            next(r for r in catalog.records(curated.storage) if r.table == "decisions/mixed").path(
                0
            )
        ).to_pylist()
        if row["status"] == "kept"
    ]

    error = {"stage": "frames", "type": "too_small_for_level", "message": "8x8"}
    record = write_frames(curated, ["object", "static", "cut", "object"], {kept_ids[0]: error})
    assert [frames.table for frames in frames_of(curated.storage, "mixed")] == [record.table]
    steps = dict(funnel(curated.storage, "mixed"))
    # One clip has failed. Each other clip keeps three frames: two objects and a cut.
    assert steps["frames mixed-256"] == 3 * (record.num_rows - 1)
    text = "\n".join(stats_lines(curated, full=True))
    # The statistics count two object frames per clip, of which 100% are kept.
    assert re.search(rf"object +{2 * (record.num_rows - 1)} +.* 100.0%", text)
    assert re.search(r"frames mixed-256 +\d+\n", text + "\n")  # Frames have no percentage.

    # The failure is only listed for the frames as long as no documents exist.
    assert "not packed frames:too_small_for_level" not in steps
    for table in ("documents/mixed", "captions/mixed"):
        curated.storage.remove(table)
    steps = dict(funnel(curated.storage, "mixed"))
    assert steps["not packed frames:too_small_for_level"] == 1


def test_the_frame_tables_of_a_dataset_are_sorted_by_level(
    curated: Recipe, write_frames: Callable[..., TableRecord]
) -> None:
    record = write_frames(curated, ["object"])

    # Only the first two names consist of this dataset and a level.
    for name in ("mixed-1024", "mixed-512", "mixed-256-r1", "other-256", "mixed"):
        save_record(curated.storage, replace(record, table=f"frames/{name}", parts=()))
    tables = [frames.table for frames in frames_of(curated.storage, "mixed")]
    assert tables == ["frames/mixed-256", "frames/mixed-512", "frames/mixed-1024"]


@pytest.mark.integration
def test_missing_scores_are_a_separate_step(
    curated: Recipe, curate_here: Callable[[Recipe], None]
) -> None:
    # The rule has no value for tiny.png, which is 64 pixels wide.
    rule = Rule(name="far", keep="nullif(width, 64) >= 1")
    recipe = replace(curated, decide=Decide(rules=(rule,)))
    curate_here(recipe)
    steps = funnel(recipe.storage, recipe.dataset)
    assert ("rejected far", 0) in steps
    assert ("rejected far:missing", 1) in steps


def test_each_numeric_score_has_a_distribution(curated: Recipe) -> None:
    snapshot = decided(curated.storage, curated.dataset, curated.sources)
    con = catalog.connect(curated.storage)
    by_column = {d.column: d for d in distributions(con, snapshot)}
    expected = "width height aspect file_bytes bytes_per_pixel orientation clarity border_fraction "
    expected += "background_fraction background_luma colourfulness entropy grey_fraction line_art"
    assert set(by_column) == set(expected.split())

    # The distribution of the width agrees with SQL.
    [(low, high)] = con.sql(
        "SELECT min(width), max(width) FROM scores_heuristics WHERE error IS NULL"
    ).fetchall()
    assert (by_column["width"].low, by_column["width"].high) == (low, high)
    assert by_column["width"].missing == 0
    assert list(by_column["width"].quantiles) == sorted(by_column["width"].quantiles)


def test_topics_are_counted_before_and_after_balancing(curated: Recipe) -> None:
    snapshot = decided(curated.storage, curated.dataset, curated.sources)
    con = catalog.connect(curated.storage)
    counts = {t.topic: t for t in topics(con, snapshot)}
    assert set(counts) == {"PNG", "JPEG", "WEBP"}
    by_step = dict(funnel(curated.storage, curated.dataset))
    assert sum(t.kept for t in counts.values()) == by_step["kept"]
    assert sum(t.passed - t.selected for t in counts.values()) == by_step["rejected balance"]
    # The recipe balances by format, with a cap of 3.
    assert max(t.selected for t in counts.values()) == 4


@pytest.mark.integration
def test_topics_need_balancing_or_a_score(
    curated: Recipe, curate_here: Callable[[Recipe], None]
) -> None:
    recipe = replace(curated, decide=Decide())
    curate_here(recipe)
    snapshot = decided(recipe.storage, recipe.dataset, recipe.sources)
    assert topics(catalog.connect(recipe.storage), snapshot) == []


@dataclass(frozen=True)
class CountFaces(Operator):
    """A custom operator whose column has no metadata."""

    reads: ClassVar[tuple[str, ...]] = ("image", "key")
    writes: ClassVar[pa.Schema] = pa.schema([("faces", pa.float32())])

    def __call__(self, batch: pa.Table) -> pa.Table:
        faces = [1.0 if key < "o" else math.nan for key in batch["key"].to_pylist()]
        return batch.append_column("faces", pa.array(faces, pa.float32()))


@pytest.mark.integration
def test_the_printed_statistics_show_scores_columns_and_topics(
    curated: Recipe, curate_here: Callable[[Recipe], None]
) -> None:
    custom = ScoreGroup(name="mine", operators=(CountFaces(),))
    recipe = replace(curated, scores=(*curated.scores, custom))
    curate_here(recipe)
    lines = [" ".join(line.split()) for line in stats_lines(recipe, full=True)]
    assert STALE not in lines
    assert "score min ~5% ~25% ~50% ~75% ~95% max missing" in lines
    # The minimum, five quantiles and the maximum are all 1. NaN counts as missing.
    assert any(re.fullmatch(r"faces( 1){7} [1-9]\d*", line) for line in lines)
    # Columns are listed with their type, and with their unit and description if they have any.
    assert "faces float" in lines
    assert "aspect float height/width aspect ratio of the image" in lines
    # The recipe balances by format, so the formats are its topics.
    assert any(line.startswith("JPEG") for line in lines)
    # A rule that was changed in the recipe has no effect until `curate` runs.
    assert STALE in stats_lines(replace(recipe, decide=Decide()))


def test_the_funnel_reports_that_the_decisions_are_missing(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="decisions/photos"):
        funnel(Storage(str(tmp_path)), "photos")


def test_a_text_table_aligns_its_columns_and_replaces_line_breaks() -> None:
    assert text_table(("a", "n"), [("x\ny", "1"), ("z", "22")]) == [
        "a     n",
        "x y   1",
        "z    22",
    ]
