"""Verdicts on the images of web documents."""

import io
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa
import pytest
from PIL import Image

from nextscale.infra.image.pixels import images_of
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.aesthetics import Aesthetics
from nextscale.operators.image.clarity import Clarity, clarity
from nextscale.operators.image.image_classifier import ImageClassifier
from nextscale.operators.image.probe import Probe
from nextscale.operators.web import web_images
from nextscale.operators.web.web_images import WebImages
from tests.operators.web.example_pages import noise_png, page, page_batch


def reasons(row: dict[str, Any]) -> list[str | None]:
    return [image["reason"] for image in row["images"]]


def test_images_are_judged_in_order_by_the_operators(real_images: dict[str, bytes]) -> None:
    operator = WebImages(aesthetics=Aesthetics(), min_clarity=0.5, min_aesthetic=4.0)

    # soft.png is blurred, gone.jpg does not exist, and coffee.png appears twice.
    names = ["coffee.png", "soft.png", "gone.jpg", "rocket.jpg", "coffee.png"]
    [row] = operator(page_batch([page("Before.", *names, "After.")], real_images)).to_pylist()
    assert (row["error"], row["num_images"], row["num_images_kept"]) == (None, 5, 2)
    assert [image["name"] for image in row["images"]] == names
    assert [image["place"] for image in row["images"]] == [1, 2, 3, 4, 5]
    assert reasons(row) == [None, "blurred", "missing", None, "repeated"]
    assert [image["kept"] for image in row["images"]] == [True, False, False, True, False]

    # Both uses of coffee.png have the values that the operators give for this image alone.
    probed = Probe()(
        pa.table({"bytes": [real_images["coffee.png"]], "error": pa.nulls(1, ERROR_TYPE)})
    )
    expected = Aesthetics()(Clarity()(probed)).to_pylist()[0]
    for name in ("width", "height", "sha256", "clarity", "aesthetic"):
        assert row["images"][0][name] == row["images"][4][name] == expected[name]
    # A rejected image has no further scores.
    assert row["images"][1]["aesthetic"] is None
    assert row["images"][1]["clarity"] < 0.5
    assert row["images"][2]["width"] is None


def test_an_image_is_rejected_for_the_first_reason_that_applies(
    real_images: dict[str, bytes],
) -> None:
    files = {
        "tiny.png": noise_png(40, 40),
        "wide.png": noise_png(1000, 300),
        "below.png": noise_png(200, 200, 1),
        "line.png": noise_png(4000, 400, 2),
        "cut.jpg": real_images["rocket.jpg"][:4000],
        "page.jpg": b"<html></html>",
        "empty.png": b"",
        "same.png": noise_png(300, 300, 3),
        "copy.png": noise_png(300, 300, 3),
        "tiny again.png": noise_png(40, 40),
    }

    # late.png does not exist, and is the eleventh image of the page.
    data = page(*files, "late.png")
    strict = WebImages(min_side=100, max_ratio=3, max_images=10)
    [row] = strict(page_batch([data], files, 10)).to_pylist()

    # The reasons are in the order of `files`. None means that the image is kept.
    expected = ["too_small", "extreme_shape", None, "extreme_shape"]
    expected += ["truncated", "unknown_format", "empty", None, "repeated", "too_small"]
    assert reasons(row) == [*expected, "too_many_images"]
    assert row["num_images_kept"] == 2

    # Without limits, all readable images are kept.
    [row] = WebImages(clarity=None, min_side=None)(page_batch([data], files)).to_pylist()
    expected = [None, None, None, None, *expected[4:9], "repeated", "missing"]
    assert reasons(row) == expected
    assert all(image["clarity"] is None for image in row["images"])


@dataclass(frozen=True)
class Brightness:
    """An encoder: it gives an image's mean."""

    column: ClassVar[str] = "features:mean"

    def __call__(self, rows: pa.Table) -> pa.Table:
        assert self.column not in rows.column_names, "it runs once"
        means = [None if p is None else float(p.mean()) for p in images_of(rows)]
        return rows.append_column(self.column, pa.array(means, pa.float32()))


@dataclass(frozen=True)
class OnTower:
    """A score of the features of an encoder, like those of open_clip."""

    name: str
    encoder: Brightness = Brightness()

    @property
    def columns(self) -> tuple[str, ...]:
        return (self.name,)

    def __call__(self, rows: pa.Table) -> pa.Table:
        return rows.append_column(self.name, rows[self.encoder.column])


def test_operators_with_the_same_encoder_run_it_once() -> None:
    """Both scores are an image's grey level. Their shared encoder raises if it runs twice."""
    encoders: Any = {"aesthetics": OnTower("aesthetic"), "nsfw": OnTower("nsfw")}
    operator = WebImages(clarity=None, min_aesthetic=100.0, max_nsfw=200.0, **encoders)
    files = {f"{n}.png": grey(level) for n, level in enumerate((50, 150, 250))}
    [row] = operator(page_batch([page(*files)], files)).to_pylist()
    assert reasons(row) == ["not_aesthetic", None, "nsfw"]
    assert [image["aesthetic"] for image in row["images"]] == [50.0, 150.0, 250.0]
    assert [image["nsfw"] for image in row["images"]] == [50.0, 150.0, 250.0]


@dataclass(frozen=True)
class NotANumber(OnTower):
    """A half-precision model that has overflowed."""

    def __call__(self, rows: pa.Table) -> pa.Table:
        return rows.append_column(self.name, pa.array([float("nan")] * len(rows), pa.float32()))


def test_an_image_without_a_needed_score_is_rejected() -> None:
    files = {"0.png": grey(50)}
    scores: Any = {"aesthetics": NotANumber("aesthetic")}

    # The score is NaN, which only rejects the image if a minimum is set.
    for min_aesthetic, reason in ((None, None), (4.0, "aesthetic:missing")):
        operator = WebImages(clarity=None, min_aesthetic=min_aesthetic, **scores)
        [row] = operator(page_batch([page(*files)], files)).to_pylist()
        assert reasons(row) == [reason]


def grey(level: int) -> bytes:
    buffer = io.BytesIO()
    Image.new("RGB", (30, 30), (level, level, level)).save(buffer, "PNG")
    return buffer.getvalue()


def test_a_repeat_of_a_missing_image_is_missing_too() -> None:
    data = page("a.png", "text", "a.png", "b.png")
    [row] = WebImages(clarity=None)(page_batch([data], {})).to_pylist()
    assert reasons(row) == ["missing"] * 3
    # An equal image in another document is not a repetition.
    first, second = WebImages(clarity=None)(
        page_batch([page("a.png"), page("a.png")], {"a.png": noise_png(30, 30)})
    ).to_pylist()
    assert reasons(first) == reasons(second) == [None]


@pytest.mark.integration
def test_results_do_not_depend_on_neighbours_or_chunks(
    real_images: dict[str, bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    names = sorted(real_images)[:4]
    pages = [page(*names[i:], "words", *names[:i]) for i in range(3)]
    operator = WebImages(aesthetics=Aesthetics(), min_clarity=0.5)
    together = operator(page_batch(pages, real_images)).to_pylist()

    # Each page is now judged alone, with only two images decoded at a time.
    monkeypatch.setattr(web_images, "_DECODED_IMAGES", 2)
    for number, data in enumerate(pages):
        [alone] = operator(page_batch([data], real_images)).to_pylist()
        assert alone["images"] == together[number]["images"]
        assert alone["sha256"] == together[number]["sha256"]


def test_documents_with_the_same_texts_and_images_have_the_same_hash() -> None:
    # a.png and b.png have the same content, and c.png has another seed.
    files = {"a.png": noise_png(30, 30), "b.png": noise_png(30, 30), "c.png": noise_png(30, 30, 1)}
    pages = [
        page("One  text.\n", "a.png"),
        page("One text.", "b.png"),  # Only the name and the whitespace differ.
        page("One text.", "c.png"),
        page("a.png", "One text."),
        page("One text."),
    ]
    rows = WebImages(clarity=None)(page_batch(pages, files)).to_pylist()
    hashes = [row["sha256"] for row in rows]
    assert hashes[0] == hashes[1]

    # Another image, another order and a missing image each give another hash.
    assert len(set(hashes)) == 4


def test_an_invalid_document_fails_only_its_row() -> None:
    bad, missing, valid = WebImages()(page_batch([b"{", None, page("Fine.")], {})).to_pylist()
    assert (bad["error"]["stage"], bad["error"]["type"]) == ("web", "bad_json")
    assert missing["error"]["type"] == "missing_bytes"
    assert (bad["images"], bad["num_images"], bad["sha256"]) == (None, None, None)
    assert (valid["error"], valid["images"], valid["num_images"]) == (None, [], 0)


def test_failed_rows_stay_as_they_are() -> None:
    earlier_error = {"stage": "load", "type": "missing", "message": "m"}
    [row] = WebImages()(page_batch([page("a.png")], {}, errors=[earlier_error])).to_pylist()
    assert row["error"] == earlier_error
    assert row["images"] is None
    assert WebImages()(page_batch([], {})).num_rows == 0


def test_hostile_documents_keep_their_order() -> None:
    names = [f"{number}.png" for number in range(10_000)]
    long_text = "x" * 1_000_000
    odd_names = ["\0.png", "../../etc/passwd.png", "https://example.com/a.png", f"{long_text}.png"]
    files = {name: noise_png(30, 30, number) for number, name in enumerate(names[:5])}
    many_images, odd_images = WebImages(clarity=None, max_images=7)(
        page_batch(
            [page(*names, long_text), page(long_text, *odd_names, (long_text, "0.png"))], files, 7
        )
    ).to_pylist()
    assert (many_images["num_images"], many_images["num_images_kept"]) == (10_000, 5)
    # Only the first 7 images are read, and only 5 of them exist.
    assert reasons(many_images) == [None] * 5 + ["missing"] * 2 + ["too_many_images"] * 9_993
    assert [image["place"] for image in many_images["images"]] == list(range(10_000))

    # The four odd names are reported as missing, and 0.png is kept.
    assert reasons(odd_images) == ["missing"] * 4 + [None]
    # The name of a million characters is truncated.
    assert [len(image["name"]) for image in odd_images["images"]][3] == 1_024


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"min_side": 0}, "min_side is 0"),
        ({"max_ratio": 0.5}, "max_ratio is 0.5"),
        ({"max_ratio": float("nan")}, "max_ratio is nan"),
        ({"max_images": -1}, "max_images is -1"),
        ({"min_aesthetic": 4.0}, "add `aesthetics`"),
        ({"clarity": None, "min_clarity": 0.3}, "add `clarity`"),
        ({"max_nsfw": 0.5}, "add `nsfw`"),
        ({"nsfw": ImageClassifier("folder", {"porn": "porn"})}, "nsfw has no column `nsfw`"),
    ],
)
def test_invalid_limits_are_refused(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        WebImages(**settings)


def test_clarity_is_measured_as_for_a_standalone_image() -> None:
    noise = np.asarray(Image.open(io.BytesIO(noise_png(300, 300))))
    [row] = WebImages()(page_batch([page("a.png")], {"a.png": noise_png(300, 300)})).to_pylist()
    assert row["images"][0]["clarity"] == pytest.approx(clarity(noise), rel=1e-6)
