"""Select the tables of one recipe from those of a workspace."""

import re
from collections.abc import Sequence
from dataclasses import dataclass

from nextscale.infra.tables.names import MIXTURE_PREFIX, VALIDATION_SUFFIX, Tables, parse_table
from nextscale.infra.tables.records import TableRecord


@dataclass(frozen=True)
class Scope:
    """What a recipe stands for: a dataset, or a mixture with its datasets."""

    datasets: Sequence[str]
    sources: Sequence[str]
    mixture: str = ""

    def includes(self, record: TableRecord) -> bool:
        """Return whether a table belongs to the recipe. Those about models always do."""
        kind, name, _ = parse_table(record.table)
        if kind in Tables.named_by("model", "experiment"):
            return True
        if kind in Tables.named_by("source"):
            return name in self.sources

        has_dataset = any(Tables.DECISIONS.of(item) in record.inputs for item in self.datasets)
        if kind in Tables.named_by("level"):
            return has_dataset
        if kind == Tables.PACKS and self.mixture:
            return name.removesuffix(VALIDATION_SUFFIX) == self.mixture
        if kind == Tables.COMPONENT_DECISIONS and self.mixture:
            return name.startswith(f"{self.mixture}-")
        if kind in (Tables.PACKS, Tables.COMPONENT_DECISIONS):
            own_name = rf"{re.escape(self.datasets[0])}(-[0-9]+)?({VALIDATION_SUFFIX})?"
            # A selection is not computed from the decisions.
            is_own = has_dataset or kind == Tables.COMPONENT_DECISIONS
            return is_own and re.fullmatch(own_name, name) is not None
        if kind == Tables.HELD_OUT and self.mixture:
            return name == MIXTURE_PREFIX + self.mixture
        return name in self.datasets
