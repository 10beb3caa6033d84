"""The reports show what the model reads: the documents of clips, and one pack of a mixture."""

import base64
import io
import json
import re
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import nextscale
from tests.answers import CountingServer
from tests.pipelines.projects import command, save_image, save_recipe, save_rows
from tests.upgrades.write_workspace import write_clip


@pytest.fixture
def server(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with CountingServer().serving() as counting_server:
        yield counting_server


def read_report(recipe):
    command("report", recipe, "-o", "page.html")
    return Path("page.html").read_text(encoding="utf-8")


def read_pixels(data):
    return np.asarray(Image.open(io.BytesIO(data)).convert("RGB").resize((16, 16)), np.float32)


def test_a_clip_is_shown_as_its_texts_and_frames_in_their_order(server):
    write_clip("clips/a.mp4", 1)
    operator = server.settings(engine="openai", caption_prompt="describe_clip.txt")
    recipe = save_recipe(
        "clips",
        media="video",
        scores=[{"name": "cheap", "operators": ["clarity"]}],
        frames={"flow": {"method": "dis"}},
        transitions={"operator": operator},
    )
    command("curate", recipe)
    with nextscale.connect("workspace") as con:
        [(segments,)] = con.sql("SELECT segments FROM documents").fetchall()
    assert [segment["kind"] for segment in segments[:4]] == ["text", "image", "text", "image"]

    section = read_report(recipe).partition('id="documents"')[2].partition("<h2")[0]
    shown = re.findall(r'(Soft patches[^<]*)|base64,([^"]*)', section)
    for (text, image), segment in zip(shown, segments, strict=True):
        assert text == (segment["text"] or "")
        if image:
            difference = read_pixels(base64.b64decode(image)) - read_pixels(segment["image"])
            assert np.abs(difference).mean() < 4


@pytest.mark.parametrize(
    ("has_model", "counts"),
    [(True, "2 given, 3 rewritten, 0 missing"), (False, "2 given, 0 rewritten, 3 missing")],
)
def test_the_card_counts_the_captions_of_kept_samples_by_their_origin(server, has_model, counts):
    for number in range(6):
        save_image(f"photos/{number}.png", number, caption="A colourful quilt." * (number < 3))
    captions = server.captions(keep_given=True) if has_model else {"operator": {"engine": "given"}}
    recipe = save_recipe(
        "photos",
        captions=captions,
        decide={"rules": [{"name": "first", "keep": "key != '0.png'"}]},
        documents={"level": 64, "allow_no_text": True},
    )
    command("curate", recipe)
    assert counts in read_report(recipe)


@pytest.mark.integration
def test_a_mixture_is_shown_as_its_shares_and_the_documents_of_one_pack(server):
    texts = [f"This is the text with the number {number}." for number in range(3)]
    save_rows("texts/rows.jsonl", [{"text": text} for text in texts])
    save_image("photos/0.png", 0, caption="A colourful quilt.")
    recipes = {
        "words": save_recipe("texts", "jsonl", media="text", tokenize={}),
        "images": save_recipe("photos", tokenize={}),
    }
    components = [{"name": name, "recipe": path, "share": 0.5} for name, path in recipes.items()]
    mixture = {"kind": "mixture", "name": "both", "workspace": "workspace"}
    Path("both.yaml").write_text(json.dumps(mixture | {"components": components}))
    assert "run `nextscale pack both.yaml`" in command("report", "both.yaml", status=2)

    assert "nextscale report both.yaml" in command("pack", "both.yaml")
    page = read_report("both.yaml")
    [pack] = nextscale.open_packs("workspace/packs/both")
    assert sum(text in page for text in texts) == len(pack.documents) - 1 > 0
    for expected in ("A colourful quilt.", "asked for", "words", "images"):
        assert expected in page
