"""Parquet files of texts and chats."""

import io
import json
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.sources.first_samples import first_media
from nextscale.pipelines.sources.formats import parquet as parquet_source
from nextscale.pipelines.sources.index import index_phase
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.read import load_order
from nextscale.pipelines.sources.source import Source

CHAT = [{"role": "user", "content": "2 + 2?"}, {"role": "assistant", "content": "4"}]


def parquet(table, **options):
    buffer = io.BytesIO()
    pq.write_table(table, buffer, **options)
    return buffer.getvalue()


def text_source(root, **columns):
    return Source(name="s", kind="parquet", path=root, media="text", **columns)  # type: ignore[arg-type]


MESSAGES = pa.list_(pa.struct([("content", pa.string()), ("role", pa.string())]))


SHAREGPT = pa.list_(pa.struct([("from", pa.string()), ("value", pa.string())]))


@pytest.mark.parametrize(
    "type_", [MESSAGES, pa.large_list(MESSAGES.value_type), pa.string(), SHAREGPT]
)
def test_chats_are_read_from_lists_json_strings_and_sharegpt_columns(
    put, workspace, type_, index, samples_of
):
    chats: list[Any] = [CHAT, None, [], CHAT[:1] * 3]
    # Convert the chats to the notation of the column's type.
    if type_ == SHAREGPT:
        speakers = {"user": "human", "assistant": "gpt"}
        chats = [
            chat and [{"from": speakers[m["role"]], "value": m["content"]} for m in chat]
            for chat in chats
        ]
    if type_ == pa.string():
        chats = [None if chat is None else json.dumps(chat) for chat in chats]
    table = pa.table(
        {
            "messages": pa.array(chats, type_),
            # The column `text` is only used in the row whose `messages` is null.
            "text": ["unused", "said", None, None],
            "topic": pa.array(["a", "a", "b", None]).dictionary_encode(),
        }
    )
    source = text_source(put({"a.parquet": parquet(table, row_group_size=3)}))
    samples = index(workspace, source)
    assert (
        samples_of(source, samples)
        == {
            "a.parquet#0": {"messages": CHAT},
            "a.parquet#1": {"text": "said"},
            "a.parquet#2": {"messages": []},  # The probe reports the error later.
            "a.parquet#3": {"messages": CHAT[:1] * 3},
        }
    )
    rows = {row["table_row"]: row for row in samples.to_pylist()}
    assert json.loads(rows["a.parquet#0"]["metadata"]) == {"topic": "a"}
    assert first_media(source, list_source(source)) == json.dumps({"messages": CHAT}).encode()


def test_instructions_and_texts_are_read_from_the_named_columns(
    tmp_path, workspace, index, samples_of
):
    # The second row has no prompt, and the third has no response.
    table = pa.table(
        {
            "input": pa.array([CHAT[:1], None, CHAT[:1]], MESSAGES),
            "output": pa.array(["4", "4", None]).dictionary_encode(),
        }
    )
    (tmp_path / "a.parquet").write_bytes(parquet(table))
    source = text_source(str(tmp_path), prompt_column="input", response_column="output")
    contents = samples_of(source, index(workspace, source))
    assert list(contents.values()) == [{"messages": CHAT}, "load:no_text", "load:no_text"]

    # This file has only a text column.
    (tmp_path / "a.parquet").write_bytes(parquet(pa.table({"output": ["a", "", None, "é"]})))
    source = text_source(str(tmp_path), text_column="output")
    contents = samples_of(source, index(workspace, source))
    assert list(contents.values()) == [{"text": "a"}, {"text": ""}, "load:no_text", {"text": "é"}]


def test_text_that_is_not_utf8_fails_its_row(tmp_path, workspace, index, samples_of):
    column = pa.array([b"fine", b"caf\xe9", b"fine"], pa.binary()).view(pa.string())
    (tmp_path / "a.parquet").write_bytes(parquet(pa.table({"text": column})))
    source = text_source(str(tmp_path))
    contents = samples_of(source, index(workspace, source))
    assert list(contents.values()) == [{"text": "fine"}, "load:bad_utf8", {"text": "fine"}]


@pytest.mark.parametrize(
    ("columns", "message"),
    [
        ({"words": ["a"]}, "none of the columns messages, prompt, response, text: set `text_col"),
        ({"prompt": ["a"]}, "none of the columns"),
        ({"text": [5]}, "column `text` is int64, expected text"),
        ({"messages": [["a"]]}, "column `messages` is list.*expected text or a list of {role, c"),
        (
            {"messages": [[{"from": "human", "value": 1}]]},
            "expected text or a list of {role, content}",
        ),
    ],
)
def test_parquet_without_text_is_refused(tmp_path, columns, message):
    (tmp_path / "a.parquet").write_bytes(parquet(pa.table(columns)))
    with pytest.raises(ConfigError, match=message):
        list_source(text_source(str(tmp_path)))


def test_parts_of_texts_are_bounded_by_bytes(tmp_path, workspace, monkeypatch, index):
    """A file may have millions of texts, so a part with 16 files would be too large."""
    for number in range(7):
        texts = [f"{number} {i}" for i in range(3)]
        (tmp_path / f"{number}.parquet").write_bytes(parquet(pa.table({"text": texts})))
    size = (tmp_path / "0.parquet").stat().st_size
    whole = index(workspace / "whole", text_source(str(tmp_path)))
    # The limits fit three, one, none and all of the seven files. A part has at least one file.
    for max_bytes, num_parts in ((3 * size + 5, 3), (size, 7), (1, 7), (8 * size, 1)):
        monkeypatch.setattr("nextscale.pipelines.texts.modality.Texts.max_parquet_bytes", max_bytes)
        source = text_source(str(tmp_path))
        phase = index_phase(Storage(str(workspace)), source, list_source(source))
        assert phase.num_parts == num_parts
        assert index(workspace / str(max_bytes), text_source(str(tmp_path))).equals(whole)


def test_a_row_group_is_read_once_per_version(tmp_path, workspace, monkeypatch, index, samples_of):
    path = tmp_path / "a.parquet"
    path.write_bytes(parquet(pa.table({"text": [f"{i:04d}" for i in range(1_000)]})))
    source = text_source(str(tmp_path))
    samples = load_order(index(workspace, source))
    parquet_source._reader.cache_clear()  # Indexing has read the row group, too.
    reads = []
    iter_batches = pq.ParquetFile.iter_batches
    monkeypatch.setattr(
        pq.ParquetFile,
        "iter_batches",
        lambda self, *args, **named: reads.append(args) or iter_batches(self, *args, **named),
    )

    # Ten slices of the same row group cause only one read.
    for start in range(0, 1_000, 100):
        samples_of(source, samples[start : start + 100])
    assert len(reads) == 1

    # A rewritten file is read again instead of being served from the cache.
    path.write_bytes(parquet(pa.table({"text": [f"{i:05d}" for i in range(1_000)]})))
    assert list(samples_of(source, samples[:2]).values()) == [{"text": "00000"}, {"text": "00001"}]
    path.write_bytes(parquet(pa.table({"words": ["a"] * 1_000})))
    assert set(samples_of(source, samples[:2]).values()) == {"load:wrong_schema"}
