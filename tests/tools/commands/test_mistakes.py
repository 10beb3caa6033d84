"""Each test makes a mistake on the command line, and then follows the advice of the message."""

import json
import re
import shlex
import shutil
from pathlib import Path

import pandas as pd
import pytest
import yaml

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.pipelines.recipes.built_in import built_in_recipes
from nextscale.pipelines.recipes.kinds import KINDS, check_kind
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.schema import OTHER_RECIPES
from nextscale.tools.commands.cli import create_commands, main

RECIPE = """
dataset: images
workspace: workspace/images
sources: [{name: mine, kind: folder, path: photos}]
scores: [{name: heuristics, operators: [clarity]}]
documents: {text: ["{key}"]}
"""
OLD_NAMES = {
    "schema": "init --schema",
    "tokenize": "run --until tokenize",
    "mix": "pack",
    "export-dataset": "export",
    "inspect-codes": "report --codes",
    "score-edits": "edits score",
    **dict.fromkeys(("train-tokenizer", "train-diffusion", "reinforce"), "train"),
    **{name: f"workspace {name}" for name in "retry debug compact gc audit".split()},
    **{name: f"packs {name}" for name in "inspect verify simulate calibrate".split()},
    **{name: f"model {name}" for name in "sample evaluate serve-rewards".split()},
    **{name: f"edits {name}" for name in "find-subjects benchmark".split()},
}


@pytest.fixture(autouse=True)
def folder(photos, tmp_path, monkeypatch):
    """The current folder, with a folder `photos`, which is also the name of a built-in recipe."""
    monkeypatch.chdir(tmp_path)
    Path("photos").mkdir()
    for name in ("rocket.jpg", "china.jpg"):
        shutil.copy(photos / name, "photos")


@pytest.fixture
def advice(capsys):
    """Runs a command that must fail with one line, and returns the command that it suggests."""

    def run(line):
        capsys.readouterr()
        assert main(shlex.split(line)) == 2
        [message] = capsys.readouterr().err.splitlines()
        return shlex.split(re.findall(r"`nextscale ([^`]*)`", message)[-1])

    return run


@pytest.fixture
def curated_here():
    Path("images.yaml").write_text(RECIPE)
    assert main(["curate", "images.yaml"]) == 0


def test_a_folder_in_place_of_a_recipe_gets_the_advice_to_run_init(advice):
    """`advice` runs a command that fails, and returns the command that its message suggests."""
    assert main([*advice("curate photos"), "--offline"]) == 0  # Tests do not use the Hub.
    assert load_recipe("photos.yaml").sources[0].storage.root == str(Path("photos").absolute())

    # Now that the recipe exists, the message suggests it instead of `init`.
    assert advice("status photos") == ["status", "photos.yaml"]
    assert main(["status", "photos.yaml"]) == 0


@pytest.mark.parametrize(("file", "media"), [("a.mp4", "videos"), ("a.jsonl", "texts")])
def test_the_media_of_a_folder_are_guessed(advice, file, media):
    Path("data").mkdir()
    Path("data", file).touch()
    # The error message suggests `nextscale init <media> data`.
    assert advice("curate data")[:3] == ["init", media, "data"]


def test_init_corrects_a_singular_media_name_and_accepts_a_short_option(advice):
    Path("clips").mkdir()
    Path("clips/a.mp4").write_bytes(b"only listed")
    # The error message suggests the command with "videos", which then works.
    assert main([*advice("init video clips"), "--offline", "-o", "mine.yaml"]) == 0
    assert load_recipe("mine.yaml").media == "video"


def test_a_typo_in_a_command_or_value_gets_a_working_correction(advice):
    """`advice` runs a command that fails, and returns the command that its message suggests."""
    Path("images.yaml").write_text(RECIPE)
    assert main(advice("curat images.yaml")) == 0
    assert main(advice("workspace gcc images.yaml --dry-run")) == 0
    assert main(advice("sql images.yaml 'FROM results' --format jsn")) == 0


@pytest.mark.parametrize("name", OLD_NAMES)
def test_an_old_command_name_fails_and_suggests_the_new_command(advice, name):
    assert advice(f"{name} images.yaml") == [*OLD_NAMES[name].split(), "images.yaml"]

    # The suggested command and its option exist.
    command = create_commands()
    for word in OLD_NAMES[name].split():
        if word.startswith("--"):
            assert any(word in parameter.opts for parameter in command.params)
            break
        command = command.commands[word]


@pytest.mark.usefixtures("curated_here")
def test_export_takes_a_recipe_and_names_the_command_for_a_checkpoint(advice):
    assert main(["export", "images.yaml"]) == 0
    assert list(Path("workspace/images").glob("exports/*/data/*.tar"))

    # For a checkpoint, the message suggests `model export`, with "model" as the default output.
    Path("run/checkpoints/step-00000002").mkdir(parents=True)
    arguments = ["run/checkpoints/step-00000002", "model"]
    assert advice(f"export {arguments[0]}") == ["model", "export", *arguments]
    assert advice(f"export {arguments[0]} mine") == ["model", "export", arguments[0], "mine"]


@pytest.mark.usefixtures("curated_here")
def test_the_recipe_may_be_left_out_if_it_is_the_only_one(advice, capsys):
    query = "sql --format json 'SELECT count(*) AS n FROM results'"
    # A YAML file that is not a recipe does not count.
    Path("judge.yaml").write_text("model: other")
    for line in (
        "status",
        "stats decide.rules=[]",
        "explain rocket.jpg",
        "workspace gc --dry-run",
        query,
    ):
        capsys.readouterr()
        assert main(shlex.split(line)) == 0
    assert json.loads(capsys.readouterr().out) == {"n": 2}

    # With a second recipe, the command fails and suggests one that works.
    Path("other.yaml").write_text(RECIPE.replace("workspace/images", "elsewhere"))
    assert main(advice(query)) == 0
    assert json.loads(capsys.readouterr().out) == {"n": 2}


@pytest.mark.usefixtures("curated_here")
def test_a_recipe_after_the_query_or_sample_gets_a_working_correction(advice):
    """`advice` runs a command that fails, and returns the command that its message suggests."""
    assert main(advice("sql 'FROM results' images.yaml --format json")) == 0
    # The suggestion must not shorten a long query.
    assert main(advice(f"sql 'SELECT {'1, ' * 200}key FROM results' images.yaml")) == 0
    assert main(advice("explain photos/rocket.jpg images.yaml")) == 0


@pytest.mark.usefixtures("curated_here")
def test_other_programs_see_new_decisions_if_a_later_step_is_refused(monkeypatch):
    def refuse(*_):
        raise ConfigError("the packs are outdated")

    # This step runs after the decisions have been written.
    stage = "nextscale.pipelines.stages.build_documents.write_documents"
    monkeypatch.setattr(f"{stage}._hold_out", refuse)
    assert main(["curate", "decide.rules=[{name: rocket, keep: key = 'rocket.jpg'}]"]) == 2
    # The rule keeps one of the two images.
    statuses = pd.read_parquet("workspace/images/decisions/images")["status"]
    assert sorted(statuses) == ["kept", "rejected"]


def test_a_command_without_any_recipe_suggests_creating_one(advice):
    arguments = advice("sql 'FROM results'")
    # The suggested `init` command has the placeholder FOLDER.
    assert main([*(word.replace("FOLDER", "photos") for word in arguments), "--offline"]) == 0


def test_each_suggested_next_command_works(capsys):
    Path("images.yaml").write_text(RECIPE)
    arguments = ["status", "images.yaml", "workspace=moved here"]
    commands = []
    while arguments[0] != "explore":  # `explore` would never return.
        commands.append(arguments[0])
        assert main(arguments) == 0
        last_line = capsys.readouterr().err.splitlines()[-1]
        arguments = shlex.split(last_line.removeprefix("Next: nextscale "))
    assert commands == ["status", "curate", "report"]
    assert Path("moved here/report-images.html").exists()


@pytest.mark.parametrize("kind", OTHER_RECIPES)
def test_a_recipe_without_its_kind_or_for_another_command_gets_working_advice(advice, capsys, kind):
    # Copy a built-in recipe of this kind, but leave out the key `kind`.
    original = next(path for path in built_in_recipes().values() if check_kind(path) == kind)
    tree = yaml.safe_load(original.read_text())
    path = Path("mine.yaml")
    path.write_text(yaml.safe_dump({key: value for key, value in tree.items() if key != "kind"}))

    # The command fails, and its message names the line to add.
    command = KINDS[kind].command.split()
    assert main([*command, "mine.yaml"]) == 2
    [line] = re.findall(r"add the line `(.*)`", capsys.readouterr().err)
    path.write_text(f"{line}\n{path.read_text()}")

    # `explore` refuses the repaired recipe, and suggests the command for its kind.
    assert advice("explore mine.yaml") == [*command, "mine.yaml"]
    settings = config.load(OTHER_RECIPES[check_kind(path)], path)
    assert "kind" not in config.as_dict(settings)  # Otherwise, checkpoints would not resume.


def test_the_kind_of_a_dataset_is_optional():
    Path("images.yaml").write_text(RECIPE)
    assert load_recipe("images.yaml", {"kind": "dataset"}) == load_recipe("images.yaml")
    Path("other.yaml").write_text(f"kind: dataset{RECIPE}")
    assert load_recipe("other.yaml") == load_recipe("images.yaml")
    assert list(KINDS) == ["dataset", *OTHER_RECIPES]
