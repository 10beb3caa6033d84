"""Find the cuts in one section of a video. Sections let several workers share a long video."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar, Literal, NamedTuple

import numpy as np
import pyarrow as pa

from nextscale.infra.config import check_positive
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.networks.devices import choose_device
from nextscale.infra.networks.hub import Checkpoint, find_checkpoint, hash_weights
from nextscale.infra.recipe_paths import PathOrName
from nextscale.infra.schema import column, make_schema
from nextscale.infra.video.decode import small_frames
from nextscale.infra.video.file import VideoFile
from nextscale.infra.video.process import worker_process
from nextscale.operators.columns import append_rows, compute_rows
from nextscale.operators.video import shot_cuts
from nextscale.operators.video.shot_cuts import CONTEXT_S, Cut, Frames, Times, merge_cuts
from nextscale.operators.video.video_duration import SPAN

_THRESHOLDS = {"texture": 0.3, "transnetv2": 0.5}
# The frame size (width, height) that each detector receives.
_SIZES = {"texture": (shot_cuts.WIDTH, shot_cuts.HEIGHT), "transnetv2": (48, 27)}
_WEIGHT_FILES = ("*.safetensors", "*.pth")
_SECONDS_PER_LIMIT = 20.0  # The time limit applies to this many seconds of video.
# Frames are missing if the time between two is this long, and this many times the next interval.
_MIN_GAP_S = 0.5
_MIN_GAP_FACTOR = 8


class _Decoded(NamedTuple):
    """The frames of a section and of its context."""

    times: Times
    frames: Frames


@dataclass(frozen=True, kw_only=True)
class CutDetection:
    """The settings that determine where cuts are found. Raises ConfigError if they are invalid."""

    # How cuts are detected. `texture` needs no weights, and takes less time than decoding. The
    # network `transnetv2` takes about a CPU second per second of video.
    detector: Literal["texture", "transnetv2"] = "texture"
    # The threshold for a cut, between 0 and 1. Lower values find more cuts. The default is a
    # texture mismatch of 0.3 above nearby frames, or a probability of 0.5 for transnetv2.
    threshold: float | None = None
    # The weights of transnetv2: a Hugging Face Hub id, a folder, or a .safetensors or .pth file.
    weights: PathOrName = ""
    limit_s: float = 120.0  # The time limit, in seconds, for decoding 20 seconds of a video.
    # The device for transnetv2: cpu, cuda, cuda:N, mps (untested), or auto to prefer cuda.
    device: str = "auto"

    def __post_init__(self) -> None:
        check_positive(self, "threshold", "limit_s")
        if self.threshold is not None and self.threshold >= 1:
            raise ConfigError(f"threshold is {self.threshold}: choose a value below 1")
        if (self.detector == "transnetv2") != bool(self.weights):
            raise ConfigError(
                "`weights` belong to the detector transnetv2: set both or neither. They are a hub "
                "id such as Sn4kehead/TransNetV2, a folder or a file"
            )


@dataclass(frozen=True, kw_only=True)
class SectionCuts(CutDetection):
    """Write the ``cuts`` that start within ``section``, which is a part of the video's ``span``.

    A few seconds around the section are decoded too, so that its borders do not change the cuts.
    Rows fail at the stage ``shots``. Video recipes with `clips.shots` add this operator.

    Raises ConfigError (from ``identity``) for missing weights.
    """

    reads: ClassVar[tuple[str, ...]] = ("file", "span", "section", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column(
            "cuts",
            pa.list_(SPAN),
            "s",
            "The start and end of each transition. They are equal at a hard cut.",
        ),
        column("gaps", pa.list_(SPAN), "s", "The spans without frames that end in the section."),
        column("first_frame_s", pa.float64(), "s", "The time of the first decoded frame, if any."),
    )
    version: ClassVar[int] = 1
    # `identity` covers the content of the weights, so their path does not matter.
    not_in_output: ClassVar[tuple[str, ...]] = ("weights", "limit_s", "device")

    @property
    def identity(self) -> str:
        """The hash of the weights, or "" for a detector without weights."""
        if not self.weights:
            return ""
        from nextscale.operators.video import transnet

        file = self._find_weights()
        transnet.load_transnet(str(file))  # Fail early if the file is not TransNetV2.
        return hash_weights(file)

    @property
    def needs_device(self) -> bool:
        return self.detector == "transnetv2"

    def __call__(self, batch: pa.Table) -> pa.Table:
        return self.infer(batch, self.preprocess(batch))

    def preprocess(self, batch: pa.Table) -> Iterator[_Decoded | DecodeError | None]:
        """Yield each section's small frames, the error in decoding them, or None if it failed."""
        for row in batch.select(self.reads).to_pylist():
            try:
                yield None if row["error"] else self._decode(row)
            except DecodeError as error:
                yield error

    def infer(self, batch: pa.Table, inputs: Iterable[_Decoded | DecodeError | None]) -> pa.Table:
        """Detect the cuts in the frames from `preprocess`, and append the output columns."""
        errors = batch["error"].to_pylist()
        sections = zip(batch.select(["span", "section"]).to_pylist(), inputs, strict=True)
        rows = compute_rows(errors, "shots", sections, lambda section: self._detect(*section))
        return append_rows(batch, self.writes, rows, errors)

    def _decode(self, row: dict[str, Any]) -> _Decoded:
        """Decode a section with its context, in a child process. Raises DecodeError."""
        start_s = max(row["section"]["start_s"] - CONTEXT_S, row["span"]["start_s"])
        end_s = min(row["section"]["end_s"] + CONTEXT_S, row["span"]["end_s"])
        limit_s = self.limit_s * max(1.0, (end_s - start_s) / _SECONDS_PER_LIMIT)
        file = VideoFile.from_location(row["file"])
        times, frames = worker_process().call(
            small_frames, file, start_s, end_s, *_SIZES[self.detector], limit_s=limit_s
        )
        return _Decoded(times, frames)

    def _detect(
        self, row: dict[str, Any], decoded: _Decoded | DecodeError | None
    ) -> dict[str, Any]:
        """Return the output columns of one section. Raises the DecodeError of `preprocess`."""
        if isinstance(decoded, DecodeError):
            raise decoded
        assert decoded is not None  # Failed rows do not get here.

        own_cuts = []
        for cut in self._find_cuts(decoded):
            # The first frame may be shown slightly before the span starts.
            start_s = max(cut.start_s, row["span"]["start_s"])
            if row["section"]["start_s"] <= start_s < row["section"]["end_s"]:
                own_cuts.append(Cut(start_s, max(start_s, cut.end_s)))
        return {
            "cuts": [cut._asdict() for cut in merge_cuts(own_cuts)],
            "gaps": _find_gaps(decoded.times, **row["section"]),
            "first_frame_s": decoded.times[0] if len(decoded.times) else None,
        }

    def _find_cuts(self, decoded: _Decoded) -> list[Cut]:
        """Run the configured detector."""
        threshold = self.threshold or _THRESHOLDS[self.detector]
        if self.detector == "texture":
            return shot_cuts.find_cuts(decoded.times, decoded.frames, threshold)
        from nextscale.operators.video import transnet

        device = str(choose_device(self.device, allow_mps=True))
        weights = transnet.load_transnet(str(self._find_weights()), device)
        return transnet.transnet_cuts(weights, decoded.times, decoded.frames, threshold)

    @cached_property
    def _checkpoint(self) -> Checkpoint:
        return find_checkpoint(self.weights)

    def _find_weights(self) -> Path:
        """Return the file with the weights, and download it if necessary. Raises ConfigError."""
        path = Path(self.weights)
        if path.is_file() or any(path.match(pattern) for pattern in _WEIGHT_FILES):
            return path

        folder = self._checkpoint.download(_WEIGHT_FILES, also=())
        for pattern in _WEIGHT_FILES:
            files = list(folder.glob(pattern))
            if len(files) == 1:
                return files[0]
        raise ConfigError(
            f"weights {self.weights!r} must contain exactly one .safetensors or .pth file: "
            "name the file itself"
        )


def _find_gaps(times: Times, start_s: float, end_s: float) -> list[dict[str, float]]:
    """Return the spans without frames that end from ``start_s`` on, and before ``end_s``.

    The file is damaged there, or a recording was paused. A clip would freeze in such a span.
    """
    intervals = np.diff(times)
    is_gap = intervals[:-1] > np.maximum(_MIN_GAP_S, _MIN_GAP_FACTOR * intervals[1:])
    return [
        {"start_s": times[i] + intervals[i + 1], "end_s": times[i + 1]}
        for i in np.flatnonzero(is_gap)
        if start_s <= times[i + 1] < end_s
    ]
