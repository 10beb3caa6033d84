"""What the operators for decontamination compare samples with."""

from dataclasses import dataclass
from functools import cached_property

import pyarrow as pa

from nextscale.infra.errors import ConfigError


@dataclass(frozen=True)
class References:
    """The rows of some benchmarks. Recipes provide a subclass (see `sources.benchmarks`)."""

    @cached_property
    def identity(self) -> str:
        """A hash that changes with the benchmarks' files."""
        return ""

    def read(self) -> pa.Table:
        """Return a row with a ``name`` for each reference. Raises ConfigError."""
        raise ConfigError("references are read by `nextscale curate`: use a recipe")
