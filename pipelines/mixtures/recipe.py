"""The recipe of a mixture, which packs several datasets together, weighted by tokens."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from nextscale.infra import config
from nextscale.infra.config import check_positive, check_range, derived
from nextscale.infra.errors import ConfigError
from nextscale.infra.recipe_paths import FilePath, PathOrName
from nextscale.infra.schema import TASKS, digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.accounting import Prices
from nextscale.infra.tables.names import MIXTURE_PREFIX, VALIDATION_SUFFIX, Tables
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.packing.cost_model import TRAINED
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.recipes.built_in import built_in_recipes, recipe_path, split_tag
from nextscale.pipelines.recipes.kinds import check_kind
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.recipes.recipe import MAX_LOST, Recipe
from nextscale.pipelines.recipes.sections import PackOptions
from nextscale.pipelines.recipes.tagged import read_recipe
from nextscale.pipelines.recipes.validation import check_unique
from nextscale.pipelines.sources.source import check_name
from nextscale.tokenize_offline.protocol import NamedTokenizer
from nextscale.tokenize_offline.tokenizers.latent import in_workspace

# These overrides remove the sections of a dataset's recipe that a mixture does not use.
_UNUSED: dict[str, Any] = {"pack": None, "train": None}


@dataclass(frozen=True, kw_only=True)
class MixtureComponent:
    """One dataset of a mixture, with its weight and the selection of its documents."""

    name: str  # Name of the component, which must be unique in the mixture.
    # The recipe of the dataset: a file next to the mixture's, another path, or a built-in name. The
    # mixture updates its tables up to the tokens, and ignores its sections `pack` and `train`.
    recipe: str | None = None
    # Name of an existing token table, such as `photos-512`. Use it instead of `recipe` if the
    # sources are not available. The table must match the stored documents.
    tokens: str | None = None
    # Weight of this component. Its fraction of the tokens is the weight over the sum of weights.
    share: float
    # Image resolution, such as 512. With null, that of the mixture or else of the recipe is used.
    level: int | None = None
    # SQL condition that selects samples, over the columns that the recipe's rules can use. With
    # null, all kept samples are included.
    where: str | None = None
    # Fraction of the samples to include, ranked by `by`, among those that pass the recipe's rules
    # and `where`, and reach the level. The recipe's resampling follows.
    top: float | None = None
    by: str | None = None  # SQL expression that ranks samples for `top`, the highest first.
    within: str | None = None  # SQL expression, such as `topic`. `top` then applies to each group.
    # Whether prompts are formatted as user messages, with the loss only on the responses.
    chat: bool = False
    tasks: tuple[str, ...] = ()  # Document tasks to include, such as `t2i`. Empty means all tasks.
    max_epochs: int = 1  # Maximum number of passes over the documents to reach the weight `share`.
    # Number of token tables with different self-correction noise. The repeats of a document use
    # them in turn.
    noise_variants: int = 1

    def __post_init__(self) -> None:
        check_name("component", self.name)
        check_positive(self, "share")
        check_range(self, ("max_epochs", "noise_variants"), 1)
        if (self.recipe is None) == (self.tokens is None):
            raise ConfigError(f"component {self.name} needs either `recipe` or `tokens`: set one")
        for name in ("level", "where", "top", "chat"):
            if self.tokens and getattr(self, name):
                raise ConfigError(f"`{name}` needs a `recipe`: name it instead of `tokens`")
        if (self.top is None) != (self.by is None) or (self.within and self.top is None):
            raise ConfigError(f"component {self.name} needs both `top` and `by`: set them")
        _ = self.rules  # This checks the fraction.
        unknown_tasks = set(self.tasks) - set(TASKS)
        if unknown_tasks:
            raise ConfigError(
                f"tasks contains `{min(unknown_tasks)}`: choose from {', '.join(TASKS)}"
            )

    @property
    def rules(self) -> tuple[Rule, ...]:
        """The rules with which the component selects from its dataset."""
        rules = []
        if self.where is not None:
            rules.append(Rule(name="where", keep=self.where))
        if self.top is not None:
            rules.append(Rule(name="top", top=self.top, by=self.by, within=self.within))
        return tuple(rules)


@dataclass(frozen=True, kw_only=True)
class Exclusion:
    """Earlier packs or a training run, whose documents a mixture leaves out."""

    # Name of packs in the workspace, such as an earlier mixture. It may end with a tag: `first@v1`.
    packs: str | None = None
    # A run of `nextscale train`: its output folder, or its name in the view `training_runs`. Only
    # the documents that the run or its earlier stages have read are left out.
    run: PathOrName | None = None
    until_step: int | None = None  # The last step of `run` that counts.

    def __post_init__(self) -> None:
        if (self.packs is None) == (self.run is None):
            raise ConfigError("an entry needs either `packs` or `run`: set one")
        if self.packs and self.until_step is not None:
            raise ConfigError("`until_step` needs a `run`: name it instead of `packs`")
        check_range(self, ("until_step",), 1)


@dataclass(frozen=True, kw_only=True)
class Mixture(PackOptions):
    """The recipe of ``packs/<name>``, a mixture of the datasets of one workspace."""

    name: str  # Name of the mixture and of its table of packs.
    workspace: FilePath  # Folder or bucket URL with the tables of all components.
    components: tuple[MixtureComponent, ...]  # The datasets to mix, each with a weight.
    # Total number of tokens to pack. With null, it is the most that the components' `share` and
    # `max_epochs` allow.
    num_tokens: int | None = None
    # Earlier packs or training runs. Their documents are not packed again, at any resolution.
    exclude: tuple[Exclusion, ...] = ()
    # Recipes of datasets that only later training stages use. The mixture curates them, too, and
    # excludes the files of their held-out samples from its training packs.
    later_recipes: tuple[str, ...] = ()
    # Image resolution of all components that have images and no `level` of their own. It overrides
    # the levels of their recipes.
    level: int | None = None
    # The visual tokenizer for all components. It overrides the tokenizers of their recipes.
    tokenizer: NamedTokenizer | None = None
    # Prices of resources, for the cost of a run. They override the `prices` of the datasets.
    prices: Prices | None = None
    # A run stops before the packs lose a larger fraction of their samples. Default: 0.25. It
    # overrides the `max_lost` of the components' recipes.
    max_lost: float | None = None
    max_failed: float | None = None  # It overrides the `max_failed` of the components' recipes.
    # Settings for training on this mixture: all keys of a `decoder_training` recipe except `packs`.
    train: dict[str, Any] | None = None
    as_of: str | None = derived(None)  # The tag in `RECIPE@TAG`.

    def __post_init__(self) -> None:
        super().__post_init__()
        check_name("name", self.name)
        if not self.components:
            raise ConfigError("components is empty: list at least one")
        check_unique("component", (component.name for component in self.components))
        check_range(self, ("num_tokens", "level"), 1)
        check_range(self, ("max_lost", "max_failed"), 0, 1)
        if self.cost_model == TRAINED:
            raise ConfigError(
                "cost_model is `trained`, which needs a single dataset: name a preset"
            )
        if any(Tables.PACKS.name_in(entry.packs or "") == self.name for entry in self.exclude):
            raise ConfigError(
                f"exclude names {self.name}, which this mixture replaces: choose another `name`"
            )
        if self.packing.seed == 0:
            seed = default_seed(self.name)
            object.__setattr__(self, "packing", replace(self.packing, seed=seed))
        if self.tokenizer is not None:
            object.__setattr__(self, "tokenizer", in_workspace(self.tokenizer, self.storage.root))

    @property
    def storage(self) -> Storage:
        return Storage(self.workspace, self.as_of)

    @property
    def max_lost_of_packs(self) -> float:
        return MAX_LOST if self.max_lost is None else self.max_lost

    @property
    def overrides(self) -> dict[str, Any]:
        """The changes to the recipes of all its datasets."""
        shared = {name: getattr(self, name) for name in ("max_lost", "max_failed", "prices")}
        return _UNUSED | {name: value for name, value in shared.items() if value is not None}

    @property
    def packs_table(self) -> str:
        """The table of the training packs."""
        return Tables.PACKS.of(self.name)

    @property
    def validation_name(self) -> str:
        """Name of the packs of the held-out samples."""
        return self.name + VALIDATION_SUFFIX

    @property
    def held_out_table(self) -> str:
        """The table of the samples that any dataset holds out, and of their relatives."""
        return Tables.HELD_OUT.of(MIXTURE_PREFIX + self.name)

    def needs_validation(self, packs: TableRecord | None) -> bool:
        """Return whether a training run also reads the validation packs."""
        # The datasets decide this, and `pack` has stored the result.
        return load_record(self.storage, Tables.PACKS.of(self.validation_name)) is not None


def default_seed(name: str) -> int:
    """Return the seed of a mixture that states none."""
    # With one seed, all stages of a training would start with the same documents.
    return int(digest(name)[:8], 16)


def load_mixture(name: str | Path, overrides: config.Overrides = ()) -> tuple[Mixture, Path]:
    """Return the mixture in a file, which may have a tag, and its folder. Raises ConfigError."""
    check_kind(name, "mixture")
    tree = read_recipe(name, overrides)
    del tree["kind"]
    _reject_pack_section(tree.get("pack"))
    file, tag = split_tag(str(name))
    return config.build(Mixture, tree, as_of=tag), recipe_path(file).parent


def _reject_pack_section(section: object) -> None:
    """Raise ConfigError with the fix if a mixture has keys of a dataset's section `pack`."""
    for key in section if isinstance(section, dict) else ():
        if key in ("outdated", "mode"):
            raise ConfigError(
                f"`pack.{key}` is only for datasets, because a mixture writes all its packs again "
                "if any document has changed: remove it"
            )
        if key in Mixture.__dataclass_fields__:
            raise ConfigError(f"a mixture has no section `pack`: write `{key}` for `pack.{key}`")


def _read_dataset(
    mixture: Mixture, path: Path, changes: dict[str, Any], own_level: int | None = None
) -> Recipe:
    check_kind(path, "dataset")
    tree = read_recipe(f"{path}@{mixture.as_of}" if mixture.as_of else path, changes)
    return build_recipe(tree, as_of=mixture.as_of, own_level=own_level)


def load_dataset_recipe(mixture: Mixture, path: Path) -> Recipe:
    """Load a dataset's recipe without its `pack` and `train` sections, which a mixture ignores.

    Raises ConfigError if the recipe has a different workspace than the mixture.
    """
    recipe = _read_dataset(mixture, path, mixture.overrides)
    if recipe.storage.root != mixture.storage.root:
        names = [name for name, file in built_in_recipes().items() if file == path]
        fix = f"set `workspace: {mixture.workspace}` in it, which computes its tables there"
        if names:
            fix = f"copy it to ./{names[0]}.yaml, and change it"
        raise ConfigError(
            f"{path} has the workspace {recipe.workspace}, the mixture has {mixture.workspace}: "
            f"{fix}"
        )
    return recipe


def load_all_datasets(mixture: Mixture, folder: Path) -> list[Recipe]:
    """Load the recipe of each dataset that a mixture in ``folder`` names, with its own level."""
    names = [component.recipe for component in mixture.components if component.recipe]
    paths = dict.fromkeys(recipe_path(name, folder) for name in (*names, *mixture.later_recipes))
    return [load_dataset_recipe(mixture, path) for path in paths]


def load_component_recipe(mixture: Mixture, component: MixtureComponent, path: Path) -> Recipe:
    """Load a component's recipe, with the level, tokenizer and noise variants of the mixture.

    The documents of another level are cropped from the sources again, so that a high level does
    not take small images or frames from a lower one. Scores and decisions are shared.
    Raises ConfigError if the recipe is invalid or does not fit the component.
    """
    recipe = load_dataset_recipe(mixture, path)
    is_text_only = recipe.level is None  # The level is the image resolution.
    changes = mixture.overrides
    if recipe.tokenize is None:
        changes["tokenize"] = {}
    changes["tokenize.noise_variants"] = component.noise_variants
    if is_text_only and component.level is not None:
        raise ConfigError(f"level is {component.level}, but {path} has only texts: remove it")
    if not is_text_only and mixture.tokenizer is not None:
        changes["tokenizer"] = mixture.tokenizer

    recipe_level = recipe.tokenize.operator.level if recipe.tokenize else recipe.level
    level = mixture.level if component.level is None else component.level
    if is_text_only or level in (None, recipe_level):
        return _read_dataset(mixture, path, changes)
    changes["documents.level"] = level
    changes["tokenize.operator.level"] = level
    return _read_dataset(mixture, path, changes, own_level=recipe.level)
