"""Detect hard cuts, dissolves and fades in small frames, without a network.

Frames are compared by their *texture mismatch*: how much of their fine detail differs after optical
flow has aligned them. It ignores colour, brightness and motion, so it works alike for grey footage,
changing light and held frames. Plain pixel differences decide which frames are worth comparing.

A dissolve is a linear blend of two shots, so its middle frame is the mean of its ends, and has half
of their detail energy (R. Lienhart, "Reliable Transition Detection in Videos: A Survey and
Practitioner's Guide", 2001). A fade is a dissolve with a plain frame.

The thresholds were chosen on the split `tune` of benchmarks/quality/videos.csv.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.image.arrays import resize
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.lazy_modules import cv2

Times = NDArray[np.float64]
Frames = NDArray[np.uint8]
Values = NDArray[np.float32]

WIDTH, HEIGHT = 96, 54  # The size of a frame in pixels.
CONTEXT_S = 4.0  # A cut only depends on the frames within this many seconds of it.

# A *change* is the mean absolute difference between two frames' cells, in levels of 255.
_GRID = (16, 9)  # The number of cells per row and column.
_HELD_CHANGE = 0.3  # A frame with a smaller change repeats the previous frame.
_MIN_CHANGE = 2.5  # A smaller change is never a cut.
_NEIGHBOURS_S = 0.6  # A change is compared with the other changes within this time.
_NUM_NEIGHBOURS = 4  # The mismatch of this many frames on each side shows what motion causes.
# Frames with this mismatch and this change of colours are unrelated, whatever surrounds them.
_UNRELATED_MISMATCH = 0.6
_UNRELATED_CHANGE = 15.0
# A jump cut keeps the scene. Most of its cells change this many times more than in all neighbours.
_JUMP_FACTOR = 4.0
_JUMP_MISMATCH = 0.04  # A change of exposure stays below this.
_FLASH_S = 0.25  # The longest duration of a flash.

# These durations avoid multiples of common frame durations, where rounding would decide.
_BLEND_WINDOWS_S = (0.13, 0.27, 0.53, 1.03, 1.53, 2.03, 3.03)
_MIN_BLEND_DISTANCE = 10.0  # The ends of a window must differ by this root mean square, of 255.
# The middle frame's distance from the mean of the ends, relative to the distance between the ends.
# It is 0 in a blend of still images, 0.5 at a hard cut, and 0.87 for three unrelated frames.
_MAX_BLEND_ERROR = 0.3
_MAX_BLEND_DETAIL = 0.8  # The middle's detail relative to the ends. An ideal blend has 0.5.
_BLEND_MISMATCH = 0.48  # The ends of a dissolve have at least this texture mismatch.
_FADED_DETAIL = 0.05  # One end of a fade has less than this fraction of the other end's detail.

_WINDOW = (9, 9)  # Texture is normalised and compared within this many pixels.
_NOISE_CONTRAST = 2.0  # Texture with less contrast, in grey levels, gets little weight.
_PLAIN_ENERGY = 0.01  # Frames with less texture energy cannot match.
_BLACK = 12  # Bars are not brighter than this grey level.


class Cut(NamedTuple):
    """A transition between two shots, whose frames belong to neither. A hard cut has no frames."""

    start_s: float  # The previous shot ends before this time.
    end_s: float  # The next shot starts at this time.


class _Video(NamedTuple):
    """Consecutive frames, with the cheap measurements that all tests share."""

    times: Times  # [n], in seconds.
    frames: Frames  # [n, HEIGHT, WIDTH, 3], RGB.
    cells: Values  # [n, 432]: the mean colours of a coarse grid.
    changes: Values  # [n]: the change from the previous frame.

    def between(self, start_s: float, end_s: float) -> range:
        """Return the indices of the frames in a span of time."""
        start, stop = np.searchsorted(self.times, (start_s, end_s))
        return range(start, stop)

    def mismatch(self, first: int, second: int) -> float:
        """Return the `texture_mismatch` between the frames with these indices."""
        return texture_mismatch(self.frames[first], self.frames[second])


def find_cuts(times: Times, frames: Frames, threshold: float) -> list[Cut]:
    """Return the hard cuts and gradual transitions of a video. They may overlap (see `merge_cuts`).

    Args:
        times: The ascending times [n] of consecutive frames, in seconds.
        frames: The RGB frames [n, `HEIGHT`, `WIDTH`, 3].
        threshold: By how much the texture mismatch at a hard cut exceeds that of nearby frames.
    """
    if len(times) < 2:
        return []
    grids = [cv2.resize(frame, _GRID, interpolation=cv2.INTER_AREA).ravel() for frame in frames]
    cells = np.array(grids, np.float32)
    changes = np.abs(np.diff(cells, axis=0, prepend=cells[:1])).mean(axis=1, dtype=np.float32)
    video = _Video(times, frames, cells, changes)

    cuts = []
    for index in _sudden_changes(changes):
        is_break = _is_new_scene(video, index, threshold) or _is_jump(video, index)
        if is_break and not _is_flash(video, index, threshold):
            cuts.append(Cut(float(times[index]), float(times[index])))
    for window_s in _BLEND_WINDOWS_S:
        cuts.extend(_find_blends(video, window_s))
    return cuts


def merge_cuts(cuts: Iterable[Cut]) -> list[Cut]:
    """Sort cuts by time, and join the cuts that overlap or touch."""
    merged: list[Cut] = []
    for cut in sorted(cuts):
        if merged and cut.start_s <= merged[-1].end_s:
            merged[-1] = Cut(merged[-1].start_s, max(merged[-1].end_s, cut.end_s))
        else:
            merged.append(cut)
    return merged


def _sudden_changes(changes: Values) -> list[int]:
    """Return the frames that may start a shot. This skips still scenes and even motion."""
    padded = np.pad(changes, 1)
    calmer_neighbour = np.minimum(padded[:-2], padded[2:])
    is_sudden = (changes > _MIN_CHANGE) & (changes > 1.3 * calmer_neighbour)
    return np.flatnonzero(is_sudden | (changes > _UNRELATED_CHANGE)).tolist()


def _neighbours(video: _Video, index: int) -> list[int]:
    """Return the frames around a frame, without the frames that only repeat their predecessor."""
    time_s = video.times[index]
    nearby = video.between(time_s - _NEIGHBOURS_S, time_s + _NEIGHBOURS_S)
    return [i for i in nearby if i != index and video.changes[i] > _HELD_CHANGE]


def _is_new_scene(video: _Video, index: int, threshold: float) -> bool:
    """Return whether a frame's texture differs from the previous one more than motion explains."""
    mismatch = video.mismatch(index - 1, index)
    if mismatch <= threshold:
        return False
    # Sorting discards the cells' positions, so that a fast pan over a pattern changes nothing.
    previous_colours, colours = np.sort(video.cells[[index - 1, index]].reshape(2, -1, 3), axis=1)
    has_other_colours = np.abs(colours - previous_colours).mean() > _UNRELATED_CHANGE
    if mismatch > _UNRELATED_MISMATCH and has_other_colours:
        return True

    neighbours = _neighbours(video, index)
    before = [i for i in neighbours if i < index][-_NUM_NEIGHBOURS:]
    after = [i for i in neighbours if i > index][:_NUM_NEIGHBOURS]
    num_similar = sum(video.mismatch(i - 1, i) > mismatch - threshold for i in before + after)
    return num_similar <= 2  # In a fast montage, a neighbour on each side may be another cut.


def _is_jump(video: _Video, index: int) -> bool:
    """Return whether time jumps within a scene, as in an interview without its pauses."""

    def median_change(frame: int) -> float:
        # Unlike the mean, the median ignores a subtitle or an inset that appears.
        return float(np.median(np.abs(video.cells[frame] - video.cells[frame - 1])))

    neighbours = _neighbours(video, index)
    if not neighbours:  # At a low frame rate, all motion looks like a jump.
        return False
    limit = median_change(index) / _JUMP_FACTOR
    stands_out = limit > _HELD_CHANGE and all(median_change(i) < limit for i in neighbours)
    return stands_out and video.mismatch(index - 1, index) > _JUMP_MISMATCH


def _is_flash(video: _Video, index: int, threshold: float) -> bool:
    """Return whether a frame starts or ends a few bright frames within one shot."""
    time_s = video.times[index]
    brightness_step = video.cells[index].mean() - video.cells[index - 1].mean()
    if abs(brightness_step) < 0.9 * video.changes[index]:  # A flash darkens no part of the frame.
        return False

    if brightness_step > 0:
        unlit = index - 1
        other_side = video.between(time_s, time_s + _FLASH_S)
    else:
        unlit = index
        other_side = video.between(time_s - _FLASH_S, time_s)
    for other in other_side:
        change = np.abs(video.cells[other] - video.cells[unlit]).mean()
        if change < video.changes[index] / 2 and video.mismatch(unlit, other) < threshold:
            return True
    return False


def _find_blends(video: _Video, window_s: float) -> Iterator[Cut]:
    """Yield the dissolves and fades that a sliding window of this duration reveals."""
    firsts = np.searchsorted(video.times, video.times - window_s / 2)
    lasts = np.searchsorted(video.times, video.times + window_s / 2) - 1
    cells = video.cells
    distances = _root_mean_square(cells[lasts] - cells[firsts])
    errors = _root_mean_square(cells - (cells[firsts] + cells[lasts]) / 2)
    errors /= np.maximum(distances, _MIN_BLEND_DISTANCE)

    is_linear = (distances > _MIN_BLEND_DISTANCE) & (errors < _MAX_BLEND_ERROR)
    is_best_fit = (errors <= np.roll(errors, 1)) & (errors <= np.roll(errors, -1))
    for middle in np.flatnonzero(is_linear & is_best_fit).tolist():
        if _is_blend(video, firsts[middle], middle, lasts[middle]):
            yield _measure_blend(video, firsts[middle], middle, lasts[middle])


def _root_mean_square(rows: NDArray[np.floating]) -> Values:
    return np.sqrt(np.square(rows).mean(axis=1))


def _is_blend(video: _Video, first: int, middle: int, last: int) -> bool:
    """Return whether a linear change is a dissolve or a fade, and not slow motion or lighting."""
    end_details = [_detail_energy(video.frames[index]) for index in (first, last)]
    if _detail_energy(video.frames[middle]) > _MAX_BLEND_DETAIL * np.mean(end_details):
        return False
    is_fade = min(end_details) < _FADED_DETAIL * max(end_details)
    return is_fade or video.mismatch(first, last) > _BLEND_MISMATCH


def _measure_blend(video: _Video, first: int, middle: int, last: int) -> Cut:
    """Return the span of a blend within the window from the frame ``first`` to ``last``."""
    # Projecting the frames onto the line between the ends gives the second shot's opacity.
    offsets = video.cells[first : last + 1].astype(np.float64) - video.cells[first]
    opacities = offsets @ offsets[-1] / (offsets[-1] @ offsets[-1])
    # Motion hides where the opacity reaches 0 and 1, so extrapolate from the middle half.
    quarter = first + np.flatnonzero(opacities[: middle - first] < 0.25)[-1]
    three_quarters = middle + np.flatnonzero(opacities[middle - first :] > 0.75)[0]
    margin = (three_quarters - quarter) // 2
    start = max(first, quarter + 1 - margin)
    stop = min(last, three_quarters + margin)
    return Cut(float(video.times[start]), float(video.times[stop]))


def _detail_energy(rgb: Pixels) -> float:
    """Return the variance of a frame's fine detail, in squared grey levels, plus 1 for noise."""
    grey = cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY).astype(np.float32)
    return float(np.square(grey - cv2.blur(grey, (5, 5))).mean()) + 1


def texture_mismatch(first: Pixels, second: Pixels) -> float:
    """Return how much the texture of two frames [`HEIGHT`, `WIDTH`, 3] differs, apart from motion.

    Consecutive frames of a shot mostly have less than 0.1, and unrelated frames 0.5 to 0.8. A frame
    of one colour has about 1 with any frame.
    """
    first_grey, second_grey = _grey_without_bars(first, second)
    first_texture = _texture(first_grey)
    second_texture = _texture(second_grey)

    method = cv2.DISOpticalFlow.create(cv2.DISOPTICAL_FLOW_PRESET_ULTRAFAST)
    method.setFinestScale(1)
    flow = method.calc(first_grey, second_grey, np.zeros((HEIGHT, WIDTH, 2), np.float32))
    rows, columns = np.indices((HEIGHT, WIDTH), np.float32)
    aligned = cv2.remap(
        second_texture,
        columns + flow[..., 0],
        rows + flow[..., 1],
        cv2.INTER_LINEAR,
        borderMode=cv2.BORDER_REPLICATE,
    )

    # A change of lighting misleads the flow, so each window may also match without any motion.
    moved_errors = cv2.blur(np.square(first_texture - aligned), _WINDOW)
    static_errors = cv2.blur(np.square(first_texture - second_texture), _WINDOW)
    error = np.minimum(moved_errors, static_errors).mean()
    energy = np.square(first_texture).mean() + np.square(second_texture).mean()
    return float((error + _PLAIN_ENERGY) / (energy + _PLAIN_ENERGY))


def _grey_without_bars(*frames: Pixels) -> list[Pixels]:
    """Convert frames to grey and crop their common black bars, whose edges would always match."""
    greys = np.array([cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY) for rgb in frames], np.uint8)
    is_lit = greys > _BLACK
    rows = _between_bars(np.asarray(is_lit.any(axis=(0, 2))))
    columns = _between_bars(np.asarray(is_lit.any(axis=(0, 1))))
    return [resize(grey[rows, columns], HEIGHT, WIDTH) for grey in greys]


def _between_bars(is_lit: NDArray[np.bool_]) -> slice:
    """Return the rows or columns between two equally wide bars, given which of them are lit."""
    # The first lit line may be partly covered by the bar.
    bar = int(np.argmax(is_lit | is_lit[::-1])) + 1
    bar = min(bar, len(is_lit) * 3 // 8)  # Wider dark areas are part of the scene.
    return slice(bar, -bar)


def _texture(grey: Pixels) -> Values:
    """Return a grey frame's fine detail, divided by the local contrast."""
    smooth = cv2.GaussianBlur(grey.astype(np.float32), (3, 3), 0)
    detail = smooth - cv2.blur(smooth, _WINDOW)
    return np.asarray(detail / (cv2.blur(np.abs(detail), _WINDOW) + _NOISE_CONTRAST), np.float32)
