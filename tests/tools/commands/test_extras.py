"""A missing extra is named completely at the first attempt, and the help does not need any."""

import json
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterable, Iterator
from dataclasses import fields, is_dataclass
from importlib.metadata import PackageNotFoundError, packages_distributions, requires
from pathlib import Path
from typing import Any, get_args

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from nextscale.infra.user_errors import EXTRA_OF, INCLUDED
from nextscale.lab import commands as lab_commands
from nextscale.pipelines.recipes.built_in import built_in_recipes
from nextscale.pipelines.recipes.kinds import check_kind
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.tools.commands import build
from nextscale.tools.commands.cli import create_commands
from nextscale.tools.commands.extras import BY_COMMAND, LAST_STEP, command_extras
from nextscale.tools.init import init

PROJECT = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
ALWAYS_PRESENT = ("nextscale", "psutil", "colorama")  # Ray contains copies of the last two
CODE = """
import json, sys
hidden, commands = map(json.loads, sys.argv[1:])
from importlib.machinery import PathFinder

class Finder(PathFinder):
    @classmethod
    def find_spec(cls, name, path=None, target=None):
        return None if name in hidden else super().find_spec(name, path, target)

sys.meta_path[sys.meta_path.index(PathFinder)] = Finder
from nextscale.tools.commands.cli import main
sys.exit(max(map(main, commands)))
"""
RECIPE = """
dataset: images
workspace: workspace
sources: [{name: mine, kind: folder, path: photos}]
scores: [{name: all, operators: [perceptual_hash, image_embedding, text_in_image]}]
duplicates: {semantic: {threshold: 0.9}}
documents: {text: ["{key}"], level: 64}
tokenize: {operator: {level: 64}}
pack: {}
"""


def installed_by(extras: Iterable[str]) -> set[str]:
    """Return the distributions that pip installs for these extras, according to pyproject.toml."""
    seen: set[tuple[str, str]] = set()
    queue = [("nextscale", extra) for extra in ("", *extras)]
    for name, extra in queue:
        if (name, extra) in seen:
            continue
        seen.add((name, extra))
        if name == "nextscale":
            lines = PROJECT["optional-dependencies"][extra] if extra else PROJECT["dependencies"]
        else:
            try:
                lines = requires(name) or []
            except PackageNotFoundError:
                lines = []
        for needed in map(Requirement, lines):
            if needed.marker is None or needed.marker.evaluate({"extra": extra}):
                queue += [(canonicalize_name(needed.name), e) for e in ("", *needed.extras)]
    return {name for name, _ in seen}


def run_with(extras: Iterable[str], *commands: list[str], cwd: Path) -> Any:
    """Run commands in a process that can only import what these extras install."""
    installed = installed_by(extras)
    hidden = [
        module
        for module, names in packages_distributions().items()
        if not installed & set(map(canonicalize_name, names)) and module not in ALWAYS_PRESENT
    ]
    arguments = [sys.executable, "-c", CODE, json.dumps(hidden), json.dumps(commands)]
    return subprocess.run(arguments, cwd=cwd, capture_output=True, text=True)


def command_names() -> list[str]:
    return [
        f"{name} {member}".strip()
        for name, command in create_commands().commands.items()
        for member in ("", *getattr(command, "commands", ()))
    ]


def advised(message: str) -> list[str]:
    [line] = message.splitlines()
    return re.findall(r"pip install .*\[(.*)\]'$", line)[0].split(",")


@pytest.mark.integration
def test_every_help_works_without_extras(tmp_path):
    commands = [[*name.split(), "--help"] for name in command_names()]
    # The empty list means that no extra is installed.
    process = run_with([], *commands, cwd=tmp_path)
    assert (process.returncode, process.stderr) == (0, "")
    # There are 21 top-level commands and 18 subcommands.
    assert process.stdout.count("Usage: nextscale") == len(commands) == 37

    # The tables of required extras only name commands that exist.
    assert BY_COMMAND.keys() | LAST_STEP.keys() <= set(command_names())


@pytest.mark.parametrize("extra", ["curate", "tokenize", "train"])
def test_the_data_system_does_not_install_the_packages_of_the_lab(extra):
    only_for_lab = {"torchmetrics", "peft"}
    assert only_for_lab <= installed_by(["diffusion"])
    assert only_for_lab.isdisjoint(installed_by([extra]))


def test_the_doctor_works_without_extras(tmp_path):
    process = run_with([], ["doctor"], cwd=tmp_path)
    assert "Traceback" not in process.stderr
    assert "PyTorch is not installed" in process.stdout


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("status", {"query", "ocr"}),
        pytest.param("pack", {"tokenize", "semantic", "ocr"}, marks=pytest.mark.integration),
    ],
)
def test_the_first_error_names_all_extras_that_a_command_needs(photos, tmp_path, command, expected):
    (tmp_path / "photos").mkdir()
    shutil.copy(photos / "rocket.jpg", tmp_path / "photos")
    (tmp_path / "images.yaml").write_text(RECIPE)
    without_extras = run_with([], [command, "images.yaml"], cwd=tmp_path)
    assert without_extras.returncode == 2

    # The command succeeds with exactly the extras of the suggested `pip install`.
    extras = advised(without_extras.stderr)
    assert set(extras) == expected
    with_extras = run_with(extras, [command, "images.yaml"], cwd=tmp_path)
    assert with_extras.returncode == 0, with_extras.stderr


@pytest.mark.parametrize(
    ("name", "recipe", "overrides", "expected"),
    [
        ("curate", "demo", [], "curate models semantic"),
        ("run", "demo", ["workspace=s3://bucket/a"], "curate models semantic tokenize train s3"),
        ("curate", "demo", ["downloads={}"], "curate models semantic download"),
        ("curate", "demo", ["captions.operator.engine=openai"], "curate models semantic"),
        ("curate", "demo_clips", [], "curate models video"),
        ("pack", "demo", ["tokenizer=var"], "curate models semantic tokenize"),
        ("stats", "demo", [], "query"),
        ("train", "train_sft", ["prompts=[]"], "train"),
        ("train", "train_sft", ["prompts=[a]", "wandb_project=b"], "train tokenize wandb"),
    ],
)
def test_the_extras_follow_the_recipe(name, recipe, overrides, expected):
    extras = command_extras(name, {"recipe": recipe, "overrides": overrides})
    assert extras == set(expected.split())


@pytest.mark.parametrize("recipe", ["built_in/demo", "built_in/demo_clips", "starters/images"])
def test_make_demo_installs_what_it_and_the_tutorial_need(recipe):
    root = Path(__file__).parents[3]
    [listed] = re.findall(r"--editable '\.\[(lab,.*)\]'", (root / "Makefile").read_text())
    installed = {*listed.split(","), "tokenize", "models", "curate"}  # `lab` includes these.
    path = root / f"pipelines/recipes/{recipe}.yaml"
    assert command_extras("run", {"recipe": str(path), "overrides": []}) <= installed


@pytest.mark.integration
def test_images_are_curated_with_the_extra_curate_alone(photos, tmp_path):
    (tmp_path / "photos").mkdir()
    for name in ("rocket.jpg", "copy.jpg"):
        shutil.copy(photos / "rocket.jpg", tmp_path / "photos" / name)
    commands = (
        "init images photos",
        "curate images.yaml",
        "report images.yaml",
        "export images.yaml",
    )
    process = run_with(["curate"], *map(str.split, commands), cwd=tmp_path)
    assert process.returncode == 0, process.stderr
    # The second file is an exact duplicate of the first.
    assert re.search("1 of 2 .*kept", process.stdout + process.stderr)
    # `init` suggests the extras that would enable more of the recipe.
    [warning] = re.findall("warning: extras.*", process.stdout)
    assert advised(warning) == ["models", "ocr", "semantic"]


@pytest.mark.parametrize("offline", [False, True])
@pytest.mark.parametrize("missing", ["models", "ocr", "semantic", "models ocr semantic"])
def test_the_image_starter_only_needs_installed_extras(
    photos, tmp_path, monkeypatch, missing, offline
):
    monkeypatch.setattr(init, "has_extra", lambda extra: extra not in missing.split())
    # The Hub is not asked, so the rules are checked against the columns of the bundled models only.
    monkeypatch.setattr(init, "pin_models", lambda text: text)
    if not offline and "models" not in missing:
        monkeypatch.setattr(init, "check", lambda *_, **__: None)
    shutil.copy(photos / "rocket.jpg", tmp_path)
    recipe = init.create_recipe("images", str(tmp_path), tmp_path / "a.yaml", offline=offline)

    # The recipe needs no manual change, and only uses the extras that are installed.
    assert not [note for note in recipe.notes if note.startswith("First, change")]
    needed_extras = command_extras("curate", {"recipe": str(recipe.path)})
    assert needed_extras.isdisjoint(missing.split())
    assert needed_extras >= {"models", "ocr"} - set(missing.split())
    # The rule against cropped copies needs the extra `semantic`.
    assert ("cropped_duplicate" in recipe.path.read_text()) == ("semantic" in needed_extras)


def test_a_mixture_needs_the_extras_of_its_datasets():
    assert command_extras("pack", {"recipe": "mixture_sft"}) >= {"tokenize", "models", "text"}


def declared_packages(node: Any) -> Iterator[str]:
    """Yield the packages that the operators of a recipe declare."""
    if is_dataclass(node):
        yield from getattr(node, "packages", ())
        node = tuple(getattr(node, field.name) for field in fields(node))
    for item in node if isinstance(node, tuple) else ():
        yield from declared_packages(item)


def test_the_extras_contain_what_operators_declare():
    for name, path in built_in_recipes().items():
        if check_kind(path) == "dataset":
            extras = command_extras("run", {"recipe": name})
            # Some extras include another one.
            extras |= {INCLUDED.get(extra, extra) for extra in extras}
            needed_extras = {EXTRA_OF[package] for package in declared_packages(load_recipe(path))}
            assert needed_extras <= extras, name


def test_command_choices_and_defaults_match_the_library():
    """The commands repeat them, because the help must not import the library."""
    from nextscale.lab.evaluate.benchmarks import PROMPT_FILES
    from nextscale.lab.sampling.sampler import DEFAULTS, LATENT_DEFAULTS
    from nextscale.lab.sampling.trained_model import Generation, Mode
    from nextscale.pipelines.stages.context import Step
    from nextscale.tools.export.formats import WRITERS
    from nextscale.tools.reports.simulate.scenario import Scenario

    assert (build.Step, lab_commands.Mode) == (Step, Mode)
    assert (get_args(build.Format), get_args(lab_commands.Benchmark)) == (
        (*WRITERS,),
        (*PROMPT_FILES,),
    )

    # The help of `model sample` shows the defaults of the sampler.
    commands: Any = create_commands().commands
    helps = {option.name: option.help for option in commands["model"].commands["sample"].params}
    for name in ("temperature", "guidance"):
        latent = ",".join(f"{value:g}" for value in getattr(LATENT_DEFAULTS, name))
        assert f"(default: {latent} for" in helps[name]
        assert f"otherwise {getattr(DEFAULTS, name):g})" in helps[name]
    for name in ("batch_size", "max_tokens", "max_images", "seed"):
        assert f"(default: {getattr(Generation, name)})" in helps[name]

    # Except for the first two and the last, the parameters of `packs simulate` are fields of
    # `Scenario`.
    for option in commands["packs"].commands["simulate"].params[2:-1]:
        value = getattr(Scenario, option.name.replace("ratio", "ratios"))
        text = ",".join(map(str, value)) if isinstance(value, tuple) else str(value)
        assert str(option.default) == text
