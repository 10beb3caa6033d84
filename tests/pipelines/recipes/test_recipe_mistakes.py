"""Each test makes a mistake of a newcomer, and then follows the advice of the message."""

import re
import shutil
from pathlib import Path

import pytest

from nextscale.infra.errors import ConfigError
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.run import check

RECIPE = """\
dataset: mine
workspace: workspace
sources:
  - name: mine
    kind: folder
    path: photos
scores:
  - name: models
    operators: [perceptual_hash, colour, aesthetics, topics, image_embedding]
  - name: later
    operators: [clarity]
duplicates: {}
decide:
  rules:
    - name: pretty
      keep: aesthetic >= 4.3
    - name: no_animals
      keep: topic != 'animal'
"""


@pytest.fixture(autouse=True)
def project(tmp_path: Path, photos: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "photos").mkdir()
    shutil.copy(photos / "rocket.jpg", tmp_path / "photos")
    (tmp_path / "photos/rocket.txt").write_text("A rocket.")
    monkeypatch.chdir(tmp_path)


def message_for(text: str, name: str = "images.yaml") -> str:
    """Return the error of a recipe, or "" if a run would start."""
    Path("images.yaml").write_text(text)
    try:
        check(load_recipe(name))
    except ConfigError as error:
        return str(error)
    return ""


@pytest.mark.parametrize(
    ("right", "wrong", "advice"),
    [
        ("duplicates", "duplicate", r"did you mean `(.*)`\?"),
        ("colour", "color", r"did you mean `(.*)`\?"),
        ("aesthetic", "aesthetics", r"did you mean `(.*)`\?"),
        ("photos", "fotos", r"Did you mean `(.*)`\?"),
        ("aesthetic >= 4.3", "aesthetic => 4.3", r"use `(.*)`$"),
        ("aesthetic >= 4.3", "aesthetic =< 4.3", r"use `(.*)`$"),
        ("topic != 'animal'", 'topic != "animal"', r"single quotes, `(.*)`$"),
        ("topic != 'animal'", 'topic IN ("food", "it\'s")', r"single quotes, `(.*)`$"),
    ],
)
def test_the_replacement_in_the_error_message_fixes_the_recipe(
    right: str, wrong: str, advice: str
) -> None:
    """`advice` is a pattern that captures the replacement which the message suggests."""
    # Split the valid recipe around `right`, but not where it only starts a longer word.
    before, after = re.split(rf"{re.escape(right)}(?!\w)", RECIPE)
    message = message_for(before + wrong + after)
    assert len(message) < 400  # The message does not list all valid names.
    [replacement] = re.findall(advice, message)
    assert not message_for(before + replacement + after)


def test_the_error_for_a_misspelt_recipe_suggests_the_right_file() -> None:
    # The recipe is saved as images.yaml, but loaded as image.yaml.
    [name] = re.findall(r"Did you mean `(.*)`\?", message_for(RECIPE, "image.yaml"))
    assert not message_for(RECIPE, name)


@pytest.mark.parametrize("indentation", ["   ", "      ", "\t"])
def test_the_error_for_wrong_indentation_names_the_line_to_fix(indentation: str) -> None:
    lines = RECIPE.replace("    kind:", f"{indentation}kind:").splitlines()
    message = message_for("\n".join(lines))
    # PyYAML uses this placeholder if it does not know the name of the file.
    assert "<unicode string>" not in message
    [line_number] = re.findall(r"images\.yaml.* line (\d+): .*check the indentation", message)

    # Restoring four spaces in the reported line fixes the recipe.
    lines[int(line_number) - 1] = "    " + lines[int(line_number) - 1].strip()
    assert not message_for("\n".join(lines))
