"""Decode every frame of a clip that may become an image of its document."""

from dataclasses import dataclass, field
from typing import ClassVar

import pyarrow as pa

from nextscale.infra.schema import ALL_IMAGES
from nextscale.operators.video.clip_probe import ClipProbe


@dataclass(frozen=True)
class CandidateFrames:
    """Write the candidates of `FrameSelection` as ``all_images``. A recipe adds this operator.

    The selected frames are among them. Rules can therefore reject a clip before optical flow and
    captions are computed for it. Row errors are those of `ClipProbe`.
    """

    reads: ClassVar[tuple[str, ...]] = ClipProbe.reads
    writes: ClassVar[pa.Schema] = pa.schema([ALL_IMAGES])
    version: ClassVar[int] = 1

    probe: ClipProbe = field(default_factory=ClipProbe)  # with the times of the candidates

    def __call__(self, batch: pa.Table) -> pa.Table:
        decoded = self.probe(batch.select(self.reads))
        batch = batch.set_column(batch.column_names.index("error"), "error", decoded["error"])
        return batch.append_column(ALL_IMAGES, decoded["frames"])
