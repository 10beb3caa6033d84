"""The file of ``nextscale model serve-rewards``: operators that rate generated images."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.edits.pair_probe import PairProbe
from nextscale.operators.encoders import with_encoders
from nextscale.operators.image.probe import Probe
from nextscale.operators.operator import NamedOperator, Operator, apply, check_declaration, name_of

_COLUMNS = ("bytes", "caption", "text", "error")  # The prompt is both the caption and the text.
_PAIR_COLUMNS = ("input_bytes", "mask_bytes", "metadata", *PairProbe().writes.names)


@dataclass(frozen=True, kw_only=True)
class RewardOperators:
    """The operators of a reward server."""

    # The operators that rate images, in order. Every numeric column that they write is a reward.
    operators: tuple[NamedOperator, ...]

    def __post_init__(self) -> None:
        available = {*_COLUMNS, *_PAIR_COLUMNS}
        for operator in with_encoders(self.operators):
            check_declaration(operator)
            missing = set(operator.reads) - available
            if missing:
                raise ConfigError(
                    f"{name_of(operator)} reads {', '.join(sorted(missing))}: add the operator "
                    "that writes it before this one"
                )
            available.update(operator.writes.names)
        if not self.names:
            raise ConfigError("the operators do not write any numbers: add one that does")

    @property
    def names(self) -> list[str]:
        """The names of the rewards."""
        return _number_columns(self.operators)

    @property
    def without_inputs(self) -> list[Operator]:
        """The operators that can rate an image without input images."""
        available = {*_COLUMNS, *Probe().writes.names}
        operators = []
        for operator in with_encoders(self.operators):
            if available.issuperset(operator.reads):
                available.update(operator.writes.names)
                if operator in self.operators:  # This skips the encoders that were inserted.
                    operators.append(operator)
        return operators

    def rate(
        self, images: list[bytes], prompts: list[str], inputs: Sequence[list[bytes]] = ()
    ) -> dict[str, list[float | None]]:
        """Run the operators on generated images, and return their rewards.

        Args:
            images: The encoded image files.
            prompts: The prompt of each image.
            inputs: For edits, at least one encoded input image per image. Otherwise, it is empty.

        Returns:
            One value per image for each reward's name, or None where an operator has failed.
        """
        # Without input images, the operators that need them are skipped.
        operators = self.operators if inputs else self.without_inputs
        batch = pa.table(
            {
                "bytes": pa.array(images, pa.large_binary()),
                "caption": pa.array(prompts, pa.string()),
                "text": pa.array(prompts, pa.string()),
                "error": pa.nulls(len(images), ERROR_TYPE),
            }
        )
        if inputs:
            batch = batch.append_column(
                "input_bytes", pa.array(inputs, pa.list_(pa.large_binary()))
            )
            batch = batch.append_column("mask_bytes", pa.nulls(len(images), pa.large_binary()))
            batch = batch.append_column("metadata", pa.nulls(len(images), pa.string()))

        probe: Operator = PairProbe() if inputs else Probe()
        for operator in (probe, *with_encoders(operators)):
            batch = apply(operator, batch)
        return {name: batch[name].to_pylist() for name in _number_columns(operators)}


def _number_columns(operators: Iterable[Operator]) -> list[str]:
    """Return the names of the numeric columns that the operators write."""
    names = []
    for operator in operators:
        for column in operator.writes:
            if pa.types.is_floating(column.type) or pa.types.is_integer(column.type):
                names.append(column.name)
    return names
