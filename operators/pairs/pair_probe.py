"""Decode the output image and the first input image of an editing pair."""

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
    column("input_hashes", pa.list_(pa.string()), "", "SHA-256 of each input's file as hex"),
    column("input_phash", pa.uint64(), "bits", "perceptual hash of the first input image"),
)


@dataclass(frozen=True)
class PairProbe:
    """Write the columns of `Probe` for the output image, and ``input_image`` for the first input.

    Image operators therefore score the output, unless they need all images (see `FrameScores`).
    Rows fail with the same errors as in `Probe`.
    """

    reads: ClassVar[tuple[str, ...]] = ("bytes", "input_bytes", "error")
    version: ClassVar[int] = 3

    probe: Probe = field(default_factory=Probe)  # Settings for decoding the images.

    @property
    def writes(self) -> pa.Schema:
        image = column("input_image", IMAGE_TYPE, "", "decoded first input; dropped before storage")
        return pa.schema([*self.probe.writes, *INPUT, image])

    def __call__(self, batch: pa.Table) -> pa.Table:
        from nextscale.infra.image.pillow_settings import decoding  # This imports Pillow.

        # The ordinary probe decodes the output image, which is in the column `bytes`.
        batch = self.probe(batch)
        errors = batch["error"].to_pylist()
        with decoding:
            rows = compute_rows(errors, "probe", batch["input_bytes"], self._open_first)

        # Each row is (metadata, pixels of the first input), or None if it failed.
        metadata = [row[0] if row else None for row in rows]
        images = to_struct([row[1] if row else None for row in rows])
        batch = append_rows(batch, INPUT, metadata, errors)
        return batch.append_column(self.writes.field("input_image"), images)

    def _open_first(self, files: pa.Scalar) -> tuple[dict[str, Any], Pixels]:
        """Return the `INPUT` columns for a pair's input files, and the first input's pixels."""
        inputs = files.as_py()
        try:
            decoded = decode(inputs[0], self.probe.short_side, self.probe.max_pixels)
        except DecodeError as error:
            raise DecodeError(error.type, f"first input image: {error}") from None

        hashes = [hashlib.sha256(file).hexdigest() for file in inputs]
        metadata = {
            "num_inputs": len(inputs),
            "input_width": decoded.width,
            "input_height": decoded.height,
            "input_sha256": hashes[0],
            "input_hashes": hashes,
            "input_phash": perceptual_hash(decoded.rgb),
        }
        return metadata, decoded.rgb
