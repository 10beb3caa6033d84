"""The candidate frames of a clip on the filmstrip page: image, class, optical flow, what is kept.

The table stores only kept frames, and these are cropped, so all candidates are decoded again. If
this fails, kept frames are shown as stored.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.image.pixels import DecodeError, decode
from nextscale.infra.video.frames import Frame
from nextscale.infra.video.previews import frames_at
from nextscale.infra.video.process import VideoProcess
from nextscale.operators.video.flow.motion_statistics import STATISTICS
from nextscale.pipelines.pages.charts import number
from nextscale.pipelines.reports.contact_sheets import image_uri, shrink

MAX_CELLS = 24
FRAME_SIDE = 200  # pixels of the longer side
NO_IMAGE = (160, 90)  # width and height of a cell without an image
GRID = 8  # rows and columns of a candidate's flow vectors
ARROW_SECONDS = (1.0, 0.5, 0.2, 0.1, 0.05, 0.02, 0.01, 0.005, 0.002, 0.001)
MAX_ARROW = 1.25  # length of fast arrows, in cells of the grid

Box = tuple[float, float, float, float]
Flow = NDArray[np.float32]


class Cell(NamedTuple):
    """A candidate frame."""

    time: str  # from the start of the clip
    note: str  # time in the file, and the motion statistics
    class_: str
    kept: bool
    rank: int | None  # from 1
    evidence: str
    uri: str | None
    size: tuple[int, int]  # width and height of the image, the unit of `arrows` and `crop`
    problem: str  # why `uri` is None
    arrows: str  # an SVG path
    crop: Box | None  # x, y, width and height of the part that is kept


class Cells(NamedTuple):
    """The cells of a clip in time order."""

    shown: list[Cell]
    arrows_s: float | None  # the arrows show the motion during this time


def make_cells(
    process: VideoProcess,
    sample: Mapping[str, Any],
    candidates: Sequence[Mapping[str, Any]],
    flow_side: int,
) -> Cells:
    """Return the cells of a clip, at most `MAX_CELLS` including all kept frames if possible.

    ``sample`` is the clip's row with its ``file``. ``flow_side`` is the short side, in pixels, of
    the images whose flow was measured.
    """
    candidates = _select(candidates)
    frames, problem = _decode(process, sample, candidates)
    grids = [flow_grid(candidate["flow"]) for candidate in candidates]
    seconds = arrow_seconds(grids, flow_side)
    cells = []
    for candidate, frame, grid in zip(candidates, frames, grids, strict=True):
        uri, size, own_problem = _image(candidate, frame)
        is_whole = frame is not None and frame.rgb is not None and candidate["width"]
        cells.append(
            Cell(
                time=clip_time(candidate, sample),
                note=_note(candidate),
                class_=candidate["class"] or "",
                kept=bool(candidate["kept"]),
                rank=None if candidate["rank"] is None else candidate["rank"] + 1,
                evidence=candidate["evidence"] or "",
                uri=uri,
                size=size,
                problem=own_problem or problem,
                arrows="" if grid is None else arrows(grid, *size, seconds, flow_side),
                crop=_crop(candidate["width"] / candidate["height"], *size) if is_whole else None,
            )
        )
    return Cells(cells, seconds if any(cell.arrows for cell in cells) else None)


def clip_time(candidate: Mapping[str, Any], sample: Mapping[str, Any]) -> str:
    """Return the time of a candidate from the start of its clip."""
    if candidate["timestamp_s"] is None:
        return "?"
    return f"{candidate['timestamp_s'] - (sample.get('start_s') or 0.0):.2f} s"


def _select(candidates: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    kept = [n for n, candidate in enumerate(candidates) if candidate["kept"]][:MAX_CELLS]
    others = [n for n, candidate in enumerate(candidates) if not candidate["kept"]]
    room = min(MAX_CELLS - len(kept), len(others))
    others = [others[k * len(others) // room] for k in range(room)]
    return [candidates[n] for n in sorted(kept + others)]


def _decode(
    process: VideoProcess, sample: Mapping[str, Any], candidates: Sequence[Mapping[str, Any]]
) -> tuple[list[Frame | None], str]:
    """Return the frames of the candidates, and the problem if they cannot be decoded."""
    frames: list[Frame | None] = [None] * len(candidates)
    times_s = {
        n: c["timestamp_s"] for n, c in enumerate(candidates) if c["timestamp_s"] is not None
    }
    if sample.get("file") is None:
        error = sample.get("error")
        return frames, f"{error['stage']}:{error['type']}" if error else "source not in the recipe"
    try:
        decoded = frames_at(process, sample["file"], list(times_s.values())) if times_s else []
    except DecodeError as error:
        return frames, error.type
    for n, frame in zip(times_s, decoded, strict=True):
        frames[n] = frame
    return frames, ""


def _image(
    candidate: Mapping[str, Any], frame: Frame | None
) -> tuple[str | None, tuple[int, int], str]:
    """Return the image as a data URI, its size, and the problem if it is missing."""
    problem = frame.error["type"] if frame is not None and frame.error is not None else ""
    try:
        if frame is not None and frame.rgb is not None:
            rgb = frame.rgb
        elif candidate["image"]:
            rgb = decode(candidate["image"]).rgb
        else:
            return None, NO_IMAGE, problem
    except DecodeError as error:
        return None, NO_IMAGE, error.type
    rgb = shrink(rgb, FRAME_SIDE)
    return image_uri(rgb), (rgb.shape[1], rgb.shape[0]), ""


def _crop(ratio: float, width: int, height: int) -> Box:
    """Return the centre of an image with this ratio of width to height."""
    crop_width, crop_height = min(width, height * ratio), min(height, width / ratio)
    left, top = (width - crop_width) / 2, (height - crop_height) / 2
    return round(left, 1), round(top, 1), round(crop_width, 1), round(crop_height, 1)


def _note(candidate: Mapping[str, Any]) -> str:
    time_s = candidate["timestamp_s"]
    parts = [] if time_s is None else [f"{time_s:.3f} s in the file"]
    for name, unit, _ in STATISTICS:
        if candidate.get(name) is not None:
            parts.append(f"{name} {number(candidate[name])} {unit}".rstrip())
    return "; ".join(parts)


def flow_grid(values: Sequence[float | None] | None) -> Flow | None:
    """Return the vectors [8, 8, 2] (x, y) of a candidate's ``flow``, or None if it has none."""
    if not values or len(values) != GRID * GRID * 2:
        return None
    return np.array(values, np.float32).reshape(GRID, GRID, 2)


def arrow_seconds(grids: Iterable[Flow | None], flow_side: int) -> float:
    """Return the time whose motion the arrows of a clip show: shorter for fast motion, at most 1 s.

    All candidates of a clip use the same time, so that their arrows are comparable.
    """
    speeds = [np.hypot(grid[..., 0], grid[..., 1]).ravel() for grid in grids if grid is not None]
    fast = float(np.nanquantile(np.concatenate([np.zeros(1, np.float32), *speeds]), 0.98))
    max_length = MAX_ARROW * flow_side / GRID
    return next((s for s in ARROW_SECONDS if fast * s <= max_length), ARROW_SECONDS[-1])


def arrows(grid: Flow, width: int, height: int, seconds: float, flow_side: int) -> str:
    """Return the ``d`` of an SVG path: one arrow per vector, from the centre of its cell.

    Arrows are never longer than the image's short side. Vectors that are not finite are left out.
    """
    short_side = min(width, height)
    vectors = grid.astype(np.float64) * (seconds * short_side / flow_side)
    lengths = np.hypot(vectors[..., 0], vectors[..., 1])
    vectors *= (short_side / np.maximum(lengths, short_side))[..., None]
    parts = []
    for (row, column), length in np.ndenumerate(lengths):
        if not np.isfinite(length):
            continue
        x, y = (column + 0.5) * width / GRID, (row + 0.5) * height / GRID
        dx, dy = vectors[row, column].tolist()
        parts.append(f"M{x:.1f} {y:.1f}l{dx:.1f} {dy:.1f}")
        if length >= 4:  # shorter arrows have no head
            tip = f"{x + dx:.1f} {y + dy:.1f}"
            for side in (0.165, -0.165):
                parts.append(f"M{tip}l{side * dy - 0.3 * dx:.1f} {-side * dx - 0.3 * dy:.1f}")
    return "".join(parts)
