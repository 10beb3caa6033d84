"""The file of ``nextscale model serve-rewards``: operators that rate generated images."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.probe import Probe
from nextscale.operators.operator import (
    NamedOperator,
    Operator,
    apply,
    check_declaration,
    name_of,
    with_encoders,
)
from nextscale.operators.pairs.pair_probe import PairProbe

_COLUMNS = ("bytes", "caption", "text", "error")  # the prompt is both the caption and the text
_PAIR_COLUMNS = ("input_bytes", "mask_bytes", *PairProbe().writes.names)


@dataclass(frozen=True, kw_only=True)
class RewardOperators:
    """The operators of a server, which run in this order."""

    operators: tuple[NamedOperator, ...]

    def __post_init__(self) -> None:
        available = {*_COLUMNS, *_PAIR_COLUMNS}
        for operator in with_encoders(self.operators):
            check_declaration(operator)
            if missing := set(operator.reads) - available:
                raise ConfigError(
                    f"{name_of(operator)} reads {', '.join(sorted(missing))}: add the operator "
                    "that writes it before this one"
                )
            available |= {*operator.writes.names}
        if not self.names:
            raise ConfigError("the operators do not write any numbers: add one that does")

    @property
    def names(self) -> list[str]:
        """The names of the rewards."""
        return _number_columns(self.operators)

    @property
    def without_inputs(self) -> list[Operator]:
        """The operators that can rate an image without input images."""
        available, operators = {*_COLUMNS, *Probe.writes.names}, []
        for operator in with_encoders(self.operators):
            if available.issuperset(operator.reads):
                available |= {*operator.writes.names}
                operators += [operator] if operator in self.operators else []
        return operators

    def rate(
        self, images: list[bytes], prompts: list[str], inputs: Sequence[list[bytes]] = ()
    ) -> dict[str, list[float | None]]:
        """Return the rewards of encoded images; null for images that an operator cannot rate.

        ``inputs`` is empty, or contains at least one input image for each image.
        """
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
        probe: Operator = PairProbe() if inputs else Probe()
        for operator in (probe, *with_encoders(operators)):
            batch = apply(operator, batch)
        return {name: batch[name].to_pylist() for name in _number_columns(operators)}


def _number_columns(operators: Iterable[Operator]) -> list[str]:
    fields = [field for operator in operators for field in operator.writes]
    return [f.name for f in fields if pa.types.is_floating(f.type) or pa.types.is_integer(f.type)]
