"""Whether the metadata of an image state that a model has generated it."""

import re
from contextlib import suppress
from dataclasses import dataclass
from typing import ClassVar

import pyarrow as pa

from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_results, compute_rows

# The digital source types of the IPTC (cv.iptc.org/newscodes/digitalsourcetype), which XMP and
# C2PA manifests contain as text.
_SOURCE_TYPE = re.compile(rb"digitalsourcetype/(trained|compositeWithTrained)AlgorithmicMedia")
_TOOLS = {  # by what they write to text chunks of PNG, or to EXIF
    "stable_diffusion_webui": re.compile(r"Steps: \d+, Sampler: "),
    "comfyui": re.compile(r'"class_type": ?"\w*Sampler\w*"'),
    "invokeai": re.compile(r"^(invokeai_metadata|sd-metadata)=", re.MULTILINE),
    "novelai": re.compile(r"^Software=NovelAI", re.MULTILINE),
}


@dataclass(frozen=True)
class Generated:
    """Write ``generated``: the evidence in the metadata, or null.

    The values are ``iptc``, ``iptc_edited`` for an image with generated parts, or the name of a
    tool. Null proves nothing, because most sites remove metadata. Signatures are not verified.
    """

    reads: ClassVar[tuple[str, ...]] = ("bytes", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("generated", pa.string(), "", "metadata that mark the image as generated, or null")
    )
    version: ClassVar[int] = 1
    enough_pixels: ClassVar[int] = 64

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch["error"].to_pylist()
        found = compute_rows(errors, "generated", batch["bytes"], lambda b: _evidence(b.as_py()))
        return append_results(batch, self.writes, {"generated": found}, errors)


def _evidence(data: bytes) -> str | None:
    texts = _read_texts(data)
    if source_type := _SOURCE_TYPE.search(data) or _SOURCE_TYPE.search(
        texts.encode(errors="ignore")
    ):
        return "iptc" if source_type[1] == b"trained" else "iptc_edited"
    return next((tool for tool, pattern in _TOOLS.items() if pattern.search(texts)), None)


def _read_texts(data: bytes) -> str:
    """Return the metadata as lines ``key=value``, which may have been compressed."""
    from nextscale.infra.image.pillow_settings import decoding, open_image  # imports Pillow

    lines = []
    # The probe has accepted the file, perhaps with another decoder or after a repair.
    with decoding, suppress(OSError, ValueError, SyntaxError):
        for key, value in open_image(data).info.items():
            if isinstance(value, bytes) and key in ("exif", "xmp", "comment"):
                value = value.replace(b"\0", b"").decode("latin-1")  # also reads UTF-16
            if isinstance(value, str):
                lines.append(f"{key}={value}")
    return "\n".join(lines)
