"""Convert documents to and from the four members of a pack.

``text.npy`` contains the text ids of all documents in order (int32). ``input.npy`` and
``target.npy`` contain the codes of all images (the smallest of uint16, uint32 and uint64).
``layout.json`` lists the documents, their segments and their dropped prompts. Only
`infra.sequence.layout` adds vocabulary offsets to ids and codes.

Nothing is pickled, and no allocation exceeds the size of the data.
"""

import io
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain, compress
from typing import Annotated, Any, Literal

import msgspec
import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.sequence.schedules import parse_schedule
from nextscale.infra.sequence.segments import (
    Image,
    PackSegments,
    Segment,
    Text,
    is_in_range,
    join_segments,
)

Bytes = bytes | memoryview

TEXT, INPUT, TARGET, LAYOUT = MEMBERS = ("text.npy", "input.npy", "target.npy", "layout.json")
TEXT_DTYPE, CODE_DTYPES = np.dtype("<i4"), [np.dtype(name) for name in ("<u2", "<u4", "<u8")]
SMALL_CODES = 65_536  # maximum codebook size for which codes are stored as uint16

VERSION = 9  # increase it if equal documents give other packs, so that they are written again

_TEXT_DTYPES = {TEXT_DTYPE.str.encode(): TEXT_DTYPE}
_CODE_DTYPES = {dtype.str.encode(): dtype for dtype in CODE_DTYPES}

# Magic, version 1.0, length of the header, type, number of values (up to 18 digits fit into int64).
_HEADER = re.compile(
    rb"\x93NUMPY\x01\x00(..)\{'descr': '([^']{1,8})', 'fortran_order': False, "
    rb"'shape': \(([0-9]{1,18}),\), \} *\n",
    re.DOTALL,
)

_Count = Annotated[int, msgspec.Meta(ge=0, lt=2**31)]


class _SegmentRecord(msgspec.Struct, gc=False, kw_only=True):
    """A segment in ``layout.json``. All segments have the same fields, for readers with a schema.

    Texts have the defaults.
    """

    kind: Literal["text", "image"]  # the fields are in the order of the file, which is faster
    length: _Count  # number of text ids or codes
    loss: bool
    role: str | None = ""  # validated by `Image`
    schedule: str = ""  # the grids, as in `1x1 2x2 3x4`


class _TextRecord(msgspec.Struct, gc=False):
    """A text of a dropped prompt in ``layout.json``."""

    ids: list[_Count]
    loss: bool


class DocumentRecord(msgspec.Struct, gc=False):
    """A document in ``layout.json``."""

    repeat: _Count
    doc_id: str
    first_segment: _Count
    segments: list[_SegmentRecord]
    source: str
    task: str
    dropped: tuple[_TextRecord, ...] = ()


class _Layout(msgspec.Struct, gc=False):
    documents: list[DocumentRecord]


_decode_layout = msgspec.json.Decoder(_Layout).decode


@dataclass(frozen=True, eq=False)
class Document:
    """A repeat of a document with its codes, or a slice of one (`packing.slices`)."""

    doc_id: str
    repeat: int  # from 0
    task: str
    source: str
    segments: tuple[Segment, ...]
    first_segment: int = 0  # index of the first segment in the whole document
    dropped: tuple[Text, ...] = ()  # the prompt that it has lost, for `packing.dropped_prompts`

    def slice(self, first: int, length: int, without_text: bool = False) -> "Document":
        """Return the document with ``length`` of its segments, from index ``first``.

        ``without_text`` empties the texts that are not predicted, such as instructions.
        """
        segments = self.segments[first : first + length]
        dropped = self.segments[:first] if self.task == "t2i" else ()
        if without_text:
            is_empty = [isinstance(segment, Text) and not segment.loss for segment in segments]
            dropped = tuple(compress(segments, is_empty))
            empty = Text(np.zeros(0, np.int32), loss=False)
            segments = tuple(empty if e else s for s, e in zip(segments, is_empty, strict=True))
        texts = tuple(segment for segment in dropped if isinstance(segment, Text))
        return replace(self, segments=segments, first_segment=first, dropped=texts)


def documents_from_tokens(tokens: pa.Table, repeats: Sequence[int] | None = None) -> list[Document]:
    """Return the documents of a tokens table, one per row.

    ``repeats`` are the repeat numbers of the rows, by default 0. Raises ValueError for a row without
    segments.
    """
    segments = tokens["segments"].combine_chunks()
    names = segments.type.value_type.names
    # Unlike `field`, `flatten` respects offsets.
    columns = dict(zip(names, segments.values.flatten(), strict=True))
    lists = {
        name: _split_rows(columns[name]) for name in ("text_ids", "input_codes", "target_codes")
    }
    scalars = {name: columns[name].to_pylist() for name in ("kind", "role", "loss", "schedule")}

    def segment(i: int) -> Segment:
        if scalars["kind"][i] == "text":
            return Text(lists["text_ids"][i].astype(np.int32), scalars["loss"][i])
        return Image(
            parse_schedule(scalars["schedule"][i]),
            lists["input_codes"][i],
            lists["target_codes"][i],
            scalars["role"][i],
            scalars["loss"][i],
        )

    ids, tasks, sources = (tokens[name].to_pylist() for name in ("doc_id", "task", "source"))
    offsets, has_failed = segments.offsets.to_numpy(), segments.is_null().to_pylist()
    documents = []
    for row, doc_id in enumerate(ids):
        if has_failed[row]:
            raise ValueError(f"document {doc_id} has no tokens: exclude failed documents")
        parts = tuple(segment(i) for i in range(offsets[row], offsets[row + 1]))
        repeat = int(repeats[row]) if repeats is not None else 0
        documents.append(Document(doc_id, repeat, tasks[row], sources[row], parts))
    return documents


def code_dtype(num_codes: int) -> np.dtype[Any]:
    """Return the type in which packs store the codes of a tokenizer."""
    return next(dtype for dtype in CODE_DTYPES if num_codes <= 256**dtype.itemsize)


def encode_documents(
    documents: Sequence[Document], num_codes: int = SMALL_CODES
) -> dict[str, bytes]:
    """Return the members of a pack by name. Equal arguments give equal bytes.

    ``num_codes`` is the size of the tokenizer's codebook and determines the type of the codes.
    Raises ValueError for a code outside the codebook.
    """
    segments = join_segments([document.segments for document in documents])
    records = [
        vars(document)
        | {"segments": list(map(_segment_to_dict, document.segments))}
        | {"dropped": [{"ids": text.ids.tolist(), "loss": text.loss} for text in document.dropped]}
        for document in documents
    ]
    codes = {INPUT: segments.input_codes, TARGET: segments.target_codes}
    for name, values in codes.items():
        if not is_in_range(values, num_codes):
            raise ValueError(
                f"{name}: codes range from {values.min()} to {values.max()}, but the tokenizer has "
                f"{num_codes} codes"
            )
    dtype = code_dtype(num_codes)
    return {
        TEXT: _to_npy(segments.text_ids, TEXT_DTYPE),
        INPUT: _to_npy(codes[INPUT], dtype),
        TARGET: _to_npy(codes[TARGET], dtype),
        LAYOUT: json.dumps({"documents": records}, sort_keys=True, separators=(",", ":")).encode(),
    }


def decode_documents(members: Mapping[str, Any]) -> tuple[Document, ...]:
    """Return the documents of a pack. Raises ValueError if the members are inconsistent.

    The members are bytes, or arrays and a dictionary if another loader has decoded them.
    """
    return create_documents(*decode_members(members))


def create_documents(records: Sequence[Any], segments: PackSegments) -> tuple[Document, ...]:
    """Return the documents of a pack from the result of `decode_members`."""
    return tuple(
        Document(r.doc_id, r.repeat, r.task, r.source, parts, r.first_segment, _dropped_texts(r))
        for r, parts in zip(records, segments[:], strict=True)
    )


def _dropped_texts(record: DocumentRecord) -> tuple[Text, ...]:
    return tuple(Text(np.array(text.ids, np.int32), text.loss) for text in record.dropped)


def decode_members(members: Mapping[str, Any]) -> tuple[list[DocumentRecord], PackSegments]:
    """Return the content of a pack without creating its documents, like `decode_documents`."""
    text = _read_npy(members[TEXT], TEXT, _TEXT_DTYPES)
    inputs = _read_npy(members[INPUT], INPUT, _CODE_DTYPES)
    targets = _read_npy(members[TARGET], TARGET, _CODE_DTYPES)
    record, is_encoded = members[LAYOUT], isinstance(members[LAYOUT], Bytes)
    try:
        layout = _decode_layout(record) if is_encoded else msgspec.convert(record, _Layout)
    except ValueError as error:
        raise ValueError(f"{LAYOUT}: {error}") from None
    parts = [document.segments for document in layout.documents]
    segments = PackSegments(parts, text, inputs, targets)
    num_ids, num_codes, is_valid = 0, 0, True
    for part in chain.from_iterable(parts):
        if part.kind == "text":
            num_ids += part.length
        else:
            num_codes += part.length
            expected = parse_schedule(part.schedule).num_codes
            is_valid &= part.length == expected and part.role in ("target", "condition")
    if not is_valid or (num_ids, num_codes, num_codes) != (len(text), len(inputs), len(targets)):
        for segment in chain.from_iterable(segments):
            replace(segment)  # its constructor raises a ValueError if it is invalid
        raise ValueError(
            f"{LAYOUT} lists {num_ids} text ids and {num_codes} codes, but the arrays have "
            f"{len(text)} ids, {len(inputs)} inputs and {len(targets)} targets"
        )
    return layout.documents, segments


def _segment_to_dict(segment: Segment) -> dict[str, Any]:
    """Return the fields of a segment. All segments have the same, for readers with a schema."""
    fields = {"kind": segment.kind, "loss": segment.loss, "length": segment.length}
    if isinstance(segment, Text):
        return fields | {"role": "", "schedule": ""}
    return fields | {"role": segment.role, "schedule": str(segment.schedule)}


def _split_rows(lists: pa.ListArray) -> list[NDArray[np.int64]]:
    """Return the rows of a list column as arrays; null becomes an empty array."""
    offsets = lists.offsets.to_numpy()
    values = lists.values.to_numpy(zero_copy_only=False).astype(np.int64)
    return np.split(values[: offsets[-1]], offsets[1:-1]) if len(lists) else []


def _to_npy(array: NDArray[np.integer], dtype: np.dtype[Any]) -> bytes:
    """Return a flat array as an npy file of ``dtype``. Equal arguments give equal bytes."""
    file = io.BytesIO()
    np.lib.format.write_array(file, array.astype(dtype), version=(1, 0), allow_pickle=False)
    return file.getvalue()


def _read_npy(data: Any, name: str, dtypes: Mapping[bytes, np.dtype[Any]]) -> NDArray[Any]:
    """Return the flat array of an npy file whose type is one of ``dtypes``, or a decoded array.

    Raises ValueError if the header does not match the data. Does not use `np.load`, which trusts
    the header and parses it with ``ast``, which is not thread-safe in Python 3.11.
    """
    if not isinstance(data, Bytes):
        return np.asarray(data, [*dtypes.values()][-1])
    header = _HEADER.match(data)
    if header is None:
        raise ValueError(f"{name} is not an npy file of version 1.0 with a flat array")
    length, stored, count = header.groups()
    start, num_bytes = header.end(), len(data) - header.end()
    header_end = int.from_bytes(length, "little") + 10  # according to the length field
    dtype = dtypes.get(stored)
    if dtype is None or header_end != start or int(count) * dtype.itemsize != num_bytes:
        raise ValueError(
            f"{name}: the header specifies {int(count)} values of "
            f"{stored.decode('ascii', 'replace')} from byte {header_end}, but the file has "
            f"{num_bytes} bytes from byte {start}; expected a flat array of "
            f"{' or '.join(dtype.str for dtype in dtypes.values())}"
        )
    return np.ndarray(int(count), dtype, data, start)  # faster than `frombuffer`
