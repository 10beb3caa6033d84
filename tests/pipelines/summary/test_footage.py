"""Every second of the videos is counted once, and SQL, the summary and the report agree."""

import json
import re
import shutil
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import av
import duckdb
import numpy as np
import pytest
from PIL import Image
from skimage import data

from nextscale.infra.sql.catalog_file import write_catalog
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import curate
from nextscale.pipelines.summary import counts, subset
from nextscale.pipelines.summary.footage import Footage, sum_footage
from nextscale.pipelines.summary.funnel import funnel
from nextscale.pipelines.summary.rejections import loss_lines
from nextscale.tools.forget.forget import Request, forget_samples
from nextscale.tools.reports.report import write_report
from nextscale.tools.reports.stats import dataset_stats
from tests.scenes import query

pytestmark = pytest.mark.xdist_group("footage")

RATE = 12


def shot(photo: str, seconds: int) -> list[np.ndarray]:
    image = Image.fromarray(getattr(data, photo)()).resize((224, 160))
    return [np.asarray(image)] * (seconds * RATE)


def write_video(path: Path, frames: Sequence[np.ndarray]) -> None:
    with av.open(str(path), "w") as video:
        stream = video.add_stream("libx264", RATE, {"preset": "ultrafast"}, width=224, height=160)
        for frame in frames:
            video.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="rgb24")))
        video.mux(stream.encode())


@pytest.fixture(scope="module")
def videos(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Ten seconds of video, and a file that is not a video."""
    folder = tmp_path_factory.mktemp("videos")
    write_video(folder / "cuts.mp4", shot("coffee", 3) + shot("rocket", 1) + shot("chelsea", 5))
    write_video(folder / "brief.mp4", shot("astronaut", 1))
    (folder / "damaged.mp4").write_bytes(b"This is not a video.")
    return folder


def curate_videos(workspace: Path, path: Path, kind: str = "folder", **changes: Any) -> Recipe:
    sections = {
        "media": "video",
        "dataset": "clips",
        "workspace": str(workspace),
        "sources": [{"name": "mine", "kind": kind, "path": str(path)}],
        "clips": {"shots": {}},
        "scores": [{"name": "heuristics", "operators": ["clarity"]}],
        "decide": {"rules": [{"name": "long", "keep": "duration_s < 4"}]},
        "frames": {"flow": {"method": "dis"}},
        "transitions": {"operator": {"engine": "none"}},
        "documents": {"level": 128},
    }
    recipe = build_recipe(sections | changes)
    curate(recipe)
    return recipe


@pytest.fixture(scope="module")
def recipe(videos: Path, tmp_path_factory: pytest.TempPathFactory) -> Recipe:
    return curate_videos(tmp_path_factory.mktemp("footage"), videos)


def footage_of(recipe: Recipe) -> Footage:
    with subset.open_subset(recipe.storage, recipe.dataset) as rows:
        return sum_footage(recipe, rows)


def seconds_of(recipe: Recipe) -> dict[str, float]:
    return {step: round(duration_s, 2) for step, duration_s in footage_of(recipe).steps}


def test_plain_duckdb_lists_every_span(recipe: Recipe) -> None:
    with duckdb.connect() as con:
        con.execute(Path(write_catalog(recipe.storage)).read_text())
        # The columns are the video's file, the span's start and duration in seconds, and its
        # status.
        rows = con.sql(
            "SELECT split_part(key, '#', 1), round(start_s, 2), round(duration_s, 2), status "
            "FROM footage ORDER BY ALL"
        ).fetchall()
    # Shots of 1 s are too short, and the rule `long` rejects the shot of 5 s.
    assert rows == [
        ("brief.mp4", 0, 1, "rejected"),
        ("cuts.mp4", 0, 3, "kept"),
        ("cuts.mp4", 3, 1, "rejected"),
        ("cuts.mp4", 4, 5, "rejected"),
        ("damaged.mp4", None, None, "failed"),
    ]


def test_the_summary_shows_seconds(recipe: Recipe) -> None:
    # The shots of `videos` last 3 s (kept), 5 s (too long), and twice 1 s (too short).
    assert loss_lines(recipe)[0].splitlines()[1:] == [
        "  kept 3.0 s (30.0%) of 10.0 s of video",
        "  rejected 5.0 s (50.0%): long",
        "  rejected 2.0 s (20.0%): shots:short",
        "  failed videos of unknown length: 1",
    ]


def test_the_report_and_the_statistics_show_seconds(recipe: Recipe) -> None:
    # The report (without its HTML tags) and the statistics show the same table.
    page = re.sub(r"<[^>]*>", " ", Path(write_report(recipe)).read_text())
    expected = "rejected long 5.0 s 50.0% rejected shots:short 2.0 s 20.0% kept 3.0 s 30.0%"
    for text in (page, dataset_stats(recipe)):
        assert expected in " ".join(text.split())


def test_a_video_without_a_clip_is_rejected_in_the_funnel(recipe: Recipe) -> None:
    steps = dict(funnel(recipe.storage, recipe.dataset))
    # The only shot of brief.mp4 is too short.
    assert steps["rejected shots:no_clip"] == 1

    # For each status, the steps of the funnel add up to the rows in `results`.
    for status, count in query(recipe, "SELECT status, count(*) FROM results GROUP BY status"):
        assert count == sum(steps[step] for step in steps if step.startswith(status))


def test_the_subset_of_a_large_dataset_has_the_left_out_spans(
    recipe: Recipe, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = seconds_of(recipe)
    # Every dataset now counts as large. Ids are hexadecimal, so all of them are below "g".
    monkeypatch.setattr(counts, "MAX_EXACT_ROWS", 0)
    monkeypatch.setattr(subset, "_limit", lambda _: "g")  # The subset contains all ids.
    assert seconds_of(recipe) == expected
    assert "estimated from a random subset" in loss_lines(recipe)[0]

    # If the 10 s of video are a tenth of the dataset, its total is 100 s.
    tenth_subset = subset.Subset(recipe.storage, recipe.storage, num_rows=4, num_all=40)
    assert sum_footage(recipe, tenth_subset).total_s == pytest.approx(100, abs=0.1)


def test_transitions_are_counted(tmp_path: Path) -> None:
    first = shot("coffee", 3)
    second = shot("rocket", 3)
    weights = np.linspace(0, 1, RATE)
    dissolve = [((1 - weight) * first[0] + weight * second[0]).astype("u1") for weight in weights]
    (tmp_path / "data").mkdir()
    write_video(tmp_path / "data/a.mp4", first + dissolve + second)
    seconds = seconds_of(curate_videos(tmp_path / "workspace", tmp_path / "data"))
    # The video has two shots of 3 s, and a dissolve of 1 s between them.
    assert seconds["seen"] == 7
    # The ends of a dissolve resemble its shots, so its detected length is only approximate.
    assert seconds["rejected shots:transition"] == pytest.approx(1, abs=0.5)


@pytest.mark.parametrize("shots", [None, {}])
def test_only_the_spans_of_a_table_are_counted(videos: Path, tmp_path: Path, shots: Any) -> None:
    """The result is the same without shot detection (None) and with its defaults ({})."""
    # Each span has a video, a start and an end in seconds.
    spans = [("cuts.mp4", 0, 2.5), ("cuts.mp4", 4.5, 9), ("damaged.mp4", 1, 8)]
    lines = [json.dumps({"video": name, "start": start, "end": end}) for name, start, end in spans]
    folder = shutil.copytree(videos, tmp_path / "data")
    (folder / "spans.jsonl").write_text("\n".join(lines))
    recipe = curate_videos(
        tmp_path / "workspace", folder / "spans.jsonl", "jsonl", clips={"shots": shots}
    )
    rows = query(recipe, "SELECT status, round(duration_s, 2) FROM footage ORDER BY ALL")
    # The spans last 7 s (damaged), 2.5 s, and 4.5 s (rejected by the rule `long`).
    assert rows == [("failed", 7), ("kept", 2.5), ("rejected", 4.5)]


@pytest.mark.integration
def test_datasets_of_one_source_count_their_own_seconds_also_after_a_takedown(
    videos: Path, recipe: Recipe, tmp_path: Path
) -> None:
    shutil.copytree(recipe.workspace, tmp_path, symlinks=True, dirs_exist_ok=True)
    cut_recipe = replace(recipe, workspace=str(tmp_path))
    uncut_recipe = curate_videos(tmp_path, videos, dataset="whole", clips={"shots": None})
    # The videos last 9 s and 1 s. The first has shots of 3 s, 1 s and 5 s.
    assert seconds_of(uncut_recipe) == {"seen": 10, "rejected long": 9, "kept": 1}
    assert seconds_of(cut_recipe) == {
        "seen": 10,
        "rejected long": 5,
        "rejected shots:short": 2,
        "kept": 3,
    }

    # After the takedown of the long video, only the video of 1 s is counted.
    assert forget_samples(cut_recipe, Request(where="key LIKE 'cuts%'", yes=True))
    curate(cut_recipe)
    assert seconds_of(cut_recipe) == {"seen": 1, "rejected shots:short": 1, "kept": 0}
