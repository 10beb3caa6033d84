"""Any built-in operators of a modality can share a score group, or have one of their own."""

import itertools
import json
import re
import shutil
from pathlib import Path

import av
import pytest
import yaml
from PIL import Image

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.pipelines.checks.columns import check_rules
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import check, curate
from nextscale.tools.commands.cli import main
from tests.chat_server import chat_server, completion
from tests.operators.conftest import model, save_clip

__all__ = ["model", "save_clip"]

pytestmark = pytest.mark.usefixtures("keep_models")

IMAGE = (
    "perceptual_hash clarity borders colour aesthetics topics image_embedding similarity screen "
    "tones "
    "image_type overlays web_junk signature image_classifier text_in_image text_rendering judge"
).split()
WITH_CAPTION = ("similarity", "text_rendering", "judge")  # Frames have no caption.
OPERATORS = {
    "image": [*IMAGE, "defects", "compression", "detail"],
    "video": [
        # `clip_hash` replaces `perceptual_hash`, and writes the same column.
        *(name for name in IMAGE if name not in (*WITH_CAPTION, "perceptual_hash")),
        *("clip_hash", "logo", "subtitles", "moving_area", "motion"),
    ],
    "pair": [*IMAGE, "compression", "pair_changes", "edit_types", "edit_similarity"],
    "text": ["language", "minhash", "loops"],
    "web": ["web_text", "loops", "web_images"],
    "conversation": ["web_text", "loops", "web_images"],
}
# They need an earlier group or files of references: see tests/pipelines/stages/score/stored.
WITH_OTHER_INPUTS = "learned reference_images reference_texts inner_embeddings".split()
# Rules can use these measures of a file with any operators.
MEASURES = {"text": "num_chars", "web": "num_images", "conversation": "num_images"}


@pytest.fixture(scope="module")
def parameters(model, tmp_path_factory):
    """The parameters that operators require."""
    from transformers import ViTConfig, ViTForImageClassification, ViTImageProcessor

    folder = tmp_path_factory.mktemp("classifier")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 1, "image_size": 32}
    config = ViTConfig(num_hidden_layers=1, id2label={0: "safe", 1: "unsafe"}, **sizes)
    ViTForImageClassification(config).save_pretrained(folder)
    ViTImageProcessor(size={"height": 32, "width": 32}).save_pretrained(folder)
    (folder / "good.json").write_text(json.dumps({"weights": [0.1] * 1280, "bias": 0}))
    answer = json.dumps({"reasons": "It fits.", "caption_correct": 5, "caption_complete": 4})
    with chat_server(lambda _: (200, completion(answer))) as url:
        yield {
            **{name: {"batch_rows": 1} for name in ("aesthetics", "topics", "image_embedding")},
            "similarity": {"encoder": {"model": model}},
            "image_type": {"encoder": {"model": model}},
            "overlays": {"encoder": {"model": model}},
            "web_junk": {"encoder": {"model": model}},
            "edit_similarity": {"encoder": {"model": model}},
            "image_classifier": {"model": str(folder), "columns": {"unsafe": "unsafe"}},
            "judge": {"base_url": url, "model": "m", "prompt": "judge_caption.txt"},
            "inner_embeddings": {"model": {"model": model}},
            "learned": {"name": "good", "weights": str(folder / "good.json")},
            "motion": {"flow": {"method": "dis"}},
        }


@pytest.fixture(scope="module")
def pan_video(photos, tmp_path_factory):
    """A video of 4 s, in which the camera pans over a photograph."""
    path = tmp_path_factory.mktemp("video") / "pan.mp4"
    with Image.open(photos / "china.jpg") as photo, av.open(str(path), "w") as video:
        stream = video.add_stream("libx264", rate=4, width=256, height=256)
        for left in range(0, 128, 8):
            frame = photo.crop((left, 100, left + 256, 356))
            video.mux(stream.encode(av.VideoFrame.from_image(frame)))
        video.mux(stream.encode())
    return path


@pytest.fixture
def make_tree(parameters, photos, pan_video, tmp_path):
    """Return a recipe with these operators in one group, and a source with one sample."""
    folder = tmp_path / "source"
    folder.mkdir()
    caption = 'A cat that says "hello" to everyone in the room.'
    shutil.copy(photos / "chelsea.png", folder / "a.png")
    shutil.copy(pan_video, folder / "b.mp4")
    for name in ("a.txt", "b.txt"):
        (folder / name).write_text(caption)
    row = {"text": caption, "texts": [caption, None], "images": [None, "a.png"]}
    row |= {"before": "a.png", "after": "a.png"}
    chat = {"image": "a.png", "question": "What is in <image>?", "answer": caption}
    settings = parameters | {
        "reference_images": {"paths": [str(folder / "a.png")], "by": ["file", "hash"]},
        "reference_texts": {"paths": [str(folder / "a.txt")], "column": "quote"},
    }
    columns = {"images": ["before", "after"], "instruction": "text"}
    kinds = {"text": "jsonl", "web": "jsonl", "conversation": "jsonl", "pair": "pairs"}

    def make(media, names):
        (folder / "rows.jsonl").write_text(json.dumps(chat if media == "conversation" else row))
        source = {"name": "s", "kind": kinds.get(media, "folder"), "path": str(folder)}
        operators = [{"use": name, **settings.get(name, {})} for name in names]
        tree = {
            "media": media,
            "dataset": "d",
            "workspace": str(tmp_path / "workspace"),
            "sources": [source | ({"columns": columns} if media == "pair" else {})],
            "scores": [{"name": "embeddings", "operators": operators}],
            "decide": {"rules": [{"name": "a", "keep": f"{MEASURES.get(media, 'width')} > 0"}]},
        }
        # The stages after the scores get their cheapest settings.
        if media != "text":
            tree["documents"] = {"level": 64}
        if media == "video":
            tree["frames"] = {"flow": {"method": "dis"}}
        return tree

    return make


def test_the_operator_lists_of_this_file_match_the_documentation():
    page = (Path(__file__).parents[4] / "docs/guides/operators.md").read_text(encoding="utf-8")
    table = page.partition("| name | columns | cost |")[2].partition("\n\n")[0]
    # The regular expression finds the operator's name in the first cell of each Markdown row.
    assert {*re.findall(r"^\| `(\w+)`", table, re.MULTILINE)} == {
        *itertools.chain(*OPERATORS.values(), WITH_OTHER_INPUTS)
    }


@pytest.mark.nightly
@pytest.mark.parametrize("media", OPERATORS)
def test_any_two_operators_form_a_valid_score_group(make_tree, media):
    # An operator that is paired with itself is tested alone.
    for names in itertools.product(OPERATORS[media], repeat=2):
        # Pages and conversations always need `web_images`. `text_rendering` needs `text_in_image`.
        required = ["web_images"] * ("web_images" in OPERATORS[media]) + ["text_in_image"] * (
            "text_rendering" in names
        )
        # `dict.fromkeys` removes repeated names. The test passes if the check does not raise.
        recipe = build_recipe(make_tree(media, dict.fromkeys([*required, *names])))
        check_rules(recipe)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("media", "names"),
    [*OPERATORS.items(), ("image", ["image_embedding"])],
    ids=[*OPERATORS, "one"],
)
def test_all_operators_run_together(make_tree, media, names, tmp_path, capsys):
    tree = make_tree(media, names)
    measure = MEASURES.get(media, "width")
    # A later group has a gate on an earlier column, and numbers its rows from 0.
    later_operator = {"use": f"{__name__}:count", "reads": ["key"], "columns": {"number": "int64"}}
    tree["scores"].append(
        {"name": "later", "gate": f"{measure} > 0", "operators": [later_operator]}
    )
    recipe = build_recipe(tree)
    curate(recipe, materialize, check(recipe).listings)
    with catalog.connect(recipe.storage) as con:
        assert con.sql("SELECT status, reason FROM decisions").fetchall() == [("kept", None)]
        assert con.sql(f"SELECT {measure} > 0, number FROM scores").fetchall() == [(True, 0)]
        [(key,)] = con.sql("SELECT key FROM samples").fetchall()

    # The commands that show results also work with all of these columns.
    path = tmp_path / "recipe.yaml"
    path.write_text(yaml.safe_dump(tree))
    for command in (["stats"], ["report"], ["explain", key, "-w"]):
        assert main([*command, str(path)]) == 0
    # All lines are short, so no embedding is printed.
    assert max(map(len, capsys.readouterr().out.splitlines())) < 1000


@pytest.mark.nightly
@pytest.mark.parametrize("media", OPERATORS)
def test_each_operator_runs_in_a_group_of_its_own(make_tree, media):
    # Collect the operators that this modality must accept.
    supported_names = {*OPERATORS[media], "reference_texts"}
    if media != "text":
        supported_names |= {"reference_images", "learned"}
    if "web_images" in supported_names:
        supported_names |= set(IMAGE) - set(WITH_CAPTION)
    if media in ("video", "web", "conversation"):
        supported_names.add("inner_embeddings")

    # Operators of other modalities must either be refused before the run, or work.
    names = dict.fromkeys(itertools.chain(OPERATORS[media], *OPERATORS.values(), WITH_OTHER_INPUTS))
    if "web_images" in supported_names:
        # `web_images` must come first, because other operators score the images that it keeps.
        names = {"web_images": None} | names
    tree = make_tree(media, names)
    groups = []
    for operator in tree["scores"][0]["operators"]:
        group = {"name": operator["use"], "operators": [operator]}
        try:
            recipe = build_recipe(tree | {"scores": [*groups, group]})
            check_rules(recipe)
        except ConfigError:
            if group["name"] in supported_names:
                raise
        else:
            groups.append(group)

    # All accepted groups run, and keep the only sample.
    recipe = build_recipe(tree | {"scores": groups})
    curate(recipe, materialize, check(recipe).listings)
    with catalog.connect(recipe.storage) as con:
        assert con.sql("SELECT status, reason FROM decisions").fetchall() == [("kept", None)]
        # The sample's text matches the first line of the reference file.
        assert con.sql("SELECT quote FROM scores").fetchall() == [("a.txt:1",)]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("media", "name", "message"),
    [
        ("image", "web_text", "WebText is for media `web` or `conversation`, not `image`"),
        ("web", "language", "Language is for media `text`, not `web`"),
        ("text", "defects", "Defects is for media `image` or `pair`, not `text`"),
        ("text", "reference_images", "use `reference_texts`"),
    ],
)
def test_an_operator_for_other_media_is_refused(make_tree, media, name, message):
    names = ["web_images", name] if media == "web" else [name]
    with pytest.raises(ConfigError, match=message):
        check(build_recipe(make_tree(media, names)))


def count(batch):
    return batch.append_column("number", [range(len(batch))])
