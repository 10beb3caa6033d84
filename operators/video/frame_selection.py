"""Select the frames of a clip by motion, measured with optical flow (paper, 5.4)."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError, Pixels
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.networks.devices import choose_device
from nextscale.infra.schema import FRAMES
from nextscale.infra.sequence.schedules import Size
from nextscale.infra.video.frames import Frame, frames_of
from nextscale.operators.columns import append_rows, compute_rows
from nextscale.operators.image.level_image import MAX_CROPPED, LevelImage
from nextscale.operators.video.flow.motion_classes import MotionRule, MotionVerdict, may_be_noise
from nextscale.operators.video.flow.motion_statistics import Pair
from nextscale.operators.video.flow.optical_flow import Flow, FlowField
from nextscale.operators.video.motion import SHORT_SIDE, gap_s, mean_length
from nextscale.operators.video.spread import importance, spread

QUALIFIED = ("object", "cut")
GRID = 8
_DIS_OTHER_SCENE = 0.87  # of `MotionRule.other_scene`: DIS matches more detail of another scene


@dataclass(frozen=True, kw_only=True)
class FrameSelection:
    """Classify the candidates in ``frames`` by motion, and keep those that cover the clip best.

    Each candidate is compared with its partner shortly after it and with the previous candidate
    (see `operators.video.flow.motion_classes`). The first frame and all frames with a class in
    `QUALIFIED` may be kept. If there are more than ``max_frames``, those that are farthest apart
    are kept (see `operators.video.spread`). The distance between two candidates is the mean length
    of the flow between them, or the frame's short side at a cut.

    RAFT takes 30 times as long as DIS on a CPU. With ``dis_first``, it therefore only checks small
    objects that DIS finds while the camera moves.

    All kept frames of a clip are cropped to the same size by `operators.image.level_image` and are
    never enlarged, so they must have been decoded large enough for ``level``. Rows fail with type
    ``too_small_for_level``, ``too_elongated`` or ``too_few_frames``. Candidates that could not be
    decoded are skipped.

    Raises ConfigError for invalid settings.
    """

    reads: ClassVar[tuple[str, ...]] = ("frames", "error")
    writes: ClassVar[pa.Schema] = pa.schema(
        [FRAMES.field(name) for name in ("candidates", "num_candidates", "num_kept")]
    )
    version: ClassVar[int] = 6

    level: int = 512
    max_frames: int | None = None  # default: 5 up to level 512, 3 above (paper, 5.4)
    min_frames: int = 2  # clips with fewer frames to keep fail
    flow: Flow = field(default_factory=Flow)
    dis_first: bool = True  # if `flow` is RAFT on a CPU: use it only where DIS is uncertain
    rule: MotionRule = field(default_factory=MotionRule)
    jpeg_quality: int = 95
    max_cropped: float = MAX_CROPPED  # share of a frame that may be cropped away
    sizes: tuple[Size, ...] = ()  # to which images are cropped; see `LevelImage`

    def __post_init__(self) -> None:
        self._at_level()
        if self.frame_limit < 1:
            raise ConfigError(f"max_frames is {self.max_frames}: choose at least 1")
        if not 1 <= self.min_frames <= self.frame_limit:
            raise ConfigError(
                f"min_frames is {self.min_frames}: choose 1 to {self.frame_limit}, the maximum"
            )

    @property
    def needs_device(self) -> bool:
        return self.flow.is_raft

    @property
    def frame_limit(self) -> int:
        """The maximum number of frames per clip."""
        if self.max_frames is not None:
            return self.max_frames
        return 5 if self.level <= 512 else 3

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch["error"].to_pylist()
        clips = compute_rows(errors, "frames", frames_of(batch), self._prepare)
        motions = iter(self._measure([c for clip in clips if clip for c in clip.candidates]))
        rows: list[dict[str, Any]] = [{} for _ in clips]
        for row, clip in enumerate(clips):
            if clip is not None:
                measured = [next(motions) for _ in clip.candidates]
                rows[row], errors[row] = self._select(clip, measured)
        return append_rows(batch, self.writes, rows, errors)

    def _at_level(self) -> LevelImage:
        return LevelImage(self.level, self.jpeg_quality, self.max_cropped, self.sizes)

    def _prepare(self, frames: Sequence[Frame] | None) -> "_Clip":
        """Resize the frames for the flow; raises DecodeError for clips that cannot be used."""
        frames = frames or []
        images = [frame.rgb for frame in frames if frame.rgb is not None]
        if len(images) < self.min_frames:
            raise DecodeError(
                "too_few_frames",
                f"{len(images)} of {len(frames)} candidates were decoded, but min_frames is "
                f"{self.min_frames}",
            )
        # The frame size may change within a stream, so the smallest frame decides.
        target = self._at_level().target(*min((rgb.shape[:2] for rgb in images), key=min))
        candidates: list[_Candidate] = []
        size = self.flow.working_size(*images[0].shape[:2])
        for index, frame in enumerate(frames):
            if frame.rgb is None:
                continue
            resized = self.flow.resize(frame.rgb, size)
            after = None if frame.partner is None else self.flow.resize(frame.partner, size)
            before = candidates[-1] if candidates else None
            candidates.append(
                _Candidate(
                    index,
                    frame,
                    resized,
                    None if after is None else _compared(resized, after, gap_s(frame)),
                    None
                    if before is None
                    else _compared(before.resized, resized, before.until(frame)),
                )
            )
        return _Clip(frames, target, candidates)

    def _measure(self, candidates: Sequence["_Candidate"]) -> list["_Motion"]:
        """Classify candidates by the flow of their pairs."""
        pairs = [pair for c in candidates for pair in (c.short, c.across)]
        if not (
            self.dis_first and self.flow.is_raft and choose_device(self.flow.device).type == "cpu"
        ):
            flows = iter(_flows(self.flow, pairs))
            return [_classify(self.rule, c, next(flows), next(flows)) for c in candidates]
        flows = iter(_flows(replace(self.flow, method="dis", weights=""), pairs))
        rule = replace(self.rule, other_scene=_DIS_OTHER_SCENE * self.rule.other_scene)
        by_dis = [(next(flows), next(flows)) for _ in candidates]
        motions = [_classify(rule, c, *both) for c, both in zip(candidates, by_dis, strict=True)]
        uncertain = [
            c.short if may_be_noise(motion.verdict) else None
            for c, motion in zip(candidates, motions, strict=True)
        ]
        for i, short in enumerate(_flows(self.flow, uncertain)):
            if short is not None:
                motions[i] = _classify(rule, candidates[i], short, by_dis[i][1])
        return motions

    def _select(
        self, clip: "_Clip", motions: Sequence["_Motion"]
    ) -> tuple[dict[str, Any], dict[str, str] | None]:
        """Return the row's columns, and its error if too few frames qualify."""
        qualified = [
            i for i, motion in enumerate(motions) if i == 0 or motion.verdict.class_ in QUALIFIED
        ]
        distances = list(accumulate(motion.step for motion in motions))
        positions = [distances[i] for i in qualified]
        chosen = spread(positions, self.frame_limit)
        ranks = dict(zip(qualified, importance(positions, chosen), strict=True))
        kept = {qualified[i] for i in chosen}
        error: dict[str, str] | None = None
        images: dict[int, dict[str, Any]] = {}
        try:
            images = self._crop(clip, kept)
        except DecodeError as failed:
            error, kept = {"stage": "frames", "type": failed.type, "message": str(failed)}, set()
        rows = [_not_decoded(frame) for frame in clip.frames]
        for i, (candidate, motion) in enumerate(zip(clip.candidates, motions, strict=True)):
            rows[candidate.index] = {
                "timestamp_s": candidate.frame.timestamp_s,
                "class": motion.verdict.class_,
                "evidence": motion.verdict.evidence,
                "kept": i in kept,
                "rank": ranks.get(i),
                "flow": motion.grid,
                **motion.verdict.statistics,
                **images.get(i, {}),
            }
        columns = {"candidates": rows, "num_candidates": len(rows), "num_kept": len(kept)}
        return columns, error

    def _crop(self, clip: "_Clip", kept: set[int]) -> dict[int, dict[str, Any]]:
        """Crop and encode the kept candidates by index.

        Raises DecodeError, because frames may differ in shape from the first, which was checked.
        """
        if len(kept) < self.min_frames:
            raise DecodeError(
                "too_few_frames",
                f"{len(kept)} of {len(clip.candidates)} candidates qualify, but min_frames is "
                f"{self.min_frames}",
            )
        images = {}
        for i in kept:
            rgb = clip.candidates[i].frame.rgb
            assert rgb is not None  # candidates are decoded frames
            if rgb.shape[0] < clip.target[0] or rgb.shape[1] < clip.target[1]:
                raise DecodeError(
                    "too_small_for_level",
                    f"a frame of {rgb.shape[1]}x{rgb.shape[0]} is below {clip.target[1]}x"
                    f"{clip.target[0]} of its clip at level {self.level}",
                )
            images[i] = self._at_level().cut(rgb, clip.target, rgb.shape[:2])
        return images


@dataclass(frozen=True)
class _Compared:
    """Two frames at the flow's size, ``baseline_s`` seconds apart."""

    first: Pixels
    second: Pixels
    baseline_s: float


@dataclass(frozen=True)
class _Candidate:
    """A decoded frame and the pairs in which it is compared."""

    index: int  # in the clip's frames
    frame: Frame
    resized: Pixels  # at the flow's size
    short: _Compared | None
    across: _Compared | None

    def until(self, later: Frame) -> float:
        return (later.timestamp_s or 0.0) - (self.frame.timestamp_s or 0.0)


@dataclass(frozen=True)
class _Clip:
    frames: Sequence[Frame]
    target: Size
    candidates: Sequence[_Candidate]


@dataclass(frozen=True)
class _Motion:
    """Motion at a candidate; ``step`` is its distance from the previous candidate."""

    verdict: MotionVerdict
    step: float
    grid: list[float] | None


def _compared(first: Pixels, second: Pixels, baseline_s: float) -> _Compared | None:
    # The partner of a clip's last frame may be the frame itself.
    return _Compared(first, second, baseline_s) if baseline_s > 0 else None


def _flows(flow: Flow, pairs: Sequence[_Compared | None]) -> list[FlowField | None]:
    return flow.flow([(pair.first, pair.second) if pair else None for pair in pairs])


def _classify(
    rule: MotionRule, candidate: _Candidate, short: FlowField | None, across: FlowField | None
) -> _Motion:
    verdict = rule.classify(
        _with_flow(candidate.short, short), _with_flow(candidate.across, across)
    )
    step = 0.0 if across is None else mean_length(across)
    grid = None
    if candidate.short is not None and short is not None:
        cells = cv2.resize(short, (GRID, GRID), interpolation=cv2.INTER_AREA)
        grid = np.asarray(cells / candidate.short.baseline_s, np.float32).ravel().tolist()
    return _Motion(verdict, SHORT_SIDE if verdict.class_ == "cut" else step, grid)


def _with_flow(pair: _Compared | None, flow: FlowField | None) -> Pair | None:
    if pair is None or flow is None:
        return None
    return Pair(pair.first, pair.second, flow, pair.baseline_s)


def _not_decoded(frame: Frame) -> dict[str, Any]:
    evidence = f"{frame.error['type']}: {frame.error['message']}" if frame.error else "no image"
    return {"timestamp_s": frame.timestamp_s, "evidence": evidence, "kept": False}
