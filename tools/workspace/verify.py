"""``nextscale packs verify PACKS``: find damaged, missing and wrong packs.

The checks read every shard once and join the plan with the index and with the tokens. A seeded
sample of documents is then compared with the tokens in full.
"""

import itertools
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

import duckdb

from nextscale.infra.draws import Purpose, uniform_sql
from nextscale.infra.errors import ConfigError, PackError
from nextscale.infra.messages import echo
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan, scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.names import TAG_MARK, Tables
from nextscale.infra.tables.tags import name_packs, select_packs
from nextscale.packing.choices import choose_texts
from nextscale.packing.cost import Coefficients
from nextscale.packing.index import split_by_shard
from nextscale.packing.members import (
    decode_documents,
    documents_from_tokens,
    encode_documents,
)
from nextscale.packing.packs import PackMetadata, Packs, open_packs
from nextscale.packing.shards import SHARD_NAME, create_checksum, split_members
from nextscale.packing.slices import Slicing
from nextscale.packing.strategies import Packing
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.session import lazy_session
from nextscale.pipelines.engine.table import build_described, load_existing, load_input, load_run
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.stages.pack.noise_variants import find_differences
from nextscale.pipelines.stages.pack.prefixes import identify_prefix
from nextscale.pipelines.stages.pack.remove_documents import NUM_REMOVED
from nextscale.pipelines.stages.pack.selection import create_repeats_table, scan_documents
from nextscale.pipelines.stages.pack.spec import (
    SELECTION,
    PackComponent,
    PackPhase,
    Prefix,
    UsedDocuments,
)

MAX_ERRORS_SHOWN = 20
SAMPLE_SIZE = 1_000  # This many documents are compared with their tokens in full.
COMPARE_WITH_INDEX = """
    WITH planned AS (
        SELECT
            pack,
            {'documents': count(*), 'tokens': sum(num_tokens)::BIGINT,
                'loss': sum(num_loss)::BIGINT, 'pairs': sum(num_pairs)::BIGINT} AS counts
        FROM plan
        WHERE pack IS NOT NULL
        GROUP BY pack
    ),
    indexed AS (
        SELECT
            pack,
            {'documents': num_documents::BIGINT, 'tokens': num_tokens,
                'loss': num_loss, 'pairs': num_pairs} AS counts
        FROM packs
    )
    SELECT format(
        'pack {}: the plan has {}, the index has {}',
        pack,
        coalesce(planned.counts::VARCHAR, 'no documents'),
        coalesce(indexed.counts::VARCHAR, 'no such pack')
    )
    FROM planned
    FULL JOIN indexed USING (pack)
    WHERE planned.counts IS DISTINCT FROM indexed.counts
        -- `forget` may have removed all documents of a pack
        AND (planned.counts IS NOT NULL OR indexed.counts.documents > 0)
    ORDER BY pack
"""

# A token quota may leave out documents. With a quota, only surplus repeats are therefore errors.
COMPARE_WITH_TOKENS = """
    WITH planned AS (
        SELECT component, part, token_row, doc_id, count(*) FILTER (piece = 0) AS repeats
        FROM plan
        WHERE pack IS NOT NULL OR reason IS NOT NULL
        GROUP BY ALL
    )
    SELECT if(
        documents.repeats IS NULL,
        format('document {}: in the plan, but missing or failed in the tokens', doc_id),
        format(
            'document {}: the plan has {} repeats, expected {}',
            doc_id, coalesce(planned.repeats, 0), documents.repeats
        )
    )
    FROM planned
    FULL JOIN documents USING (component, part, token_row, doc_id)
    WHERE documents.repeats IS NULL
        OR planned.repeats > documents.repeats
        OR (NOT $has_quota AND coalesce(planned.repeats, 0) < documents.repeats)
    ORDER BY doc_id
"""

FIND_UNPACKED = """
    WITH planned AS (
        SELECT doc_id, count(*) FILTER (piece = 0) AS repeats FROM plan GROUP BY doc_id
    )
    SELECT if(
        planned.repeats IS NULL,
        format('document {}: it is not in any pack', doc_id),
        format(
            'document {}: the plan has {} repeats, expected {}',
            doc_id, planned.repeats, documents.repeats
        )
    )
    FROM documents
    LEFT JOIN planned USING (doc_id)
    WHERE coalesce(planned.repeats, 0) < documents.repeats AND NOT $has_quota
    ORDER BY doc_id
"""


def locate_packs(name: str, workspace: str) -> tuple[str, str]:
    """Return the name of packs and their workspace. ``name`` may be the path of their table."""
    root, separator, table = name.rstrip("/").rpartition(f"/{Tables.PACKS}/")
    return (table, root or "/") if separator else (name, workspace)


def verify_packs(
    name: str, workspace: str, ray_address: str | None = None, num_cpus: int | None = None
) -> int:
    """Print the errors of ``packs/<name>`` and return the exit status: 1 if there are any, else 0.

    Args:
        name: The name of the packs, with or without ``packs/``. It may end with a tag.
        workspace: The workspace's folder or S3 prefix.
        ray_address: The address of a Ray cluster to run on. By default, this machine is used.
        num_cpus: The number of CPUs to use on this machine.

    Raises:
        ConfigError: The packs do not exist, or their inputs have changed since they were written.
    """
    storage, table = select_packs(Storage(workspace), name)
    phase = load_phase(storage, table)
    title = name_packs(storage, table)
    checked: Counter[str] = Counter()
    with lazy_session(ray_address, num_cpus):
        errors = find_errors(storage, phase, checked)
        shown = list(itertools.islice(errors, MAX_ERRORS_SHOWN))
        num_hidden = sum(1 for _ in errors)

    if not shown:
        shards = "1 shard" if checked["shards"] == 1 else f"{checked['shards']:,} shards"
        echo(f"{title}: no errors found")
        echo(f"  the checksums of {checked['packs']:,} packs in {shards} match the index")
        echo("  the pack order matches the index and the tokens")
        if checked["documents"]:
            echo(f"  {checked['documents']:,} packed documents are equal to their tokens")
        else:
            echo("  the packs were updated in place, so their documents were not compared")
        return 0

    echo(f"{title}: {len(shown) + num_hidden:,} errors")
    for error in shown:
        echo(f"  {error}")
    if num_hidden:
        echo(f"  … and {num_hidden:,} more")
    return 1


def load_phase(storage: Storage, name: str) -> PackPhase:
    """Rebuild the phase that wrote ``packs/<name>`` from the record of its run.

    Raises ConfigError if the packs, the record or an input is missing, or if an input has changed.
    """
    table = Tables.PACKS.of(Tables.PACKS.name_in(name))
    record, run = load_run(storage, table)
    config = run["config"]

    def load_tables(names: Sequence[str]) -> tuple[records.TableRecord, ...]:
        # A tag may have several versions of a table. Otherwise, only the latest one is up to date.
        if storage.as_of:
            return tuple(load_input(storage, record, name) for name in names)
        return tuple(load_existing(storage, name) for name in names)

    components = []
    for component in config["components"]:
        tokens, *variants = load_tables(component.pop("tables"))
        selection = component.pop(SELECTION, ())
        settings = component | {
            "tasks": tuple(component["tasks"]),
            "decisions": load_tables(component["decisions"]),
            "held_out": load_tables(component.get("held_out", ())),
            "where": load_tables(component.get("where", selection)),
            "is_complete": bool(selection),
        }
        if "duplicates" in component:
            settings["duplicates"] = load_tables(component["duplicates"])
        if "prefix" in component:
            settings["prefix"] = Prefix(*component["prefix"])
        loaded = PackComponent(tokens=tokens, noise_variants=tuple(variants), **settings)
        components.append(identify_prefix(storage, loaded))

    phase = PackPhase(
        Tables.PACKS.name_in(table),
        tuple(components),
        build_described(Packing, config["packing"]),
        build_described(Coefficients, config["coefficients"]),
        build_described(Slicing, config["slicing"]),
        config["num_tokens"],
        tuple(UsedDocuments(*used) for used in config["exclude"]),
    )
    # Packs from which documents were purged, as by a takedown, need not match their inputs.
    # Only such a removal changes the inputs of a tag.
    if record.metadata.get("purged") or storage.as_of:
        return phase
    for used in phase.exclude:
        is_table = used.until_step is None and TAG_MARK not in used.name
        earlier = records.load_record(storage, used.name) if is_table else None
        if earlier is not None and earlier.version != used.version:
            raise ConfigError(
                f"{table} is out of date: it excludes {used.name}, which has changed. Run "
                "`nextscale pack`"
            )
    if phase.fingerprint != record.fingerprint:
        inputs = ", ".join(sorted({record.table for record in phase.inputs}))
        raise ConfigError(
            f"{table} is out of date: at least one of its inputs has changed ({inputs}). Run "
            "`nextscale pack`"
        )
    return phase


def find_errors(storage: Storage, phase: PackPhase, checked: Counter[str]) -> Iterator[str]:
    """Yield a message for each error in the packs of ``phase``.

    Adds the numbers of shards, packs and documents to ``checked``. Documents are compared only if
    all other checks pass, because damaged packs cannot be decoded.
    """
    try:
        packs = open_packs(storage.path(name_packs(storage, phase.table)))
    except PackError as error:
        yield str(error)
        return

    is_intact = True
    for message in itertools.chain(
        check_tokenizer(storage, packs.metadata, phase), check_shards(packs, checked)
    ):
        is_intact = False
        yield message

    try:
        with databases.borrow(storage) as con:
            has_mixed_versions = create_views(con, storage, phase)
            # No run returns the documents that a blocklist or a hold has taken from a tag.
            record = load_existing(storage, phase.table)
            may_lack = bool(storage.as_of and record.metadata.get(NUM_REMOVED))
            messages = compare_plan(con, phase, is_appended=has_mixed_versions, may_lack=may_lack)
            for message in messages:
                is_intact = False
                yield message
            # Packs from several versions of the inputs need not match the current tokens.
            can_compare = is_intact and not has_mixed_versions
            sample = sample_plan(con, SAMPLE_SIZE, phase.packing.seed) if can_compare else []
    except duckdb.Error as error:  # DuckDB 2.0.1 raises this base class for a damaged footer.
        reason = " ".join(str(error).split())
        yield f"{phase.table}: cannot read the pack order or the tokens: {reason}"
        return

    checked["documents"] += len(sample)
    num_codes = packs.metadata.num_codes
    groups = _group_by_file(phase, sample)
    arguments = ((storage, packs.storage, num_codes, file, rows) for file, rows in groups)
    for errors in parallel_map(compare_documents, arguments):
        yield from errors


def check_tokenizer(storage: Storage, metadata: PackMetadata, phase: PackPhase) -> Iterator[str]:
    """Yield an error if a token table's tokenizer or vocabulary differs from the packs'."""
    for component in phase.components:
        for table in component.tables:
            for name in find_differences(storage, table, vars(metadata)):
                yield (
                    f"{phase.table} has {name} {getattr(metadata, name)}, but {table.table} has "
                    f"{table.metadata[name]}"
                )


def check_shards(packs: Packs, checked: Counter[str]) -> Iterator[str]:
    """Verify all shards in parallel, yield their errors, and add their counts to ``checked``."""
    num_shards = len(packs.shards)
    checked.update(shards=num_shards, packs=packs.num_packs)
    progress = Progress("verify", num_shards, "shards")
    shards = itertools.chain.from_iterable(map(split_by_shard, packs.read_index()))
    arguments = ((packs.storage, index[0]["shard"], index) for index in shards)
    for errors in parallel_map(check_shard, arguments):
        yield from errors
        progress.add(1)
    progress.close()


def check_shard(storage: Storage, shard: str, index: Sequence[dict[str, Any]]) -> list[str]:
    """Return an error for each pack in a shard that is truncated or has a wrong checksum.

    ``index`` contains the shard's rows of the pack index. A missing shard gives a single error.
    """
    if not SHARD_NAME.fullmatch(shard) or not storage.exists(shard):
        return [f"shard {shard}: missing"]
    data = storage.read(shard)
    errors = []
    for row in index:
        pack = data[row["offset"] : row["offset"] + row["length"]]
        if len(pack) < row["length"]:
            errors.append(f"shard {shard}, pack {row['pack']}: truncated")
        elif create_checksum(pack) != row["checksum"]:
            errors.append(f"shard {shard}, pack {row['pack']}: the checksum differs from the index")
    return errors


def compare_documents(
    storage: Storage, folder: Storage, num_codes: int, tokens: str, rows: Sequence[dict[str, Any]]
) -> list[str]:
    """Compare packed documents with the tokens that they came from, and return the differences.

    Args:
        storage: The workspace.
        folder: The folder with the shards of the packs.
        num_codes: The size of the tokenizer's codebook, which no code may exceed.
        tokens: The path of the Parquet file with the documents' tokens.
        rows: The documents' rows of the packing plan, with the byte ranges of their packs.
    """
    errors = []
    try:
        # All pieces of a long text have the same row, which is only read once.
        uses = sorted({(row["token_row"], row["repeat"]) for row in rows})
        token_rows = storage.read_rows(tokens, [token_row for token_row, _ in uses])
        repeats = [repeat for _, repeat in uses]
        documents = documents_from_tokens(choose_texts(token_rows, repeats), repeats)
        document_by_use = dict(zip(uses, documents, strict=True))
        for row in rows:
            document = document_by_use[row["token_row"], row["repeat"]]
            data = folder.read(row["shard"], row["offset"], row["length"])
            packed = decode_documents(split_members(data, row["pack"]))[row["position"]]
            selected = document.slice(
                row["first_segment"], row["num_segments"], row["without_text"]
            )
            actual = encode_documents([packed], num_codes)
            expected = encode_documents([selected], num_codes)
            different = [name for name in expected if actual[name] != expected[name]]
            if different:
                errors.append(
                    f"pack {row['pack']}, document {row['doc_id']}: {', '.join(different)} "
                    f"differs from row {row['token_row']} of {tokens}"
                )
    except (OSError, ValueError, IndexError) as error:
        errors.append(f"cannot compare documents with {tokens}: {error}")
    return errors


def _group_by_file(
    phase: PackPhase, rows: list[dict[str, Any]]
) -> Iterator[tuple[str, list[dict[str, Any]]]]:
    """Group rows of the packing plan by the file that contains their tokens."""

    def tokens_file(row: dict[str, Any]) -> str:
        # The repeats of a document use the noise variants in turn.
        tables = phase.components[row["component"]].tables
        return tables[row["repeat"] % len(tables)].path(row["part"])

    for file, group in itertools.groupby(sorted(rows, key=tokens_file), key=tokens_file):
        yield file, list(group)


def create_views(con: duckdb.DuckDBPyConnection, storage: Storage, phase: PackPhase) -> bool:
    """Create the SQL views ``plan``, ``packs`` (the index) and ``documents`` (what is expected).

    Returns whether the packs were written from several versions of the tokens or the decisions.
    """
    record = records.load_record(storage, phase.table)
    assert record is not None
    con.execute(f"CREATE VIEW plan AS FROM {scan_files(storage, record.metadata['plan'])}")
    con.execute(f"CREATE VIEW packs AS FROM {scan(storage, record)}")
    selects = [
        _documents(con, storage, number, component)
        for number, component in enumerate(phase.components)
    ]
    con.execute(f"CREATE VIEW documents AS {' UNION ALL '.join(selects)}")

    planned_token_versions = [component["versions"] for component in record.metadata["components"]]
    token_versions = []
    for component in phase.components:
        token_versions.append([table.version for table in component.tables])
    # New decisions make packed documents outdated. A later run either purges them from the packs
    # (`num_purges`), or keeps them there (`num_outdated`).
    has_purged_outdated = record.metadata.get("purged") and record.metadata.get("num_purges")
    has_other_decisions = bool(has_purged_outdated or record.metadata.get("num_outdated"))
    has_appended_packs = len(record.parts) > 1
    return has_appended_packs or planned_token_versions != token_versions or has_other_decisions


def compare_plan(
    con: duckdb.DuckDBPyConnection, phase: PackPhase, *, is_appended: bool, may_lack: bool = False
) -> Iterator[str]:
    """Yield an error wherever the packing plan disagrees with the pack index or the tokens.

    ``is_appended`` means that the packs were written from several versions of the tokens. They may
    then contain documents that no longer exist, so only missing repeats are errors. With
    ``may_lack``, these are allowed too.
    """
    # A mixture, a token budget or `exclude` may leave out repeats, so missing ones are allowed.
    has_quota = len(phase.components) > 1 or phase.num_tokens is not None or bool(phase.exclude)
    compare_with_tokens = FIND_UNPACKED if is_appended else COMPARE_WITH_TOKENS
    for query, parameters in (
        (COMPARE_WITH_INDEX, {}),
        (compare_with_tokens, {"has_quota": has_quota or may_lack}),
    ):
        result = con.execute(query, parameters)
        for (message,) in iter(result.fetchone, None):
            yield message


def sample_plan(con: duckdb.DuckDBPyConnection, size: int, seed: int) -> list[dict[str, Any]]:
    """Draw ``size`` random rows of the packing plan, each with the byte range of its pack."""
    rows = con.sql(f"""
        SELECT plan.*, packs.shard, packs."offset", packs.length
        FROM plan
        JOIN packs ON packs.pack = plan.pack
        ORDER BY {uniform_sql(Purpose.VERIFICATION, "doc_id", seed)}, repeat, piece
        LIMIT {size}
    """)
    return rows.to_arrow_table().to_pylist()


def _documents(
    con: duckdb.DuckDBPyConnection, storage: Storage, number: int, component: PackComponent
) -> str:
    """Return SQL for the documents of a mixture's component, with their repeats over all epochs."""
    # This creates the table `repeats_<number>`. A document that it does not list is used once.
    create_repeats_table(con, storage, component, number)
    return f"""
        SELECT
            {number} AS component, part, token_row, doc_id,
            coalesce(repeats, 1) * {component.repeats * component.max_epochs} AS repeats
        FROM ({scan_documents(storage, component, "doc_id")})
        LEFT JOIN repeats_{number} USING (part, token_row)
    """
