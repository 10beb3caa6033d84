"""The kinds of YAML files. Each file states its own as ``kind``; the default is ``dataset``."""

import shlex
from pathlib import Path
from typing import NamedTuple

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.pipelines.recipes.built_in import recipe_path, split_tag


class Kind(NamedTuple):
    """A kind of recipe file. Its code is named by import paths, and only loaded when it is used."""

    command: str  # The command that runs such a file.
    key: str  # A typical key, from which the kind is suggested if a file does not state it.
    recipe: str = ""  # The dataclass of the file. A dataset's class depends on its `media`.
    # The function that runs a training of the lab. It receives the dataclass, and returns the words
    # of the command to suggest next.
    train: str = ""
    # The function that trains the decoder on the packs of such a file. It receives the file and its
    # overrides, and returns the folder of the run.
    train_decoder: str = ""


KINDS = {
    "dataset": Kind("run", "sources"),
    "mixture": Kind(
        command="pack",
        key="components",
        recipe="nextscale.pipelines.mixtures.recipe:Mixture",
        train_decoder="nextscale.pipelines.mixtures.train:train_mixture",
    ),
    "comparison": Kind("compare", "variants", "nextscale.lab.compare.experiment:Experiment"),
    "decoder_training": Kind("train", "packs", "nextscale.trainer.config:TrainConfig"),
    "reinforce": Kind(
        command="train",
        key="rewards",
        recipe="nextscale.lab.reinforce.recipe:ReinforceRecipe",
        train="nextscale.lab.commands:reinforce",
    ),
    "rewards": Kind(
        command="model serve-rewards",
        key="operators",
        recipe="nextscale.lab.reinforce.reward_operators:RewardOperators",
    ),
    "tokenizer_training": Kind(
        command="train",
        key="teacher",
        recipe="nextscale.lab.tokenizer_training.recipe:TrainTokenizer",
        train="nextscale.lab.commands:train_tokenizer",
    ),
    "diffusion_training": Kind(
        command="train",
        key="tokenized_dataset",
        recipe="nextscale.lab.diffusion.training:TrainDecoder",
        train="nextscale.lab.commands:train_diffusion",
    ),
}
TRAININGS = tuple(name for name, kind in KINDS.items() if kind.command == "train")


def check_kind(name: str | Path, *accepted: str) -> str:
    """Return the kind of a file or a built-in recipe.

    Raises ConfigError if ``kind`` is unknown, or missing from a file that is not a dataset. If any
    ``accepted`` kinds are given, it must also be one of them.
    """
    tree = config.read(recipe_path(split_tag(str(name))[0]))
    kind: str = tree.get("kind", "dataset")
    if not isinstance(kind, str) or kind not in KINDS:
        raise ConfigError(f"{name} has `kind: {kind}`: choose one of {', '.join(KINDS)}")

    if "kind" not in tree and "sources" not in tree:
        for likely_kind, hints in KINDS.items():
            if hints.key in tree:
                raise ConfigError(
                    f"{name} has `{hints.key}`, but no `kind`: add the line `kind: {likely_kind}`"
                )

    if accepted and kind not in accepted:
        command = f"nextscale {KINDS[kind].command} {shlex.quote(str(name))}"
        raise ConfigError(
            f"{name} is a {kind} recipe, but this needs a {' or '.join(accepted)} recipe: name "
            f"{_describe_other_file(kind, accepted)}. The given file is for `{command}`"
        )
    return kind


def _describe_other_file(kind: str, accepted: tuple[str, ...]) -> str:
    """Return what to name instead of a file whose kind is not ``accepted``."""
    if "dataset" not in accepted:
        return f"a file with the line `kind: {accepted[0]}`"
    if kind == "mixture":
        return "the recipe of one of its `components`"
    return "the recipe of its packs" if kind == "decoder_training" else "a file with `sources`"


def find_recipe(name: str | Path, kind: str) -> Path:
    """Return the path of a file or built-in recipe. Raises ConfigError if it has another kind."""
    check_kind(name, kind)
    return recipe_path(name)
