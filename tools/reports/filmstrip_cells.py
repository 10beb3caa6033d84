"""Draw a clip's candidate frames for the filmstrip page, with their motion class and optical flow.

The frames table stores only the kept frames, and only cropped, so all candidates are decoded from
the video again. If this fails, the kept frames are shown as stored.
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
from nextscale.tools.pages.charts import number
from nextscale.tools.reports.contact_sheets import image_uri, shrink

MAX_CELLS = 24
FRAME_SIDE = 200  # Longer side of a frame, in pixels.
NO_IMAGE = (160, 90)  # Width and height of a cell without an image.
GRID = 8  # A candidate's optical flow is stored as GRID x GRID vectors.
ARROW_SECONDS = (1.0, 0.5, 0.2, 0.1, 0.05, 0.02, 0.01, 0.005, 0.002, 0.001)
MAX_ARROW = 1.25  # Length limit for the arrows of fast motion, in grid cells.
_FAST_QUANTILE = 0.98  # Higher speeds are outliers, whose arrows may exceed the limit.
_MIN_LENGTH_FOR_HEAD = 4  # Arrows of fewer pixels are drawn as plain lines.
# The size of an arrowhead is relative to the arrow's length.
_HEAD_LENGTH = 0.3
_HEAD_HALF_WIDTH = 0.165

Box = tuple[float, float, float, float]
Flow = NDArray[np.float32]


class Cell(NamedTuple):
    """A candidate frame."""

    time: str  # Time since the start of the clip.
    note: str  # The tooltip, with the time in the file and the motion statistics.
    class_: str
    kept: bool
    rank: int | None  # The best frame has rank 1.
    evidence: str
    uri: str | None
    size: tuple[int, int]  # Width and height in pixels, which `arrows` and `crop` also use.
    problem: str  # The reason why `uri` is None.
    arrows: str  # The optical flow as an SVG path.
    crop: Box | None  # The stored region as (x, y, width, height).


class Cells(NamedTuple):
    """The cells of a clip in time order."""

    shown: list[Cell]
    arrows_s: float | None  # The arrows show the motion during this many seconds.


def make_cells(
    process: VideoProcess,
    sample: Mapping[str, Any],
    candidates: Sequence[Mapping[str, Any]],
    flow_side: int,
) -> Cells:
    """Decode up to `MAX_CELLS` candidate frames of a clip, and prepare them for display.

    Args:
        process: The process that decodes videos.
        sample: The clip's row, with its video ``file``.
        candidates: The clip's candidate frames from the frames table, in time order.
        flow_side: The short side, in pixels, at which the optical flow was computed.
    """
    candidates = _select_candidates(candidates)
    frames, clip_problem = _decode_candidates(process, sample, candidates)
    flow_grids = [flow_grid(candidate["flow"]) for candidate in candidates]
    arrow_duration_s = arrow_seconds(flow_grids, flow_side)

    cells = []
    for candidate, frame, grid in zip(candidates, frames, flow_grids, strict=True):
        uri, size, frame_problem = _cell_image(candidate, frame)
        width, height = size
        # A decoded frame is shown whole, so mark the region that the stored crop covers.
        is_uncropped = frame is not None and frame.rgb is not None
        crop = None
        if is_uncropped and candidate["width"]:
            crop = _centre_crop(candidate["width"] / candidate["height"], width, height)

        cells.append(
            Cell(
                time=clip_time(candidate, sample),
                note=_tooltip(candidate),
                class_=candidate["class"] or "",
                kept=bool(candidate["kept"]),
                rank=None if candidate["rank"] is None else candidate["rank"] + 1,
                evidence=candidate["evidence"] or "",
                uri=uri,
                size=size,
                problem=frame_problem or clip_problem,
                arrows=""
                if grid is None
                else arrows(grid, width, height, arrow_duration_s, flow_side),
                crop=crop,
            )
        )
    return Cells(cells, arrow_duration_s if any(cell.arrows for cell in cells) else None)


def clip_time(candidate: Mapping[str, Any], sample: Mapping[str, Any]) -> str:
    """Format a candidate frame's time since the start of its clip, such as "1.25 s"."""
    if candidate["timestamp_s"] is None:
        return "?"
    start_s = sample.get("start_s") or 0.0
    return f"{candidate['timestamp_s'] - start_s:.2f} s"


def _select_candidates(candidates: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Choose up to `MAX_CELLS` frames in time order: the kept ones, and evenly spaced others."""
    kept = [index for index, candidate in enumerate(candidates) if candidate["kept"]][:MAX_CELLS]
    dropped = [index for index, candidate in enumerate(candidates) if not candidate["kept"]]

    num_free = min(MAX_CELLS - len(kept), len(dropped))
    evenly_spaced = [dropped[slot * len(dropped) // num_free] for slot in range(num_free)]
    return [candidates[index] for index in sorted(kept + evenly_spaced)]


def _decode_candidates(
    process: VideoProcess, sample: Mapping[str, Any], candidates: Sequence[Mapping[str, Any]]
) -> tuple[list[Frame | None], str]:
    """Decode a frame for each candidate that has a timestamp, with None for the others.

    The second result is "", or the reason why the whole clip could not be decoded.
    """
    frames: list[Frame | None] = [None] * len(candidates)
    if sample.get("file") is None:
        error = sample.get("error")
        return frames, f"{error['stage']}:{error['type']}" if error else "source not in the recipe"

    times_s = {
        index: candidate["timestamp_s"]
        for index, candidate in enumerate(candidates)
        if candidate["timestamp_s"] is not None
    }
    try:
        decoded = frames_at(process, sample["file"], list(times_s.values())) if times_s else []
    except DecodeError as error:
        return frames, error.type

    for index, frame in zip(times_s, decoded, strict=True):
        frames[index] = frame
    return frames, ""


def _cell_image(
    candidate: Mapping[str, Any], frame: Frame | None
) -> tuple[str | None, tuple[int, int], str]:
    """Return a thumbnail of the decoded frame, or else of the candidate's stored crop.

    The result is (data URI, (width, height), ""). Without an image, it is None, a placeholder size
    and the error type.
    """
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


def _centre_crop(ratio: float, width: int, height: int) -> Box:
    """Return (x, y, width, height) of the largest centre crop whose width / height is ``ratio``."""
    crop_width = min(width, height * ratio)
    crop_height = min(height, width / ratio)
    left = (width - crop_width) / 2
    top = (height - crop_height) / 2
    return round(left, 1), round(top, 1), round(crop_width, 1), round(crop_height, 1)


def _tooltip(candidate: Mapping[str, Any]) -> str:
    """Return a candidate frame's tooltip: its time in the file, and its motion statistics."""
    time_s = candidate["timestamp_s"]
    parts = [] if time_s is None else [f"{time_s:.3f} s in the file"]
    for name, unit, _ in STATISTICS:
        if candidate.get(name) is not None:
            parts.append(f"{name} {number(candidate[name])} {unit}".rstrip())
    return "; ".join(parts)


def flow_grid(values: Sequence[float | None] | None) -> Flow | None:
    """Reshape a stored optical flow to (x, y) vectors [8, 8, 2]. Return None if it is missing."""
    if not values or len(values) != GRID * GRID * 2:
        return None
    return np.array(values, np.float32).reshape(GRID, GRID, 2)


def arrow_seconds(grids: Iterable[Flow | None], flow_side: int) -> float:
    """Choose how many seconds of motion the flow arrows show, so that fast ones stay short.

    All frames of a clip use the same duration of at most 1 s, so that their arrows are comparable.

    Args:
        grids: The optical flow [8, 8, 2] of each frame, in pixels per second.
        flow_side: The short side, in pixels, at which the flow was computed.
    """
    speeds = [np.hypot(grid[..., 0], grid[..., 1]).ravel() for grid in grids if grid is not None]
    # The extra zero keeps the quantile defined for a clip without any flow.
    all_speeds = np.concatenate([np.zeros(1, np.float32), *speeds])
    fast_speed = float(np.nanquantile(all_speeds, _FAST_QUANTILE))

    max_length = MAX_ARROW * flow_side / GRID
    for seconds in ARROW_SECONDS:
        if fast_speed * seconds <= max_length:
            return seconds
    return ARROW_SECONDS[-1]


def arrows(grid: Flow, width: int, height: int, seconds: float, flow_side: int) -> str:
    """Draw optical flow as SVG path data, with an arrow from the centre of each grid cell.

    Arrows are never longer than the image's short side. Vectors that are not finite are left out.

    Args:
        grid: The flow vectors [8, 8, 2], in pixels per second.
        width: The displayed image's width in pixels.
        height: The displayed image's height in pixels.
        seconds: The duration of the motion that an arrow represents.
        flow_side: The short side, in pixels, at which the flow was computed.
    """
    short_side = min(width, height)
    vectors = grid.astype(np.float64) * (seconds * short_side / flow_side)
    lengths = np.hypot(vectors[..., 0], vectors[..., 1])
    vectors *= (short_side / np.maximum(lengths, short_side))[..., None]

    parts = []
    for (row, column), length in np.ndenumerate(lengths):
        if not np.isfinite(length):
            continue
        x = (column + 0.5) * width / GRID
        y = (row + 0.5) * height / GRID
        dx, dy = vectors[row, column].tolist()
        parts.append(f"M{x:.1f} {y:.1f}l{dx:.1f} {dy:.1f}")

        if length >= _MIN_LENGTH_FOR_HEAD:
            tip = f"{x + dx:.1f} {y + dy:.1f}"
            for sideways in (_HEAD_HALF_WIDTH, -_HEAD_HALF_WIDTH):
                head_dx = sideways * dy - _HEAD_LENGTH * dx
                head_dy = -sideways * dx - _HEAD_LENGTH * dy
                parts.append(f"M{tip}l{head_dx:.1f} {head_dy:.1f}")
    return "".join(parts)
