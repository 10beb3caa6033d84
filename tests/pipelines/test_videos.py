"""Clips from files to documents: each ends once, and nothing is computed twice."""

import json
from pathlib import Path

import numpy as np
import pytest

from nextscale.examples.demo.clips import FPS
from nextscale.examples.demo.folders import DemoFile
from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import check, curate, outdated_tables
from tests.pipelines.as_large import check_as_large

NAMES = (
    "bigbuckbunny.mp4",
    "china_pan.mp4",
    "dahlia_on_grass.mp4",
    "four_pictures.mp4",
    "rocket_short.mp4",
)
TABLES = ("samples", "scores", "decisions", "frames", "captions", "documents")


@pytest.fixture(scope="module")
def clips(demo_clips: dict[str, DemoFile], tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Some of the demo's clips, and a damaged one."""
    folder = tmp_path_factory.mktemp("clips")
    for name in NAMES:
        (folder / name).write_bytes(demo_clips[name].data)
        metadata = {"caption": f"about {name}", "motion_score": 7.5}
        (folder / name).with_suffix(".json").write_text(json.dumps(metadata))
    whole = (folder / "four_pictures.mp4").read_bytes()
    (folder / "damaged.mp4").write_bytes(whole[: len(whole) // 3])
    return folder


def make_recipe(workspace: Path, folder: Path, /, **changes: object) -> Recipe:
    pool = {"unit_rows": 2, "batch_rows": 2}
    sections = {
        "media": "video",
        "dataset": "clips",
        "workspace": str(workspace),
        "sources": [{"name": "clips", "kind": "folder", "path": str(folder)}],
        "clips": {"given": {"motion": "motion_score"}},
        "scores": [{"name": "heuristics", "operators": ["clarity", "motion"]}],
        "decide": {"rules": [{"name": "short", "keep": "duration_s >= 2"}]},
        "frames": {"flow": {"method": "dis"}, "across_cuts": True, "pool": pool},
    }
    return build_recipe(sections | changes)


def contents(workspace: Path) -> dict[str, list[str]]:
    """Return the digest of each part of each table."""
    records = catalog.records(Storage(str(workspace)))
    return {record.table: [part.version for part in record.parts] for record in records}


@pytest.fixture(scope="module")
def workspace(clips: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("curated")
    recipe = make_recipe(folder, clips)
    curate(recipe, materialize, check(recipe).listings)
    return folder


def test_every_clip_has_exactly_one_result(workspace: Path) -> None:
    con = catalog.connect(Storage(str(workspace)))
    outcomes = con.sql("SELECT key, status, reason FROM results ORDER BY key").fetchall()
    assert outcomes == [
        ("bigbuckbunny.mp4", "kept", None),
        ("china_pan.mp4", "kept", None),  # It has too few frames for a document.
        ("dahlia_on_grass.mp4", "kept", None),
        ("damaged.mp4", "failed", "probe:truncated"),
        ("four_pictures.mp4", "kept", None),
        ("rocket_short.mp4", "rejected", "short"),
    ]
    [(motion,)] = con.sql("SELECT DISTINCT motion FROM scores WHERE motion IS NOT NULL").fetchall()
    assert motion == 7.5  # The value comes from the metadata, and is not computed.


def test_documents_contain_the_kept_frames(workspace: Path) -> None:
    con = catalog.connect(Storage(str(workspace)))
    rows = con.sql(
        "SELECT s.key, d.segments, f.candidates FROM documents d "
        "JOIN samples s ON s.sample_id = d.sample_ids[1] JOIN frames f USING (sample_id) "
        "WHERE d.error IS NULL ORDER BY ALL"
    ).fetchall()
    assert [key for key, *_ in rows] == [
        "bigbuckbunny.mp4",
        "dahlia_on_grass.mp4",
        "four_pictures.mp4",
    ]
    for key, segments, candidates in rows:
        # A document has the caption and then the kept frames. Only kept frames store an image.
        text, *images = segments
        assert (text["kind"], text["text"], text["loss"]) == ("text", f"about {key}", True)
        kept_images = [frame["image"] for frame in candidates if frame["kept"]]
        assert [image["image"] for image in images] == kept_images
        assert candidates[0]["kept"]
        assert all((frame["image"] is None) != frame["kept"] for frame in candidates)

        # Candidates keep a margin of 0.25 s plus the search radius from both ends of the clip.
        # Each is the sharpest frame within this radius of 0.08 s, rounded to a whole frame.
        [(duration_s,)] = con.sql(f"SELECT duration_s FROM scores WHERE key = '{key}'").fetchall()
        expected_s = np.linspace(0.33, duration_s - 0.33, len(candidates))
        assert expected_s[1] - expected_s[0] <= 2
        times_s = [frame["timestamp_s"] for frame in candidates]
        assert times_s == pytest.approx(expected_s, abs=0.08 + 1 / FPS)
    classes = {key: [frame["class"] for frame in candidates] for key, _, candidates in rows}
    # There is a cut before each of the last three images.
    assert classes["four_pictures.mp4"].count("cut") == 3


@pytest.mark.nightly
def test_reports_show_the_same_clips_when_they_read_a_subset(workspace: Path, clips: Path) -> None:
    # The helper forces reports to read a subset, and compares them with the exact reports.
    check_as_large(make_recipe(workspace, clips))


def test_a_new_threshold_invalidates_only_decisions_and_later_tables(
    workspace: Path, clips: Path
) -> None:
    assert outdated_tables(make_recipe(workspace, clips), with_tokens=False) == []
    # The workspace was curated with a minimum duration of 2 s.
    stricter_rules = {"rules": [{"name": "short", "keep": "duration_s >= 6"}]}
    first_table, *later_tables = outdated_tables(
        make_recipe(workspace, clips, decide=stricter_rules), with_tokens=False
    )
    assert first_table.table.table.startswith("decisions/")
    # The later tables are only outdated because they depend on the decisions.
    assert all(table.waits_for and not table.has_new_parameters for table in later_tables)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"clips": {"given": {"beauty": "b"}}}, "clips.given names `beauty`"),
        ({"documents": {"level": 300}}, "level is 300"),
        ({"frames": {"every_s": 0}}, "`frames`: every_s is 0"),
        ({"frames": {"min_frames": 9}}, "`frames`: min_frames is 9"),
        ({"clips": {"given": {"motion": ""}}}, "name a key of the metadata"),
        (
            {"clips": {}, "scores": [{"name": "a", "operators": ["text_probe"]}]},
            "TextProbe reads `bytes`",
        ),
        ({"frames": {"flow": {"method": "raft_large"}}}, "method raft_large needs `weights`"),
        ({"clips": {"shots": {"threshold": 1.5}}}, "choose a value below 1"),
        ({"decide": {"rules": [{"name": "r", "keep": "ocr_text = ''"}]}}, "ocr_text"),
        ({"transitions": {"rules": [{"name": "r", "keep": "nothing > 1"}]}}, "nothing"),
    ],
)
def test_mistakes_are_reported_before_any_work(tmp_path: Path, change: dict, message: str) -> None:
    with pytest.raises(ConfigError) as raised:
        check(make_recipe(tmp_path, tmp_path / "no_clips", **change))
    assert message in str(raised.value)
    assert "\n" not in str(raised.value)
