"""Previews of samples: thumbnails, excerpts, captions and credits."""

import base64
import io
import json
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from PIL import Image

from nextscale.examples.demo.clips import encode_clip, slides
from nextscale.infra.schema import SAMPLES
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import Part, TableRecord, save_record
from nextscale.infra.video.process import VideoProcess
from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.source import Source
from nextscale.tools.reports.contact_sheets import (
    EXCERPT,
    Choice,
    excerpt,
    image_uri,
    previews,
    shrink,
)


@pytest.mark.parametrize(
    ("size", "expected"),
    [((640, 320), (160, 80)), ((300, 900), (53, 160)), ((40, 30), (40, 30)), ((4000, 2), (160, 1))],
)
def test_thumbnails_are_shrunk_but_never_enlarged(
    size: tuple[int, int], expected: tuple[int, int]
) -> None:
    """Sizes are (width, height), and the longer side of a thumbnail has at most 160 pixels."""
    rgb = np.zeros((size[1], size[0], 3), np.uint8)
    uri = image_uri(shrink(rgb, 160))
    image = Image.open(io.BytesIO(base64.b64decode(uri.removeprefix("data:image/jpeg;base64,"))))
    assert (image.format, image.size) == ("JPEG", expected)


def test_previews_have_the_order_of_the_choices(curated: Recipe) -> None:
    with catalog.connect(curated.storage) as con:
        ids_by_key = dict(con.sql("SELECT key, sample_id FROM samples").fetchall())
        # page.jpg contains HTML, and half.png has a truncated JSON file next to it.
        keys = ["rocket.jpg", "page.jpg", "half.png", "chelsea.png", "no caption.png"]
        choices = [Choice(ids_by_key[key], note=str(i)) for i, key in enumerate(keys)]
        # No sample has this id.
        choices.append(Choice("0" * 32))
        results = previews(con, curated.sources, curated.dataset, choices)
        assert previews(con, curated.sources, curated.dataset, []) == []
    assert [preview.key for preview in results] == [*keys, "0" * 32]
    assert [preview.note for preview in results] == ["0", "1", "2", "3", "4", ""]

    # Exactly the previews with a problem have no image.
    problems = [preview.problem for preview in results]
    assert problems[:2] == [None, "unknown_format"]
    assert problems[2:5] == ["index:bad_sidecar", None, None]
    assert problems[5] == "its source is not in this recipe"
    assert [preview.uri is None for preview in results] == [p is not None for p in problems]
    assert results[0].caption == "A rocket on its launch pad at night."
    assert results[4].caption == ""


def test_long_texts_are_shortened(curated: Recipe) -> None:
    with catalog.connect(curated.storage) as con:
        [(evil_id,)] = con.sql(
            "SELECT sample_id FROM samples WHERE starts_with(key, 'evil')"
        ).fetchall()
        [preview] = previews(con, curated.sources, curated.dataset, [Choice(evil_id)])
    # This sample's caption has a million characters.
    assert len(preview.caption) == 1000
    # The credit joins the sample's attribution and licence, and is not escaped yet.
    assert preview.credit == "</figcaption><script>alert(3)</script>, CC0"


def text_excerpt(data: bytes, media: str = "text") -> str:
    source = Source(name="s", kind="jsonl", path="rows", media=media)
    row = {"bytes": data, "uri": "rows/0.jsonl"}
    with VideoProcess() as videos:
        return excerpt(source.modality.glimpse(source, row, 160, videos).texts)


def web_excerpt(data: bytes) -> str:
    return text_excerpt(data, "web")


def test_excerpts_of_texts_and_chats_are_stripped_and_shortened() -> None:
    evil = "</span><script>alert(1)</script>\n"
    assert text_excerpt(json.dumps({"text": f"  {evil}"}).encode()) == evil.strip()
    chat = [{"role": "user", "content": "2 + 2?"}, {"role": "assistant", "content": " 4"}]
    assert text_excerpt(json.dumps({"messages": chat}).encode()) == "user: 2 + 2? assistant:  4"

    long_excerpt = text_excerpt(json.dumps({"text": "word " * 200_000}).encode())
    # The ellipsis adds one character.
    assert len(long_excerpt) <= EXCERPT + 1
    assert long_excerpt.endswith("word…")
    chat_excerpt = text_excerpt(json.dumps({"messages": chat * 10_000}).encode())
    assert len(chat_excerpt) <= EXCERPT + 1

    # This byte is not valid UTF-8.
    with pytest.raises(TextError):
        text_excerpt(b"\xff")


def test_the_excerpt_of_a_web_document_joins_and_shortens_its_texts() -> None:
    evil = "</span><script>alert(1)</script>"
    page = {"texts": [None, f" {evil}\n", None, "Then more."], "images": ["a.jpg", None] * 2}
    assert web_excerpt(json.dumps(page).encode()) == f"{evil} Then more."

    long_page = {"texts": ["word " * 1000] * 5000, "images": [None] * 5000}
    long_excerpt = web_excerpt(json.dumps(long_page).encode())
    # The ellipsis adds one character.
    assert len(long_excerpt) <= EXCERPT + 1
    assert long_excerpt.endswith("…")

    # None of these values is a valid web document.
    for invalid_data in (b"", b"{", b"[]", b"7", b'{"texts": 7}', b"\xff"):
        with pytest.raises(TextError):
            web_excerpt(invalid_data)


def test_clips_are_shown_by_their_middle_frame(tmp_path: Path) -> None:
    folder = tmp_path / "clips"
    storage = Storage(str(tmp_path / "ws"))
    folder.mkdir()
    # The clip shows each of these colours for one second.
    colours = [(200, 30, 30), (20, 180, 40), (30, 40, 210)]
    plain_images = [Image.new("RGB", (320, 240), colour_index) for colour_index in colours]
    shots = [lambda time_s, slide=slide: slide for slide in plain_images]
    clip = encode_clip(slides(shots, first_s=1, each_s=1), 3)
    (folder / "clip.mp4").write_bytes(clip)
    (folder / "page.mp4").write_bytes(b"<html>")
    # Each span has a file, a start and an end in seconds. None means the start or end of the file.
    spans = [("clip.mp4", None, None), ("clip.mp4", 0.0, 0.9), ("clip.mp4", 2.2, None)]
    rows = [
        {"sample_id": str(n), "source": "clips", "key": f"{name}#{n}", "uri": name}
        | {"media": "video", "start_s": start, "end_s": end}
        for n, (name, start, end) in enumerate([*spans, ("page.mp4", None, None), ("no", 0.0, 1.0)])
    ]
    schema = pa.schema([field.remove_metadata() for field in SAMPLES])
    part = "samples/clips/v-1/part-00000.parquet"
    storage.write_part(part, pa.Table.from_pylist(rows, schema=schema), SAMPLES, "sample_id")
    record = TableRecord(
        "samples/clips", "f", "s", "sample_id", (Part(part.removeprefix("samples/clips/"), 5),)
    )
    save_record(storage, record)
    source = Source(name="clips", kind="folder", path=str(folder), media="video")
    with catalog.connect(storage) as con:
        results = previews(con, [source], "d", [Choice(str(n)) for n in range(5)])
    # The middles of the three spans are in the second, the first and the third colour.
    for preview, colour_index in zip(results, (1, 0, 2), strict=False):
        assert preview.uri is not None
        image = Image.open(io.BytesIO(base64.b64decode(preview.uri.partition(",")[2])))
        # A preview has a short side of 112 pixels.
        assert image.size == (149, 112)
        mean = image.resize((1, 1), Image.Resampling.BOX).getpixel((0, 0))
        # The tolerance allows for lossy compression, and is far below the colours' differences.
        assert mean == pytest.approx(colours[colour_index], abs=12)

    # The last two samples are an HTML file and a missing file.
    assert [preview.uri for preview in results[3:]] == [None, None]
    assert all(preview.problem for preview in results[3:])
