"""Convert pairs of similar rows to groups, each with one representative.

Groups are not connected components, because a chain A ~ B ~ C would merge images that differ. The
rows are processed in the order of preference, and a row is a duplicate if it is similar to a
representative. Each duplicate is therefore similar to its representative, and no two
representatives are similar. DuckDB stores these tables on disk:

    members   sample_id, part, key, rank: rows by preference; rows with equal keys are duplicates
    nodes     key, rank, num_rows, is_new: the preferred row of each key (see `known_pairs`)
    links     rank, best: keys whose preferred row is a duplicate, and its representative
    copies    sample_id, part, group: the duplicates
    details   sample_id, part, rank, group, caption, miniature: all rows of groups with duplicates
    sizes     part, sample_id, group_size, group_captions: of these rows
"""

import os
from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from typing import Any

import duckdb
import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal
from nextscale.infra.store.storage import Storage
from nextscale.operators.image.perceptual_hash import local_differences
from nextscale.pipelines.decisions.values import value_sql

BATCH_PAIRS = 1 << 17
BATCH_IMAGES = 1 << 14
MAX_CHAIN = 4  # pairs of similar hashes between images that are compared
MAX_COMPARED = 256  # different images with similar hashes, with which another one is compared
BYTES_PER_THREAD = 1 << 28
MAX_LARGEST = 20  # groups that the table's metadata lists

Integers = NDArray[np.int64]


def open_database(storage: Storage, folder: str, memory_bytes: int) -> duckdb.DuckDBPyConnection:
    """Open a database in ``folder``, which also receives what exceeds ``memory_bytes``."""
    threads = max(1, min(os.cpu_count() or 1, memory_bytes // BYTES_PER_THREAD))
    memory = f"{memory_bytes >> 20}MiB"
    return catalog.connect(storage, memory, threads, False, str(Path(folder) / "groups.duckdb"))


def members_sql(rows: str, key: str, gate: str | None, preferences: Sequence[str]) -> str:
    """Select rows that have a key, have not failed and pass the gate: sample_id, key, p0, ..."""
    values = [f"{value_sql(text)}::DOUBLE AS p{i}" for i, text in enumerate(preferences)]
    return (
        f"SELECT {', '.join(['sample_id', f'{key} AS key', *values])} FROM ({rows}) "
        f"WHERE error IS NULL AND {key} IS NOT NULL AND {value_sql(gate or 'true')}"
    )


def create_members(
    con: duckdb.DuckDBPyConnection, parts: Sequence[str], num_preferences: int, kept: str = ""
) -> None:
    """Create ``members`` and ``nodes`` from the selects (see `members_sql`) of all parts.

    Rows are ranked by p0, then p1, ..., highest first and NULL last. Of equal rows, those that the
    select ``kept`` contains come first, and then the lowest sample_id.
    """
    for number, sql in enumerate(parts):
        verb = "INSERT INTO unranked" if number else "CREATE TEMP TABLE unranked AS"
        con.execute(f"{verb} SELECT {number} AS part, * FROM ({sql})")
    order = [f"p{i} DESC NULLS LAST" for i in range(num_preferences)]
    order += [f"sample_id NOT IN ({kept})"] if kept else []
    con.execute(
        "CREATE TABLE members AS SELECT sample_id, part, key, "
        f"row_number() OVER (ORDER BY {', '.join([*order, 'sample_id'])}) AS rank FROM unranked"
    )
    con.execute("DROP TABLE unranked")
    con.execute(
        "CREATE TABLE nodes AS SELECT key, min(rank) AS rank, count(*) AS num_rows, "
        "true AS is_new FROM members GROUP BY key"
    )
    con.execute("CREATE TABLE links (rank BIGINT, best BIGINT)")


def link(con: duckdb.DuckDBPyConnection) -> None:
    """Fill ``links`` from the table ``pairs`` with the ranks of similar rows, a <= b.

    Pairs may repeat. They are read once, sorted by the less preferred row, so all rows before it
    are decided. Memory: one byte per row.
    """
    [(num_rows,)] = con.execute("SELECT count(*) FROM members").fetchall()
    is_kept = bytearray(b"\1") * (num_rows + 1)
    # The first connection is busy while it returns the pairs.
    with con.cursor() as output:
        output.execute("BEGIN")
        ordered = con.sql("SELECT a, b FROM pairs WHERE a < b ORDER BY b, a")
        for batch in ordered.to_arrow_reader(BATCH_PAIRS):
            better, worse = (batch[name].to_numpy() for name in ("a", "b"))
            ranks, best = _find_duplicates(is_kept, better, worse)
            output.register("batch", pa.table({"rank": ranks, "best": best}))
            output.execute("INSERT INTO links FROM batch")
            output.unregister("batch")
        output.execute("COMMIT")


def link_candidates(con: duckdb.DuckDBPyConnection) -> None:
    """Fill ``links`` with short chains of ``pairs``, which `confirm` divides into groups.

    With `link`, a copy could join another image of the same template, and miss its original.
    """
    con.execute("CREATE TEMP VIEW edges AS SELECT a, b FROM pairs UNION ALL SELECT b, a FROM pairs")
    con.execute("INSERT INTO links SELECT a, least(a, min(b)) FROM edges GROUP BY a")
    for _ in range(MAX_CHAIN - 1):
        con.execute(
            "UPDATE links SET best = lowest FROM (SELECT a, min(best) AS lowest FROM edges "
            "JOIN links ON rank = b GROUP BY a) WHERE rank = a AND lowest < best"
        )


def _find_duplicates(
    is_kept: bytearray, better: Integers, worse: Integers
) -> tuple[Integers, Integers]:
    """Return the ranks of new duplicates and of their representatives, and update ``is_kept``."""
    mask = np.frombuffer(is_kept, np.bool_)
    # Rows before this batch are decided, so their pairs need no loop. They are each row's first.
    is_decided = better < worse[0]
    is_link = is_decided & mask[better] & mask[worse]
    ranks, first = np.unique(worse[is_link], return_index=True)
    mask[ranks] = False
    links = []
    for a, b in zip(better[~is_decided].tolist(), worse[~is_decided].tolist(), strict=True):
        if is_kept[a] and is_kept[b]:
            is_kept[b] = False
            links.append((b, a))
    others = np.array(links, np.int64).reshape(-1, 2)
    best = np.concatenate([better[is_link][first], others[:, 1]])
    return np.concatenate([ranks, others[:, 0]]), best


def create_copies(con: duckdb.DuckDBPyConnection) -> None:
    """Create ``copies`` from the other tables."""
    con.execute(
        "CREATE TABLE copies AS "
        "WITH chosen AS (SELECT key, coalesce(best, nodes.rank) AS best "
        "FROM nodes LEFT JOIN links USING (rank) WHERE num_rows > 1 OR best IS NOT NULL) "
        'SELECT m.sample_id, m.part, r.sample_id AS "group" FROM members AS m '
        "JOIN chosen USING (key) JOIN members AS r ON r.rank = best "
        "WHERE m.rank <> best ORDER BY m.part"
    )


def create_details(con: duckdb.DuckDBPyConnection, parts: Sequence[str]) -> None:
    """Create ``details`` from ``copies`` and selects of sample_id, caption and miniature."""
    con.execute(
        'CREATE TEMP TABLE grouped AS SELECT sample_id, m.part, rank, coalesce("group", sample_id) '
        'AS "group" FROM members AS m LEFT JOIN copies USING (sample_id) '
        'WHERE "group" IS NOT NULL OR sample_id IN (SELECT "group" FROM copies) ORDER BY m.part'
    )
    for number, sql in enumerate(parts):
        verb = "INSERT INTO details" if number else "CREATE TABLE details AS"
        con.execute(
            f"{verb} SELECT g.*, hash(caption) AS caption, miniature::BLOB AS miniature "
            f"FROM (FROM grouped WHERE part = {number}) AS g JOIN ({sql}) USING (sample_id)"
        )


def confirm(con: duckdb.DuckDBPyConnection, max_difference: float) -> None:
    """Divide the groups by the miniatures of their images, and update ``details`` and ``copies``.

    A row is compared with the latest `MAX_COMPARED` representatives, so that costs stay linear.
    """
    con.execute('CREATE TABLE moved (sample_id VARCHAR, "group" VARCHAR)')
    rows = con.sql('SELECT "group", sample_id, miniature FROM details ORDER BY "group", rank')
    current, kept = None, dict[bytes, str]()  # the representatives of a group, by their miniature
    with con.cursor() as output:  # the first connection is busy while it returns the rows
        for batch in rows.to_arrow_reader(BATCH_IMAGES):
            moved = []
            for group, id_, image in zip(*batch.to_pydict().values(), strict=True):
                if group != current:
                    current, kept = group, {}
                if image and (best := _representative(kept, id_, image, max_difference)) != group:
                    moved.append({"sample_id": id_, "group": best})
            if moved:
                output.from_arrow(pa.Table.from_pylist(moved)).insert_into("moved")
    con.execute(
        'UPDATE details SET "group" = moved."group" FROM moved '
        "WHERE details.sample_id = moved.sample_id"
    )
    con.execute(
        'CREATE OR REPLACE TABLE copies AS SELECT sample_id, part, "group" FROM details '
        'WHERE sample_id <> "group" ORDER BY part'
    )


def _representative(kept: dict[bytes, str], id_: str, image: bytes, max_difference: float) -> str:
    """Return the first representative that looks like an image. Without one, add the image."""
    if kept and image not in kept:
        latest = list(islice(reversed(kept), MAX_COMPARED))[::-1]
        similar = np.flatnonzero(local_differences(image, latest) <= max_difference)
        if len(similar):
            return kept[latest[similar[0]]]
    return kept.setdefault(image, id_)


def create_sizes(con: duckdb.DuckDBPyConnection) -> None:
    """Create ``sizes`` from ``details``."""
    con.execute(
        "CREATE TABLE sizes AS SELECT part, sample_id, group_size, group_captions FROM details "
        'JOIN (SELECT "group", count(*) AS group_size, count(DISTINCT caption) AS group_captions '
        'FROM details GROUP BY "group") USING ("group") ORDER BY part'
    )


def group_part(con: duckdb.DuckDBPyConnection, number: int, sql: str) -> pa.Table:
    """Return the rows of a part, selected by ``sql``, with the columns of DUPLICATES."""
    return con.sql(
        'SELECT sample_id, coalesce(c."group", sample_id) AS "group", '
        'c."group" IS NULL AS representative, coalesce(group_size, 1) AS group_size, '
        "coalesce(group_captions, 1) AS group_captions "
        f"FROM ({sql}) LEFT JOIN (FROM copies WHERE part = {number}) AS c USING (sample_id) "
        f"LEFT JOIN (FROM sizes WHERE part = {number}) USING (sample_id)"
    ).to_arrow_table()


def group_metadata(storage: Storage, files: Sequence[str]) -> dict[str, Any]:
    """Return the numbers of ``groups`` and ``copies``, and the ``largest`` groups as [id, rows]."""
    scans = ", ".join(literal(storage.path(file)) for file in files)
    con = catalog.connect(storage, views=False)
    con.execute(
        'CREATE TEMP TABLE sizes AS SELECT "group", count(*) AS copies '
        f'FROM read_parquet([{scans}]) WHERE NOT representative GROUP BY "group"'
    )
    [(groups, copies)] = con.execute(
        "SELECT count(*), coalesce(sum(copies), 0)::BIGINT FROM sizes"
    ).fetchall()
    largest = con.execute(
        f'SELECT "group", copies + 1 FROM sizes ORDER BY copies DESC, "group" LIMIT {MAX_LARGEST}'
    ).fetchall()
    con.close()
    return {"groups": groups, "copies": copies, "largest": [list(group) for group in largest]}
