"""The kinds of YAML files. Each file states its own as ``kind``; the default is ``dataset``."""

import shlex
from pathlib import Path
from typing import NamedTuple

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.pipelines.recipes.built_in import recipe_path


class Kind(NamedTuple):
    """What messages state about a kind of file."""

    command: str  # that takes it
    key: str  # typical of it, to suggest the kind for a file without one


KINDS = {
    "dataset": Kind("run", "sources"),
    "mixture": Kind("pack", "components"),
    "comparison": Kind("compare", "variants"),
    "decoder_training": Kind("train", "packs"),
    "reinforce": Kind("train", "rewards"),
    "rewards": Kind("model serve-rewards", "operators"),
    "tokenizer_training": Kind("train", "teacher"),
    "diffusion_training": Kind("train", "tokenized_dataset"),
}
TRAININGS = tuple(name for name, kind in KINDS.items() if kind.command == "train")


def check_kind(name: str | Path, *accepted: str) -> str:
    """Return the kind of a file or a built-in recipe.

    Raises ConfigError if the file lacks its ``kind``, or if that is not one of ``accepted``.
    """
    tree = config.read(recipe_path(name))
    kind: str = tree.get("kind", "dataset")
    if not isinstance(kind, str) or kind not in KINDS:
        raise ConfigError(f"{name} has `kind: {kind}`: choose one of {', '.join(KINDS)}")
    if "kind" not in tree and "sources" not in tree:
        for other in (other for other in KINDS if KINDS[other].key in tree):
            raise ConfigError(
                f"{name} has `{KINDS[other].key}`, but no `kind`: add the line `kind: {other}`"
            )
    if accepted and kind not in accepted:
        fix = f"run `nextscale {KINDS[kind].command} {shlex.quote(str(name))}`"
        if kind == "mixture":
            fix += ", or name the recipe of one of its datasets"
        elif kind == "dataset":
            fix = f"name a file with the line `kind: {accepted[0]}`"
        raise ConfigError(f"{name} is a {kind} recipe, expected {' or '.join(accepted)}: {fix}")
    return kind


def find_recipe(name: str | Path, kind: str) -> Path:
    """Return the path of a file or a built-in recipe, after `check_kind`."""
    check_kind(name, kind)
    return recipe_path(name)
