"""Decode every frame of a clip that may become an image of its document."""

from dataclasses import dataclass, field
from typing import ClassVar

import pyarrow as pa

from nextscale.infra.schema import ALL_IMAGES
from nextscale.operators.operator import Operator
from nextscale.operators.video.clip_probe import ClipProbe


@dataclass(frozen=True)
class CandidateFrames(Operator):
    """Decode the frames that `FrameSelection` may choose into the column ``all_images``.

    Video recipes add this operator by themselves. Because the selected frames are among these
    candidates, rules can reject a clip before optical flow and captions are computed for it. Rows
    fail with the same errors as in `ClipProbe`.
    """

    reads: ClassVar[tuple[str, ...]] = ClipProbe.reads
    writes: ClassVar[pa.Schema] = pa.schema([ALL_IMAGES])
    version: ClassVar[int] = 1

    # The decoding settings, which determine the times of the candidate frames.
    probe: ClipProbe = field(default_factory=ClipProbe)

    def __call__(self, batch: pa.Table) -> pa.Table:
        decoded = self.probe(batch.select(self.reads))
        batch = batch.set_column(batch.column_names.index("error"), "error", decoded["error"])
        return batch.append_column(ALL_IMAGES, decoded["frames"])
