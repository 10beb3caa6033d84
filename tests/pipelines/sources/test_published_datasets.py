"""Datasets that the documentation names, as they are published."""

import csv
import io
import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nextscale.pipelines.sources.formats import csv as csv_source
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.source import Source


def as_csv(rows):
    buffer = io.StringIO(newline="")
    writer = csv.DictWriter(buffer, rows[0])
    writer.writeheader()
    writer.writerows(rows)
    return buffer.getvalue().encode()


def as_lines(*rows):
    return "\n".join(map(json.dumps, rows)).encode()


CLIPS = {"video_column": "videoID", "start_column": "timestamp", "end_column": "timestamp"}


def test_a_row_of_panda70m_gives_one_sample_per_clip(put, workspace, index):
    """Each row describes a video, and lists its clips as Python literals."""
    row = {
        "videoID": "--aa",
        "url": "https://www.youtube.com/watch?v=--aa",
        "timestamp": "[['0:00:00.500', '0:00:03.500'], ['0:00:03.900', '0:00:07.100']]",
        "caption": "['A red patch.', \"A bar that isn't moving.\"]",
        "matching_score": "[0.44, 0.45]",
    }
    too_few_captions = row | {"caption": "['Only one.']"}
    repeated_span = row | {"timestamp": "[['0:00', '0:01'], ['0:00', '0:01']]"}
    files = {"panda70m.csv": as_csv([row, too_few_captions, repeated_span]), "--aa.mp4": b"video"}
    source = Source(name="s", kind="csv", path=put(files), **CLIPS)
    samples = index(workspace, source)
    clips = samples.to_pylist()
    assert [(clip["start_s"], clip["end_s"], clip["caption"]) for clip in clips[:2]] == [
        (0.5, 3.5, "A red patch."),
        (3.9, 7.1, "A bar that isn't moving."),
    ]
    assert json.loads(clips[1]["metadata"]) == {"matching_score": 0.45, "url": row["url"]}
    # This is the row with too few captions.
    assert clips[2]["error"]["type"] == "bad_span"
    # The first and the third row give two clips each, and the second gives one failed row.
    assert len({clip["sample_id"] for clip in clips}) == 5
    assert read_media(source, samples)["file"][0]["uri"].as_py() == "--aa.mp4"


def test_a_row_of_koala36m_gives_one_clip(put, workspace, index):
    row = {
        "videoID": "_w_HPjTkEUJg",
        "url": "https://www.youtube.com/watch?v=w_HPjTkEUJg",
        "timestamp": "['0:00:17.000', '0:00:25.500']",
        "caption": "The video, in which nothing happens.",
        "aesthetic_score": "4.31",
    }
    source = Source(name="s", kind="csv", path=put({"koala.csv": as_csv([row])}), **CLIPS)
    [clip] = index(workspace, source).to_pylist()
    assert (clip["start_s"], clip["end_s"], clip["caption"]) == (17.0, 25.5, row["caption"])
    assert json.loads(clip["metadata"])["aesthetic_score"] == 4.31


URLS = ["https://a.org/1.jpg", "https://a.org/2.jpg"]


@pytest.mark.parametrize(
    "columns",
    [
        {"SAMPLE_ID": 1.0, "URL": URLS[0], "TEXT": "A cat.", "NSFW": "UNLIKELY", "similarity": 0.3},
        {"url": URLS[0], "text": "A cat.", "image_phash": "ed3e8ae16ab0c8d6", "num_faces": 0},
        {"uid": "0", "url": URLS[0], "text": "A cat.", "face_bboxes": [[0.1, 0.2]], "sha256": "0"},
        {"image_url": URLS[0], "caption": "A cat.", "labels": ["cat"]},
    ],
    ids=["laion", "coyo", "datacomp", "cc3m"],
)
def test_url_and_caption_columns_of_web_datasets_are_detected(put, workspace, index, columns):
    """The recipe does not name any column."""
    buffer = io.BytesIO()
    pq.write_table(pa.Table.from_pylist([columns]), buffer)
    source = Source(name="s", kind="parquet", path=put({"a.parquet": buffer.getvalue()}))
    [row] = index(workspace, source).to_pylist()
    assert (row["uri"], row["caption"]) == (URLS[0], "A cat.")
    assert json.loads(row["metadata"]).keys() <= columns.keys()


def test_rows_of_obelics_and_omnicorpus_become_web_documents(put, workspace, index):
    document = {"images": [URLS[0], None, URLS[1]], "texts": [None, "A text.", None]}
    table = pa.Table.from_pylist([document | {"metadata": "[]", "general_metadata": "{}"}])
    buffer = io.BytesIO()
    pq.write_table(table, buffer)
    files = {"a.parquet": buffer.getvalue()}
    source = Source(name="s", kind="parquet", path=put(files), media="web")
    [page] = read_media(source, index(workspace, source)).to_pylist()
    assert json.loads(page["bytes"]) == document


def test_images_of_mmc4_are_placed_before_their_matched_sentences(put, workspace, index):
    images = [
        {"image_name": "x.jpg", "raw_url": URLS[0], "matched_text_index": 1, "matched_sim": 0.3},
        {"image_name": "y.jpg", "raw_url": URLS[1], "matched_text_index": 0, "matched_sim": 0.2},
    ]
    document = {"url": "u", "text_list": ["One.", "Two."], "image_info": images}
    files = {"docs_shard_0_v2.jsonl": as_lines(document, document | {"image_info": [{}]})}
    source = Source(name="s", kind="jsonl", path=put(files), media="web")
    page, broken = read_media(source, index(workspace, source)).to_pylist()
    assert json.loads(page["bytes"]) == {
        "texts": [None, "One.", None, "Two."],
        "images": [URLS[1], None, URLS[0], None],
    }
    assert broken["error"]["type"] == "bad_document"


@pytest.mark.parametrize("kind", ["jsonl", "parquet"])
def test_the_input_of_alpaca_is_appended_to_the_instruction(
    put, workspace, index, samples_of, kind
):
    rows = [
        {"instruction": "Translate.", "input": "The cat sleeps.", "output": "Le chat dort."},
        {"instruction": "Name a colour.", "input": "", "output": "Blue."},
    ]
    buffer = io.BytesIO()
    pq.write_table(pa.Table.from_pylist(rows), buffer)
    content = {"jsonl": as_lines(*rows), "parquet": buffer.getvalue()}[kind]
    columns = {"prompt_column": "instruction", "response_column": "output"}
    source = Source(name="s", kind=kind, path=put({f"a.{kind}": content}), media="text", **columns)
    chats = samples_of(source, index(workspace, source)).values()
    questions = [chat["messages"][0]["content"] for chat in chats]
    assert questions == ["Translate.\nThe cat sleeps.", "Name a colour."]


@pytest.mark.parametrize("kind", ["jsonl", "parquet"])
def test_a_text_source_reads_text_parts_and_fails_chats_with_images(
    tmp_path, index, samples_of, kind
):
    """OpenAI and TRL write an image as a part of a message, and LLaVA writes a placeholder."""

    def chat(*parts, answer="Blue."):
        answers = [{"role": "assistant", "content": [{"type": "text", "text": answer}]}]
        return {"prompt": [{"role": "user", "content": [*parts]}], "response": answers}

    text = {"type": "text", "text": "Name a colour."}
    image = {"type": "image", "text": None}
    rows = [chat(text), chat(image, text), chat(text, answer="<image>\nA cat.")]
    pq.write_table(pa.Table.from_pylist(rows), tmp_path / "a.parquet")
    (tmp_path / "a.jsonl").write_bytes(as_lines(*rows))
    source = Source(name="s", kind=kind, path=str(tmp_path), media="text")
    first, *others = samples_of(source, index(tmp_path / "ws", source)).values()
    assert [message["content"] for message in first["messages"]] == ["Name a colour.", "Blue."]
    # Each error has the form "stage:type".
    assert {error.partition(":")[2] for error in others} == {"has_images"}


def test_chats_with_tool_calls_fail_as_unsupported(put, workspace, index, samples_of):
    """`datasets` 5 writes messages with different fields as JSON."""
    chat = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]
    call = {"role": "assistant", "tool_calls": [{"function": {"name": "f"}}]}
    texts = pa.array([json.dumps(message) for message in (*chat, chat[0], call)])
    messages = pa.ExtensionArray.from_storage(pa.json_(), texts)
    buffer = io.BytesIO()
    # The offsets split the four messages into two chats. The second chat has the tool call.
    pq.write_table(pa.table({"messages": pa.ListArray.from_arrays([0, 2, 4], messages)}), buffer)
    files = {"a.parquet": buffer.getvalue()}
    source = Source(name="s", kind="parquet", path=put(files), media="text")
    contents = samples_of(source, index(workspace, source))
    assert list(contents.values()) == [{"messages": chat}, "load:unsupported"]


def test_conceptual_captions_is_read_without_a_header(put, workspace, index, fetched, jpegs):
    """The TSV file also has unbalanced quotes."""
    # Each line has a caption and a URI. Only the third names a local image, and the last has none.
    lines = ['a cat , "\thttps://a.org/1.jpg', '"quote\thttps://a.org/2.jpg', "b\ta.jpg", "c\t"]
    data = "\n".join(lines).encode()
    path = put({"a.tsv": data, "a.jpg": jpegs[0]})
    source = Source(name="s", kind="csv", media="image", path=path, column_names=("caption", "url"))
    samples = index(workspace, source)
    assert samples["caption"].to_pylist() == ['a cat , "', '"quote', "b", "c"]
    assert samples["uri"].to_pylist()[:3] == ["https://a.org/1.jpg", "https://a.org/2.jpg", "a.jpg"]
    assert [*fetched(source, samples).values()].count(jpegs[0]) == 1
    assert samples["error"][3].as_py()["type"] == "no_image"


def test_multiline_cells_of_wit_survive_indexing_in_pieces(put, workspace, index, monkeypatch):
    urls = [f"https://a.org/{i}.jpg" for i in range(50)]
    rows = [
        {"image_url": url, "caption": f'"{url}",\n\n{"a" * i}', "width": i}
        for i, url in enumerate(urls)
    ]
    data = as_csv(rows)
    # The truncated file b.csv follows the 50 rows of a.csv.
    source = Source(
        name="s", kind="csv", media="image", path=put({"a.csv": data, "b.csv": data[:40]})
    )
    whole = index(workspace, source)
    assert whole["uri"].to_pylist()[:50] == urls
    assert whole["caption"].to_pylist()[:50] == [row["caption"] for row in rows]
    assert json.loads(whole["metadata"][7].as_py()) == {"width": 7}

    # Pieces may start inside a quoted cell, but they must give the same samples.
    for piece_bytes in (len(data) // 7, len(data) - 1):
        monkeypatch.setattr(csv_source, "PIECE_BYTES", piece_bytes)
        assert index(workspace, source).equals(whole)
