"""The file of ``nextscale compare``: a recipe, and the variants of it that are compared."""

from dataclasses import dataclass, field
from typing import Any

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.lab.sampling.sampler import Sampling
from nextscale.pipelines.sources.source import check_name

_RESERVED_PREFIXES = ("union", "random-")  # An experiment adds its own tables with such names.


@dataclass(frozen=True, kw_only=True)
class Experiment:
    """Which variants of a recipe are trained, and how their models are compared."""

    name: str = ""  # Name of the experiment and its tables. The default is the file's name.
    recipe: str  # The dataset's YAML file or built-in recipe. It needs a `train` section.
    # Overrides of the recipe that apply to all variants.
    changes: dict[str, Any] = field(default_factory=dict)
    # Maps the name of each variant to its overrides of the recipe. The others are compared with
    # `baseline`, or else with the first variant. A list of values creates one variant per value.
    # `mix: {texts.yaml: 0.25}` takes that fraction of the tokens from another recipe.
    variants: dict[str, dict[str, Any]]
    tokens: int  # Number of tokens on which each model is trained.
    seeds: int = 3  # Number of training runs per variant, each with a different seed.
    measure: str = "image_loss"  # The primary metric, which decides whether a variant is better.
    minimise: tuple[str, ...] = ()  # Names of the scores in `evaluate` for which lower is better.
    # How images are sampled from the trained models for evaluation.
    sampling: Sampling = field(default_factory=Sampling)
    num_cpus: int = 1  # Number of CPUs for each training run.
    # Number of GPUs for each training run, from 0 to 1. With null, it is 1 if Ray has GPUs.
    num_gpus: float | None = None

    def __post_init__(self) -> None:
        check_name("name", self.name or "unnamed")
        config.check_range(self, ("tokens", "num_cpus"), 1)
        config.check_range(self, ("seeds",), 2)  # A confidence interval needs a variance.
        config.check_range(self, ("num_gpus",), 0, 1)
        for name in self.variants:
            check_name("variant", name)
            if name.startswith(_RESERVED_PREFIXES):
                raise ConfigError(f"variant `{name}`: start its name with another word")

    def is_lower_better(self, measure: str) -> bool:
        return measure in ("image_loss", "text_loss", "mmd", *self.minimise)
