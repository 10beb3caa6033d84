"""Each key of a recipe's sections has the same effect on a Ray dataset, or is refused there.

A key without an entry fails the first test. Keys that belong together share one comparison.
Each key also gets wrong values, which both must refuse.
"""

import hashlib
import io
import json
from dataclasses import fields
from functools import partial
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import ray
from PIL import Image, ImageOps

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.transitions import Transitions
from nextscale.pipelines.checks.columns import check_rules
from nextscale.pipelines.decisions.balance import Balance
from nextscale.pipelines.recipes.images import ImageDocuments
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.recipes.sections import Pack
from nextscale.pipelines.recipes.videos import Frames
from nextscale.pipelines.stages.select_frames import frame_operators
from tests.chat_server import MODEL, chat_server, completion
from tests.pipelines.projects import save_image, select
from tests.pipelines.ray_data.chains import LocalDataset, shards_of, write_clips

CODES = nextscale.ExtractCodes(level=64, precision="fp32", batch_rows=1)
RULES = [{"name": "bad", "keep": "text IS NULL OR len(checks) = 0"}]
SECTIONS = {
    "captions": Caption,
    "documents": ImageDocuments,
    "balance": Balance,
    "pack": Pack,
    "frames": Frames,
    "transitions": Transitions,
}

REQUEST = {
    "prompt": "Rewrite {caption|nothing} for {key}, called {metadata.title}.",
    "system": "Be brief.",
    "max_tokens": 99,
    "temperature": 0.5,
    "seed": 3,
    "short_side": 48,
    "extra_body": {"top_p": 0.5},
    "rename": {"max_tokens": "max_completion_tokens"},
    "max_value_characters": 24,
}
STYLES = [
    {"name": "wide", "prompt": "A wide one.", "when": "width > height AND caption IS NOT NULL"},
    {"name": "short", "prompt": "Be short.", "weight": 3},
    {"name": "long", "prompt": "Be long."},
    {"name": "given"},
]
IMAGE_CASES = [
    {},
    {"captions": {"optional": True}, "documents": {"text": ["{key}", " {text}"]}},
    {"captions": {"language": "de"}},
    {"server": REQUEST},
    {"server": {"keep_given": True, "transcription": False}},
    {"server": {"styles": STYLES, "per_image": 2, "style_seed": 5}},
    {"documents": {"allow_no_text": True, "inversion": 0.6, "inversion_seed": 2}},
    {"documents": {"allow_no_text": True}, "is_recaptioned": True},
    {"documents": {"text": ["{metadata.title}: ", "{text} {clarity}"]}, "is_recaptioned": True},
    {"documents": {"task": "i2t", "prompts": ["What?", "Why?"], "coordinates": "ignore"}},
    {"documents": {"reasoning": ["I think of {metadata.title}."], "level": 128}},
    {"documents": {"jpeg_quality": 50, "max_cropped": 0.01, "blur_boxes": "boxes"}},
    {"documents": {"transforms": [{"use": f"{__name__}:darken", "reads": ["width"]}]}},
]
PACK_CASES = [
    {
        "balance": {"by": "format", "keep_rates": {"JPEG": 0.9}, "temperature": 2, "cap": 3},
        "pack": {"packing": {"tokens_per_pack": 300}, "drop_captions": 0.5},
    },
    {
        "balance": {"by": "format", "target": {"PNG": 0.5}, "total": 4, "seed": 1},
        "pack": {"cost_model": "qwen2.5-1.5b", "checkpointing": False, "split_at_images": True},
    },
    {"balance": {"by": "format", "share": 0.7, "level": 128}},
]
FRAMES = {"every_s": 1, "flow": {"short_side": 128}}
CLIP_CASES = [
    {
        "frames": FRAMES
        | {"sharpest_within_s": 0, "min_candidates": 4, "max_candidates": 6, "max_frames": 3}
        | {"min_frames": 1, "min_new_content": 0.02, "across_cuts": True, "dis_first": False}
        | {"rule": {"rule": "paper"}, "limit_s": 99},
        "transitions": REQUEST | {"prompt": "After {caption|nothing}?", "max_value_characters": 99},
    },
    {
        "frames": FRAMES,
        "transitions": {"between_frames": False, "caption_prompt": "Say.", "caption_frames": 2}
        | {"language": "en"},
        "caption": "",
    },
]
REFUSED = [
    ("documents", "pool", {}),
    ("documents", "store_pixels", False),
    ("frames", "pool", {}),
    ("balance", "max_repeats", 2),
    ("pack", "repeats", 2),
    ("pack", "mode", "rebuild"),
    ("pack", "outdated", "keep"),
]
# The place of each section in a recipe, and the call that takes its keys.
CALLS = {
    "captions": ("captions.operator", nextscale.recaption_images),
    "documents": ("documents", partial(nextscale.build_image_documents, codes=CODES)),
    "balance": ("decide.balance", nextscale.resample),
    "pack": ("pack", partial(nextscale.write_packs, workspace="workspace", codes=CODES)),
    "frames": ("frames", partial(nextscale.select_frames, codes=CODES)),
    "transitions": ("transitions.operator", nextscale.recaption_clips),
    "codes": (
        "tokenize.operator",
        lambda rows, **keys: nextscale.extract_codes(rows, nextscale.ExtractCodes(**keys)),
    ),
}
WRONG_VALUES = (-1, 1.5, 1000, "wrong", [[]])
# Both paths hand these keys to the same code, which reaches or loads a model, or compares texts.
# The tests of the Ray dataset's stages, of its stored answers and of its examples use them.
OF_THE_MODEL = set(
    "engine model base_url api_key_env answers_as ask revision device batch_rows processor_options "
    "engines engine_kwargs accelerator_type timeout_s wait_s concurrency max_failed "
    "max_retries caption_encoder min_match".split()
)
AUTOMATIC = {"probe", "changes"}  # Both paths replace them in `caption_operator`.


def darken(image, width):
    return image // (width // 40)


def test_each_key_has_an_entry():
    for section, class_ in SECTIONS.items():
        covered = {key for name, key, _ in REFUSED if name == section}
        for case in (*IMAGE_CASES, *PACK_CASES, *CLIP_CASES):
            covered.update(case.get(section, ()))
            covered.update(case.get("server", ()) if section == "captions" else ())
        if section in ("captions", "transitions"):
            covered |= OF_THE_MODEL | AUTOMATIC
        assert {field.name for field in fields(class_)} - covered == set(), section


@pytest.mark.parametrize(("section", "key", "value"), REFUSED)
def test_a_key_that_only_recipes_have_is_refused(section, key, value):
    _, call = CALLS[section]
    settings = {"target": {"a": 1}} if section == "balance" else None
    with pytest.raises(ConfigError, match=key):
        call(LocalDataset(pa.table({})), settings=settings, **{key: value})


def refusal_of(call):
    """Return the message of the call's ConfigError, or None."""
    try:
        call()
    except ConfigError as error:
        return str(error)
    return None


def check_recipe(place, keys):
    for name in reversed(place.split(".")):
        keys = {name: keys}
    is_video = place.startswith(("frames", "transitions"))
    source = {"name": "data", "kind": "folder", "path": "."}
    tree = {"dataset": "data", "workspace": "workspace", "sources": [source]}
    recipe = build_recipe(tree | {"media": "video" if is_video else "image"} | keys)
    check_rules(recipe)
    if is_video:
        frame_operators(recipe)


@pytest.mark.integration
@pytest.mark.parametrize("section", CALLS)
def test_a_wrong_value_of_each_key_is_refused_as_in_a_recipe(section, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delattr(LocalDataset, "map_batches")
    # After `add_ids`, Ray does not know the columns, so that a missing one cannot be the reason.
    monkeypatch.setattr(LocalDataset, "schema", lambda *_, **__: None)
    place, call = CALLS[section]
    only_in_recipes = {key for name, key, _ in REFUSED if name == section}
    for key in {field.name for field in fields(SECTIONS.get(section, CODES))} - only_in_recipes:
        num_refused = 0
        for value in WRONG_VALUES:
            expected = refusal_of(partial(check_recipe, place, {key: value}))
            # `by` names a column here, which is only found missing when the dataset runs.
            if expected is None or (key == "by" and isinstance(value, str)):
                continue
            num_refused += 1
            found = refusal_of(partial(call, LocalDataset(pa.table({})), **{key: value}))
            assert found, (key, value)
            assert found.rpartition(": ")[2] == expected.rpartition(": ")[2], (key, value)
        assert num_refused, key


@pytest.fixture
def server(tmp_path, monkeypatch, request):
    """A server whose answer depends on the whole request. It refuses a fifth of the images."""
    monkeypatch.chdir(tmp_path)
    is_for_clips = "photos" in request.fixturenames

    def respond(request):
        if is_for_clips:  # A recipe knows frames by their video, which gives them other seeds.
            request = request | {"seed": None}
        number = int(hashlib.md5(json.dumps(request, sort_keys=True).encode()).hexdigest()[:6], 16)
        is_refused = number % 5 == 0 and not is_for_clips
        text = "I'm sorry, I can't help." if is_refused else f"A scene shows the number {number}."
        return 200, completion(text)

    with chat_server(respond) as url:
        yield {"engine": "openai", "base_url": url, "model": MODEL}


@pytest.fixture
def images(server):
    """A table of images whose captions have all that sources clean, split or refuse."""
    captions = [
        ["<__dj__image> Colours in a cafÃ©. <|__dj__eoc|>"],
        ["The first of two captions.", "<b>Markup</b>", "Das ist die zweite Beschreibung davon."],
        ["A thing at [0.10, 0.20, 0.50, 0.60] among the colours."],
        ["IMG_0001.JPG"],
        ["A lost \ufffd character."],
        [],
        ["A tiny image."],
        ["Colours in a square."],
        ["More colours in a square."],
    ]
    rows = []
    for number, texts in enumerate(captions):
        save_image("image.png", number, 256)
        size = (32, 32) if number == 6 else (150 + 35 * (number % 3), 150)
        image = ImageOps.fit(Image.open("image.png"), size)
        image.save(file := io.BytesIO(), "PNG" if number % 3 else "JPEG")
        row = {"key": str(number), "image": file.getvalue(), "caption": texts}
        rows.append(row | {"title": f"Title {number}", "boxes": [[0.1, 0.1, 0.6, 0.6]]})
    Path("pool").mkdir()
    pq.write_table(pa.Table.from_pylist(rows), "pool/0.parquet")
    metadata = [{"title": row["title"], "boxes": row["boxes"]} for row in rows]
    return pa.Table.from_pylist(rows).append_column("metadata", pa.array(metadata))


def run_recipe(source, until="curate", **sections):
    tree = {"dataset": "data", "workspace": str(Path("workspace").resolve())}
    tree["sources"] = [{"name": "data", "path": str(Path("pool").resolve())} | source]
    tree["scores"] = [{"name": "scores", "operators": ["clarity"]}]
    sections["documents"] = {"level": 64} | sections.get("documents", {})
    return nextscale.run(build_recipe(tree | sections), until)


def assert_same_documents(rows):
    expected = select("SELECT doc_id, task, segments FROM documents WHERE error IS NULL")
    found = [row for row in rows.to_pylist() if not row["error"]]
    assert expected
    assert sorted((row["doc_id"], row["task"], row["segments"]) for row in found) == expected


@pytest.mark.nightly
@pytest.mark.parametrize("case", IMAGE_CASES, ids=str)
def test_images_give_the_same_documents(case, images, server):
    captions = server | case["server"] if "server" in case else case.get("captions", {})
    documents = case.get("documents", {})
    source = {"kind": "parquet", "key_column": "key"}
    run_recipe(source, captions={"operator": captions, "rules": RULES}, documents=documents)

    rows = nextscale.score_images(nextscale.add_ids(LocalDataset(images), "key"), ["clarity"])
    if captions or "is_recaptioned" in case:
        rows = nextscale.recaption_images(rows, **captions)
    assert_same_documents(nextscale.build_image_documents(rows, CODES, **documents).rows)


@pytest.mark.nightly
@pytest.mark.usefixtures("ray_session")
@pytest.mark.parametrize("case", PACK_CASES, ids=str)
def test_resampling_and_packing_give_the_same_shards(case, images):
    # A recipe also leaves images without a caption out of its counts, so these are not compared.
    images = images.filter(pa.array([key not in "345" for key in images["key"].to_pylist()]))
    pq.write_table(images.drop_columns("metadata"), "pool/0.parquet")
    balance = {"level": 64} | case["balance"]
    pack = case.get("pack", {})
    expected = run_recipe(
        {"kind": "parquet", "key_column": "key"},
        "pack",
        decide={"balance": balance},
        captions={"rules": RULES},
        tokenize={"operator": {"precision": "fp32"}},
        pack=pack,
    )

    rows = nextscale.score_images(nextscale.add_ids(LocalDataset(images), "key"), ["clarity"])
    rows = nextscale.resample(ray.data.from_arrow(rows.rows), **balance)
    rows = nextscale.extract_codes(nextscale.build_image_documents(rows, CODES), CODES)
    written = nextscale.write_packs(rows, Path("ray").resolve(), CODES, **pack)
    assert shards_of(written.path) == shards_of(expected.packs)


@pytest.mark.integration
@pytest.mark.parametrize("case", CLIP_CASES, ids=["between frames", "caption"])
def test_clips_give_the_same_documents(case, photos, server):
    write_clips(photos, Path("pool"))
    caption = case.get("caption", "<video> A face flies over a cafÃ©.")
    Path("pool/event.txt").write_text(caption)
    transitions = server | case["transitions"]
    sections = {"frames": case["frames"], "transitions": {"operator": transitions, "rules": RULES}}
    run_recipe({"kind": "folder"}, media="video", **sections)

    rows = pa.table({"name": ["event.mp4"], "path": ["pool/event.mp4"], "caption": [caption]})
    rows = nextscale.select_frames(
        nextscale.add_ids(LocalDataset(rows), "name"), CODES, **case["frames"]
    )
    rows = nextscale.recaption_clips(rows, **transitions)
    documents = nextscale.build_clip_documents(rows).rows
    assert "A scene shows" in str(documents["segments"].to_pylist())
    assert_same_documents(documents)
