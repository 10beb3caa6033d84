"""Cells of the filmstrip page: frames of the clip or as stored, crops, and arrows of the flow."""

import base64
import io
import re
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from PIL import Image

from nextscale.examples.demo.clips import encode_clip
from nextscale.infra.video.process import VideoProcess
from nextscale.operators.video.flow.motion_statistics import STATISTICS
from nextscale.tools.reports import filmstrip_cells
from nextscale.tools.reports.filmstrip_cells import (
    ARROW_SECONDS,
    GRID,
    MAX_CELLS,
    NO_IMAGE,
    Cell,
    arrow_seconds,
    arrows,
    flow_grid,
    make_cells,
)

FLOW_SIDE = 256
SHAFT = re.compile(r"M(-?[\d.]+) (-?[\d.]+)l(-?[\d.]+) (-?[\d.]+)")


@pytest.fixture(scope="module")
def process() -> Iterator[VideoProcess]:
    with VideoProcess() as process:
        yield process


@pytest.fixture(scope="module")
def sample(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """A blue clip of 3 s and 320 x 240 pixels."""
    folder = tmp_path_factory.mktemp("clips")
    blue = Image.new("RGB", (320, 240), (20, 30, 220))
    (folder / "clip.mp4").write_bytes(encode_clip(lambda time_s: blue, 3))
    keys = ("offset", "length", "start_s", "end_s", "stream")
    file = dict.fromkeys(keys) | {"root": str(folder), "uri": "clip.mp4"}
    return {"file": file, "start_s": None, "error": None}


def candidate(time_s: float | None, **values: Any) -> dict[str, Any]:
    names = "class evidence kept rank flow width height cropped image".split()
    return dict.fromkeys(names) | {"timestamp_s": time_s, "class": "object"} | values


def stored(width: int, height: int) -> dict[str, Any]:
    """A kept frame that is stored in red."""
    buffer = io.BytesIO()
    Image.new("RGB", (width, height), (220, 30, 20)).save(buffer, "JPEG")
    return {"kept": True, "width": width, "height": height, "image": buffer.getvalue()}


def colour(cell: Cell) -> str:
    assert cell.uri is not None
    image = Image.open(io.BytesIO(base64.b64decode(cell.uri.partition(",")[2])))
    assert image.size == cell.size
    red, _, blue = image.convert("RGB").resize((1, 1)).getpixel((0, 0))  # type: ignore[misc]
    return "red" if red > blue else "blue"


def test_cells_show_the_frames_of_the_clip_instead_of_the_stored_images(
    process: VideoProcess, sample: dict[str, Any]
) -> None:
    candidates = [
        # The flow has 8 x 8 vectors of 8 pixels per second to the right.
        candidate(0.0, flow=[8.0, 0.0] * 64, rank=0, **stored(256, 256)),
        candidate(2.0, **{"class": None}),
    ]
    cells = make_cells(process, sample, candidates, FLOW_SIDE)
    first, second = cells.shown
    # The clip is blue, and the stored image is red.
    assert (colour(first), colour(second)) == ("blue", "blue")
    # The preview has a short side of 112, and its central square starts at (149 - 112) / 2.
    assert (first.size, first.crop) == ((149, 112), (18.5, 0.0, 112.0, 112.0))
    # Stored ranks start at 0, and shown ranks at 1.
    assert (first.rank, first.kept, first.time) == (1, True, "0.00 s")
    assert (second.rank, second.crop, second.class_, second.arrows) == (None, None, "", "")

    # The arrows of such slow motion show a whole second. Without any flow, there is no duration.
    assert cells.arrows_s == 1.0
    assert make_cells(process, sample, candidates[1:], FLOW_SIDE).arrows_s is None


@pytest.mark.parametrize(
    ("ratio", "crop"), [(2, (0.0, 18.75, 149.0, 74.5)), (0.5, (46.5, 0.0, 56.0, 112.0))]
)
def test_crops_are_centred(ratio: float, crop: tuple[float, ...]) -> None:
    """`ratio` is the crop's width divided by its height. The tolerance allows for rounding."""
    # A crop is (left, top, width, height) within an image of 149 x 112 pixels.
    assert filmstrip_cells._centre_crop(ratio, 149, 112) == pytest.approx(crop, abs=0.06)


def test_without_the_clip_kept_frames_are_shown_as_stored(
    process: VideoProcess, sample: dict[str, Any]
) -> None:
    candidates = [candidate(0.0, **stored(256, 128)), candidate(2.0)]
    error = {"stage": "load", "type": "forbidden", "message": ""}
    # Each case has a sample whose clip cannot be read, and the problem that its cells show.
    cases: list[tuple[dict[str, Any], str]] = [
        ({}, "source not in the recipe"),
        ({"file": None, "error": error}, "load:forbidden"),
        ({"file": sample["file"] | {"uri": "missing.mp4"}}, "missing"),
    ]
    for row, problem in cases:
        kept, dropped = make_cells(process, row, candidates, FLOW_SIDE).shown
        # The stored image is red, and is shrunk to a longer side of 200 pixels.
        assert (colour(kept), kept.size, kept.crop) == ("red", (200, 100), None)
        assert (dropped.uri, dropped.size, dropped.problem) == (None, NO_IMAGE, problem)


def test_candidates_without_a_valid_time_or_image_get_empty_cells(
    process: VideoProcess, sample: dict[str, Any]
) -> None:
    damaged_frame = stored(256, 256) | {"image": b"\xff\xd8 no JPEG"}
    # The clip lasts 3 s, so it has no frame at 900 s.
    candidates = [
        candidate(None),
        candidate(1.0),
        candidate(900.0),
        candidate(900.0, **damaged_frame),
    ]
    untimed_cell, valid_cell, late_cell, damaged_cell = make_cells(
        process, sample, candidates, FLOW_SIDE
    ).shown
    # An unknown time is shown as "?".
    assert (untimed_cell.time, untimed_cell.uri) == ("?", None)
    assert colour(valid_cell) == "blue"
    assert late_cell.uri is damaged_cell.uri is None
    assert late_cell.problem
    assert make_cells(process, sample, [], FLOW_SIDE).shown == []


def test_notes_contain_time_and_statistics(process: VideoProcess, sample: dict[str, Any]) -> None:
    name, unit, _ = STATISTICS[0]
    row = candidate(1.25, evidence="it moves") | {name: 12.5}
    [cell] = make_cells(process, sample | {"start_s": 0.75}, [row], FLOW_SIDE).shown
    # The frame is at 1.25 s of the file, which is 0.5 s after the start of the clip.
    assert (cell.time, cell.evidence) == ("0.50 s", "it moves")
    assert cell.note == f"1.250 s in the file; {name} 12.5 {unit}"


@given(st.lists(st.booleans(), max_size=90))
def test_kept_frames_are_selected_first(kept: list[bool]) -> None:
    candidates = [candidate(float(n), kept=is_kept) for n, is_kept in enumerate(kept)]
    selected = filmstrip_cells._select_candidates(candidates)
    times = [row["timestamp_s"] for row in selected]
    # The selected frames are in the order of their times, and none appears twice.
    assert times == sorted(set(times))
    assert len(selected) == min(len(kept), MAX_CELLS)
    assert sum(row["kept"] for row in selected) == min(sum(kept), MAX_CELLS)


def shafts(path: str) -> list[tuple[float, ...]]:
    """Return (x, y, dx, dy) of the arrows, without their heads."""
    lines = [tuple(map(float, match)) for match in SHAFT.findall(path)]
    has_heads = any(np.hypot(*line[2:]) >= 4 for line in lines)
    return lines[::3] if has_heads else lines


def test_arrows_have_the_length_of_the_motion() -> None:
    # All 8 x 8 vectors point to the left, with 40 pixels per second.
    grid = flow_grid([-40.0, 0.0] * 64)
    assert grid is not None
    # The image has half the size of the flow: 40 pixels/s are 10 pixels in half a second.
    lines = shafts(arrows(grid, FLOW_SIDE, FLOW_SIDE // 2, 0.5, FLOW_SIDE))
    # `shafts` returns (x, y, dx, dy) for each arrow.
    assert len(lines) == GRID * GRID
    assert {line[2:] for line in lines} == {(-10.0, 0.0)}
    # Arrows start at the centres of the grid cells, which have 32 x 16 pixels.
    assert lines[0][:2] == (16, 8)
    assert lines[-1][:2] == (FLOW_SIDE - 16, FLOW_SIDE / 2 - 8)


def test_flow_is_stored_row_by_row() -> None:
    values = [0.0] * (2 * GRID * GRID)
    values[2 * (GRID * 3 + 5) + 1] = 6.0  # The vector in row 3, column 5 points downwards.
    grid = flow_grid(values)
    assert grid is not None
    # The image and the flow both have 256 pixels per side. An arrow is (x, y, dx, dy).
    [arrow] = [line for line in shafts(arrows(grid, 256, 256, 0.5, 256)) if line[2:] != (0, 0)]
    # A grid cell has 32 pixels, and 6 pixels per second are 3 pixels in half a second.
    assert arrow == (5.5 * 32, 3.5 * 32, 0.0, 3.0)


@pytest.mark.parametrize("values", [None, [], [1.0], [0.0] * 127])
def test_missing_or_incomplete_flow_has_no_grid(values: list[float] | None) -> None:
    """A complete flow has 8 x 8 x 2 = 128 values."""
    assert flow_grid(values) is None
    # Without any flow, the arrows get the longest duration, which is 1 s.
    assert arrow_seconds([None], FLOW_SIDE) == arrow_seconds([], FLOW_SIDE) == 1.0


def test_vectors_that_are_not_finite_are_left_out() -> None:
    values: list[float | None] = [1.0] * (2 * GRID * GRID)
    # Each vector has two values, so these changes invalidate the first two vectors.
    values[0] = float("nan")
    values[3] = None
    grid = flow_grid(values)
    assert grid is not None
    path = arrows(grid, 160, 160, arrow_seconds([grid], FLOW_SIDE), FLOW_SIDE)
    assert len(shafts(path)) == GRID * GRID - 2
    assert "nan" not in path


@settings(deadline=None)
@given(
    st.lists(st.floats(-1e6, 1e6), min_size=128, max_size=128),
    st.integers(1, 300),
    st.integers(1, 300),
)
def test_arrows_are_never_longer_than_the_image(
    values: list[float], width: int, height: int
) -> None:
    grid = flow_grid(values)
    assert grid is not None
    seconds = arrow_seconds([grid, None], FLOW_SIDE)
    assert seconds in ARROW_SECONDS
    path = arrows(grid, width, height, seconds, FLOW_SIDE)
    # The SVG path has only moves (M), lines (l) and plain numbers, and therefore no "nan".
    assert re.fullmatch(r"[Ml\d. -]*", path)
    for _, _, dx, dy in (tuple(map(float, match)) for match in SHAFT.findall(path)):
        # The tolerance allows for coordinates that are rounded to one decimal place.
        assert np.hypot(dx, dy) <= min(width, height) + 0.2
