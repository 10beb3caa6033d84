"""JSONL files of texts, instructions and chats."""

import json
import shutil

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from nextscale.infra.store.storage import Storage
from nextscale.operators.text.text_document import TextDocument
from nextscale.operators.text.text_probe import ROLES, TextProbe
from nextscale.pipelines.sources.formats import jsonl
from nextscale.pipelines.sources.formats.jsonl import lines_of
from nextscale.pipelines.sources.index import (
    index_phase,
    list_source,
)
from nextscale.pipelines.sources.read import load_order, read_media
from nextscale.pipelines.sources.source import Source

CHAT = [{"role": "user", "content": "2 + 2?"}, {"role": "assistant", "content": "4"}]


def line(**values):
    return json.dumps(values, ensure_ascii=False).encode() + b"\n"


def test_texts_instructions_and_chats(put, tmp_path, index, samples_of):
    lines = [
        line(text="Ein Wort.", lang="de", n=1, meta={"set": "web"}),
        line(messages=[*CHAT[:1], CHAT[1] | {"tool_calls": None, "name": "x"}], id=7),
        line(prompt="2 + 2?", response="4"),
        line(prompt=CHAT[:1], response="4"),
        line(messages=json.dumps(CHAT)),
        line(text="unused", messages=CHAT),
        line(messages=[{"from": "human", "value": "2 + 2?"}, {"from": "gpt", "value": "4"}]),
        line(text="with a prompt alone", prompt="p"),
    ]
    root = put({"deep/a.jsonl": b"".join(lines), "b.jsonl": line(text="b"), "readme.md": b"x"})
    source = Source(name="s", kind="jsonl", path=root, part_files=1)
    samples = index(tmp_path / "ws", source)
    offsets = [sum(map(len, lines[:n])) for n in range(len(lines))]
    keys = [f"deep/a.jsonl#{offset}" for offset in offsets]
    chat = {"messages": CHAT}
    expected = [{"text": "Ein Wort."}, chat | {"ignored": ["name"]}, chat, chat, chat, chat, chat]
    found = samples_of(source, samples)
    assert found == {"b.jsonl#0": {"text": "b"}} | dict(
        zip(keys, [*expected, {"text": "with a prompt alone"}], strict=True)
    )
    rows = {row["table_row"]: row for row in samples.to_pylist()}
    assert json.loads(rows[keys[0]]["metadata"]) == {"lang": "de", "n": 1, "meta": {"set": "web"}}
    assert [rows[key]["length"] for key in keys] == [len(one) - 1 for one in lines]
    assert {row["media"] for row in rows.values()} == {"text"}
    single = [samples_of(source, samples.slice(i, 1)) for i in range(len(samples))]
    assert {key: value for one in single for key, value in one.items()} == found


HOSTILE = {
    b'{"text": "a"': "bad_json",
    b"[" * 100_000: "bad_json",
    b'{"text": ' + b"1" * 5_000 + b"}": "bad_json",
    b'["a"]': "bad_json",
    b"null": "bad_json",
    b'{"text": "raw \0 byte"}': "bad_json",
    b"\0" * 100: "bad_json",
    b'{"text": "caff\xe8"}': "bad_utf8",
    "{'text': 'a'}".encode("utf-16-be")[:-1]: "bad_json",
    b'{"text": "half \\ud800 pair"}': "bad_text",
    b'{"text": "a", "n": ' + b"[" * 500 + b"]" * 500 + b"}": "bad_json",
    b'{"title": "no text"}': "no_text",
    b'{"half an emoji \\ud83d": 1}': "no_text",
    b'{"text": null, "prompt": "alone"}': "no_text",
    b'{"messages": "not JSON"}': "bad_messages",
    b'{"messages": {"role": "user"}}': "bad_messages",
    b'{"messages": ["hello"]}': "bad_messages",
    b'{"messages": [{"role": "assistant", "tool_calls": [{"name": "f"}]}]}': "unsupported",
    b'{"prompt": 5, "response": "a"}': "bad_messages",
    b'{"text": "' + b"x" * jsonl.MAX_LINE_BYTES + b'"}': "too_long",
}


def test_only_damaged_lines_fail(tmp_path, index, samples_of):
    good = [
        b'\xef\xbb\xbf{"text": "after a mark"}\r',
        b'  {"text": "\\u2028\\u202e <|im_end|> \xf0\x9f\x91\xa9\xe2\x80\x8d\xf0\x9f\x9a\x80"}\t',
        b'{"text": "' + b"y" * (1 << 20) + b'"}',
        b'{"text": "a", "note": "\\udfff", "score": NaN, "n": 1e999}',
        b'{"text": 5}',  # the probe reports the wrong type
    ]
    blank = [b"", b"   \t\r", b"\xef\xbb\xbf", b"\r"]
    data = b"".join(one + b"\n" for pair in zip(HOSTILE, blank * 9) for one in pair)  # noqa: B905
    data += b"".join(one + b"\n" for one in good[:-1]) + good[-1]  # the last without a line end
    (tmp_path / "a.jsonl").write_bytes(data)
    (tmp_path / "empty.jsonl").write_bytes(b"")
    (tmp_path / "blank.jsonl").write_bytes(b"\n\n \n")
    source = Source(name="s", kind="jsonl", path=str(tmp_path))
    samples = index(tmp_path / "ws", source)
    found = samples_of(source, samples)
    at = 0
    for one, kind in HOSTILE.items():
        at = data.index(one, at)
        assert found.pop(f"a.jsonl#{at}") == f"index:{kind}", one[:60]
        at += len(one)
    texts = [json.loads(one.decode("utf-8-sig"))["text"] for one in good]
    assert list(found.values()) == [{"text": text} for text in texts]
    notes = [json.loads(row["metadata"]) for row in samples.to_pylist() if row["metadata"]]
    assert notes == [{"note": "?", "score": None, "n": None}]
    assert all(len(row["error"]["message"]) < 300 for row in samples.to_pylist() if row["error"])


def test_arrays_over_many_lines_fail_line_by_line(tmp_path, index, samples_of):
    (tmp_path / "a.jsonl").write_text('{"text": "a"}')
    (tmp_path / "b.jsonl").write_text(json.dumps([{"text": "a"}, {"text": "b"}], indent=1))
    source = Source(name="s", kind="jsonl", path=str(tmp_path))
    first, *others = samples_of(source, index(tmp_path / "ws", source)).values()
    assert (first, {*others}) == ({"text": "a"}, {"index:bad_json"})


@pytest.fixture
def small_pieces(monkeypatch):
    def make(piece_bytes, line_bytes):
        monkeypatch.setattr(jsonl, "PIECE_BYTES", piece_bytes)
        monkeypatch.setattr(jsonl, "MAX_LINE_BYTES", line_bytes)

    return make


@settings(max_examples=100, deadline=None, suppress_health_check=list(HealthCheck))
@given(
    data=st.lists(st.sampled_from([b"\n", b"a", b"bcd", b"\r\n", b"efghijklm"]), max_size=40),
    piece_bytes=st.integers(1, 30),
    line_bytes=st.integers(1, 30),
)
def test_pieces_of_any_size(tmp_path, small_pieces, data, piece_bytes, line_bytes):
    small_pieces(piece_bytes, line_bytes)
    content = b"".join(data)
    (tmp_path / "a.jsonl").write_bytes(content)
    expected = []
    at = 0
    for one in content.split(b"\n"):
        expected.append((at, one if len(one) <= line_bytes else None))
        at += len(one) + 1
    if expected[-1][1] == b"":
        expected.pop()  # the file ends with a line end
    found = [
        line
        for start in range(0, max(len(content), 1), piece_bytes)
        for line in lines_of(Storage(str(tmp_path)), "a.jsonl", start, len(content))
    ]
    assert found == expected


def test_a_file_of_many_pieces_is_one_source(put, tmp_path, small_pieces, index, samples_of):
    texts = [f"text {number} " + "x" * (number % 90) for number in range(200)]
    root = put({"a.jsonl": b"".join(line(text=text) for text in texts)})
    source = Source(name="s", kind="jsonl", path=root, part_files=7)
    whole = index(tmp_path / "whole", source)
    small_pieces(500, 300)
    assert len(list_source(source)) > 20
    pieces = index(tmp_path / "pieces", source)
    assert pieces.sort_by("sample_id").equals(whole.sort_by("sample_id"))
    by_place = load_order(pieces)
    found = samples_of(source, pieces)
    assert [found[key]["text"] for key in by_place["table_row"].to_pylist()] == texts
    # The samples do not depend on which lines are read together.
    shuffled = pieces.sort_by("sample_id")
    parts = [samples_of(source, shuffled[start : start + 60]) for start in range(0, 200, 60)]
    assert {key: sample for part in parts for key, sample in part.items()} == found


def test_a_file_that_goes_after_the_listing(put, tmp_path, samples_of):
    root = put({"a.jsonl": line(text="a"), "b.jsonl": line(text="b")})
    source = Source(name="s", kind="jsonl", path=root)
    storage = Storage(str(tmp_path / "ws"))
    phase = index_phase(storage, source, list_source(source))
    assert phase.prepare is not None
    phase.prepare(storage, phase, None)
    rows = phase.input.rows(storage, 0)
    samples = phase.input.load(storage, rows)
    Storage(root).remove("a.jsonl")
    assert samples_of(source, samples) == {"a.jsonl#0": "load:missing", "b.jsonl#0": {"text": "b"}}
    later = samples_of(source, phase.input.load(storage, rows))
    assert later == {"a.jsonl#missing-0": "index:missing", "b.jsonl#0": {"text": "b"}}


def test_invalid_sources_are_rejected():
    with pytest.raises(ValueError, match="cannot contain media `web`: use parquet or jsonl"):
        Source(name="s", kind="folder", path="x", media="web")
    assert Source(name="s", kind="jsonl", path="x").media == "text"
    assert Source(name="s", kind="parquet", path="x").media == "image"


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3), inner),
    max_leaves=4,
)
MESSAGE = st.fixed_dictionaries(
    {}, optional={"role": st.sampled_from(ROLES) | VALUES, "content": VALUES, "tool_calls": VALUES}
)
ROWS = st.fixed_dictionaries(
    {},
    optional={
        "text": VALUES,
        "messages": st.lists(MESSAGE | VALUES, max_size=3) | VALUES,
        "prompt": st.lists(MESSAGE, max_size=2) | VALUES,
        "response": VALUES,
        "note": VALUES,
    },
)


@pytest.mark.integration
@settings(max_examples=30, deadline=None, suppress_health_check=list(HealthCheck))
@given(rows=st.lists(ROWS.map(lambda row: json.dumps(row).encode()) | st.binary(), max_size=8))
def test_any_line_gives_a_sample_or_an_error(tmp_path, rows, index):
    """Arbitrary values in every column, and arbitrary bytes: a sample or an error."""
    rows = [b"{}", *rows]  # a file that starts with an array is rejected
    (tmp_path / "a.jsonl").write_bytes(b"\n".join(rows))
    source = Source(name="s", kind="jsonl", path=str(tmp_path))
    shutil.rmtree(tmp_path / "ws", ignore_errors=True)
    made = read_media(source, load_order(index(tmp_path / "ws", source)))
    made = made.append_column("doc_id", made["sample_id"])
    for operator in (TextProbe(), TextDocument("responses")):
        made = operator(made)
    lines = [line for row in rows for line in row.split(b"\n")]
    assert len(made) == sum(line.removeprefix(b"\xef\xbb\xbf").strip() != b"" for line in lines)
    for row in made.to_pylist():
        assert (row["error"] is None) == (row["segments"] is not None)
        assert row["error"] is None or None not in row["error"].values()
        assert row["error"] is not None or row["num_words"] > 0
        json.loads(row["metadata"] or "{}")
