"""A table that operators compute: where its rows come from, which operators run, and on what."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple, Protocol

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import CHOICES, digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.records import TableRecord
from nextscale.infra.user_errors import require_packages
from nextscale.operators.operator import Operator, name_of
from nextscale.pipelines.engine.pool import Pool, Retry

_OF_PAIRS = ("input_bytes", "input_image", "mask_bytes")
_SEVERAL_IMAGES = ("frames", "page_images", "all_images")
TRANSIENT = ("bytes", "image", "thumbnail", "file", *_SEVERAL_IMAGES, *_OF_PAIRS)


def is_transient(column: str) -> bool:
    """Return whether a column exists only within a phase: files, pixels, features of encoders."""
    return column in TRANSIENT or column.startswith("features:")


class InputPart(NamedTuple):
    """What the rows of a part are computed from."""

    origin: str  # such as ``photos/00003``: rows are reused from a part with the same origin
    versions: tuple[str, ...]  # of the stored parts that `Input.rows` and `Input.load` read

    def fingerprint(self, row_spec: str, row_filter: str | None = None) -> str:
        """Return the fingerprint of the part that a phase computes from this input."""
        return digest(row_spec, row_filter or "", self.origin, *self.versions)


class Input(Protocol):
    """Where a phase's rows come from. It must be picklable, because workers read their own rows."""

    @property
    def columns(self) -> tuple[str, ...]:
        """What `load` returns, for the check before the start."""

    @property
    def is_remote(self) -> bool:
        """Whether loading waits for a network, so that it should run ahead of the operators."""

    def part(self, number: int) -> InputPart:
        """Return the origin of a part, and the versions of what it reads."""

    def rows(self, storage: Storage, part: int) -> pa.Table:
        """Return all rows that the output part must have, in load order, without media.

        The column ``_version`` changes with what a row refers to (see `engine.row_inputs`).
        """

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        """Return these rows, which are from one source, with everything that operators read."""


@dataclass(frozen=True)
class PhaseSpec:
    """What a phase computes. Part k of its input becomes part k of its table."""

    table: str
    key: str  # the column with the unique id
    schema: pa.Schema
    input: Input
    num_parts: int
    operators: tuple[Operator, ...]
    pool: Pool
    inputs: tuple[TableRecord, ...]  # the tables that `input` reads
    spec: Mapping[str, Any] = field(default_factory=dict)  # whatever else a row's values depend on
    row_filter: str | None = None  # a condition that selects rows
    metadata: dict[str, Any] = field(default_factory=dict)  # stored with the table
    # Called with the storage before work starts, but not if the table is up to date.
    prepare: Callable[[Storage, "PhaseSpec", Retry | None], None] | None = None
    # If it is set, the workers may write equal ids. It receives the new and the previous version
    # before the table is saved, and returns the new one with unique ids.
    assign_ids: Callable[[Storage, TableRecord, TableRecord | None], TableRecord] | None = None
    # If it is set, operators find the outdated version of each row in the column `PREVIOUS`.
    reads_previous: bool = False

    @cached_property
    def row_spec(self) -> str:
        return records.row_spec({"operators": self.operators, **self.spec})

    @cached_property
    def fingerprint(self) -> str:
        return digest(self.row_spec, *map(self.part_fingerprint, range(self.num_parts)))

    def part_fingerprint(self, part: int) -> str:
        """Return what determines the rows of a part."""
        return self.input.part(part).fingerprint(self.row_spec, self.row_filter)

    @cached_property
    def read_columns(self) -> frozenset[str]:
        """The columns of the input that determine a row's values, besides its key."""
        # Operators do not declare `CHOICES`, because they also work without it.
        read, written = {"error"} | ({CHOICES} & {*self.input.columns}), {self.key}
        for operator in self.operators:
            read.update(set(operator.reads) - written)
            written.update(operator.writes.names)
        return frozenset(read | (set(self.schema.names) - written))


def check_columns(phase: PhaseSpec) -> None:
    """Check that the columns of all operators and of the table exist. Raises ConfigError."""
    columns = check_reads(f"phase {phase.table}", phase.input.columns, phase.operators)
    for name in phase.schema.names:
        if name not in columns:
            raise ConfigError(
                f"phase {phase.table}: no operator writes the column `{name}`: add its operator"
            )


def check_reads(place: str, columns: Iterable[str], operators: Iterable[Operator]) -> set[str]:
    """Return the columns after the operators have run. Raises ConfigError for a missing column."""
    known = set(columns)
    for operator in operators:
        missing = [name for name in operator.reads if name not in known]
        if missing:
            raise ConfigError(
                f"{place}: operator {name_of(operator)} reads `{missing[0]}`, which no earlier "
                "operator writes: add the operator that writes it before this one. A group reads "
                "either media or the columns of earlier groups"
            )
        known.update(operator.writes.names)
    return known


def check_weights(operators: Iterable[Operator]) -> None:
    """Check that weights and packages of the operators exist. Raises ConfigError."""
    for operator in operators:
        require_packages(*getattr(operator, "packages", ()))
        try:
            records.describe(operator)
        except ValueError as error:
            raise ConfigError(f"operator {name_of(operator)}: {error}") from None
