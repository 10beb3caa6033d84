"""The recipe of a mixture: packs with documents of several datasets, in shares of tokens."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nextscale.infra import config
from nextscale.infra.config import check_positive, check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.recipe_paths import FilePath
from nextscale.infra.schema import TASKS
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.packing.cost_model import TRAINED
from nextscale.pipelines.recipes.built_in import BUILT_IN
from nextscale.pipelines.recipes.kinds import find_recipe
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.recipes.recipe import PackOptions, Recipe, check_unique
from nextscale.pipelines.sources.source import check_name
from nextscale.tokenize_offline.protocol import NamedTokenizer
from nextscale.tokenize_offline.tokenizers.latent import in_workspace

_UNUSED: dict[str, Any] = {"pack": None, "train": None}  # sections of a dataset's recipe


@dataclass(frozen=True, kw_only=True)
class MixtureComponent:
    """Documents of one dataset."""

    name: str
    # The recipe of the dataset: a file next to the mixture's, another path, or a built-in name. The
    # mixture updates its tables up to the tokens, and ignores its sections `pack` and `train`.
    recipe: str | None = None
    # Instead of `recipe`, if the sources are not available: a table, such as `photos-512`. It must
    # match the stored documents.
    tokens: str | None = None
    share: float  # of all tokens, relative to the shares of the other components
    level: int | None = None  # of the images; null: that of the recipe
    where: str | None = None  # SQL condition over the columns of the recipe's rules; null: all
    chat: bool = False  # whether prompts are messages of the user, and only responses have loss
    tasks: tuple[str, ...] = ()  # tasks to include; empty: all
    max_epochs: int = 1  # maximum number of passes over the documents to reach the share
    noise_variants: int = 1  # tables with different noise, used in turn by repeated documents

    def __post_init__(self) -> None:
        check_name("component", self.name)
        check_positive(self, "share")
        check_range(self, ("max_epochs", "noise_variants"), 1)
        if (self.recipe is None) == (self.tokens is None):
            raise ConfigError(f"component {self.name} needs either `recipe` or `tokens`: set one")
        for name in ("level", "where", "chat") if self.tokens else ():
            if getattr(self, name):
                raise ConfigError(f"`{name}` needs a `recipe`: name it instead of `tokens`")
        for task in sorted({*self.tasks} - {*TASKS}):
            raise ConfigError(f"tasks contains `{task}`: choose from {', '.join(TASKS)}")


@dataclass(frozen=True, kw_only=True)
class Mixture(PackOptions):
    """The recipe of ``packs/<name>``, a mixture of the datasets of one workspace."""

    name: str
    workspace: FilePath  # a folder or an s3:// prefix
    components: tuple[MixtureComponent, ...]
    num_tokens: int | None = None  # of all packs; null: as many as shares and max_epochs allow
    # Recipes of datasets that only later stages use. The mixture curates them, and leaves out the
    # files of their held-out samples, too.
    later_recipes: tuple[str, ...] = ()
    # The visual tokenizer of all components, instead of that of their recipes.
    tokenizer: NamedTokenizer | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        check_name("name", self.name)
        if not self.components:
            raise ConfigError("components is empty: list at least one")
        check_unique("component", (component.name for component in self.components))
        check_range(self, ("num_tokens",), 1)
        if self.cost_model == TRAINED:
            raise ConfigError("cost_model is `trained`, but a mixture has no model: name a preset")
        if self.tokenizer is not None:
            object.__setattr__(self, "tokenizer", in_workspace(self.tokenizer, self.storage.root))

    @property
    def storage(self) -> Storage:
        return Storage(self.workspace)

    @property
    def held_out_table(self) -> str:
        """The table of the samples that any dataset holds out, and of their relatives."""
        return Tables.HELD_OUT.of(f"mixture-{self.name}")


def load_dataset_recipe(mixture: Mixture, path: Path) -> Recipe:
    """Return a recipe without packs and training. Raises ConfigError for another workspace."""
    recipe = build_recipe(config.read(find_recipe(path, "dataset"), _UNUSED))
    if recipe.storage.root != mixture.storage.root:
        fix = (
            f"copy it to ./{path.name}, and change it"
            if path.parent == BUILT_IN
            else "change either"
        )
        raise ConfigError(
            f"{path} has the workspace {recipe.workspace}, the mixture has {mixture.workspace}: "
            f"{fix}"
        )
    return recipe


def load_component_recipe(mixture: Mixture, component: MixtureComponent, path: Path) -> Recipe:
    """Return the recipe in a file as a component uses it. Raises ConfigError.

    The documents of another level are cropped from the sources again, so that a high level does
    not take small images or frames from a lower one. Scores and decisions are shared.
    """
    own, changes = load_dataset_recipe(mixture, path), dict(_UNUSED)
    if own.tokenize is None:
        changes["tokenize"] = {"operator": {"level": own.level}} if own.level else {}
    changes["tokenize.noise_variants"] = component.noise_variants
    if own.level is None and component.level is not None:
        raise ConfigError(f"level is {component.level}, but {path} has only texts: remove it")
    if own.level is not None and mixture.tokenizer is not None:
        changes["tokenizer"] = mixture.tokenizer
    if component.level not in (None, own.tokenize.operator.level if own.tokenize else own.level):
        changes |= dict.fromkeys(("documents.level", "tokenize.operator.level"), component.level)
    return build_recipe(config.read(path, changes))
