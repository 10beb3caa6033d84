"""The demo's photographs as a folder source: images with sidecar captions, and files with defects.

The photographs lie in the wheels of scikit-image and scikit-learn, so nothing is downloaded. To
have a few hundred samples, crops of the large ones enter as samples of their own; and since real
sources are never clean, so do damaged, blurred, tiny, oddly encoded and repeated files.
"""

import importlib.metadata
import io
import json
import os
import shutil
import struct
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from PIL import Image, ImageFilter

from nextscale.examples.demo.photographs import (
    PACKAGES,
    PHOTOGRAPHS,
    Box,
    Photograph,
    crop_boxes,
    describe,
    read_photographs,
)
from nextscale.infra.errors import ConfigError
from nextscale.infra.installation import install_command
from nextscale.infra.schema import digest

VERSION = 1
MARKER = ".complete.json"


class DemoFile(NamedTuple):
    """A file of a demo source. Its ``facts`` are written to a sidecar."""

    name: str
    data: bytes
    facts: dict[str, Any] | None = None


def write_demo_source(folder: str | Path) -> None:
    """Write the images and their sidecars into ``folder``, unless they are complete.

    The folder appears whole or not at all, and its bytes are a function of this file, of
    photographs.yaml and of the installed packages. Raises ConfigError where a package is missing
    or ``folder`` holds files of somebody else's.
    """
    write_folder(
        Path(folder), fingerprint(VERSION, (*PACKAGES, "pillow")), make_samples(read_photographs())
    )


def write_folder(folder: Path, stamp: str, files: Iterable[DemoFile]) -> None:
    """Write all ``files`` and their sidecars into a new ``folder``, completely or not at all.

    If it is complete and has the same ``stamp`` (see `fingerprint`), no file is created. Raises
    ConfigError if ``folder`` contains other files.
    """
    found = sorted(os.listdir(folder)) if folder.exists() else []
    if found:
        written_as, names = _read_marker(folder)
        strange = sorted(set(found) - set(names))
        if strange:
            raise ConfigError(f"{folder} holds {strange[0]}, not of the demo: name another folder")
        if written_as == stamp and found == names:
            return
    partial = folder.with_name(f"{folder.name}.partial")
    if partial.exists():  # An interrupted run has left it.
        shutil.rmtree(partial)
    partial.mkdir(parents=True)
    for name, data, facts in files:
        (partial / name).write_bytes(data)
        if facts is not None:
            text = json.dumps(facts, ensure_ascii=False, indent=1) + "\n"
            (partial / name).with_suffix(".json").write_bytes(text.encode())
    marker = {"fingerprint": stamp, "files": sorted([*os.listdir(partial), MARKER])}
    (partial / MARKER).write_text(json.dumps(marker), encoding="utf-8")
    if found:
        shutil.rmtree(folder)
    partial.replace(folder)


def _describe(
    name: str, data: bytes, kind: str, of: Photograph, caption: str = "", box: Box | None = None
) -> DemoFile:
    """Return a file that was made from ``box`` of a photograph. ``kind`` states how."""
    facts = {
        "caption": caption or of.caption,
        "attribution": of.attribution,
        "licence": of.licence,
        "package": of.package,
        "original": of.file,
        "kind": kind,
        "box": box,
    }
    return DemoFile(name, data, facts)


def make_samples(photographs: Iterable[Photograph]) -> Iterator[DemoFile]:
    """Every file of the source: the originals as they are, their crops, and the bad company."""
    by_stem = {}
    for photograph in photographs:
        data = photograph.read()
        by_stem[photograph.stem] = (photograph, data)
        yield _describe(photograph.file, data, "original", photograph)
        image = Image.open(io.BytesIO(data))
        boxes = [box for size in photograph.crops for box in crop_boxes(image.size, size)]
        for number, box in enumerate(boxes):
            name = f"{photograph.stem}_crop_{number:02d}.jpg"
            crop = _jpeg(image.crop(box))
            yield _describe(name, crop, "crop", photograph, describe(photograph, box), box)
    yield from _copies(by_stem)
    yield from _damaged(by_stem)


Sources = dict[str, tuple[Photograph, bytes]]


def _copies(sources: Sources) -> Iterator[DemoFile]:
    """Readable files that a curator must find: repeated, blurred, tiny or oddly encoded."""
    for stem in ("astronaut", "china", "flower", "rocket"):
        of, data = sources[stem]
        blurred = Image.open(io.BytesIO(data)).convert("RGB").filter(ImageFilter.GaussianBlur(6))
        caption = f"A badly blurred copy: {of.caption}"
        yield _describe(f"{stem}_blurred.jpg", _jpeg(blurred), "blurred", of, caption)
    for stem, side in (("chelsea", 64), ("rocket", 96), ("flower", 48)):
        of, data = sources[stem]
        tiny = Image.open(io.BytesIO(data))
        tiny.thumbnail((side, side))
        yield _describe(f"{stem}_tiny.jpg", _jpeg(tiny), "tiny", of)

    of, data = sources["coffee"]
    yield _describe("coffee copy [1] – café 50%.png", data, "duplicate", of)
    yield DemoFile("IMG_0001.png", sources["astronaut"][1])  # without any caption
    coffee = Image.open(io.BytesIO(data))
    yield _describe("coffee_cmyk.jpg", _jpeg(coffee.convert("CMYK")), "cmyk", of)

    of, data = sources["china"]
    china = Image.open(io.BytesIO(data))
    yield _describe("china_recompressed.jpg", _jpeg(china, quality=40), "recompressed", of)

    of, data = sources["chelsea"]
    lying = Image.open(io.BytesIO(data)).transpose(Image.Transpose.ROTATE_90)
    exif = Image.Exif()
    exif[274] = 6  # orientation: to be turned by 90 degrees clockwise before it is looked at
    yield _describe("chelsea_lying.jpg", _jpeg(lying, exif=exif.tobytes()), "rotated", of)

    of, data = sources["moon"]
    deep = np.asarray(Image.open(io.BytesIO(data))).astype(np.uint16) * 257
    yield _describe("moon_16bit.png", _png(Image.fromarray(deep)), "16 bit", of)


def _damaged(sources: Sources) -> Iterator[DemoFile]:
    """Files that cannot be used at all; each must end as one failed row."""
    of, data = sources["coffee"]
    whole = _jpeg(Image.open(io.BytesIO(data)))
    yield _describe("coffee_truncated.jpg", whole[: len(whole) // 3], "truncated", of)
    yield DemoFile("empty.jpg", b"")
    yield DemoFile("notes.jpg", b"Remember to ask for the pictures.\n" * 20)
    page = b"<!DOCTYPE html>\n<html><body><h1>404 Not Found</h1></body></html>\n"
    yield DemoFile("download_error.jpg", page)
    # Promises 60,000 x 60,000 pixels in a hundred bytes: must be refused from the header alone.
    header = struct.pack(">IIBBBBB", 60_000, 60_000, 8, 2, 0, 0, 0)
    parts = [(b"IHDR", header), (b"IDAT", zlib.compress(bytes(60_000), 9)), (b"IEND", b"")]
    bomb = b"\x89PNG\r\n\x1a\n" + b"".join(
        struct.pack(">I", len(body)) + tag + body + struct.pack(">I", zlib.crc32(tag + body))
        for tag, body in parts
    )
    yield DemoFile("too_many_pixels.png", bomb)
    motorcycle = Image.open(io.BytesIO(sources["motorcycle_left"][1]))
    yield DemoFile("motorcycle_broken_sidecar.jpg", _jpeg(motorcycle))
    # A description that a broken download cut short: its sample fails, the others do not.
    yield DemoFile("motorcycle_broken_sidecar.json", b'{"caption": "A red Yam')


def _jpeg(image: Image.Image, quality: int = 92, exif: bytes = b"") -> bytes:
    buffer = io.BytesIO()
    image.save(buffer, "JPEG", quality=quality, subsampling=0, exif=exif)
    return buffer.getvalue()


def _png(image: Image.Image) -> bytes:
    buffer = io.BytesIO()
    image.save(buffer, "PNG", compress_level=6)
    return buffer.getvalue()


def fingerprint(version: int, packages: Iterable[str]) -> str:
    """What a demo's files depend on: their maker's version, photographs.yaml and the packages.

    Raises ConfigError where one of these is missing.
    """
    versions = []
    for package in packages:
        try:
            versions.append(importlib.metadata.version(package))
        except importlib.metadata.PackageNotFoundError:
            message = f"the demo's files need {package}: {install_command('demo')}"
            raise ConfigError(message) from None
    return digest(str(version), PHOTOGRAPHS.read_text(encoding="utf-8"), *versions)


def _read_marker(folder: Path) -> tuple[str, list[str]]:
    """Fingerprint and files of the demo source in ``folder``; empty where it is none."""
    try:
        marker = json.loads((folder / MARKER).read_text(encoding="utf-8"))
        return marker["fingerprint"], marker["files"]
    except (FileNotFoundError, ValueError, LookupError, TypeError):
        return "", []
