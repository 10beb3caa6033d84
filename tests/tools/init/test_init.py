"""``nextscale init`` writes recipes that run, for what a folder contains."""

import io
import json
import re
import shutil
import tarfile
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nextscale.infra import config
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.run import check
from nextscale.pipelines.sources.source import all_modalities
from nextscale.tokenize_offline.tokenizers.latent import Latent
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale
from nextscale.tools.commands.cli import main
from nextscale.tools.init.starter import StarterOptions, render_starter
from nextscale.trainer.config import TrainConfig


def write_tar(folder, name):
    with tarfile.open(folder / "a.tar", "w") as tar:
        info = tarfile.TarInfo(name)
        info.size = 1
        tar.addfile(info, io.BytesIO(b"x"))


@pytest.mark.integration
def test_the_kind_of_the_source_is_detected(tmp_path, monkeypatch, capsys, photos):
    monkeypatch.chdir(tmp_path)
    for name in ("tars", "lines", "pages", "edits"):
        (tmp_path / name).mkdir()
    write_tar(tmp_path / "tars", "0001.mp4")
    (tmp_path / "lines/a.jsonl").write_text(json.dumps({"text": "Hello."}) + "\n")
    (tmp_path / "pages/a.jsonl").write_text(json.dumps({"texts": ["a"], "images": [None]}) + "\n")
    pair = {"input_image": ["a.png"], "output_image": "a.png", "input_prompt": "Again."}
    (tmp_path / "edits/text_and_image_to_image.json").write_text(json.dumps([pair]))
    shutil.copy(photos / "chelsea.png", tmp_path / "edits/a.png")

    # Each media type has the path of its source, and the kind that `init` must detect.
    cases = {
        "images": (str(photos), "folder"),
        "videos": ("tars", "webdataset"),
        "texts": ("lines", "jsonl"),
        "web": ("pages", "jsonl"),
        "pairs": ("edits", "jsonl"),
    }
    for media, (path, kind) in cases.items():
        assert main(["init", media, path, "--offline"]) == 0
        assert f"nextscale curate {media}.yaml" in capsys.readouterr().err
        recipe = load_recipe(f"{media}.yaml")
        assert (recipe.sources[0].kind, recipe.sources[0].path) == (kind, str(tmp_path / path))
        assert (recipe.dataset, recipe.workspace) == (media, f"workspace/{media}")
        # The recipe names its source after its file, and finds files in it.
        assert check(recipe).listings[recipe.dataset]
        # `--offline` selects the bundled tokenizer.
        assert recipe.tokenizer == Nextscale()


def test_the_default_tokenizer_is_latent(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    page = {"texts": ["A cat.", None], "images": [None, "a.png"]}
    (tmp_path / "pages.jsonl").write_text(json.dumps(page))
    assert main(["init", "web", "pages.jsonl"]) == 0
    tokenizer = load_recipe("web.yaml", ["tokenizer.bits=64"]).tokenizer
    assert tokenizer == Latent(bits=64, workspace=str(tmp_path / "workspace/web"))


def test_images_without_captions_get_a_recipe_that_runs(tmp_path, monkeypatch, capsys, photos):
    monkeypatch.chdir(tmp_path)
    # The names contain spaces and `#`, so they need quotes in YAML and in the shell.
    (tmp_path / "PATH #1").mkdir()
    shutil.copy(photos / "chelsea.png", "PATH #1")
    assert main(["init", "images", "PATH #1", "--output", "my images.yaml", "--offline"]) == 0
    notes, next_steps = capsys.readouterr()
    assert "0 of 1 images have a caption: the others are kept without text" in notes
    assert "curate 'my images.yaml'" in next_steps

    # The recipe keeps images without text, and finds files in its source.
    recipe = load_recipe("my images.yaml")
    assert recipe.documents.allow_no_text
    assert check(recipe).listings[recipe.dataset]


def add_training(text):
    """Append the section of the guide to which the messages refer."""
    guide = (Path(__file__).parents[3] / "docs/guides/training.md").read_text(encoding="utf-8")
    [section] = re.findall(r"(?ms)^```yaml\n(train:.*?)^```", guide)
    return text + section


@pytest.mark.parametrize("modality", all_modalities(), ids=lambda modality: modality.plural)
def test_each_starter_takes_the_guides_section_for_training(modality, tmp_path):
    path = tmp_path / "starter.yaml"
    path.write_text(add_training(render_starter(modality, StarterOptions())))
    section = config.read(path)["train"]
    # This raises ConfigError if the section is invalid.
    config.build(TrainConfig, section | {"packs": "packs", "output": "run"}, "train")


@pytest.mark.integration
def test_the_printed_next_steps_lead_from_packing_to_the_export(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("texts.jsonl").write_text(json.dumps({"text": "A cat sits on the warm roof."}))
    assert main(["init", "texts", "texts.jsonl"]) == 0
    assert main(["pack", "texts.yaml", "decide.rules=[]"]) == 0
    assert "Next: nextscale train texts.yaml" in capsys.readouterr().err

    # Training fails at first, because the starter has no `train` section.
    assert main(["train", "texts.yaml"]) != 0
    assert "`train` section: copy the one for a tiny model" in capsys.readouterr().err

    recipe = Path("texts.yaml")
    recipe.write_text(add_training(recipe.read_text()))
    # The run must be longer than the guide's 30 warmup steps.
    assert main(["train", "texts.yaml", "train.steps=31"]) == 0
    assert "Next: nextscale model export" in capsys.readouterr().err


def test_a_source_with_image_urls_gets_a_downloads_section(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    url = "http://a.org/1.jpg"
    for name, table in {
        "images": {"SAMPLE_ID": [1], "URL": [url], "TEXT": ["A cat"]},  # LAION
        "web": {"images": [[url, None]], "texts": [[None, "A cat"]]},  # OBELICS
    }.items():
        (tmp_path / name).mkdir()
        pq.write_table(pa.table(table), f"{name}/a.parquet")
        assert main(["init", name, name, "--offline"]) == 0
        notes = capsys.readouterr().out
        # `init` prints "First, change ..." if the user must edit the recipe before it runs.
        assert "First, change" not in notes
        assert "no rule rejects unsafe (NSFW) images" in notes
        assert load_recipe(f"{name}.yaml").downloads is not None

    # A TSV file with captions and URLs also gets the section.
    (tmp_path / "lists").mkdir()
    (tmp_path / "lists/a.tsv").write_text(f"A cat\t{url}\n")  # Conceptual Captions
    assert main(["init", "images", "lists", "--output", "lists.yaml", "--offline"]) == 0
    recipe = load_recipe("lists.yaml")
    assert (recipe.sources[0].kind, recipe.downloads is None) == ("csv", False)


def test_init_prints_notes_about_unusual_or_missing_columns(tmp_path, monkeypatch, capsys, photos):
    monkeypatch.chdir(tmp_path)
    for name in ("urls", "texts", "edits", "tars"):
        (tmp_path / name).mkdir()
    links = pa.table({"links": ["http://a.org/1.jpg"], "TEXT": ["A cat"]})
    pq.write_table(links, "urls/a.parquet")
    # A damaged row must not hide the fields of the other rows.
    damaged_lines = '{"content": "Hello."}\n{"content": \n'
    Path("texts/a.jsonl").write_text(damaged_lines)
    pq.write_table(
        pa.table({"old": [b"x"], "new": [b"x"], "todo": ["Add a cat"]}), "edits/a.parquet"
    )
    with tarfile.open("tars/a.tar", "w") as tar:
        for name in ("1.source.png", "1.target.png"):
            tar.add(photos / "chelsea.png", name)

    # Each key contains the media type and the folder that are passed to `init`.
    cases = {
        "images urls": "has the fields links ('http://a.org/1.jpg'), TEXT ('A cat')",
        "texts texts": "has the fields content ('Hello.')",
        "pairs edits": "example: old -> new 'Add a cat'",
        "pairs tars": "the edits have no instructions",
    }
    for arguments, message in cases.items():
        output = f"{arguments.replace(' ', '-')}.yaml"
        assert main(["init", *arguments.split(), "--output", output, "--offline"]) == 0
        assert message in capsys.readouterr().out
        assert Path(output).exists()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["images", "nowhere"], "nowhere does not exist"),
        (["videos", "used.yaml"], "used.yaml does not contain any video files"),
        (["videos", "."], "(1 other files: 1 .yaml (such as used.yaml)): check `path`"),
        (["images", ".", "--output", "used.yaml"], "used.yaml exists"),
        (["pairs", "."], "does not contain any pair files"),
    ],
)
def test_invalid_arguments_of_init_are_reported(tmp_path, monkeypatch, capsys, arguments, message):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "used.yaml").write_text("")
    assert main(["init", *arguments]) == 2
    assert message in capsys.readouterr().err
