"""Web pages, their images, and input batches for the operators that read them."""

import io
import json
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import pyarrow as pa
from PIL import Image

from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.text.text_probe import TextError
from nextscale.operators.web.web_page import PAGE_IMAGE_TYPE, parse, wanted_images

MISSING = {"stage": "load", "type": "missing", "message": "gone"}
Files = Mapping[str, bytes]


def page(*members: str | tuple[str | None, str | None]) -> bytes:
    """Return a page of image names (.png, .jpg), texts, and (text, image) pairs."""
    pairs = [
        m if isinstance(m, tuple) else (None, m) if m.endswith((".png", ".jpg")) else (m, None)
        for m in members
    ]
    texts = [text for text, _ in pairs]
    images = [image for _, image in pairs]
    return json.dumps({"texts": texts, "images": images}).encode()


def page_batch(
    pages: Sequence[bytes | None], files: Files, max_images: int = 100, errors: Any = None
) -> pa.Table:
    """Rows as their input gives them: each with the files of its images."""
    images: list[list[dict[str, Any]]] = []
    for data in pages:
        try:
            wanted = wanted_images(parse(data), max_images)
        except TextError:
            wanted = []
        images.append(
            [
                {
                    "place": place,
                    "data": files.get(name),
                    "error": None if name in files else MISSING,
                }
                for place, name in wanted
            ]
        )
    count = range(len(pages))
    return pa.table(
        {
            "doc_id": pa.array([f"d{i}" for i in count], pa.string()),
            "sample_id": pa.array([f"s{i}" for i in count], pa.string()),
            "source": pa.array(["web" for _ in count], pa.string()),
            "task": pa.array(["interleaved" for _ in count], pa.string()),
            "bytes": pa.array(pages, pa.large_binary()),
            "page_images": pa.array(images, pa.list_(PAGE_IMAGE_TYPE)),
            "error": pa.array(errors or [None for _ in count], ERROR_TYPE),
        }
    )


def noise_png(width: int, height: int, seed: int = 0) -> bytes:
    """Noise, which no two seeds share."""
    noise = np.random.default_rng(seed).integers(0, 256, (height, width, 3), np.uint8)
    buffer = io.BytesIO()
    Image.fromarray(noise).save(buffer, "PNG")
    return buffer.getvalue()
