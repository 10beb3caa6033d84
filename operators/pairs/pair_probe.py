"""Decode the images of a pair: the output as `Probe` does, and the first input next to it."""

import hashlib
from dataclasses import dataclass, field
from typing import Any, ClassVar

import pyarrow as pa

from nextscale.infra.image.pixels import DecodeError, Pixels, decode, to_struct
from nextscale.infra.schema import IMAGE_TYPE, column, make_schema
from nextscale.operators.columns import append_rows, compute_rows
from nextscale.operators.image.perceptual_hash import perceptual_hash
from nextscale.operators.image.probe import Probe

INPUT = make_schema(
    column("num_inputs", pa.int32(), "count", "input images of the pair"),
    column("input_width", pa.int32(), "pixels", "width of the first input image"),
    column("input_height", pa.int32(), "pixels", "height of the first input image"),
    column("input_sha256", pa.string(), "", "SHA-256 of the first input's file as hex"),
    column("input_hashes", pa.list_(pa.string()), "", "as `input_sha256`, of all inputs"),
    column("input_phash", pa.uint64(), "bits", "as `phash`, of the first input"),
)


@dataclass(frozen=True)
class PairProbe:
    """Write the columns of `Probe` for the output image, and ``input_image`` for the first input.

    Operators for images therefore score the output, unless they need all images (see
    `FrameScores`). Row errors are those of `Probe`.
    """

    reads: ClassVar[tuple[str, ...]] = ("bytes", "input_bytes", "error")
    version: ClassVar[int] = 3

    probe: Probe = field(default_factory=Probe)

    @property
    def writes(self) -> pa.Schema:
        image = column("input_image", IMAGE_TYPE, "", "decoded first input; dropped before storage")
        return pa.schema([*self.probe.writes, *INPUT, image])

    def __call__(self, batch: pa.Table) -> pa.Table:
        from nextscale.infra.image.pillow_settings import decoding  # imports Pillow

        batch = self.probe(batch)
        errors = batch["error"].to_pylist()
        with decoding:
            rows = compute_rows(errors, "probe", batch["input_bytes"], self._open_first)
        batch = append_rows(batch, INPUT, [row and row[0] for row in rows], errors)
        images = to_struct([row and row[1] for row in rows])
        return batch.append_column(self.writes.field("input_image"), images)

    def _open_first(self, files: pa.Scalar) -> tuple[dict[str, Any], Pixels]:
        inputs = files.as_py()
        try:
            decoded = decode(inputs[0], self.probe.short_side, self.probe.max_pixels)
        except DecodeError as error:
            raise DecodeError(error.type, f"first input image: {error}") from None
        hashes = [hashlib.sha256(file).hexdigest() for file in inputs]
        size = decoded.width, decoded.height
        values = (len(inputs), *size, hashes[0], hashes, perceptual_hash(decoded.rgb))
        return dict(zip(INPUT.names, values, strict=True)), decoded.rgb
