"""The description of a phase: its input rows, its operators and its worker pool.

Fingerprints decide what is recomputed. `PhaseSpec.row_spec` covers the operators and their
parameters. A part's fingerprint adds the row filter and the versions of the parts that it reads.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, ClassVar, NamedTuple, Protocol

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import OPTIONAL_INPUTS, PREVIOUS, digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.records import ALL_ROWS, RowFilter, TableRecord
from nextscale.infra.user_errors import require_packages
from nextscale.operators.operator import Operator, name_of
from nextscale.pipelines.engine.pool import Pool, Retry, UnreadVideos
from nextscale.pipelines.engine.sizing import SizedPool, size_pool


class InputPart(NamedTuple):
    """What the rows of a part are computed from."""

    # The name of the source part, such as ``photos/00003``. Rows are reused from a previous part
    # with the same origin.
    origin: str
    versions: tuple[str, ...]  # The content digests of the stored parts that the `Input` reads.

    def fingerprint(self, row_spec: str, row_filter: RowFilter = ALL_ROWS) -> str:
        """Return the fingerprint of the part that a phase computes from this input."""
        return records.part_fingerprint(row_spec, row_filter, self.origin, self.versions)


class Input(Protocol):
    """Where a phase's rows come from. It must be picklable, because workers read their own rows."""

    @property
    def columns(self) -> tuple[str, ...]:
        """The names of the columns that `load` returns, which are checked before work starts."""

    @property
    def is_remote(self) -> bool:
        """Whether loading waits for a network, so that it should run ahead of the operators."""

    def part(self, number: int) -> InputPart:
        """Return the origin of a part, and the versions of what it reads."""

    def rows(self, storage: Storage, part: int) -> pa.Table:
        """Return all rows that the output part must have, in load order, without media.

        The column ``_version`` changes when the file or value that a row refers to changes (see
        `engine.row_inputs`).
        """

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        """Return these rows, which are from one source, with everything that operators read."""


@dataclass(frozen=True)
class Follower:
    """A later phase that loads the same media, and has the earlier phase among its inputs."""

    phase: "PhaseSpec"
    # Returns a mask of the rows that it needs, for a batch after the earlier phase's first stage.
    gate: Callable[[pa.Table], pa.ChunkedArray] | None = None


@dataclass(frozen=True)
class PhaseSpec:
    """What a phase computes. Part k of its input becomes part k of its table."""

    table: str  # The table's path in the workspace.
    key: str  # The name of the column with the unique id.
    schema: pa.Schema
    input: Input
    num_parts: int
    operators: tuple[Operator, ...]
    pool: Pool
    inputs: tuple[TableRecord, ...]  # The tables that `input` reads.
    spec: Mapping[str, Any] = field(default_factory=dict)  # Other settings that affect the values.
    row_filter: RowFilter = ALL_ROWS  # Describes the rows that `input` selects.
    metadata: dict[str, Any] = field(default_factory=dict)  # This is stored in the table's record.
    # A hook that runs in the driver before work starts, unless the table is up to date.
    prepare: Callable[[Storage, "PhaseSpec", Retry | None], None] | None = None
    # A hook that allows workers to write duplicate ids. It receives the new and the previous record
    # before the table is saved, and returns a record whose ids are unique.
    assign_ids: Callable[[Storage, TableRecord, TableRecord | None], TableRecord] | None = None
    # Later phases whose rows may be computed from the same decoded media (see `one_pass`).
    followers: tuple[Follower, ...] = ()
    # The same phase for later sources, whose units may use the same GPU workers (see `one_pass`).
    other_sources: tuple["PhaseSpec", ...] = ()
    max_failed: float = 1.0  # A larger fraction of failed rows stops it (see `failed_rows`).

    # The failed rows that every run computes again (see `HAS_PENDING`).
    pending: ClassVar[Retry | None] = None

    @property
    def reads_previous(self) -> bool:
        """Whether its input asks for the outdated version of each row, as the column `PREVIOUS`."""
        return PREVIOUS in self.input.columns

    @property
    def streams_videos(self) -> bool:
        """Whether its input only locates the media, which its first operator then opens."""
        return "file" in self.input.columns

    @property
    def unread(self) -> Retry:
        """Selects the rows whose files could not be read. Each run reads them again."""
        return UnreadVideos(type="unread") if self.streams_videos else Retry(stage="load")

    @property
    def lists_files(self) -> bool:
        """Whether the rows of its input are files, each of which may have many samples."""
        return "num_files" in self.metadata

    @property
    def all_operators(self) -> tuple[Operator, ...]:
        """The operators that its workers run. Followers share the first one, the decoder."""
        operators = self.operators
        for follower in self.followers:
            operators += follower.phase.operators[1:]
        return operators

    @cached_property
    def row_spec(self) -> str:
        """A digest of the operators and parameters. If it changes, all rows are recomputed."""
        return records.row_spec({"operators": self.operators, **self.spec})

    @cached_property
    def fingerprint(self) -> str:
        """A digest of the operators and all inputs. The table is outdated if it changes."""
        return digest(self.row_spec, *map(self.part_fingerprint, range(self.num_parts)))

    @property
    def costs_prefix(self) -> str:
        """The prefix of the files in ``_units`` whose costs the next finished run includes."""
        return f"costs-{self.row_spec[:12]}-"

    @property
    def account(self) -> str:
        """The path in the workspace with which the files of `costs_prefix` start."""
        return f"{self.table}/_units/{self.costs_prefix}"

    def part_fingerprint(self, part: int) -> str:
        """Return a digest of a part's operators and inputs. The part is outdated if it changes."""
        return self.input.part(part).fingerprint(self.row_spec, self.row_filter)

    def size_pool(self, *, is_needed: bool) -> SizedPool:
        """Size the pool for the session as it is now, which changes while the phase runs."""
        return size_pool(f"phase {self.table}", self.pool, self.all_operators, is_needed=is_needed)

    def needs_network(self, parts: list[int], map_parts: Callable[..., dict[int, Any]]) -> bool:
        """Return whether computing these parts may run a network. If not, no GPU is reserved.

        ``map_parts`` calls a function with the job and each of some numbers of parts, in tasks.
        """
        return bool(parts)

    def shares_rows_with(self, record: TableRecord) -> bool:
        """Return whether a version with other parameters has rows that these do not touch."""
        return False

    def find_shared_rows(self, storage: Storage, record: TableRecord, path: str) -> pa.Array:
        """Return the mask of such rows in a part of a version for which `shares_rows_with`."""
        raise NotImplementedError

    def list_image_keys(
        self, storage: Storage, part: int, rows: pa.Table, reused: Mapping[str, pa.Table]
    ) -> pa.Array | None:
        """Return the `IMAGE_KEYS` for all rows of a part, if the table stores them.

        ``reused`` has the key and the number (``row``) of the rows from each earlier part's path.
        """
        return None

    def count_results(self, rows: pa.Table) -> None:
        """Add the finished rows of a batch to the worker's amounts (`accounting.USED`)."""

    @cached_property
    def read_columns(self) -> frozenset[str]:
        """The columns of the input that determine a row's values, besides its key."""
        read = {"error"}
        # Operators do not declare these columns, because they also work without them.
        read.update(set(OPTIONAL_INPUTS).intersection(self.input.columns))

        written = {self.key}
        for operator in self.operators:
            read.update(set(operator.reads) - written)
            written.update(operator.writes.names)
        passed_through = set(self.schema.names) - written
        return frozenset(read | passed_through)


def check_columns(phase: PhaseSpec) -> None:
    """Check that the columns of all operators and of the table exist. Raises ConfigError."""
    available_columns = check_reads(f"phase {phase.table}", phase.input.columns, phase.operators)
    for name in phase.schema.names:
        if name not in available_columns:
            raise ConfigError(
                f"phase {phase.table}: no operator writes the column `{name}`: add its operator"
            )


def check_reads(place: str, columns: Iterable[str], operators: Iterable[Operator]) -> set[str]:
    """Check that each operator finds the columns that it reads, and return all resulting columns.

    ``columns`` are available before the first operator. A missing column raises a ConfigError whose
    message starts with ``place``.
    """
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
        require_packages(*operator.packages)
        try:
            records.describe(operator)  # This hashes the weights, so it fails without them.
        except ValueError as error:
            # Callers tell some errors apart, such as that of an unreachable hub.
            error_type = type(error) if isinstance(error, ConfigError) else ConfigError
            raise error_type(f"operator {name_of(operator)}: {error}") from None
