"""The file of ``nextscale compare``: a recipe, and the variants of it that are compared."""

from dataclasses import dataclass, field
from typing import Any

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.pipelines.sources.source import check_name
from nextscale.trainer.sampling import Sampling

_OWN_NAMES = ("union", "random-")  # start the names of tables that the experiment adds


@dataclass(frozen=True, kw_only=True)
class Experiment:
    """Which variants of a recipe are trained, and how their models are compared."""

    name: str = ""  # of its tables; default: the name of the file
    recipe: str  # a YAML file or a built-in recipe, with a `train` section
    changes: dict[str, Any] = field(default_factory=dict)  # of the recipe, for all variants
    # Changes of the recipe by the name of a variant. `baseline`, or else the first, is the
    # reference. A list of values gives a variant for each. `mix: {texts.yaml: 0.25}` takes this
    # share of the tokens from another recipe.
    variants: dict[str, dict[str, Any]]
    tokens: int  # of each training
    seeds: int = 3  # trainings of each variant
    measure: str = "image_loss"  # the primary measure, which decides
    minimise: tuple[str, ...] = ()  # scores of `evaluate` for which lower is better
    sampling: Sampling = field(default_factory=Sampling)
    num_cpus: int = 1  # of each training
    num_gpus: float | None = None  # of each training; null: 1 if the Ray session has GPUs

    def __post_init__(self) -> None:
        check_name("name", self.name or "unnamed")
        config.check_range(self, ("tokens", "num_cpus"), 1)
        config.check_range(self, ("seeds",), 2)  # the interval needs a variance
        config.check_range(self, ("num_gpus",), 0, 1)
        for name in self.variants:
            check_name("variant", name)
            if name.startswith(_OWN_NAMES):
                raise ConfigError(f"variant `{name}`: start its name with another word")

    def is_lower_better(self, measure: str) -> bool:
        return measure in ("image_loss", "text_loss", "mmd", *self.minimise)
