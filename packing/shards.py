"""Write packs into deterministic WebDataset tars, with an index of their byte offsets.

A pack consists of the four members of `packing.members`, named ``<pack>.<member>`` with nine
digits. ``webdataset``, Ray and ``tar`` can read the shards. Our reader reads the byte range of one
pack, which is itself a tar fragment. The headers do not contain users or times.
"""

import re
import tarfile
from collections.abc import Iterable, Sequence
from typing import BinaryIO

import numpy as np
import pyarrow as pa
import xxhash

from nextscale.infra.schema import column, make_schema
from nextscale.infra.sequence.layout import count
from nextscale.packing.cost import Coefficients, cost
from nextscale.packing.members import MEMBERS, SMALL_CODES, Bytes, Document, encode_documents

PACK_INDEX = make_schema(
    column("pack", pa.int64(), "", "index of the pack in the global order"),
    column("shard", pa.string(), "", "file name of the shard, in the folder of the index"),
    column("offset", pa.int64(), "bytes", "start of the pack's first tar header"),
    column("length", pa.int64(), "bytes", "up to the end of its last member, with padding"),
    column("checksum", pa.string(), "", "of these bytes, as `algorithm:hex`"),
    column("num_tokens", pa.int64(), "positions", "T of the pack"),
    column("num_loss", pa.int64(), "positions", "positions with a target"),
    column("num_pairs", pa.int64(), "pairs", "attended query-key pairs"),
    column("cost", pa.float64(), "the cost model's", "cost of the pack"),
    column("num_documents", pa.int32(), "count", "number of documents in the pack"),
)

PACKS_PER_SHARD = 256  # 25 to 40 MB at 20,000 tokens per pack
MAX_PACK_BYTES = 1 << 30  # far above real packs; limits the allocation if an index is damaged
SHARD_NAME = re.compile(r"(?:v-[0-9a-f]{12}/)?shard-(\d{6,})(?:-(\d+))?\.tar")
_BLOCK = tarfile.BLOCKSIZE


def shard_name(number: int, version: int = 0) -> str:
    """Return the file name of a shard. ``version`` counts how often it was written again."""
    return f"shard-{number:06d}{f'-{version}' if version else ''}.tar"


def split_shard_name(name: str) -> tuple[int, int]:
    """Return the number and the version of a shard. Raises ValueError for another name."""
    if not (match := SHARD_NAME.fullmatch(name)):
        raise ValueError(f"{name!r} is not the name of a shard")
    return int(match[1]), int(match[2] or 0)


def write_shard(
    file: BinaryIO,
    name: str,
    packs: Iterable[tuple[int, Sequence[Document]]],
    coefficients: Coefficients,
    num_codes: int = SMALL_CODES,
) -> pa.Table:
    """Write one shard into an empty ``file`` and return its rows of `PACK_INDEX`.

    ``name`` is the file name for the index. ``packs`` yields the number and the documents of each
    pack. ``num_codes`` is the size of the tokenizer's codebook. Equal packs give equal bytes.
    Raises ValueError for a code outside the codebook and for a pack above `MAX_PACK_BYTES`.
    """
    rows: list[dict[str, object]] = []
    offset = 0
    for pack, documents in packs:
        data = _to_tar(pack, encode_documents(documents, num_codes))
        if len(data) > MAX_PACK_BYTES:
            raise ValueError(f"pack {pack} takes {len(data)} bytes: lower tokens_per_pack")
        file.write(data)
        counts = np.array([count(document.segments) for document in documents]).reshape(-1, 3)
        num_tokens, num_loss, num_pairs = (int(n) for n in counts.sum(axis=0))
        pack_cost = float(cost(num_tokens, num_loss, num_pairs, coefficients))
        rows.append(
            {
                "pack": pack,
                "shard": name,
                "offset": offset,
                "length": len(data),
                "checksum": create_checksum(data),
                "num_tokens": num_tokens,
                "num_loss": num_loss,
                "num_pairs": num_pairs,
                "cost": pack_cost + coefficients.per_pack,
                "num_documents": len(documents),
            }
        )
        offset += len(data)
    file.write(bytes(2 * _BLOCK))  # end of the tar archive
    return pa.Table.from_pylist(rows, schema=PACK_INDEX)


def create_checksum(data: Bytes) -> str:
    """Return the checksum of a pack for the index. It is 30 times as fast as SHA-256."""
    return f"xxh3_128:{xxhash.xxh3_128_hexdigest(data)}"


def split_members(data: bytes, pack: int) -> dict[str, memoryview]:
    """Return the members of a pack from its byte range, without copying them.

    Raises ValueError for an unexpected or missing member, a link, or a size beyond the range.
    """
    members: dict[str, memoryview] = {}
    view, offset, number = memoryview(data), 0, b"%09d" % pack
    for member, (template, checksum) in _HEADERS.items():
        header = data[offset : offset + _BLOCK]
        digits = header[124:135]
        if header == template % (number, digits, checksum + sum(number + digits)):
            size = int(digits, 8)
        else:  # invalid, or written by another program
            try:
                info = tarfile.TarInfo.frombuf(header, "ascii", "strict")
            except (tarfile.HeaderError, ValueError) as error:
                raise ValueError(f"invalid tar header at byte {offset}: {error}") from None
            if info.name != f"{pack:09d}.{member}" or info.type != tarfile.REGTYPE:
                raise ValueError(f"found {info.name!r} instead of the file {pack:09d}.{member}")
            size = info.size
        offset += _BLOCK
        remaining = len(data) - offset
        if not 0 <= size <= remaining:
            raise ValueError(f"{pack:09d}.{member} has {size} bytes, but only {remaining} remain")
        members[member] = view[offset : offset + size]
        offset += size + -size % _BLOCK
    if offset != len(data):
        raise ValueError(f"the members end at byte {offset} of {len(data)}")
    return members


def _create_header(pack: int, member: str, size: int) -> bytes:
    header = tarfile.TarInfo(f"{pack:09d}.{member}")  # mtime, uid and gid are 0
    header.size, header.mode = size, 0o644
    return header.tobuf(tarfile.USTAR_FORMAT)


# The header of each member without pack, size and checksum, and the checksum without their digits.
_HEADERS = {
    member: (
        b"%b" + header[9:124] + b"%b" + header[135:148] + b"%06o" + header[154:],
        int(header[148:154], 8) - sum(b"0" * 20),
    )
    for member, header in ((member, _create_header(0, member, 0)) for member in MEMBERS)
}


def _to_tar(pack: int, members: dict[str, bytes]) -> bytes:
    return b"".join(
        _create_header(pack, member, len(data)) + data + bytes(-len(data) % _BLOCK)
        for member, data in members.items()
    )
