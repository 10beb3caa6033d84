"""Documents are encoded as tar members and decoded again, and invalid members are refused."""

import gc
import io
import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nextscale.infra.schema import TOKENS
from nextscale.infra.sequence.layout import Image, Segment, Text
from nextscale.packing.members import (
    INPUT,
    LAYOUT,
    MEMBERS,
    TARGET,
    TEXT,
    Document,
    decode_documents,
    documents_from_tokens,
    encode_documents,
)
from tests.schedules import first_scales


def image(schedule: int = 20, num_scales: int = 3, seed: int = 0, role: str = "target") -> Image:
    codes = np.random.default_rng(seed).integers(
        0, 65_536, (2, first_scales(schedule, num_scales).num_codes)
    )
    return Image(first_scales(schedule, num_scales), codes[0], codes[1], role, role == "target")  # type: ignore[arg-type]


def plain(documents: list[Document] | tuple[Document, ...]) -> list[object]:
    """Convert documents to plain values that can be compared with `==`."""

    def values(segment: Segment) -> tuple[object, ...]:
        if isinstance(segment, Text):
            return (segment.ids.tolist(), segment.loss)
        codes = segment.input_codes.tolist(), segment.target_codes.tolist()
        return (segment.schedule, *codes, segment.role, segment.loss)

    return [
        (d.doc_id, d.repeat, d.first_segment, d.task, d.source, [values(s) for s in d.segments])
        for d in documents
    ]


segments = st.one_of(
    st.builds(
        Text,
        st.lists(st.integers(0, 2**31 - 1), max_size=5).map(lambda ids: np.array(ids, np.int32)),
        st.booleans(),
    ),
    st.builds(
        image,
        st.integers(0, 40),
        st.integers(1, 4),
        st.integers(0, 99),
        st.sampled_from(["target", "condition"]),
    ),
)
documents = st.builds(
    Document,
    st.text("0123456789abcdef", min_size=32, max_size=32),
    st.integers(0, 9),
    st.sampled_from(["t2i", "text"]),
    st.text(max_size=5),
    st.lists(segments, max_size=4).map(tuple),
    st.integers(0, 2**31 - 1),
)


@settings(max_examples=100, deadline=None)
@given(st.lists(documents, max_size=4))
def test_encoded_documents_decode_to_the_same_documents(pack: list[Document]) -> None:
    members = encode_documents(pack)
    assert tuple(members) == MEMBERS
    assert plain(decode_documents(members)) == plain(pack)
    assert encode_documents(pack) == members

    # Members are also accepted in the parsed form that webdataset and Ray Data return.
    decoded = {LAYOUT: json.loads(members[LAYOUT])}
    for name in (TEXT, INPUT, TARGET):
        decoded[name] = np.load(io.BytesIO(members[name]), allow_pickle=False)
        assert decoded[name].dtype == (np.int32 if name == TEXT else np.uint16)
    assert plain(decode_documents(decoded)) == plain(pack)


def test_each_row_of_a_tokens_table_becomes_a_document() -> None:
    example = image(seed=1)
    null_fields: dict[str, object] = dict.fromkeys(
        ["role", "text_ids", "input_xor", "target_codes", "sample_id"]
    )
    text = null_fields | {"kind": "text", "loss": False}
    rows = [
        {
            "doc_id": f"{i}",
            "task": "t2i",
            "source": "here",
            "segments": [
                text | {"text_ids": [i, i + 1]},
                null_fields
                | {"kind": "image", "role": "target", "loss": True, "schedule": "1x1 2x2 3x3"}
                | {"input_xor": (example.input_codes ^ example.target_codes).tolist()}
                | {"target_codes": example.target_codes.tolist()},
                text | {"text_ids": []},
            ],
        }
        for i in range(4)
    ]
    empty = np.zeros(0, np.int32)
    # The arguments of a document are its id, repeat, task, source and segments.
    expected = [
        Document(
            f"{i}",
            i % 2,
            "t2i",
            "here",
            (Text(np.array([i, i + 1]), loss=False), example, Text(empty, loss=False)),
        )
        for i in range(4)
    ]

    # The table may be complete, sliced, reordered or empty.
    # The second argument of `documents_from_tokens` is the repeat number of each row.
    table = pa.Table.from_pylist(rows, schema=TOKENS)
    assert plain(documents_from_tokens(table, [0, 1, 0, 1])) == plain(expected)
    assert plain(documents_from_tokens(table.slice(1, 2), [1, 0])) == plain(expected[1:3])
    assert plain(documents_from_tokens(table.take([3, 0]), [1, 0])) == plain(
        [expected[3], expected[0]]
    )
    assert documents_from_tokens(table.slice(0, 0)) == []

    # A slice of a document records its first segment.
    selected = expected[0].slice(1, 2)
    assert selected.segments == expected[0].segments[1:]
    assert selected.first_segment == 1

    # A row without segments is refused.
    failed = pa.Table.from_pylist([rows[0], {"doc_id": "bad"}], schema=TOKENS)
    with pytest.raises(ValueError, match="document bad has no tokens"):
        documents_from_tokens(failed)


def test_a_tokens_table_with_uint16_codes_is_read() -> None:
    """Other writers may store codes as uint16, without counts per scale."""
    example = image(seed=2)
    codes_type = pa.list_(pa.uint16())
    segment_type = pa.struct(
        [
            pa.field(field.name, codes_type if field.name.endswith("_codes") else field.type)
            for field in TOKENS.field("segments").type.value_type
            if field.name not in ("sampled", "flipped")
        ]
    )
    column_index = TOKENS.names.index("segments")
    schema = TOKENS.set(column_index, pa.field("segments", pa.list_(segment_type)))
    row = {
        "doc_id": "a",
        "task": "t2i",
        "source": "s",
        "segments": [
            {"kind": "image", "role": "target", "loss": True, "schedule": "1x1 2x2 3x3"}
            | {"input_xor": (example.input_codes ^ example.target_codes).tolist()}
            | {"target_codes": example.target_codes.tolist()}
        ],
    }
    table = pa.Table.from_pylist([row], schema=schema)
    assert plain(documents_from_tokens(table)) == plain([Document("a", 0, "t2i", "s", (example,))])


@pytest.mark.parametrize(
    ("num_codes", "dtype"),
    [
        (4096, "<u2"),
        (65_536, "<u2"),
        (65_537, "<u4"),
        (2**32, "<u4"),
        (2**32 + 1, "<u8"),
        (2**63, "<u8"),
    ],
)
def test_the_codebook_size_determines_the_dtype_of_stored_codes(num_codes: int, dtype: str) -> None:
    """The dtype does not depend on a pack's codes, so all packs of a dataset have one format."""
    for code in (0, num_codes - 1):
        # The three scales have 1 + 4 + 9 = 14 codes.
        codes = np.full(14, code, np.int64)
        document = Document("a", 0, "t2i", "s", (Image(first_scales(20, 3), codes, codes),))
        members = encode_documents([document], num_codes)
        for name in (INPUT, TARGET):
            array = np.load(io.BytesIO(members[name]), allow_pickle=False)
            assert array.dtype == np.dtype(dtype)
        assert plain(decode_documents(members)) == plain([document])

    # A pack without codes has the same dtype.
    text_only_members = encode_documents([Document("a", 0, "text", "s", ())], num_codes)
    assert np.load(io.BytesIO(text_only_members[INPUT])).dtype == np.dtype(dtype)


@pytest.mark.parametrize("code", [4096, -1])
def test_codes_that_the_tokenizer_does_not_have_are_refused(code: int) -> None:
    # The image's three scales have 1 + 4 + 9 = 14 codes.
    valid_codes = np.zeros(14, np.int32)
    invalid_codes = np.full(14, code, np.int32)
    # The invalid codes are first the targets, and then the inputs.
    for codes in ((valid_codes, invalid_codes), (invalid_codes, valid_codes)):
        document = Document("a", 0, "t2i", "s", (Image(first_scales(20, 3), *codes),))
        with pytest.raises(ValueError, match="the tokenizer has 4096"):
            encode_documents([document], 4096)


def test_damaged_or_inconsistent_members_are_refused() -> None:
    # The document has 3 text ids of 4 bytes each, and 14 codes.
    document = Document("a", 0, "t2i", "s", (Text(np.arange(3, dtype=np.int32)), image()))
    members = encode_documents([document])

    def npy(array: np.ndarray) -> bytes:
        out = io.BytesIO()
        np.lib.format.write_array(out, array, version=(1, 0))
        return out.getvalue()

    huge = members[TEXT].replace(b"(3,)", b"(3000000000000,)")  # This array would take 12 TB.
    assert huge != members[TEXT]

    # Each case has a member, its damaged content and the expected message.
    for name, data, match in (
        (TEXT, huge, "text.npy"),
        (TEXT, npy(np.array([None, {}, "x"])), r"text.npy: the header specifies 3 values of \|O"),
        (TEXT, npy(np.zeros((3, 1), "<i4")), "text.npy is not an npy file .* flat"),
        (TEXT, members[TEXT][:-1], "the file has 11 bytes"),
        # This shortens the header's length field from 118 ("v") to 117 bytes ("u").
        (TEXT, members[TEXT].replace(b"v\x00", b"u\x00", 1), "from byte 127"),
        (TEXT, npy(np.zeros(4, "<i4")), "3 text ids .* have 4"),
        (INPUT, npy(np.zeros(13, "<u2")), "input_codes has 13 codes"),
        (TARGET, npy(np.zeros(20, "<u2")), "14 codes, .* 20 targets"),
        (TARGET, b"not npy", "is not an npy file"),
        (TARGET, npy(np.zeros(14, "<i4")), "expected a flat array of <u2 or <u4 or <u8"),
        (LAYOUT, b"{", "layout.json: Input data was truncated"),
        (LAYOUT, b"[]", "layout.json: Expected `object`, got `array`"),
    ):
        with pytest.raises(ValueError, match=match):
            decode_documents(members | {name: data})


@pytest.mark.integration
def test_packs_are_read_by_many_threads_at_once() -> None:
    members = encode_documents(
        [Document("a", 0, "t2i", "s", (Text(np.arange(3, dtype=np.int32)), image()))]
    )

    def give_way(phase: str, info: dict[str, int]) -> None:
        time.sleep(0)

    # Switch threads as often as possible, and in every garbage collection.
    switch_interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    gc.callbacks.append(give_way)
    try:
        with ThreadPoolExecutor(8) as pool:
            decoded_packs = list(pool.map(decode_documents, [members] * 10_000))
    finally:
        gc.callbacks.remove(give_way)
        sys.setswitchinterval(switch_interval)
    assert {documents[0].doc_id for documents in decoded_packs} == {"a"}


@pytest.mark.parametrize(
    ("segment", "name", "value", "match"),
    [
        (0, "length", -1, r"Expected `int` >= 0 - at `\$\.documents\[0\]\.segments\[0\]\.length`"),
        (0, "length", True, "Expected `int`, got `bool`"),
        (0, "length", 10**9, "lists 1000000000 text ids and 14 codes, but the arrays have 3 ids"),
        (0, "length", 10**12, "Expected `int` <= 2147483647"),
        (0, "kind", "video", "Invalid enum value 'video'"),
        (0, "loss", 1, "Expected `bool`, got `int`"),
        (1, "schedule", 41, "Expected `str`, got `int`"),
        (1, "schedule", "41", "schedule is '41'"),
        (1, "schedule", " ".join(["1x1"] * 256), "has 256 grids"),
        (1, "role", None, "role is None"),
        (1, "role", "", "role is ''"),
        (1, "length", 13, "input_codes has 13 codes: schedule 1x1 2x2 3x3 has 14"),
        (1, "length", 10**9, "lists 3 text ids and 1000000000 codes"),
        (1, "length", None, "Expected `int`, got `null`"),
    ],
)
def test_a_layout_with_an_invalid_segment_is_refused(
    segment: int, name: str, value: object, match: str
) -> None:
    # Segment 0 is a text of 3 ids, and segment 1 is an image of 14 codes.
    document = Document("a", 0, "t2i", "s", (Text(np.arange(3, dtype=np.int32)), image()))
    members = encode_documents([document])
    tree = json.loads(members[LAYOUT])
    tree["documents"][0]["segments"][segment][name] = value
    with pytest.raises(ValueError, match=match):
        decode_documents(members | {LAYOUT: json.dumps(tree).encode()})


@pytest.mark.parametrize("name", ["repeat", "first_segment"])
@pytest.mark.parametrize("value", [-1, 2**31, True, 1.0, "0", None])
def test_an_invalid_repeat_or_first_segment_is_refused(name: str, value: object) -> None:
    members = encode_documents(
        [Document("a", 0, "text", "s", (Text(np.arange(3, dtype=np.int32)),))]
    )
    tree = json.loads(members[LAYOUT])
    tree["documents"][0][name] = value
    with pytest.raises(
        ValueError, match=rf"layout.json: Expected `int`.* at `\$\.documents\[0\]\.{name}`"
    ):
        decode_documents(members | {LAYOUT: json.dumps(tree).encode()})
