"""The trainer's settings that follow from the section ``train`` of a dataset or a mixture."""

from typing import TYPE_CHECKING, Any, Protocol

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import PINS, Tables, parse_table, tag_pin
from nextscale.infra.tables.pins import list_pins
from nextscale.infra.tables.records import TableRecord, load_versions

if TYPE_CHECKING:
    from nextscale.trainer.config import TrainConfig

ADD_TRAINING = "copy the one for a tiny model from docs/guides/training.md"


class Trainable(Protocol):
    """A recipe that has packs, and may have a section ``train``."""

    @property
    def train(self) -> dict[str, Any] | None: ...
    @property
    def as_of(self) -> str | None: ...
    @property
    def storage(self) -> Storage: ...
    @property
    def packs_table(self) -> str: ...
    @property
    def validation_name(self) -> str: ...

    def needs_validation(self, packs: TableRecord | None) -> bool:
        """Return whether a training run on these packs also reads the validation packs."""


def train_config(recipe: Trainable, packs: TableRecord | None = None) -> "TrainConfig | None":
    """Return the trainer's settings, or None if the recipe has no ``train`` section.

    Each version of the packs has its own output folder. Without ``packs``, the folder's name is a
    placeholder, which is enough to validate the section. Raises ConfigError if it is invalid.
    """
    if recipe.train is None:
        return None
    from nextscale.trainer.config import TrainConfig

    settings = dict(recipe.train)
    if "codebook" in settings:
        raise ConfigError(
            "train.codebook is set by the recipe's own packs and tokenizer: remove it"
        )

    packs = load_pinned_packs(recipe) or packs
    # The folder of the first pack file names the version.
    version = first_folder(packs) if packs else "v"
    output = settings.pop("output", None) or recipe.storage.path(runs_folder(recipe))
    settings["output"] = f"{output}/{version}"

    # The trainer gets the whole table, because later folders contain appended packs.
    settings.setdefault("packs", _locate(recipe, recipe.packs_table))
    if recipe.needs_validation(packs):
        settings.setdefault(
            "validation_packs", _locate(recipe, Tables.PACKS.of(recipe.validation_name))
        )
    return build(TrainConfig, settings, "train")


def _locate(recipe: Trainable, table: str) -> str:
    """Return the path that opens a table of packs, or its version in the recipe's tag."""
    return recipe.storage.path(f"{table}/{tag_pin(recipe.as_of)}" if recipe.as_of else table)


def runs_folder(recipe: Trainable) -> str:
    """Return the default folder of a recipe's training runs, relative to its workspace."""
    return f"train/{parse_table(recipe.packs_table).name}"


def first_folder(packs: TableRecord) -> str:
    """Return the version name of packs, which is the folder of their first file.

    Appended packs go into other folders, so appending does not change this name.
    """
    return packs.parts[0].file.partition("/")[0]


def load_pinned_packs(recipe: Trainable) -> TableRecord | None:
    """Return the older version of the packs that ``train.packs`` selects, or None if it is unset.

    Raises ConfigError unless the setting is the path of a pin, which an earlier run has written to
    keep its version of this recipe's packs.
    """
    if recipe.train is None or "packs" not in recipe.train:
        return None

    storage = recipe.storage
    table = recipe.packs_table
    given = recipe.train["packs"]
    for path in list_pins(storage, table):
        if storage.path(path) == given:
            return load_versions(storage, table)[path]
    raise ConfigError(
        f"train.packs is set by the recipe's own packs and tokenizer: remove `{given}`, or resume "
        f"on earlier packs with the full path of a file in {storage.path(table)}/{PINS}"
    )
