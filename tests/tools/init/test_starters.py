"""The recipes of `nextscale init` on data as they are published, from the files to documents."""

import csv
import io
import json
import tarfile
import textwrap
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image, ImageDraw, ImageFont, ImageOps

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import decode
from nextscale.operators.image.borders import border_scores
from nextscale.tools.commands.cli import main
from tests.pipelines.projects import read_segments
from tests.tools.init.starter_data import save_photo, write_pan

pytestmark = pytest.mark.usefixtures("data_folder")

COPY = {"name": "duplicate", "keep": "NOT (exact_duplicate OR perceptual_duplicate)"}
NO_MODELS = {"scores": [{"name": "files", "operators": ["perceptual_hash", "clarity"]}]}


def images_of(segments):
    return [decode(segment["image"]).rgb for segment in segments if segment["image"]]


@pytest.mark.parametrize(
    "rule",
    [
        {"name": "quality", "keep": "bytes_per_pixel > 0.15"},
        {"name": "quality", "top": 0.5, "by": "bytes_per_pixel"},
    ],
)
def test_a_larger_copy_that_a_rule_rejects_does_not_remove_the_original(
    curate_starter, photo, rule
):
    save_photo("original", photo)
    save_photo("larger", photo.resize((660, 440)), quality=20)

    # Without a quality rule, the larger file is kept (None).
    _, reasons, _ = curate_starter("images", NO_MODELS | {"decide.rules": [COPY]})
    assert reasons == {"original.jpg": "duplicate", "larger.jpg": None}

    # The quality rule rejects the heavily compressed file, so the original is kept instead.
    _, reasons, _ = curate_starter("images", NO_MODELS | {"decide.rules": [COPY, rule]})
    assert reasons == {"original.jpg": None, "larger.jpg": "duplicate"}


def templates(photo):
    """Yield memes, colours of a product, and pages with one layout."""
    for number, line in enumerate(["TOO EARLY FOR THIS", "ONE MORE AND I GO", "WHO DRANK MY TEA"]):
        meme = photo.copy()
        ImageDraw.Draw(meme).text((300, 370), line, "white", ImageFont.load_default(26), "mm")
        yield f"meme{number}", meme
        page = Image.new("RGB", (600, 800), "white")
        ImageDraw.Draw(page).rectangle((60, 40, 540, 300), "navy")
        text = textwrap.fill(f"{line.lower()}, said number {number}. " * 20, 60)
        ImageDraw.Draw(page).text((60, 330), text, "black", ImageFont.load_default(16))
        yield f"page{number}", page
    for colour in "#b02020", "#207020", "#3040d0":
        product = Image.new("RGB", (500, 500), "white")
        ImageDraw.Draw(product).polygon([(90, 70), (420, 130), (330, 440), (150, 390)], colour)
        yield colour[1:], product


def test_images_of_one_template_are_not_duplicates_but_their_copies_are(curate_starter, photo):
    # Write three memes, three pages and three products, each with a smaller copy.
    for name, image in templates(photo):
        save_photo(name, image)
        save_photo(
            f"{name}-copy", image.resize((image.width * 3 // 4, image.height * 3 // 4)), quality=50
        )
    changes = NO_MODELS | {"decide.rules": [COPY], "duplicates.perceptual.radius": 8}
    _, reasons, _ = curate_starter("images", changes)
    assert reasons == {key: "duplicate" if "copy" in key else None for key in reasons}
    # With hashes alone, only one image of each of the three templates is kept.
    _, reasons, _ = curate_starter(
        "images", changes | {"duplicates.perceptual.max_difference": None}
    )
    assert [*reasons.values()].count(None) == 3


def test_all_copies_of_a_placeholder_image_with_many_captions_are_rejected(curate_starter, photo):
    # Both images have three copies. Only the copies of the notice have different captions.
    for number in range(3):
        save_photo(
            f"notice{number}", ImageOps.flip(photo), f"A lost image, number {number}.", 90 + number
        )
        save_photo(f"popular{number}", photo, quality=90 + number)
    rules = [{"name": "notice", "keep": "perceptual_group_captions < 3"}, COPY]
    recipe, reasons, _ = curate_starter("images", NO_MODELS | {"decide.rules": rules})
    # All three notices, which sort first, are rejected. One copy of the popular image is kept.
    assert [reasons[key] for key in sorted(reasons)][:3] == ["notice"] * 3
    assert [key[:7] for key, reason in reasons.items() if reason is None] == ["popular"]
    # Both groups have three images, so their size alone could not distinguish them.
    size_query = "SELECT DISTINCT group_size FROM duplicates_perceptual"
    assert nextscale.connect(recipe).sql(size_query).fetchall() == [(3,)]


@pytest.mark.integration
def test_padding_is_cropped_and_enlarged_images_are_small(curate_starter, photo):
    # img2dataset pads images in this way.
    save_photo("padded", ImageOps.pad(photo, (900, 900), color="white"))
    enlarged = ImageOps.flip(photo)
    # The metadata show that this image originally had only 150 x 100 pixels.
    save_photo("enlarged", enlarged, original_width=150, original_height=100)
    recipe, reasons, _ = curate_starter("images")
    assert reasons == {"padded.jpg": None, "enlarged.jpg": "small"}
    [(_, segments)] = read_segments(recipe.dataset, recipe.workspace)
    [image] = images_of(segments)
    # This is the size at level 256 for the photograph's ratio of 3:2, and not a square.
    assert image.shape == (208, 304, 3)
    assert border_scores(image).border_fraction == 0
    query = "SELECT crop, height FROM scores WHERE crop IS NOT NULL"
    # The photograph fills 900 x 600 pixels of the padded image. The crop has two rows fewer.
    # Its format is WIDTHxHEIGHT+LEFT+TOP.
    assert nextscale.connect(recipe).sql(query).fetchall() == [("900x598+0+151", 598)]


def test_reasoning_comes_between_the_prompt_and_the_image_and_has_loss(curate_starter, photo):
    save_photo("cup", photo, "What Italians drink.", why="That is espresso.")
    changes = NO_MODELS | {"decide.rules": []}

    # A template without the prefix `metadata.` and a misspelt field are both refused.
    with pytest.raises(ConfigError, match=r"write \{metadata.why\}"):
        curate_starter("images", changes | {"documents.reasoning": ["{why}"]})
    with pytest.raises(ConfigError, match=r"no `metadata\.wyh`: choose one of why"):
        curate_starter("images", changes | {"documents.reasoning": ["{metadata.wyh}"]})

    # Each segment is shown as its text and whether it has loss. The image has no text.
    *_, [segments] = curate_starter("images", changes | {"documents.reasoning": ["{metadata.why}"]})
    texts = [(segment["text"], segment["loss"]) for segment in segments]
    assert texts == [("What Italians drink.", False), ("That is espresso.", True), (None, True)]


@pytest.mark.integration
def test_encoded_commoncatalog_titles_are_dropped_and_another_column_is_suggested(
    curate_starter, photo, capsys
):
    file = io.BytesIO()
    photo.save(file, "JPEG")
    row = {
        "jpg": file.getvalue(),
        "caption": "At+the+caf%C3%A9",
        "blip2_caption": "a cup of coffee",
    }
    pq.write_table(pa.Table.from_pylist([row]), "data/part-0.parquet")
    changes = NO_MODELS | {"decide.rules": []}

    # The URL-encoded caption is dropped, so the document has only the image.
    *_, [segments] = curate_starter("images", changes)
    assert [segment["kind"] for segment in segments] == ["image"]
    assert "other texts: blip2_caption" in capsys.readouterr().out

    # The suggested column gives the document a caption.
    *_, [segments] = curate_starter(
        "images", changes | {"sources.mine.caption_column": "blip2_caption"}
    )
    assert segments[0]["text"] == "a cup of coffee"


def time_s(rgb):
    return round(rgb[8:24, 8:24].mean() / 10)


@pytest.mark.nightly
@pytest.mark.parametrize("shots", [None, {}])
@pytest.mark.parametrize("is_cut", [False, True])
def test_koala_spans_give_the_same_frames_from_whole_videos_and_cut_clips(
    curate_starter, photo, is_cut, shots
):
    spans = [(2, 8), (12, 16)]
    with open("data/Koala_36M_1.csv", "w", newline="") as file:
        rows = [
            (f"ab_{n}", [f"0:00:{s:02}.000" for s in span], "A pan over a cup.")
            for n, span in enumerate(spans)
        ]
        csv.writer(file).writerows([("videoID", "timestamp", "caption"), *rows])
    # Write either one file per span, or one whole video of 18 s. All have black bars.
    for name, span in zip(["ab_0", "ab_1"], spans, strict=True) if is_cut else [("ab", (0, 18))]:
        write_pan(name, photo, *span, bar=48)
    changes = {"clips.shots": shots, "scores": [{"name": "s", "operators": ["clarity"]}]}
    changes |= {"duplicates": None, "decide.rules": []}
    changes |= {"frames.flow.method": "dis", "frames.every_s": 1}
    recipe, _, documents = curate_starter("videos", changes)
    frames = [images_of(segments) for segments in documents]
    # The corner of a frame shows its time in the whole video. Each document starts with its span.
    times_s = sorted([*map(time_s, clip)] for clip in frames)
    for (start_s, end_s), (first_s, *later_s) in zip(spans, times_s, strict=True):
        assert first_s == start_s
        assert start_s < max(later_s) <= end_s
    # The black bars are cropped.
    assert all(border_scores(rgb).border_fraction == 0 for clip in frames for rgb in clip)
    # The spans from 12 to 16 s and from 2 to 8 s last 4 and 6 s.
    durations = nextscale.connect(recipe).sql("SELECT duration_s FROM scores ORDER BY 1").fetchall()
    assert np.ravel(durations) == pytest.approx([4, 6])


@pytest.mark.parametrize("encode", [list, lambda values: json.dumps(values).encode()])
def test_omnicorpus_yt_timestamps_become_frames_of_the_video(curate_starter, photo, encode):
    write_pan("ab", photo, 0, 6)
    text = (
        "After I have fed the cat, I make a small cup of strong coffee and drink it at the table."
    )
    # The column `images` has times in seconds. The lists are either native or encoded as JSON.
    row = {
        "id": "ab",
        "images": encode(["1.0", None, "5", None]),
        "texts": encode([None, text] * 2),
    }
    pq.write_table(pa.Table.from_pylist([row]), "data/shard_0.parquet")
    *_, [segments] = curate_starter(
        "videos", {"scores.pages.operators": ["web_text", "loops", "web_images"]}
    )
    assert [segment["text"] for segment in segments] == [None, text] * 2
    # `time_s` reads a frame's time from the brightness of its corner.
    assert [*map(time_s, images_of(segments))] == [1, 5]


def test_init_chooses_the_source_kind_with_the_most_bytes(photo):
    save_photo("0", photo)
    # The folder has one tar with a large image, and two loose but tiny images.
    with tarfile.open("data/0.tar.gz", "w:gz") as tar:
        for name in "0.jpg", "0.json":
            tar.add(f"data/{name}", name)
            Path(f"data/{name}").unlink()
    for name in "banner", "logo":
        photo.resize((60, 40)).save(f"data/{name}.jpg")
    assert main(["init", "images", "data", "--offline"]) == 0
    assert nextscale.load_recipe("images.yaml").sources[0].kind == "webdataset"
