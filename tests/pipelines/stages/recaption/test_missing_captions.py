"""Folders in which some images have a caption, from `nextscale init` to packs and exports."""

from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml
from PIL import Image

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.pipelines.run import check
from nextscale.pipelines.sources.source import Source, find_modality
from nextscale.pipelines.summary.rejections import loss_lines
from nextscale.tests.chat_server import chat_server, completion
from nextscale.tools.export.export import export_dataset
from nextscale.tools.init import caption_count, init
from tests.pipelines.stages.recaption.example_captions import (
    WRITTEN_CAPTION,
    load_starter,
    save_captioned_images,
    texts_of,
)

pytestmark = pytest.mark.usefixtures("starter_folder")

GIVEN = "ohwx cat"
JUNK = "OLYMPUS DIGITAL CAMERA"


def test_images_without_a_usable_caption_also_become_documents(curate_here):
    # Write 0.png with a caption, 1.png with a camera's default text, and 2.png without a text.
    save_captioned_images(GIVEN, JUNK, None)
    recipe = load_starter()
    curate_here(recipe)
    assert texts_of(recipe) == {"0.png": [GIVEN], "1.png": [], "2.png": []}
    sql = "SELECT engine, caption FROM results JOIN captions USING (sample_id) ORDER BY key"
    rows = nextscale.connect(recipe).sql(sql).fetchall()
    assert rows == [("given", GIVEN), ("none", None), ("none", None)]
    # The summary of the run reports the images without text.
    assert loss_lines(recipe)[1].startswith("2 of 3 documents of images have no text")

    # An export has empty captions for them.
    export = export_dataset(recipe, "parquet")
    captions = pq.read_table(f"{export.path}/data")["caption"].to_pylist()
    assert sorted(captions) == ["", "", GIVEN]

    # Only the image with a caption can become a captioning task.
    recipe = load_starter({"documents.inversion": 1.0})
    curate_here(recipe)
    tasks = nextscale.connect(recipe).sql("SELECT task FROM documents WHERE error IS NULL")
    assert sorted(tasks.fetchall()) == [("i2t",), ("t2i",), ("t2i",)]


@pytest.mark.integration
def test_images_without_text_are_packed_like_those_whose_prompt_is_dropped():
    save_captioned_images(GIVEN, None)
    # The first image loses its caption to `drop_captions`, and the second has none.
    packs = nextscale.open_packs(nextscale.run(load_starter({"pack.drop_captions": 1.0})).packs)
    documents = [document for i in range(len(packs)) for document in packs[i].documents]
    kinds = [[type(segment).__name__ for segment in d.segments] for d in documents]
    assert kinds == [["Image", "Text"]] * 2  # The text is only the end token.


def test_a_model_is_only_asked_for_the_missing_captions(curate_here):
    # Write 0.png with a caption, 1.png with a camera's default text, and 2.png without a text.
    save_captioned_images(GIVEN, JUNK, None)
    requests = []
    with chat_server(
        lambda body: requests.append(body) or (200, completion(WRITTEN_CAPTION))
    ) as url:
        model = {"engine": "openai", "base_url": url, "model": "seer"}
        changes = {f"captions.operator.{name}": value for name, value in model.items()}
        recipe = load_starter(changes)
        curate_here(recipe)
        assert texts_of(recipe) == {
            "0.png": [GIVEN],
            "1.png": [WRITTEN_CAPTION],
            "2.png": [WRITTEN_CAPTION],
        }
        assert len(requests) == 2
        # The summary does not report any missing captions.
        [_, remark] = loss_lines(recipe)
        assert "`caption_encoder`" in remark

        # A new given caption replaces the model's caption without a request.
        Path("data/2.txt").write_text("A quilt")
        curate_here(recipe)
        assert texts_of(recipe)["2.png"] == ["A quilt"]
        assert len(requests) == 2

        # Without `keep_given`, the model captions all three images.
        recipe = load_starter(changes | {"captions.operator.keep_given": False})
        curate_here(recipe)
        assert [*texts_of(recipe).values()] == [[WRITTEN_CAPTION]] * 3
        assert len(requests) == 3  # The other two answers are cached.


def test_the_printed_fixes_work_with_rules_for_captions(curate_here, monkeypatch):
    # The recipe is created while every image has a caption, so it requires text.
    save_captioned_images(GIVEN)
    load_starter()
    save_captioned_images(GIVEN, None, None)
    recipe = load_starter()
    curate_here(recipe)
    fix = loss_lines(recipe)[-1]
    assert "`documents.allow_no_text`" in fix

    # Both settings give all three images a document.
    for changes in {"documents.allow_no_text": True}, {"documents.text": ["{key}"]}:
        recipe = load_starter(changes)
        curate_here(recipe)
        assert len(texts_of(recipe)) == 3

    # The message also names a command whose recipe has a captioner.
    assert "`captions.operator`" in fix
    assert "`nextscale init images --captions`" in fix
    monkeypatch.setattr(init, "check", lambda *_, **__: None)  # It would load the models.
    model_path = init.create_recipe("images", "data", "model.yaml", captions=True).path
    operator = yaml.safe_load(Path(model_path).read_text())["captions"]["operator"]
    advised = load_starter({"captions.operator": operator})
    assert advised.captions.operator.asks_model
    assert advised.captions.operator.keep_given


def test_a_source_without_any_caption_needs_allow_no_text():
    save_captioned_images(None, None)
    # `init` sets `allow_no_text` for these two images without captions, so the check passes.
    check(load_starter())
    with pytest.raises(ConfigError, match="allow_no_text"):
        check(load_starter({"documents.allow_no_text": False}))


def test_a_larger_copy_without_caption_does_not_replace_the_captioned_one(curate_here):
    save_captioned_images(GIVEN)
    Image.open("data/0.png").resize((192, 192)).save("data/larger.png")
    recipe = load_starter()
    curate_here(recipe)
    assert texts_of(recipe) == {"0.png": [GIVEN]}


def test_an_image_that_the_captioner_refuses_stays_with_the_caption_of_its_duplicate(curate_here):
    save_captioned_images(GIVEN)
    Image.open("data/0.png").resize((192, 192)).save("data/larger.png")
    refusal = completion("I'm sorry, but I can't help with that.")
    with chat_server(lambda _: (200, refusal)) as url:
        operator = {"engine": "openai", "base_url": url, "model": "seer"}
        changes = {"captions.operator": operator, "documents.allow_no_text": False}
        recipe = load_starter(changes | {"max_failed": 1})
        curate_here(recipe)
    assert texts_of(recipe) == {"0.png": [GIVEN]}


@pytest.mark.parametrize(
    ("captions", "options", "engine", "allows_no_text", "note"),
    [
        ([GIVEN] * 2, {}, "given", False, "2 of 2 images have a caption"),
        ([GIVEN] * 20 + [None], {}, "given", False, "the others get no document"),
        ([GIVEN, JUNK], {}, "transformers", False, "1 of 2 images have a caption (1 more with"),
        ([None], {}, "transformers", False, "0 of 1 images have a caption: a small local model"),
        ([None] * 4, {}, "given", True, "use --captions"),
        ([None] * 4, {"captions": True}, "transformers", False, "a small local model"),
        ([GIVEN, None], {"captions": False}, "given", True, "kept without text"),
        ([GIVEN, None], {"offline": True}, "given", True, "--captions instead of --offline"),
    ],
)
def test_init_chooses_the_captioner_by_the_number_of_missing_captions(
    monkeypatch, captions, options, engine, allows_no_text, note
):
    # By default, `init` now chooses a local model only for up to three missing captions.
    monkeypatch.setattr(init, "MAX_WRITTEN", 3)
    monkeypatch.setattr(init, "check", lambda *_, **__: None)  # It would load the models.
    save_captioned_images(*captions)
    notes = init.create_recipe("images", "data", **options).notes
    assert note in notes[0]
    # The other notes concern unsafe content, an example and the recipe, so there is no warning.
    assert len(notes) == 4
    recipe = nextscale.load_recipe("images.yaml")
    assert (recipe.captions.operator.engine, recipe.captions.operator.keep_given) == (engine, True)
    assert recipe.documents.allow_no_text == allows_no_text


@pytest.mark.parametrize(
    ("sizes", "options", "engine", "note"),
    [
        ([50, 50], {}, "transformers", "2 of 2 videos have a caption: a small local model"),
        ([50, 51], {}, "none", "use --captions"),
        ([1, 1, 1], {}, "none", "use --captions"),
        ([50, 50, 50], {"captions": True}, "transformers", "a small local model"),
        ([1], {"captions": False}, "none", "kept without text"),
        ([1], {"offline": True}, "none", "--captions instead of --offline"),
    ],
)
def test_init_chooses_the_captioner_by_the_number_and_size_of_videos(
    monkeypatch, sizes, options, engine, note
):
    # By default, `init` now chooses a local model only for up to 2 videos and 100 bytes in total.
    monkeypatch.setattr(init, "MAX_WRITTEN", 2)
    monkeypatch.setattr(init, "MAX_CAPTIONED_VIDEO_BYTES", 100)
    monkeypatch.setattr(init, "check", lambda *_, **__: None)  # It would load the models.
    for number, size in enumerate(sizes):
        Path(f"data/{number}.mp4").write_bytes(bytes(size))
        Path(f"data/{number}.txt").write_text("A pan.")
    notes = init.create_recipe("videos", "data", **options).notes
    assert note in notes[0]
    assert "`video_caption`" in notes[1]
    assert nextscale.load_recipe("videos.yaml").transitions.operator.engine == engine


def test_the_advice_for_images_without_text_names_both_fixes():
    advice = find_modality("image").without_captions
    assert "set `documents.allow_no_text` to true" in advice
    assert "`captions.operator` from the recipe of `nextscale init images --captions`" in advice


def test_the_advice_for_clips_without_text_gives_the_captioner_of_init(monkeypatch):
    monkeypatch.setattr(init, "check", lambda *_, **__: None)  # It would load the models.
    Path("data/a.mp4").write_bytes(b"x")
    recipe = nextscale.load_recipe(init.create_recipe("videos", "data").path)

    assert "`transitions` from the recipe of `nextscale init videos --captions`" in (
        recipe.modality.with_captioner
    )
    model_path = init.create_recipe("videos", "data", "model.yaml", captions=True).path
    section = yaml.safe_load(Path(model_path).read_text())["transitions"]
    # An offline recipe has no captioner. With the advised one, it matches the normal recipe.
    offline_path = init.create_recipe("videos", "data", "offline.yaml", offline=True).path
    advised_recipe = nextscale.load_recipe(offline_path, {"transitions": section})
    assert advised_recipe.transitions == recipe.transitions


def test_large_sources_are_sampled_from_start_to_end(monkeypatch):
    monkeypatch.setattr(caption_count, "MAX_SAMPLES", 100)
    for number in range(400):
        Path(f"data/{number:03}.jpg").touch()
        Path(f"data/{number:03}.txt").write_text(GIVEN * (number >= 200))
    count = caption_count.count_captions(Source(name="s", kind="folder", path="data"))
    assert (count.num_samples, count.is_complete) == (100, False)
    # Only the second half of the files has captions, so about 50 are expected.
    assert 35 < count.num_usable < 65

    # Of two Parquet files, only the second has captions, and both are sampled equally.
    for number, caption in enumerate(["", GIVEN]):
        table = pa.table({"image": [b"x"] * 80, "caption": [caption] * 80})
        pq.write_table(table, f"data/{number}.parquet")
    count = caption_count.count_captions(Source(name="s", kind="parquet", path="data"))
    assert count.describe("images") == "50 of 100 sampled images have a caption"
