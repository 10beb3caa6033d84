"""The quality in a JPEG's header is found, whichever program has written the file."""

import io

import cv2
import numpy as np
import pyarrow as pa
import pytest
from PIL import Image

from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.compression import Compression

PIXELS = np.random.default_rng(0).integers(256, size=(32, 48, 3), dtype=np.uint8)


def save(format_: str, mode: str = "RGB", **options: object) -> bytes:
    file = io.BytesIO()
    Image.fromarray(PIXELS).convert(mode).save(file, format_, **options)
    return file.getvalue()


def qualities(*files: bytes) -> list[int | None]:
    batch = pa.table({"bytes": list(files), "error": pa.nulls(len(files), ERROR_TYPE)})
    scored = Compression()(batch)
    assert scored["error"].null_count == len(files)
    return scored["file_quality"].to_pylist()


@pytest.mark.parametrize("quality", [5, 15, 16, 50, 75, 95])
def test_the_quality_of_libjpeg_is_exact(quality: int) -> None:
    _, from_opencv = cv2.imencode(".jpg", PIXELS, [cv2.IMWRITE_JPEG_QUALITY, quality])
    files = [
        save("JPEG", quality=quality),
        save("JPEG", "L", quality=quality, progressive=True),
        save("JPEG", "CMYK", quality=quality),
        from_opencv.tobytes(),
    ]
    assert qualities(*files) == [quality] * len(files)


def test_the_tables_of_photoshop_are_not_taken_for_ruined() -> None:
    low, high = qualities(save("JPEG", quality="web_low"), save("JPEG", quality="web_very_high"))
    assert 15 < low < high


def test_other_formats_pass_and_an_unreadable_header_has_no_value() -> None:
    assert qualities(save("PNG"), save("WEBP", quality=5), b"\xff\xd8\xff") == [100, 100, None]
