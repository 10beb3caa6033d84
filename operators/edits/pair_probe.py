"""Decode the images of an editing pair, and compare pairs by their thumbnails."""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.image.pixels import DecodeError, Pixels, decode, images_of, to_struct
from nextscale.infra.schema import IMAGE_TYPE, column, make_schema
from nextscale.operators.columns import append_rows, compute_rows
from nextscale.operators.image.perceptual_hash import (
    THUMBNAIL_BYTES,
    local_differences,
    perceptual_hash,
    tiny_thumbnail,
)
from nextscale.operators.image.probe import Probe
from nextscale.operators.operator import Operator

INPUT = make_schema(
    column("num_inputs", pa.int32(), "count", "input images of the pair"),
    column("input_width", pa.int32(), "pixels", "width of the first input image"),
    column("input_height", pa.int32(), "pixels", "height of the first input image"),
    column("input_sha256", pa.string(), "", "SHA-256 of the first input's file as hex"),
    column("input_hashes", pa.list_(pa.string()), "", "SHA-256 of each input's file as hex"),
    column("input_phash", pa.uint64(), "bits", "perceptual hash of the first input image"),
    column("pair_thumbnails", pa.binary(), "", "`tiny_thumbnail` of each input and of the output"),
)


@dataclass(frozen=True)
class PairProbe(Operator):
    """Write the columns of `Probe` for the output image, and ``input_image`` for the first input.

    Image operators therefore score the output, unless they need all images (see `FrameScores`).
    Rows fail with the same errors as in `Probe`.
    """

    reads: ClassVar[tuple[str, ...]] = ("bytes", "input_bytes", "error")
    version: ClassVar[int] = 6

    probe: Probe = field(default_factory=Probe)  # Settings for decoding the images.

    def __post_init__(self) -> None:
        if self.probe.crop_bars:
            raise ValueError("crop_bars is true, which would misalign a pair's images: remove it")

    @property
    def writes(self) -> pa.Schema:
        image = column("input_image", IMAGE_TYPE, "", "decoded first input; dropped before storage")
        return pa.schema([*self.probe.writes, *INPUT, image])

    def __call__(self, batch: pa.Table) -> pa.Table:
        from nextscale.infra.image.pillow_settings import decoding  # This imports Pillow.

        # The ordinary probe decodes the output image, which is in the column `bytes`.
        batch = self.probe(batch)
        errors = batch["error"].to_pylist()
        pairs = zip(batch["input_bytes"], images_of(batch), strict=True)
        with decoding:
            rows = compute_rows(errors, "probe", pairs, lambda pair: self._open_inputs(*pair))

        # Each row is (metadata, pixels of the first input), or None if it failed.
        metadata = [row[0] if row else None for row in rows]
        images = to_struct([row[1] if row else None for row in rows])
        batch = append_rows(batch, INPUT, metadata, errors)
        return batch.append_column(self.writes.field("input_image"), images)

    def _open_inputs(
        self, files: pa.Scalar, output: Pixels | None
    ) -> tuple[dict[str, Any], Pixels]:
        """Return the `INPUT` columns for a pair's input files, and the first input's pixels."""
        assert output is not None  # Otherwise, the row has already failed.
        inputs = files.as_py()
        decoded = []
        for number, data in enumerate(inputs, start=1):
            try:
                decoded.append(decode(data, self.probe.short_side, self.probe.max_pixels))
            except DecodeError as error:
                raise DecodeError(error.type, f"input image {number}: {error}") from None

        first = decoded[0]
        thumbnails = [tiny_thumbnail(image.rgb) for image in decoded]
        hashes = [hashlib.sha256(file).hexdigest() for file in inputs]
        metadata = {
            "num_inputs": len(inputs),
            "input_width": first.width,
            "input_height": first.height,
            "input_sha256": hashes[0],
            "input_hashes": hashes,
            "input_phash": perceptual_hash(first.rgb),
            "pair_thumbnails": b"".join([*thumbnails, tiny_thumbnail(output)]),
        }
        return metadata, first.rgb


def edit_differences(one: bytes, others: Sequence[bytes]) -> NDArray[np.float32]:
    """Compare one value of ``pair_thumbnails`` with several others, to confirm copies of an edit.

    Returns:
        For each of ``others``, the largest `local_differences` of corresponding images. It is
        infinite for another number of inputs, and if only the inputs differ.
    """
    rows = []
    for row, other in enumerate(others):
        # Restoration datasets pair one output with several levels of noise, blur or compression,
        # which look alike in a thumbnail.
        only_inputs_differ = other != one and other.endswith(one[-THUMBNAIL_BYTES:])
        if len(other) == len(one) and not only_inputs_differ:
            rows.append(row)

    differences_per_image = []
    for start in range(0, len(one), THUMBNAIL_BYTES):
        image = slice(start, start + THUMBNAIL_BYTES)
        thumbnails = [others[row][image] for row in rows]
        differences_per_image.append(local_differences(one[image], thumbnails))
    differences = np.full(len(others), np.inf, np.float32)
    differences[rows] = np.max(differences_per_image, axis=0)
    return differences
