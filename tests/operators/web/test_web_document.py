"""Documents of web pages: order is kept, and nothing is lost without a reason."""

import io
from typing import Any

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from PIL import Image

from nextscale.infra.schema import DOCUMENTS
from nextscale.infra.sequence.paper_schedules import nearest_row
from nextscale.operators.web.web_document import WebDocument
from nextscale.operators.web.web_images import WebImages
from nextscale.operators.web.web_page import PAGE_IMAGE_TYPE
from tests.operators.web.example_pages import Files, noise_png, page, page_batch

FILES = {
    **{f"{number}.png": noise_png(300, 280, number) for number in range(3)},
    "small.png": noise_png(60, 60),
    "bad.png": b"no image",
    "copy.png": noise_png(300, 280, 0),
}


def documents(
    pages: list[bytes | None], files: Files, after: Files | None = None, **asked: Any
) -> list[dict[str, Any]]:
    """Judge the pages with ``files``, and then create documents with the files ``after``."""
    judged = WebImages(clarity=None, **asked)(page_batch(pages, files))
    reloaded = judged.set_column(
        judged.column_names.index("page_images"),
        "page_images",
        page_batch(pages, files if after is None else after)["page_images"],
    )
    rows: list[dict[str, Any]] = WebDocument()(reloaded).to_pylist()
    return rows


def shown(row: dict[str, Any]) -> list[str]:
    return [s["text"] if s["kind"] == "text" else "image" for s in row["segments"]]


def test_texts_and_images_become_segments_in_order(real_images: dict[str, bytes]) -> None:
    # The image gone.jpg does not exist, so the texts around it are joined.
    data = page("One.", "coffee.png", "Two.", "gone.jpg", "Three.", ("Four.", "rocket.jpg"))
    [row] = documents([data], real_images)
    assert row["error"] is None
    assert (row["task"], row["sample_ids"]) == ("interleaved", ["s0"])
    assert shown(row) == ["One.", "image", "Two.\n\nThree.\n\nFour.", "image"]
    assert {s["sample_id"] for s in row["segments"]} == {"s0"}
    assert all(s["loss"] for s in row["segments"])
    assert [s["role"] for s in row["segments"]] == [None, "target", None, "target"]

    # Each image gets the size of the nearest schedule at level 256, and loses less than 8%.
    for segment, name in ((row["segments"][1], "coffee.png"), (row["segments"][3], "rocket.jpg")):
        width, height = Image.open(io.BytesIO(real_images[name])).size
        size = nearest_row(height, width).image_size(256)
        assert (segment["height"], segment["width"]) == size
        image = Image.open(io.BytesIO(segment["image"]))
        assert (image.height, image.width, image.format) == (*size, "JPEG")
        assert 0 <= segment["cropped"] < 0.08

    # The cast raises if the segments do not fit the schema of the documents table.
    pa.Table.from_pylist([row]).select(["segments"]).cast(
        pa.schema([DOCUMENTS.field("segments").remove_metadata()])
    )


members = st.one_of(
    st.sampled_from(["One.", " ", "Zwei\nLines", "x.png?"]),
    st.sampled_from([*FILES, "gone.png"]),
    st.tuples(st.sampled_from(["Both.", None]), st.sampled_from([*FILES, None])),
)


@settings(max_examples=40, deadline=None)
@given(st.lists(members, min_size=1, max_size=12), st.integers(0, 12))
def test_order_is_kept_and_nothing_is_lost_without_a_reason(
    written: list[Any], max_images: int
) -> None:
    data = page(*written)
    operator = WebImages(clarity=None, min_side=100, max_images=max_images)
    [row] = operator(page_batch([data], FILES, max_images)).to_pylist()

    # Each member of the page becomes a (text, image name) pair, as in `page`.
    pairs = [
        m if isinstance(m, tuple) else (None, m) if m.endswith((".png", ".jpg")) else (m, None)
        for m in written
    ]
    if not any((text or "").strip() or image for text, image in pairs):
        assert row["error"]["type"] == "empty"
        return
    # Every image has a verdict, in page order. It is either kept or has a reason for rejection.
    named_images = [(place, image) for place, (_, image) in enumerate(pairs) if image]
    assert [(image["place"], image["name"]) for image in row["images"]] == named_images
    assert all(image["kept"] == (image["reason"] is None) for image in row["images"])
    # The document keeps the order, and joins the texts around rejected images.
    kept = {image["place"] for image in row["images"] if image["kept"]}
    expected: list[str] = []
    for place, (text, _) in enumerate(pairs):
        if (text or "").strip():
            last_is_text = bool(expected) and expected[-1] != "image"
            expected[-1:] = (
                [f"{expected[-1]}\n\n{text}"] if last_is_text else [*expected[-1:], text]
            )
        if place in kept:
            expected.append("image")
    [document] = documents([data], FILES, min_side=100, max_images=max_images)
    if expected:
        assert document["error"] is None
        assert shown(document) == expected
    else:
        assert (document["error"]["stage"], document["error"]["type"]) == ("documents", "empty")
        assert document["segments"] is None


def test_a_page_without_usable_images_becomes_a_text_document() -> None:
    [row] = documents([page("One.", "bad.png", "Two.")], FILES)
    assert shown(row) == ["One.\n\nTwo."]


def test_a_document_fails_if_an_image_changed_or_vanished_after_judging() -> None:
    data = page("One.", "0.png", "Two.")

    # The images are judged with `FILES`, and read again after 0.png got other content.
    changed, unchanged = documents(
        [data, page("1.png")], FILES, FILES | {"0.png": noise_png(300, 280, 9)}
    )
    assert changed["error"]["type"] == "changed"

    # The message names the image's index in the page.
    assert "place 1" in changed["error"]["message"]
    assert unchanged["error"] is None

    # Now 0.png is missing when it is read again.
    remaining_files = {name: data for name, data in FILES.items() if name != "0.png"}
    [row] = documents([data], FILES, remaining_files)
    assert (row["error"]["stage"], row["error"]["type"]) == ("documents", "missing")


def test_images_that_do_not_fit_the_level_are_left_out() -> None:
    files = {
        f"{w}x{h}.png": noise_png(w, h, w * h)
        for w, h in ((255, 256), (256, 256), (128, 512), (512, 127), (400, 208), (2100, 260))
    }
    rows = documents([page("0.png", name) for name in files], FILES | files)
    assert [row["error"] for row in rows] == [None] * len(files)
    counts = [shown(row).count("image") for row in rows]
    # 0.png always fits level 256. 255x256 and 512x127 are too small, and 2100x260 is too wide.
    assert counts == [1, 2, 2, 1, 2, 1]


def test_earlier_errors_are_kept_and_an_empty_batch_is_accepted() -> None:
    earlier_error = {"stage": "load", "type": "missing", "message": "m"}
    rows = WebImages(clarity=None)(
        page_batch([None, page("Fine.")], {}, errors=[earlier_error, None])
    )
    failed, valid = WebDocument()(rows).to_pylist()
    assert (failed["error"], failed["segments"], failed["sample_ids"]) == (
        earlier_error,
        None,
        ["s0"],
    )
    assert valid["error"] is None
    empty = WebImages(clarity=None)(page_batch([], {}))
    assert WebDocument()(empty).num_rows == 0
    assert empty.schema.field("page_images").type == pa.list_(PAGE_IMAGE_TYPE)


def test_invalid_parameters_are_refused() -> None:
    with pytest.raises(ValueError, match="level is 300"):
        WebDocument(level=300)
    with pytest.raises(ValueError, match="jpeg_quality is 0"):
        WebDocument(jpeg_quality=0)
