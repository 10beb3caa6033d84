"""Read web documents and conversations from WebDataset tars, which also contain their images.

A sample is a JSON member and the image members with its key. Its ``offset`` and ``length`` cover
all of them, so that one request reads it. In MINT-1T (A. Awadalla et al., arXiv:2406.11271), the
images of a document are the frames of one TIFF file.
"""

import base64
import io
import itertools
import json
import posixpath
import re
import tarfile
from collections.abc import Iterator
from typing import Any

import pyarrow as pa

from nextscale.infra.image.pixels import MAX_PIXELS
from nextscale.infra.store.storage import Storage
from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.formats.file_types import IMAGES, find_tables, is_table, split_name
from nextscale.pipelines.sources.formats.jsonl import parse_object
from nextscale.pipelines.sources.formats.metadata import to_json
from nextscale.pipelines.sources.formats.parquet import explain
from nextscale.pipelines.sources.formats.tar_members import DAMAGED, header_file
from nextscale.pipelines.sources.formats.tar_records import keyed_members
from nextscale.pipelines.sources.keys import sample_row
from nextscale.pipelines.sources.limits import MAX_ROW_BYTES
from nextscale.pipelines.sources.records import File, Row, SourceEntry, failure
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.texts.messages import IMAGES as IMAGE_COLUMNS


def list_entries(source: Source, files: list[File]) -> list[SourceEntry]:
    """Return an entry for each tar."""
    return find_tables(source, [file for file in files if is_table(source, file.uri)], "tar")


def index(source: Source, storage: Storage, entries: pa.Table) -> Iterator[Row]:
    """Yield a row of `samples` for each key in the tars, and a failed row for a damaged tar."""
    for uri in entries["uri"].to_pylist():
        try:
            yield from _index_tar(source, uri)
        except (OSError, *DAMAGED) as error:
            problem = explain(error, "index", uri, "broken_tar")
            yield sample_row(source, f"{uri}#broken", uri, error=problem)


def _index_tar(source: Source, uri: str) -> Iterator[Row]:
    keys = set()
    with source.storage.open(uri) as file:
        members = keyed_members(header_file(source.storage, file))
        for name, group in itertools.groupby(members, key=lambda item: item[0]):
            start, stop, text = None, 0, None
            for _, field, tar, member in group:
                start = member.offset if start is None else start
                stop = member.offset_data + member.size
                is_document = field.endswith("json") and member.size <= MAX_ROW_BYTES
                if is_document and text is None and (content := tar.extractfile(member)):
                    text = content.read()

            key = f"{uri}/{name.lstrip('/')}"
            # The members of a key must be neighbours, so a later group is another sample.
            key += f"#{start}" if key in keys else ""
            keys.add(key)
            row = sample_row(source, key, uri, offset=start, length=stop - (start or 0))
            try:
                values = _parse_document(source, text)
                content_columns = source.modality.content_columns(source, values)
                row["metadata"] = to_json(
                    {k: values[k] for k in values if k not in content_columns}
                )
            except TextError as error:
                row["error"] = failure("index", error.type, f"{key}: {error}")
            yield row


def _parse_document(source: Source, text: bytes | None) -> dict[str, Any]:
    if text is None:
        raise TextError("no_document", "there is no JSON file with this name beside it")
    return parse_object(text, source.encoding)


def unpack(source: Source, members: bytes) -> bytes:
    """Convert the members of a sample to its `Modality.content`, with the images as data URIs.

    An image's name selects the member that ends with it. If no name does, the members and their
    frames are taken in order. Raises TextError if the sample is damaged, or if the numbers differ.
    """
    files = _read_members(members)
    text = next((data for name, data in files.items() if name.endswith("json")), None)
    values = _parse_document(source, text)
    images = {name: data for name, data in files.items() if split_name(name)[1] in IMAGES}
    if images and not values.keys() & {source.images_column, *IMAGE_COLUMNS}:
        values[source.images_column] = sorted(images, key=_natural_order)

    document = json.loads(source.modality.content(source, values))
    names = [name for name in document["images"] if name]
    members_by_name = {name: member for name in names if (member := _find_member(images, name))}
    found = {name: images[member] for name, member in members_by_name.items()}
    # Names such as a/0.png and b/0.png do not mean one member.
    is_ambiguous = len(set(members_by_name.values())) < len(members_by_name)
    if images and (is_ambiguous or not found):
        in_order = (images[name] for name in sorted(images, key=_natural_order))
        frames = [frame for data in in_order for frame in _split_frames(data)]
        if len(frames) != len(names):
            counts = f"it names {len(names)} images, but its files have {len(frames)}"
            raise TextError("bad_document", counts)
        found = dict(zip(names, frames, strict=True))

    uris = {
        name: f"data:image;base64,{base64.b64encode(data).decode()}" for name, data in found.items()
    }
    document["images"] = [uris.get(name, name) for name in document["images"]]
    return json.dumps(document, ensure_ascii=False).encode()


def _read_members(members: bytes) -> dict[str, bytes]:
    """Return the files in a range of a tar by their names without folders."""
    padded = io.BytesIO(members + bytes(2 * tarfile.BLOCKSIZE))
    try:
        with tarfile.open(fileobj=padded, mode="r:") as tar:
            return {
                posixpath.basename(member.name): members[member.offset_data :][: member.size]
                for member in tar
                if member.isfile()
            }
    except DAMAGED as error:
        raise TextError("broken_tar", str(error)) from None


def _find_member(images: dict[str, bytes], name: str) -> str | None:
    """Return the member ``KEY.a.jpg`` for a name such as ``KEY.a.jpg``, ``a.jpg`` or ``a``."""
    for member in images:
        _, _, field = member.partition(".")
        if posixpath.basename(name) in (member, field, split_name(field)[0]):
            return member
    return None


def _natural_order(name: str) -> str:
    return re.sub(r"\d+", lambda digits: digits[0].zfill(20), name)


def _split_frames(data: bytes) -> list[bytes]:
    """Return each frame of a TIFF as a file, or else the file itself. Raises TextError."""
    # Pillow is imported late, because commands that only read tables also import this module.
    from PIL import Image, ImageSequence

    if not data.startswith((b"II*\0", b"MM\0*")):
        return [data]
    frames = []
    num_pixels = 0
    try:
        for frame in ImageSequence.Iterator(Image.open(io.BytesIO(data))):
            num_pixels += frame.width * frame.height
            if num_pixels > MAX_PIXELS:
                raise ValueError(f"the frames have more than {MAX_PIXELS:,} pixels")
            file = io.BytesIO()
            frame.save(file, "TIFF", compression="raw")  # Compression would not pay for one use.
            frames.append(file.getvalue())
    except Exception as error:  # noqa: BLE001 - Pillow raises many types for damaged files.
        raise TextError("bad_document", f"its TIFF file cannot be read: {error}") from None
    return frames
