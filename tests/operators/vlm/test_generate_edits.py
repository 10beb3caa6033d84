"""Synthetic edits: from images to instructions and outputs, and the requests of later runs."""

import base64
import hashlib
import io
import json
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
from PIL import Image, ImageOps

import nextscale
from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.run import curate
from nextscale.tools.commands.cli import main
from nextscale.tools.forget.forget import Request, forget_samples
from tests.chat_server import chat_server, completion
from tests.pipelines.small_tables import make_recipe, png, save_png, write_table
from tests.scenes import query

COLUMNS = {"images": ["input"], "generated": True}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()


def pixels(file):
    return np.asarray(Image.open(io.BytesIO(file)).convert("RGB"))


@pytest.fixture
def editor():
    """The address of a server that inverts the first image of a request, and its requests."""
    requests = []

    def respond(request):
        requests.append(request)
        if "forbidden" in request["prompt"]:
            return 400, b'{"error": {"message": "safety system"}}'
        output = io.BytesIO()
        Image.fromarray(255 - pixels(request["images"][0])).save(output, "PNG")
        image = {"b64_json": base64.b64encode(output.getvalue()).decode()}
        return 200, json.dumps({"data": [image]}).encode()

    with chat_server(respond) as url:
        yield url, requests


def recipe_for(url, columns=COLUMNS, **source):
    operator = {"base_url": url, "model": "editor", "options": {"seed": 3}}
    source = {"kind": "pairs", "columns": columns, **source}
    return make_recipe("pair", source, generate={"operator": operator})


def read_documents(recipe):
    """Return the mean levels of the input and of the output, by instruction."""
    levels = {}
    for path in load_existing(recipe.storage, "documents/d").paths():
        for segments in recipe.storage.read_table(path)["segments"].to_pylist():
            [instruction] = [each["text"] for each in segments if each["kind"] == "text"]
            images = [each["image"] for each in segments if each["kind"] == "image"]
            levels[instruction] = [pixels(image).mean() for image in images]
    return levels


def grey(level):
    """Return a noisy PNG file with this mean level."""
    noise = np.random.default_rng(level).integers(-20, 21, (96, 96, 3))
    file = io.BytesIO()
    Image.fromarray((level + noise).astype(np.uint8)).save(file, "PNG")
    return file.getvalue()


@pytest.mark.parametrize("is_embedded", [True, False])
def test_each_output_belongs_to_its_input_and_bad_rows_fail_alone(editor, is_embedded):
    url, requests = editor
    files = {"Invert A.": grey(30), "Negate A.": grey(30), "Invert B.": grey(90)}
    files |= {"Do what is forbidden.": grey(60), "Invert a damaged file.": b"junk"}
    rows = []
    for number, (instruction, file) in enumerate(files.items()):
        Path(f"data/{number}.png").write_bytes(file)
        rows.append({"input": file if is_embedded else f"{number}.png", "instruction": instruction})
    write_table("a.parquet", rows)
    recipe = recipe_for(url)
    curate(recipe)

    assert read_documents(recipe) == {
        "Invert A.": pytest.approx([30, 225], abs=2),
        "Negate A.": pytest.approx([30, 225], abs=2),
        "Invert B.": pytest.approx([90, 165], abs=2),
    }
    failed = query(recipe, "SELECT reason FROM results WHERE status = 'failed' ORDER BY 1")
    assert failed == [("generate:http_400",), ("generate:unknown_format",)]
    # No size is sent, because a fixed one would stretch the images.
    assert {tuple(request) for request in requests} == {("prompt", "model", "seed", "images")}
    assert len(requests) == 4


@pytest.mark.parametrize("key_column", ["", "name"])
def test_only_a_new_instruction_or_input_sends_a_new_request(editor, key_column):
    url, requests = editor
    rows = [
        {"input": save_png(number), "instruction": f"Edit {number}.", "name": f"n{number}"}
        for number in range(4)
    ]
    write_table("a.parquet", rows)
    recipe = recipe_for(url, key_column=key_column)
    curate(recipe)
    requests.clear()

    # Row 0 is deleted, row 1 moves up, row 2 gets a new instruction, and row 3 a new file.
    Path("data", rows[3]["input"]).write_bytes(png(9))
    write_table("a.parquet", [rows[1], rows[2] | {"instruction": "Edit again."}, rows[3]])
    curate(recipe)
    assert sorted(request["prompt"] for request in requests) == ["Edit 3.", "Edit again."]


def test_the_server_gets_all_inputs_upright(editor):
    url, requests = editor
    turned = io.BytesIO()
    exif = Image.Exif()
    exif[0x0112] = 6
    Image.open(io.BytesIO(grey(50))).resize((128, 96)).save(turned, "JPEG", exif=exif)
    write_table("a.parquet", [{"a": turned.getvalue(), "b": grey(70), "instruction": "Join."}])
    curate(recipe_for(url, COLUMNS | {"images": ["a", "b"]}))

    [[first, second]] = (map(pixels, request["images"]) for request in requests)
    assert first.shape == np.shape(ImageOps.exif_transpose(Image.open(turned))) == (128, 96, 3)
    assert np.array_equal(second, pixels(grey(70)))


def test_a_forgotten_input_loses_its_output_and_is_not_sent_again(editor):
    url, requests = editor
    rows = [{"input": grey(level), "instruction": f"Edit {level}."} for level in (30, 90)]
    write_table("a.parquet", rows)
    recipe = recipe_for(url)
    curate(recipe)
    [(location,)] = query(recipe, "SELECT files[2] FROM samples WHERE caption = 'Edit 30.'")
    output = recipe.storage.read(
        location["uri"].partition(":")[2], location["offset"], location["length"]
    )

    assert forget_samples(recipe, Request("caption = 'Edit 30.'", verify=True))
    assert not any(output in file.read_bytes() for file in Path("workspace/media").iterdir())
    requests.clear()
    write_table("a.parquet", [*rows, rows[0] | {"instruction": "Another edit."}])
    curate(recipe)
    assert requests == []
    assert query(recipe, "SELECT caption FROM results WHERE status = 'kept'") == [("Edit 90.",)]


def test_a_listed_input_is_not_sent(editor):
    url, requests = editor
    rows = [{"input": grey(level), "instruction": f"Edit {level}."} for level in (30, 90)]
    write_table("a.parquet", rows)
    Path("md5.txt").write_text(hashlib.md5(grey(30)).hexdigest())
    generate = {"operator": {"base_url": url, "model": "editor"}}
    source = {"kind": "pairs", "columns": COLUMNS}
    recipe = make_recipe("pair", source, generate=generate, blocklist={"md5": "md5.txt"})
    curate(recipe)
    assert [request["prompt"] for request in requests] == ["Edit 90."]
    failed = query(recipe, "SELECT reason FROM results WHERE status = 'failed'")
    assert failed == [("blocklist:md5",)]


def test_other_sources_keep_their_own_outputs(editor):
    url, requests = editor
    write_table("a.parquet", [{"input": grey(30), "instruction": "Invert."}])
    write_table("b.parquet", [{"input": grey(40), "output": grey(80), "instruction": "Lighten."}])
    sources = [
        {"name": "a", "kind": "pairs", "path": "data/a.parquet", "columns": COLUMNS},
        {"name": "b", "kind": "pairs", "path": "data/b.parquet"},
    ]
    sources[1]["columns"] = {"images": ["input", "output"]}
    generate = {"operator": {"base_url": url, "model": "editor"}}
    recipe = make_recipe("pair", {}, sources=sources, generate=generate)
    curate(recipe)
    assert read_documents(recipe) == {
        "Invert.": pytest.approx([30, 225], abs=2),
        "Lighten.": pytest.approx([40, 80], abs=2),
    }
    assert len(requests) == 1


@pytest.mark.parametrize(
    ("source", "has_server", "message"),
    [
        ({"kind": "pairs", "columns": COLUMNS}, False, "but no server: add `generate"),
        ({"kind": "pairs", "columns": {"images": ["a", "b"]}}, True, "`generate` has no source"),
        ({"kind": "webdataset", "columns": COLUMNS}, True, "`generated` needs a table"),
        ({"kind": "pairs", "columns": COLUMNS | {"mask": "m"}}, True, "without `mask`"),
    ],
)
def test_settings_without_an_effect_are_refused(source, has_server, message):
    generate = {"operator": {"base_url": "http://localhost:1/v1", "model": "m"}}
    with pytest.raises(ConfigError, match=message):
        make_recipe("pair", source, generate=generate if has_server else None)


@pytest.mark.nightly
def test_the_built_in_recipes_turn_photographs_into_edits_of_the_requested_tasks(editor, photos):
    tasks = {"another view": "view", "art style": "style", "time of day": "tone"}
    tasks |= {"another background": "background", "another pose": "motion", "visible text": "text"}

    def write_instruction(request):
        prompt = request["messages"][-1]["content"][-1]["text"]
        [task] = [task for words, task in tasks.items() if words in prompt]
        return 200, completion(f"Please do something of the kind {task} here.")

    photograph = Image.open(photos / "astronaut.png").convert("RGB").resize((600, 600))
    for number in range(6):
        photograph.crop((8 * number, 0, 8 * number + 512, 512)).save(f"data/{number}.jpg")
        Path(f"data/{number}.txt").write_text("An astronaut in an orange suit")
    photo_recipe = {
        "dataset": "curated",
        "workspace": "curated",
        "sources": [{"name": "mine", "kind": "folder", "path": "data"}],
        "captions": {"operator": {"engine": "given"}},
        "documents": {"level": 256},
    }
    Path("curated.yaml").write_text(json.dumps(photo_recipe))

    editor_url, requests = editor
    synthetic = config.read(recipe_path("edits"))["sources"][-1]
    changes = {"sources": [synthetic], "generate.operator.base_url": editor_url, "decide": {}}
    changes["scores"] = [{"name": "types", "operators": ["edit_types"]}]
    dataset = nextscale.open("edits", changes | {"documents.level": 256})

    def run_chain():
        parquet = ["--format", "parquet"]
        assert main(["curate", "curated.yaml"]) == 0
        assert main(["export", "curated.yaml", *parquet, "--output", "workspace/edit-inputs"]) == 0
        server = f"captions.operator.base_url={writer_url}"
        assert main(["curate", "edit_instructions", server]) == 0
        assert main(["export", "edit_instructions", server, *parquet, "--scores", "style"]) == 0
        dataset.curate()

    with chat_server(write_instruction) as writer_url:
        Path("data/0.jpg").rename("0.jpg")
        run_chain()
        # A new photograph moves the others within the exports, but only it needs a new output.
        Path("0.jpg").rename("data/0.jpg")
        run_chain()

    rows = dataset.sql("SELECT caption, edit_type FROM results WHERE dataset = 'edits'")
    assert len(rows) == len(requests) == 6
    assert all(f"kind {row.edit_type} here" in row.caption for row in rows.itertuples())
    assert len(Counter(rows.edit_type)) > 1
