"""Write a Ray dataset of tokenized documents as FLOPs-balanced packs.

Each block becomes a part of a table of tokens, which the stage `pack` of recipes then packs. The
driver only receives one line for each part.
"""

import logging
import os
import pickle
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.config import convert
from nextscale.infra.errors import ConfigError, FailedRowsError
from nextscale.infra.failures import NEARLY_ALL, are_too_many
from nextscale.infra.schema import CAPTIONS, REJECTIONS, TOKENS, digest
from nextscale.infra.sql import databases
from nextscale.infra.sql.catalog_file import write_catalog
from nextscale.infra.sql.queries import connect_in_memory, scan
from nextscale.infra.store.part_files import part_file, to_stored_form
from nextscale.infra.store.row_digest import digest_rows
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import leases, records, versions
from nextscale.infra.tables.accounting import Account, charge_to
from nextscale.infra.tables.migrations.formats import read_workspace_format
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.infra.user_errors import explain_errors
from nextscale.packing.cost_model import TRAINED, cost_coefficients
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.ray_data.forms import (
    check_columns,
    errors_of,
    known_schema,
    read_column,
    restore,
    schema_of,
)
from nextscale.pipelines.ray_data.stages import (
    DEFAULT_NAME,
    Settings,
    identify_codes,
    merge_settings,
    open_workspace,
)
from nextscale.pipelines.ray_data.steps import worker_errors
from nextscale.pipelines.recipes.sections import PackOptions
from nextscale.pipelines.sources.source import check_name
from nextscale.pipelines.stages.pack.count_mix import write_mix
from nextscale.pipelines.stages.pack.noise_variants import vocabulary_of
from nextscale.pipelines.stages.pack.spec import PackComponent
from nextscale.pipelines.stages.pack.write_packs import PackTable
from nextscale.pipelines.summary import text_faults
from nextscale.pipelines.summary.mix import mix_warnings
from nextscale.pipelines.summary.text_faults import TextFaults
from nextscale.tokenize_offline.extract_codes import ExtractCodes
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale

if TYPE_CHECKING:
    from ray.data import Dataset

logger = logging.getLogger(__name__)

DEMONSTRATION_NOTE = (
    "note: the codes of the bundled tokenizer are only for demonstrations, because they lose faces "
    'and letters. For training, pass `ExtractCodes(tokenizer="latent")`'
)


MEMORY_LIMIT = "512MB"  # DuckDB spills to the driver's disk while it searches for repeated ids.
_COLUMNS = ("codes_id", *TOKENS.names)


class WrittenPacks(NamedTuple):
    """The result of `write_packs`."""

    path: str  # The folder for `open_packs`, and for the key `packs` of a training recipe.
    num_packs: int
    num_rows: int  # The number of rows that the dataset had.
    left_out: dict[str, int]  # The number of rows that are in no pack, by the reason.
    # The rows without an error, by the origin of their text: `given`, an engine, or `none`.
    texts: dict[str, int]
    failed_checks: dict[str, int]  # The rows with a generated text that has failed, by the check.


@dataclass
class _Counts:
    """What has become of the rows of one block or of several."""

    parts: set[Part] = field(default_factory=set)  # Equal blocks have the same file.
    num_valid: int = 0
    left_out: Counter[str] = field(default_factory=Counter)
    example: str | None = None  # The message of an error.
    texts: Counter[str] = field(default_factory=Counter)
    faults: TextFaults = field(default_factory=Counter)

    def add(self, other: "_Counts") -> None:
        self.parts |= other.parts
        self.num_valid += other.num_valid
        self.left_out += other.left_out
        self.example = self.example or other.example
        self.texts += other.texts
        self.faults += other.faults


def write_packs(
    dataset: "Dataset",
    workspace: str | os.PathLike[str],
    codes: ExtractCodes,
    settings: Settings = None,
    *,
    name: str = DEFAULT_NAME,
    max_failed: float = NEARLY_ALL,
    **keys: Any,
) -> WrittenPacks:
    """Run a dataset, and write its documents as WebDataset shards of FLOPs-balanced packs.

    Rows with an error, with a repeated ``doc_id``, or with too many tokens for a pack are left out.
    Their numbers are returned and logged as a warning, and so are those of the generated texts that
    have failed a check. A second call replaces the packs.

    Args:
        dataset: The result of `extract_codes`.
        workspace: A folder or URL that all nodes can reach, and that no recipe uses.
        codes: The settings that `extract_codes` has received.
        settings: The whole section ``pack`` of a recipe.
        name: The packs are in ``<workspace>/packs/<name>-<level>``.
        max_failed: If a larger fraction of the rows has failed, no packs are written.
        keys: Keys of that section, such as ``drop_captions=0.2``. Only recipes have ``repeats``,
            ``mode`` and ``outdated``.

    Raises:
        ConfigError: An argument is invalid, a column is missing, a stage refuses its first rows,
            or too many rows have failed. Earlier packs then stay as they are.
    """
    options = convert(merge_settings(settings, keys), PackOptions, "pack")
    if options.cost_model == TRAINED:
        raise ConfigError("pack.cost_model is `trained`, which needs a recipe: name a preset")
    check_name("dataset", convert(name, str, "name"))
    if not 0 <= convert(max_failed, float, "max_failed") <= 1:
        raise ConfigError(f"`max_failed` is {max_failed}: use a fraction from 0 to 1")
    codes_id = identify_codes(codes)
    schema = known_schema(dataset)
    if schema is not None:
        check_columns("write_packs", schema_of(pa.Table.from_batches([], schema)), _COLUMNS, TOKENS)

    storage = open_workspace(workspace)
    packs_name = f"{name}-{codes.level}"
    with explain_errors():
        empty_tokens = TableRecord(
            Tables.TOKENS.of(packs_name), "", codes_id, "doc_id", (), codes.metadata
        )
        vocabulary = vocabulary_of(empty_tokens)
        cost = cost_coefficients(options.cost_model, vocabulary, options.checkpointing, None)
        _check_workspace(storage)

        with leases.use_workspace(storage), charge_to(Account("write_packs", name)):
            tokens, counts = _write_tokens(dataset, storage, empty_tokens, codes, max_failed)
            left_out = counts.left_out
            num_rows = tokens.num_rows + left_out.total()
            components = (PackComponent(packs_name, tokens),)
            table = PackTable(
                packs_name,
                components,
                options.packing,
                cost,
                options.slicing,
                tokenizer=codes.tokenizer,
            )
            packs = materialize(storage, table)
            write_mix(storage, table)
            write_catalog(storage)
        versions.remove_expired(storage, [tokens.table, packs.table])

    left_out.update(packs.metadata["rejected"])
    if left_out:
        logger.warning(
            f"write_packs has left out {left_out.total():,} of {num_rows:,} rows: "
            f"{_format_counts(left_out)}"
        )
    for line in text_faults.describe_text_faults(counts.faults, name, "{:,}".format):
        logger.warning(line)
    for line in mix_warnings(storage, packs.table):
        logger.warning(line)
    if codes.tokenizer == Nextscale():
        logger.warning(DEMONSTRATION_NOTE)
    return WrittenPacks(
        storage.path(packs.table),
        packs.num_rows,
        num_rows,
        dict(left_out),
        dict(counts.texts.most_common()),
        text_faults.select_counts(counts.faults, text_faults.FAILED),
    )


def _check_workspace(storage: Storage) -> None:
    """Raise ConfigError if the workspace cannot be written, or belongs to a recipe."""
    leases.check_lease_support(storage)
    storage.check(writable=True)
    read_workspace_format(storage)
    if storage.exists(Tables.SAMPLES):
        # A recipe would replace these tables, and its takedowns would not reach these packs.
        raise ConfigError(f"write_packs: {storage.root} belongs to a recipe: choose another folder")


def _write_tokens(
    dataset: "Dataset", storage: Storage, empty: TableRecord, codes: ExtractCodes, max_failed: float
) -> tuple[TableRecord, _Counts]:
    """Write the valid rows as the table of ``empty``. Return its record, and the counts of rows."""
    started_s = time.time()

    def pack(batch: pa.Table) -> pa.Table:
        return pa.table({"counts": [pickle.dumps(_write_block(storage, empty, batch))]})

    counts = _Counts()
    summaries = dataset.map_batches(pack, batch_format="pyarrow", batch_size=None)
    with worker_errors(summaries):
        for row in summaries.iter_rows():
            counts.add(pickle.loads(row["counts"]))
    _check_failures(counts, max_failed)

    tokens = _drop_repeated_ids(storage, _with_parts(empty, counts.parts))
    if tokens.num_rows < counts.num_valid:
        counts.left_out["repeated_id"] = counts.num_valid - tokens.num_rows
    return records.finish(storage, tokens, {"operators": (codes,)}, (), started_s), counts


def _check_failures(counts: _Counts, max_failed: float) -> None:
    """Raise ConfigError if no row can be packed, or if too many have failed."""
    reasons = f" ({_format_counts(counts.left_out)}, such as: {counts.example})"
    if not counts.parts:
        problem = "write_packs: the dataset has no row without an error"
        raise ConfigError(problem + reasons if counts.left_out else problem)

    is_failure = {reason: reason.partition("/")[2] not in REJECTIONS for reason in counts.left_out}
    num_failed = sum(count for reason, count in counts.left_out.items() if is_failure[reason])
    num_rows = num_failed + counts.num_valid
    if are_too_many(num_failed, num_rows, max_failed):
        raise FailedRowsError(
            f"write_packs: {num_failed:,} of {num_rows:,} rows have failed{reasons}. Remove the "
            "cause. If the data are at fault, pass max_failed=1"
        )


def _write_block(storage: Storage, tokens: TableRecord, batch: pa.Table) -> _Counts:
    """Write the valid rows of a block as a part."""
    check_columns("write_packs", schema_of(batch), _COLUMNS, TOKENS)
    if not storage.exists():  # The driver has created it.
        raise ConfigError(
            f"write_packs: a worker does not see {storage.root}: use a URL such as s3://bucket/"
            "folder, or a shared file system"
        )
    errors = errors_of(batch)
    rows = batch.filter(errors.is_null())
    if set(rows["codes_id"].unique().to_pylist()) - {tokens.row_spec}:
        raise ConfigError(
            "write_packs: rows have been tokenized with other settings: pass the same `codes` as "
            "to `extract_codes`"
        )

    columns = [read_column("write_packs", rows, field.name, field.type) for field in TOKENS]
    valid = pa.table(columns, TOKENS.names)
    failures = errors.drop_null().to_pylist()
    engines = rows["engine"].to_pylist() if "engine" in rows.column_names else ()
    return _Counts(
        parts={_write_part(storage, tokens.table, valid)} if len(rows) else set(),
        num_valid=len(rows),
        left_out=Counter(f"{error['stage']}/{error['type']}" for error in failures),
        example=failures[0]["message"] if failures else None,
        texts=Counter(engine or "none" for engine in engines),
        faults=_count_text_faults(batch),
    )


def _count_text_faults(batch: pa.Table) -> TextFaults:
    """Count the faults of generated texts, if the batch still has the columns of `recaption`."""
    if not set(text_faults.COLUMNS).issubset(batch.column_names):
        return Counter()
    captions = pa.table(
        {name: restore(batch[name], CAPTIONS.field(name).type) for name in text_faults.COLUMNS}
    )
    has_notes = any(captions[name].null_count < len(batch) for name in ("variants", "unchecked"))
    if not has_notes and not len(pc.list_flatten(captions["checks"])):
        return Counter()  # Most blocks need no database.
    with connect_in_memory() as con:
        con.register("captions", captions)
        return text_faults.count_text_faults(con, "captions")


def _write_part(storage: Storage, table: str, rows: pa.Table) -> Part:
    """Write the first row of each id to a file. Retries are safe, as its content names it."""
    first_rows = pc.index_in(rows["doc_id"].unique(), rows["doc_id"].combine_chunks())
    rows = to_stored_form(rows.take(first_rows), TOKENS, "doc_id")
    version = digest_rows(rows)
    origin = f"rows/{version}"
    file = part_file(origin, version)
    storage.write_rows(f"{table}/{file}", rows)
    return Part(file, len(first_rows), 0, origin, version, version)


def _drop_repeated_ids(storage: Storage, tokens: TableRecord) -> TableRecord:
    """Return the table with each ``doc_id`` only in the first part that has it."""
    with databases.borrow(storage, MEMORY_LIMIT) as con:
        repeated = con.execute(f"""
            SELECT part, list(doc_id) FROM (
                SELECT file_index::INTEGER AS part, doc_id FROM {scan(storage, tokens)}
                QUALIFY row_number() OVER (PARTITION BY doc_id ORDER BY part) > 1
            ) GROUP BY part
        """)
        tasks = (
            (storage, tokens.table, tokens.parts[number], ids)
            for number, ids in iter(repeated.fetchone, None)
        )
        replacements = dict(parallel_map(_remove_ids, tasks))
    parts = (replacements.get(part, part) for part in tokens.parts)
    return _with_parts(tokens, filter(None, parts))


def _remove_ids(
    storage: Storage, table: str, part: Part, ids: list[str]
) -> tuple[Part, Part | None]:
    """Return a part, and its copy without these ids, which is None if no row remains."""
    rows = storage.read_table(f"{table}/{part.file}").filter(~pc.field("doc_id").isin(ids))
    return part, _write_part(storage, table, rows) if len(rows) else None


def _with_parts(tokens: TableRecord, parts: Iterable[Part]) -> TableRecord:
    """Return a record with these parts, in an order that does not depend on Ray's scheduling."""
    ordered = tuple(sorted(parts, key=lambda part: part.origin))
    return replace(tokens, parts=ordered, fingerprint=digest(*(part.version for part in ordered)))


def _format_counts(counts: Counter[str]) -> str:
    return ", ".join(f"{count:,} {reason}" for reason, count in counts.most_common())
