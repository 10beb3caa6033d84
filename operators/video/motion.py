"""How much a clip moves, including camera motion."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, NamedTuple

import numpy as np
import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.schema import column, make_schema
from nextscale.infra.video.frames import Frame, frames_of
from nextscale.operators.columns import given_numbers
from nextscale.operators.operator import Operator
from nextscale.operators.video.flow.optical_flow import Flow, FlowField, Pair, RawFlows
from nextscale.operators.video.flow.scene_change import compare_frames

SHORT_SIDE = 256  # Speeds are scaled to frames with this short side, in pixels.
_MIN_CONTRAST = 2.0  # A frame with a lower standard deviation, in grey levels, is a plain colour.
# If DIS leaves a larger fraction of the detail unmatched, its speed may be several times off.
_MAX_UNMATCHED = 0.15


class _Pairs(NamedTuple):
    """The pairs of frames on which a clip's motion is measured."""

    frames: list[Pair]
    gaps_s: list[float]  # The time between the frames of each pair.


@dataclass(frozen=True)
class Motion(Operator):
    """Write ``motion``, the mean speed of all pixels in pixels per second.

    It is the mean length of the optical flow from each frame to its partner, divided by the time
    between them and scaled to a short side of 256 pixels. Areas without texture, such as walls,
    move only with the camera or with their outline. Frames of one colour, as in a fade, are
    ignored. Clips without a pair of frames get null.

    With partners 1/8 s apart, a static scene has less than 1, running water 1 to 3, a slow pan 10
    to 25, and a drive through a town 10 to 60.
    """

    writes: ClassVar[pa.Schema] = make_schema(
        column(
            "motion",
            pa.float32(),
            "pixels/s",
            "The mean speed of all pixels at a short side of 256 pixels, or the `given` value.",
        )
    )
    version: ClassVar[int] = 2

    flow: Flow = field(default_factory=Flow)  # How optical flow is computed.
    # If `flow` uses RAFT on a CPU, run the faster method DIS first, and use RAFT only for frames
    # that DIS cannot align, as in very fast motion.
    dis_first: bool = True
    # A key of the sample's metadata with a precomputed motion score. Clips that have such a score
    # are not measured.
    given: str | None = None

    def __post_init__(self) -> None:
        if self.given == "":
            raise ConfigError("`given` is empty: set a key of the metadata, or remove it")

    @property
    def needs_device(self) -> bool:
        return self.flow.is_raft

    @property
    def reads(self) -> tuple[str, ...]:
        return ("frames", "error", "metadata") if self.given else ("frames", "error")

    def preprocess(self, batch: pa.Table) -> list[_Pairs]:
        """Return each clip's pairs of frames at the flow's size. A given score needs none.

        The flow leads from each decoded frame to its partner, a frame shortly after it.
        """
        clips = []
        for frames, given_score in zip(frames_of(batch), self._given_scores(batch), strict=True):
            pairs = _Pairs([], [])
            for frame in frames if frames and given_score is None else ():
                if pair := short_pair(frame):
                    pairs.frames.append(self.flow.resize_pair(pair))
                    pairs.gaps_s.append(gap_s(frame))
            clips.append(pairs)
        return clips

    def infer(
        self, batch: pa.Table, inputs: Sequence[_Pairs | None]
    ) -> list[tuple[RawFlows, list[float]]]:
        """Return each clip's optical flows, with the seconds that they span."""
        clips = [pairs or _Pairs([], []) for pairs in inputs]
        flows = self.flow.estimate_clips([clip.frames for clip in clips], dis_first=self.dis_first)
        return [(raw, clip.gaps_s) for raw, clip in zip(flows, clips, strict=True)]

    def postprocess(
        self, batch: pa.Table, outputs: Sequence[tuple[RawFlows, list[float]]]
    ) -> pa.Table:
        """Append the mean speed of each clip's flows."""
        scores = []
        for (raw, gaps_s), given_score in zip(outputs, self._given_scores(batch), strict=True):
            flows = zip(self._final_flows(raw), gaps_s, strict=True)
            speeds = [mean_length(flow) / seconds for flow, seconds in flows]
            scores.append(float(np.mean(speeds)) if speeds else given_score)
        return batch.append_column(self.writes.field("motion"), pa.array(scores, pa.float32()))

    def _given_scores(self, batch: pa.Table) -> Sequence[float | None]:
        return given_numbers(batch, self.given) if self.given else [None] * len(batch)

    def _final_flows(self, raw: RawFlows) -> Iterator[FlowField]:
        """Yield the corrected flows. RAFT repeats a pair that DIS could not align."""
        for pair, flow in zip(raw.pairs, raw.corrected(), strict=True):
            assert pair is not None
            assert flow is not None
            is_doubtful = raw.is_preliminary and compare_frames(*pair, flow).unlike > _MAX_UNMATCHED
            [final] = self.flow.flow([pair]) if is_doubtful else [flow]
            assert final is not None
            yield final


def short_pair(frame: Frame) -> Pair | None:
    """Return the pixels of a frame and of its partner, a slightly later frame, to measure motion.

    Returns None if one of them is missing, the partner is not later, or the frame has one colour.
    """
    if frame.rgb is None or frame.partner is None or gap_s(frame) <= 0:
        return None
    _, deviations = cv2.meanStdDev(frame.rgb)  # NumPy would take longer than the optical flow.
    if deviations.max() < _MIN_CONTRAST:
        return None
    return frame.rgb, frame.partner


def gap_s(frame: Frame) -> float:
    """Return the seconds from a frame to its partner; 0 if one of them has no timestamp."""
    if frame.timestamp_s is None or frame.partner_s is None:
        return 0.0
    return frame.partner_s - frame.timestamp_s


def mean_length(flow: FlowField) -> float:
    """Return the mean length of the flow, scaled to a short side of 256 pixels."""
    lengths = np.hypot(flow[..., 0], flow[..., 1])
    return float(lengths.mean(dtype=np.float64)) * SHORT_SIDE / min(flow.shape[:2])
