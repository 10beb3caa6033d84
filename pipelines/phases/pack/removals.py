"""Count the documents of each component of a mixture by the step that has removed them."""

from collections.abc import Iterator, Mapping

from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import scan, scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.phases.pack.spec import PackComponent

PACKED = "packed"


def count_removals(
    storage: Storage, component: PackComponent, number: int, packs: TableRecord
) -> dict[str, int]:
    """Return the number of a component's documents by their first step of removal, and `PACKED`.

    ``number`` is the index of the component in ``packs``. A document with several repeats or pieces
    counts once, and is packed if one of them is. The steps are in their order, without empty ones.
    """
    tokens = scan(storage, component.tokens)

    def has_sample(record: TableRecord, condition: str) -> str:
        samples = f"SELECT doc_id, unnest(sample_ids) AS sample_id FROM {tokens}"
        matching = f"FROM {scan(storage, record)} WHERE {condition}"
        return f"doc_id IN (SELECT doc_id FROM ({samples}) JOIN ({matching}) USING (sample_id))"

    # Conditions with the SQL for the name of their step.
    steps = [
        ("error IS NOT NULL", "error.type"),
        (f"NOT ({component.row_filter})", "'tasks'"),
        *((has_sample(record, "repeats = 0"), "'rules'") for record in component.decisions),
        *((has_sample(record, "repeats = 0"), "'where'") for record in component.where),
        *((has_sample(r, "role = 'related'"), "'related to held out'") for r in component.held_out),
        *((has_sample(record, "true"), "'held out'") for record in component.held_out),
        ("NOT is_packed", "reason"),
        ("is_packed IS NULL", "'beyond its share'"),
        ("true", f"'{PACKED}'"),
    ]
    cases = " ".join(
        f"WHEN {condition} THEN {{'place': {place}, 'name': {name}}}"
        for place, (condition, name) in enumerate(steps)
    )
    with catalog.connect(storage, *catalog.machine_limits(), views=False) as con:
        rows = con.sql(f"""
            SELECT CASE {cases} END AS step, count(*)
            FROM {tokens} AS tokens LEFT JOIN (
                SELECT doc_id, bool_or(pack IS NOT NULL) AS is_packed, min(reason) AS reason
                FROM {scan_files(storage, packs.metadata["plan"])}
                WHERE component = {number} GROUP BY doc_id
            ) USING (doc_id)
            GROUP BY step ORDER BY step
        """).fetchall()
    return {step["name"]: count for step, count in rows}


def format_removals(
    components: tuple[PackComponent, ...], removals: Mapping[str, Mapping[str, int]]
) -> Iterator[str]:
    """Yield the lines with the numbers of samples, of documents, and of removed documents."""
    for component in components:
        counts, start = removals[component.name], ""
        if component.decisions:
            start = f"{component.decisions[0].num_rows:,} samples, after the recipe's rules "
        removed = "".join(f" - {n:,} {step}" for step, n in counts.items() if step != PACKED)
        yield (
            f"{component.name}: {start}{component.tokens.num_rows:,} documents{removed} = "
            f"{counts.get(PACKED, 0):,} packed"
        )
