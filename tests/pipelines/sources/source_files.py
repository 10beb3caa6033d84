"""The bytes of small source files: grey images, JSON Lines, Parquet and tar."""

import io
import json
import tarfile

import pyarrow as pa
import pyarrow.parquet as pq
from PIL import Image


def grey_png(level, size=(32, 24)):
    """A file whose grey level identifies it."""
    file = io.BytesIO()
    Image.new("RGB", size, (level,) * 3).save(file, "PNG")
    return file.getvalue()


IMAGE_A, IMAGE_B, IMAGE_C, IMAGE_D = (grey_png(level) for level in (10, 20, 30, 40))


def jsonl(*rows):
    return "\n".join(map(json.dumps, rows)).encode()


def parquet(*rows):
    file = io.BytesIO()
    pq.write_table(pa.Table.from_pylist(rows), file)
    return file.getvalue()


def tar(files):
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w") as archive:
        for name, data in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(data)
            archive.addfile(member, io.BytesIO(data))
    return file.getvalue()
