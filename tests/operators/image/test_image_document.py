"""Documents of an image and its text, both ways round."""

import io
import pickle

import numpy as np
import pyarrow as pa
import pytest
from PIL import Image
from skimage import data

from nextscale.infra.draws import Purpose, uniform
from nextscale.infra.schema import DOCUMENTS
from nextscale.infra.sequence.paper_schedules import PAPER_LEVELS, ROWS, nearest_row
from nextscale.operators.image.image_document import ImageText
from nextscale.operators.image.transform import Transform
from tests.operators.image.image_batches import document_batch
from tests.sample_images import encode_png

WITH_OCR = ("{text}", "\nText in the image: {ocr_text}")


def flat(side):
    return encode_png(np.full((side, side, 3), 90, np.uint8))


def test_a_photograph_becomes_caption_and_target_image():
    [row] = ImageText(level=256)(document_batch([encode_png(data.astronaut())])).to_pylist()
    text, image = row["segments"]
    assert (row["task"], row["sample_ids"], row["error"]) == ("t2i", ["s0"], None)
    assert (text["kind"], text["text"], text["loss"]) == ("text", "a caption", True)
    assert (image["kind"], image["role"], image["loss"]) == ("image", "target", True)
    decoded = Image.open(io.BytesIO(image["image"]))
    assert decoded.size == (image["width"], image["height"]) == (256, 256)


def test_for_captioning_the_image_comes_first_and_only_the_text_has_loss():
    astronaut = encode_png(data.astronaut())
    [row] = ImageText(level=256)(document_batch([astronaut], "i2t")).to_pylist()
    image, text = row["segments"]
    assert (image["kind"], image["role"], image["loss"]) == ("image", "condition", False)
    assert (text["kind"], text["text"], text["loss"]) == ("text", "a caption", True)
    assert {segment["sample_id"] for segment in row["segments"]} == {"s0"}
    [t2i_row] = ImageText(level=256)(document_batch([astronaut])).to_pylist()
    assert image["image"] == t2i_row["segments"][1]["image"]


def test_tasks_may_be_mixed_in_a_batch():
    captions = document_batch([flat(256)] * 2, "t2i")
    images = document_batch([flat(256)] * 2, "i2t")
    rows = ImageText()(pa.concat_tables([images, captions])).to_pylist()
    kinds = [[segment["kind"] for segment in row["segments"]] for row in rows]
    assert kinds == [["image", "text"]] * 2 + [["text", "image"]] * 2
    with pytest.raises(AssertionError, match="task 'edit'"):
        ImageText()(document_batch([flat(256)], "edit"))


def test_the_prompt_of_a_sample_is_random_and_does_not_depend_on_its_batch():
    prompts = ("Describe the image.", "What is to be seen?", "Caption:")
    operator = ImageText(prompts=prompts, seed=5)
    documents = operator(document_batch([flat(256)] * 60, "i2t"))
    drawn_prompts = []
    for row in documents.to_pylist():
        _, prompt, text = row["segments"]
        assert (prompt["kind"], prompt["loss"], text["loss"]) == ("text", False, True)
        # The choice depends only on the sample's id and the seed 5.
        random_number = uniform(Purpose.QUESTION, row["sample_ids"][0], 5)
        assert prompt["text"] == prompts[int(3 * random_number)]
        drawn_prompts.append(prompt["text"])
    # Each of the three prompts is expected about 20 times.
    assert {drawn_prompts.count(prompt) > 8 for prompt in prompts} == {True}

    # Two batches of 30 rows give the same documents as one batch of 60.
    halves = [operator(document_batch([flat(256)] * 60, "i2t").slice(at, 30)) for at in (0, 30)]
    assert pa.concat_tables(halves).equals(documents)
    # A text-to-image document gets no prompt.
    [t2i_row] = operator(document_batch([flat(256)], "t2i")).to_pylist()
    assert len(t2i_row["segments"]) == 2


@pytest.mark.parametrize("task", ["t2i", "i2t"])
def test_ocr_text_is_appended_to_the_caption_if_it_exists(task):
    # Braces and % in the values must not be treated as placeholders.
    texts = ["a sign", "a {wall}", None, "", None]
    ocr = ["STOP {0} %s", None, "EXIT", "", None]
    rows = ImageText(text=WITH_OCR)(document_batch([flat(256)] * 5, task, text=texts, ocr_text=ocr))
    texts_or_errors = []
    for row in rows.to_pylist():
        texts = [s["text"] for s in row["segments"] or () if s["kind"] == "text"]
        texts_or_errors.append(texts[0] if texts else row["error"]["type"])
    assert texts_or_errors == [
        "a sign\nText in the image: STOP {0} %s",
        "a {wall}",
        "\nText in the image: EXIT",
        "no_text",
        "no_text",
    ]

    # The columns of the template follow the four columns that the operator always reads.
    assert ImageText(text=WITH_OCR).reads[4:6] == ("text", "ocr_text")


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"level": 300}, "level is 300: choose 64, 128, 256, 512, 1024"),
        ({"jpeg_quality": 0}, "jpeg_quality is 0"),
        ({"max_cropped": 1.5}, "max_cropped is 1.5"),
        ({"prompts": ("a", "")}, "an empty prompt"),
        ({"text": ()}, "does not contain a column"),
        ({"text": ("a caption",)}, "does not contain a column"),
        ({"text": ("{text.__class__}",)}, "is not a column"),
        ({"text": ("{text[0]}",)}, "is not a column"),
        ({"text": ("{0}",)}, "is not a column"),
        ({"text": ("{}",)}, "is not a column"),
        ({"text": ("{text!r}",)}, "is not a column"),
        ({"text": ("{text:>1000000000}",)}, "is not a column"),
        ({"text": ("{text",)}, "text '{text': "),
    ],
)
def test_invalid_settings_are_rejected(values, message):
    with pytest.raises(ValueError, match=message):
        ImageText(**values)


def test_the_stored_image_is_the_centre_of_the_source_at_the_schedules_size():
    left_half_black = np.full((400, 800, 3), 255, np.uint8)
    left_half_black[:, :400] = 0
    [row] = ImageText(level=256)(document_batch([encode_png(left_half_black)])).to_pylist()
    image = row["segments"][1]
    assert (image["height"], image["width"]) == nearest_row(400, 800).image_size(256)
    pixels = np.asarray(Image.open(io.BytesIO(image["image"])).convert("L"))
    middle = image["width"] // 2
    # The edge stays in the middle. The margins allow for resampling and JPEG artefacts.
    assert pixels[:, : middle - 8].max() < 16
    assert pixels[:, middle + 8 :].min() > 240


@pytest.mark.parametrize("schedule", ROWS, ids=lambda s: f"{s.grids[-1][0]}x{s.grids[-1][1]}")
def test_an_image_of_exactly_the_level_is_kept_and_one_pixel_less_is_not(schedule):
    height, width = schedule.image_size(256)
    files = [encode_png(np.zeros((height, width, 3), np.uint8))]
    # One pixel less on the short side keeps the nearest schedule for all but the closest rows.
    shorter = (height - 1, width) if height <= width else (height, width - 1)
    files.append(encode_png(np.zeros((*shorter, 3), np.uint8)))
    for task in ("t2i", "i2t"):
        exact, small = ImageText(level=256)(document_batch(files, task)).to_pylist()
        assert exact["error"] is None
        if nearest_row(*shorter) == schedule:
            assert small["error"]["type"] == "too_small_for_level"
            assert small["segments"] is None


def test_an_image_segment_records_the_cropped_fraction():
    # The most elongated schedule is 1:4, so a 1:8 image loses half and a 5:1 image a fifth.
    sizes = {(256, 256): 0.0, (300, 400): 0.0, (256, 2048): 0.5, (1300, 260): 0.2}
    files = [encode_png(np.zeros((*size, 3), np.uint8)) for size in sizes]
    rows = ImageText(max_cropped=0.5)(document_batch(files)).to_pylist()
    for (height, width), row in zip(sizes, rows, strict=True):
        text, image = row["segments"]
        assert text["cropped"] is None
        grid = nearest_row(height, width).image_size(256)
        ratio = (height / width) / (grid[0] / grid[1])
        # The tolerance allows for rounding by 2 of the 256 pixels.
        assert image["cropped"] == pytest.approx(1 - min(ratio, 1 / ratio), abs=2 / 256)

    # The fractions are only near these values, because schedules approximate aspect ratios.
    assert [row["segments"][1]["cropped"] for row in rows] == pytest.approx(
        [0.0, 0.0, 0.5, 0.2], abs=0.04
    )


def test_an_image_that_would_be_cropped_too_much_is_rejected():
    # The aspect ratios are 1, 4, 8 and 9. Cropping to 4 removes 0%, 0%, 50% and 56%.
    tall_files = [
        encode_png(np.zeros((height, 260, 3), np.uint8)) for height in (260, 1040, 2080, 2340)
    ]
    wide_files = [encode_png(np.zeros((260, width, 3), np.uint8)) for width in (2080, 2340)]

    def types(**settings):
        rows = ImageText(**settings)(document_batch(tall_files + wide_files)).to_pylist()
        return [row["error"] and row["error"]["type"] for row in rows]

    # The default of `max_cropped` is 0.3.
    assert types() == [None, None, *["too_elongated"] * 4]
    assert types(max_cropped=0.5) == [None, None, None, "too_elongated", None, "too_elongated"]
    assert types(max_cropped=1.0) == [None] * 6
    # The size is checked first, because it is known first.
    [row] = ImageText()(document_batch([encode_png(np.zeros((100, 900, 3), np.uint8))])).to_pylist()
    assert row["error"]["type"] == "too_small_for_level"


@pytest.mark.integration
def test_cropping_to_the_nearest_schedule_removes_at_most_7_4_percent():
    # Ratios in steps of 0.02%, from the tallest schedule to the widest.
    ratios = np.geomspace(0.25, 4, 13_863)
    schedules = [nearest_row(round(ratio * 10**6), 10**6) for ratio in ratios]
    for level in PAPER_LEVELS:
        sizes = [schedule.image_size(level) for schedule in schedules]
        schedule_ratios = np.array([height / width for height, width in sizes])
        cropped = 1 - np.minimum(ratios / schedule_ratios, schedule_ratios / ratios)
        assert f"{100 * cropped.max():.1f}" == "7.4"  # as the comment at `MAX_CROPPED` states


def brighten(image, factor=1, offset=0):
    return image * factor + offset


def test_all_transforms_change_the_image_in_their_order():
    add = Transform(f"{__name__}:brighten", options={"offset": 10})
    double = Transform(f"{__name__}:brighten", options={"factor": 2})
    [row] = ImageText(transforms=(add, double))(document_batch([flat(256)])).to_pylist()
    _, image = row["segments"]
    pixels = np.asarray(Image.open(io.BytesIO(image["image"])))
    assert pixels.mean() == pytest.approx((90 + 10) * 2, abs=1)


def test_damaged_and_failed_rows_are_kept_with_their_error():
    failed = {"stage": "caption", "type": "no_caption", "message": "none"}
    files = [b"no image", encode_png(data.coffee())]
    rows = ImageText()(document_batch(files, error=[None, failed])).to_pylist()
    assert rows[0]["error"]["stage"] == "documents"
    assert rows[1]["error"] == failed
    assert [row["segments"] for row in rows] == [None, None]
    assert [row["sample_ids"] for row in rows] == [["s0"], ["s1"]]


def test_an_empty_batch_gives_the_columns():
    documents = ImageText()(document_batch([]))
    assert len(documents) == 0
    stored_types = {field.name: field.type for field in DOCUMENTS}
    assert all(
        documents.schema.field(f.name).type == stored_types[f.name] for f in ImageText.writes
    )


def test_a_pickled_operator_produces_the_same_documents():
    operator = ImageText(text=WITH_OCR)
    # Reading the property fills its cache before pickling.
    assert operator.reads
    unpickled = pickle.loads(pickle.dumps(operator))
    assert unpickled == operator
    assert operator(document_batch([encode_png(data.coffee())])).equals(
        unpickled(document_batch([encode_png(data.coffee())]))
    )
