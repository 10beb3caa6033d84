"""Convert documents to and from the *members* of a pack, which are four files in a tar.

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

TEXT = "text.npy"
INPUT = "input.npy"
TARGET = "target.npy"
LAYOUT = "layout.json"
MEMBERS = (TEXT, INPUT, TARGET, LAYOUT)

TEXT_DTYPE = np.dtype("<i4")
CODE_DTYPES = [np.dtype(name) for name in ("<u2", "<u4", "<u8")]
SMALL_CODES = 65_536  # The largest codebook whose codes are stored as uint16.

VERSION = 11  # Increase this when the same documents give different packs, to rewrite them.

_TEXT_DTYPES = {TEXT_DTYPE.str.encode(): TEXT_DTYPE}
_CODE_DTYPES = {dtype.str.encode(): dtype for dtype in CODE_DTYPES}

_NPY_PREFIX_BYTES = 10  # The magic string, the version and the field with the header's length.
# An npy header of version 1.0. The groups are the header's length, the dtype and the number of
# values, whose up to 18 digits fit into int64.
_HEADER = re.compile(
    rb"\x93NUMPY\x01\x00(..)\{'descr': '([^']{1,8})', 'fortran_order': False, "
    rb"'shape': \(([0-9]{1,18}),\), \} *\n",
    re.DOTALL,
)

_Count = Annotated[int, msgspec.Meta(ge=0, lt=2**31)]


class _SegmentRecord(msgspec.Struct, gc=False, kw_only=True):
    """A segment in ``layout.json``. All segments have the same fields, for readers with a schema.

    Texts leave ``role`` and ``schedule`` empty. The fields are in file order, which decodes faster.
    """

    kind: Literal["text", "image"]
    length: _Count  # Number of text ids or codes.
    loss: bool
    role: str | None = ""  # `Image` validates the role.
    schedule: str = ""  # The image's grids, such as `1x1 2x2 3x4`.


class _TextRecord(msgspec.Struct, gc=False):
    """A text of a dropped prompt in ``layout.json``."""

    ids: list[_Count]
    loss: bool


class DocumentRecord(msgspec.Struct, gc=False):
    """A document in ``layout.json``."""

    doc_id: str
    first_segment: _Count
    repeat: _Count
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
    repeat: int  # The number of this use of the document, from 0.
    task: str
    source: str
    segments: tuple[Segment, ...]
    first_segment: int = 0  # Index of the first segment, or of a cut plain text's first token.
    dropped: tuple[Text, ...] = ()  # The dropped prompt, which later epochs may restore.

    def slice(self, first: int, length: int, without_text: bool = False) -> "Document":
        """Return the document with ``length`` of its segments, from index ``first``.

        ``without_text`` empties the texts that are not predicted, such as instructions. The result
        keeps the emptied texts, or the skipped prompt of a text-to-image document, in ``dropped``.
        In a piece of a plain text, ``first`` and ``length`` count tokens.
        """
        if is_text_piece(self.task, len(self.segments), length):
            [text] = self.segments
            assert isinstance(text, Text)
            piece = replace(text, ids=text.ids[first : first + length])
            return replace(self, segments=(piece,), first_segment=first)

        segments = self.segments[first : first + length]
        dropped = self.segments[:first] if self.task == "t2i" else ()
        if without_text:
            is_prompt = [isinstance(segment, Text) and not segment.loss for segment in segments]
            dropped = tuple(compress(segments, is_prompt))
            empty = Text(np.zeros(0, np.int32), loss=False)
            segments = tuple(
                empty if is_prompt[index] else segment for index, segment in enumerate(segments)
            )
        texts = tuple(segment for segment in dropped if isinstance(segment, Text))
        return replace(self, segments=segments, first_segment=first, dropped=texts)


def is_text_piece(task: Any, num_segments: Any, slice_length: Any) -> Any:
    """Return whether a slice is a range of tokens in a plain text, for scalars or arrays.

    A whole plain text has one segment, and each of its pieces has at least two tokens.
    """
    return (task == "text") & (num_segments == 1) & (slice_length > 1)


def documents_from_tokens(tokens: pa.Table, repeats: Sequence[int] | None = None) -> list[Document]:
    """Return the documents of a tokens table, one per row.

    Args:
        tokens: Rows of a tokens table.
        repeats: The repeat number of each row. The default is 0 for all rows.

    Raises:
        ValueError: A row has no segments, because its tokenization failed.
    """
    segments = tokens["segments"].combine_chunks()
    names = segments.type.value_type.names
    # Each column has the segments of all documents, and `offsets` below divides them by document.
    # Arrow's `flatten` is used because, unlike `field`, it respects the offset of a sliced array.
    columns = dict(zip(names, segments.values.flatten(), strict=True))
    lists = {name: _split_rows(columns[name]) for name in ("text_ids", "input_xor", "target_codes")}
    scalars = {name: columns[name].to_pylist() for name in ("kind", "role", "loss", "schedule")}

    def create_segment(i: int) -> Segment:
        if scalars["kind"][i] == "text":
            return Text(lists["text_ids"][i].astype(np.int32), scalars["loss"][i])
        return Image(
            parse_schedule(scalars["schedule"][i]),
            lists["target_codes"][i] ^ lists["input_xor"][i],
            lists["target_codes"][i],
            scalars["role"][i],
            scalars["loss"][i],
        )

    doc_ids = tokens["doc_id"].to_pylist()
    tasks = tokens["task"].to_pylist()
    sources = tokens["source"].to_pylist()
    offsets = segments.offsets.to_numpy()
    has_failed = segments.is_null().to_pylist()

    documents = []
    for row, doc_id in enumerate(doc_ids):
        if has_failed[row]:
            raise ValueError(f"document {doc_id} has no tokens: exclude failed documents")
        row_segments = tuple(create_segment(i) for i in range(offsets[row], offsets[row + 1]))
        repeat = int(repeats[row]) if repeats is not None else 0
        documents.append(Document(doc_id, repeat, tasks[row], sources[row], row_segments))
    return documents


def code_dtype(num_codes: int) -> np.dtype[Any]:
    """Return the smallest dtype in which packs can store codes below ``num_codes``."""
    return next(dtype for dtype in CODE_DTYPES if num_codes <= 256**dtype.itemsize)


def encode_documents(
    documents: Sequence[Document], num_codes: int = SMALL_CODES
) -> dict[str, bytes]:
    """Serialise documents into the files of a pack, by name. Equal arguments give equal bytes.

    ``num_codes`` is the size of the tokenizer's codebook and determines the type of the codes.
    Raises ValueError for a code outside the codebook.
    """
    segments = join_segments([document.segments for document in documents])
    records = [_document_to_dict(document) for document in documents]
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
    records, segments = decode_members(members)
    return create_documents(records, segments)


def create_documents(records: Sequence[Any], segments: PackSegments) -> tuple[Document, ...]:
    """Return the documents of a pack from the result of `decode_members`."""
    return tuple(
        Document(
            doc_id=record.doc_id,
            repeat=record.repeat,
            task=record.task,
            source=record.source,
            segments=document_segments,
            first_segment=record.first_segment,
            dropped=_dropped_texts(record),
        )
        for record, document_segments in zip(records, segments[:], strict=True)
    )


def _dropped_texts(record: DocumentRecord) -> tuple[Text, ...]:
    """Return the dropped prompt that ``layout.json`` stores for a document, as text segments."""
    return tuple(Text(np.array(text.ids, np.int32), text.loss) for text in record.dropped)


def decode_members(members: Mapping[str, Any]) -> tuple[list[DocumentRecord], PackSegments]:
    """Parse and validate the files of a pack, without creating a `Document` for each document.

    Args:
        members: The files by name, as bytes or as another loader has decoded them.

    Returns:
        The documents' records from ``layout.json``, and their segments with ids and codes.

    Raises:
        ValueError: A file is invalid, or the layout does not match the arrays.
    """
    text = _read_npy(members[TEXT], TEXT, _TEXT_DTYPES)
    inputs = _read_npy(members[INPUT], INPUT, _CODE_DTYPES)
    targets = _read_npy(members[TARGET], TARGET, _CODE_DTYPES)

    stored_layout = members[LAYOUT]
    is_encoded = isinstance(members[LAYOUT], Bytes)
    try:
        layout = (
            _decode_layout(stored_layout) if is_encoded else msgspec.convert(stored_layout, _Layout)
        )
    except ValueError as error:
        raise ValueError(f"{LAYOUT}: {error}") from None
    segment_records = [document.segments for document in layout.documents]
    segments = PackSegments(segment_records, text, inputs, targets)

    num_ids = 0
    num_codes = 0
    is_valid = True
    for entry in chain.from_iterable(segment_records):
        if entry.kind == "text":
            num_ids += entry.length
        else:
            num_codes += entry.length
            expected = parse_schedule(entry.schedule).num_codes
            is_valid &= entry.length == expected and entry.role in ("target", "condition")
    if not is_valid or (num_ids, num_codes, num_codes) != (len(text), len(inputs), len(targets)):
        for segment in chain.from_iterable(segments):
            replace(segment)  # Copying runs the constructor, which raises a more precise error.
        raise ValueError(
            f"{LAYOUT} lists {num_ids} text ids and {num_codes} codes, but the arrays have "
            f"{len(text)} ids, {len(inputs)} inputs and {len(targets)} targets"
        )
    return layout.documents, segments


def _document_to_dict(document: Document) -> dict[str, Any]:
    """Return a document's entry in ``layout.json``."""
    segments = [_segment_to_dict(segment) for segment in document.segments]
    dropped = [{"ids": text.ids.tolist(), "loss": text.loss} for text in document.dropped]
    return vars(document) | {"segments": segments, "dropped": dropped}


def _segment_to_dict(segment: Segment) -> dict[str, Any]:
    """Return a segment's entry in ``layout.json``.

    Texts and images have the same keys, because some readers need a fixed schema.
    """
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
    """Return a view of the flat array in an npy file.

    This avoids `np.load`, which trusts the header.

    Args:
        data: The bytes of the file, or values that another loader has already decoded.
        name: The file name, for error messages.
        dtypes: The allowed dtypes by their name in the header, with the widest last.

    Raises:
        ValueError: The header is invalid, or does not match the data.
    """
    if not isinstance(data, Bytes):
        widest_dtype = list(dtypes.values())[-1]
        return np.asarray(data, widest_dtype)

    header = _HEADER.match(data)
    if header is None:
        raise ValueError(f"{name} is not an npy file of version 1.0 with a flat array")
    header_length, dtype_name, count = header.groups()
    data_start = header.end()
    num_bytes = len(data) - header.end()
    header_end = _NPY_PREFIX_BYTES + int.from_bytes(header_length, "little")
    dtype = dtypes.get(dtype_name)
    if dtype is None or header_end != data_start or int(count) * dtype.itemsize != num_bytes:
        raise ValueError(
            f"{name}: the header specifies {int(count)} values of "
            f"{dtype_name.decode('ascii', 'replace')} from byte {header_end}, but the file has "
            f"{num_bytes} bytes from byte {data_start}; expected a flat array of "
            f"{' or '.join(dtype.str for dtype in dtypes.values())}"
        )
    return np.ndarray(int(count), dtype, data, data_start)  # This is faster than `np.frombuffer`.
