"""The quality with which a JPEG file was saved, from its header."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_rows, compute_rows
from nextscale.operators.image.defects import quantisation_steps
from nextscale.operators.operator import Operator

_QUALITIES = np.arange(100, 0, -1)  # If two qualities have equal steps, the higher one is found.
_STEPS = quantisation_steps(_QUALITIES)


@dataclass(frozen=True)
class Compression(Operator):
    """Write ``file_quality``, the libjpeg quality whose quantisation table is nearest to a file's.

    Up to 15, blocks and bands of colour ruin an image, although `clarity` takes their edges for
    detail. Files in other formats get 100. The operator reads no pixels, so it misses compression
    before the last save. `defects` finds that too, in tens of milliseconds per image.
    """

    modalities: ClassVar[tuple[str, ...]] = ("image", "pair")
    reads: ClassVar[tuple[str, ...]] = ("bytes", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("file_quality", pa.int32(), "1..100", "JPEG quality of the file; 100 if not a JPEG")
    )
    version: ClassVar[int] = 1
    enough_pixels: ClassVar[int] = 64

    def __call__(self, batch: pa.Table) -> pa.Table:
        from nextscale.infra.image.pillow_settings import decoding  # This imports Pillow.

        errors = batch["error"].to_pylist()
        with decoding:
            rows = compute_rows(errors, "compression", batch["bytes"], _measure)
        return append_rows(batch, self.writes, rows, errors)


def _measure(file: pa.Scalar) -> dict[str, int | None]:
    """Return a file's quality by column name. It is None if Pillow cannot read the header."""
    from nextscale.infra.image.pillow_settings import open_image

    data = file.as_py()
    if not data.startswith(b"\xff\xd8"):
        return {"file_quality": 100}
    try:
        tables = getattr(open_image(data), "quantization", {})
    except OSError:  # The probe repairs some headers.
        tables = {}
    if not tables:
        return {"file_quality": None}

    # The first table is for the luminance. Only tables with 16 bits have steps above 255.
    steps = np.reshape(tables[min(tables)], (8, 8))[:4, :4].clip(1, 255)
    distances = np.abs(np.log(_STEPS / steps.ravel())).sum(axis=1)
    return {"file_quality": int(_QUALITIES[distances.argmin()])}
