"""Explain how many documents each component of a mixture loses, and at which step."""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial

from nextscale.infra.schema import UNCERTAIN_COPY
from nextscale.infra.sql import catalog, databases
from nextscale.infra.sql.queries import scan, scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.decisions.decide import TOO_SMALL
from nextscale.pipelines.stages.pack.spec import PackComponent, UsedDocuments
from nextscale.pipelines.stages.pack.used_documents import USED, find_used, list_views

PACKED = "packed"
_SELECTION_STEPS = (TOO_SMALL, "where", "top", "resampling")
_SELECTION_STEP = f"""
    CASE WHEN repeats > 0 THEN NULL WHEN starts_with(reason, 'balance:') THEN 'resampling'
        WHEN reason = '{TOO_SMALL}' THEN reason WHEN starts_with(reason, 'top') THEN 'top'
        ELSE 'where' END
"""


def count_removals(
    storage: Storage,
    component: PackComponent,
    number: int,
    packs: TableRecord,
    exclude: Sequence[UsedDocuments] = (),
) -> dict[str, int]:
    """Count a component's documents by the first step that removes them.

    A document with several repeats or pieces counts once, and is packed if any of them is. A kept
    sample without tokens counts as one document, even if it is a turn of an edit.

    Args:
        storage: The workspace.
        component: The component whose tokens are counted.
        number: The index of the component in the mixture.
        packs: The record of the mixture's packs.
        exclude: The documents that the mixture leaves out, because they were used before.

    Returns:
        The nonzero counts by step name, in the order of the steps. The last key is `PACKED`.
    """
    tokens = scan(storage, component.tokens)

    def has_sample(record: TableRecord, condition: str) -> str:
        """Return SQL for whether a document has a sample that meets ``condition`` in a table."""
        samples = f"SELECT doc_id, unnest(sample_ids) AS sample_id FROM {tokens}"
        matching = f"FROM {scan(storage, record)} WHERE {condition}"
        return f"doc_id IN (SELECT doc_id FROM ({samples}) JOIN ({matching}) USING (sample_id))"

    # Each step is an SQL condition and an SQL expression for its name. The first match wins.
    steps = [
        ("error IS NOT NULL", "error.type"),
        (f"NOT ({component.row_filter})", "'tasks'"),
    ]
    steps += [(has_sample(record, "status <> 'kept'"), "'rules'") for record in component.decisions]
    for record in component.where:
        for name in _SELECTION_STEPS:
            steps.append((has_sample(record, f"{_SELECTION_STEP} = '{name}'"), f"'{name}'"))
    if not component.is_complete:  # Only other packs may need a kept sample.
        steps += [(has_sample(record, "repeats = 0"), "'rules'") for record in component.decisions]
    for record in component.held_out:
        steps.append((has_sample(record, "role = 'related'"), "'related to held out'"))
        steps.append((has_sample(record, f"role = '{UNCERTAIN_COPY}'"), f"'{UNCERTAIN_COPY}'"))
    steps += [(has_sample(record, "true"), "'held out'") for record in component.held_out]
    if exclude:
        steps.append((f"doc_id IN (SELECT doc_id FROM {USED} WHERE is_copy)", "'used before'"))
        steps.append((f"doc_id IN (SELECT doc_id FROM {USED})", f"'{UNCERTAIN_COPY}'"))
    steps += [
        # `is_packed` is false if the plan rejects a document, and null if it does not list it.
        ("NOT is_packed", "reason"),
        ("is_packed IS NULL", "'beyond its share'"),
        ("false", "'not needed'"),  # These samples have no tokens.
        ("true", f"'{PACKED}'"),
    ]

    cases = " ".join(
        f"WHEN {condition} THEN {{'place': {place}, 'name': {name}}}"
        for place, (condition, name) in enumerate(steps)
    )
    limits = databases.machine_limits()
    # Only `exclude` reads views.
    connect = partial(catalog.connect, query=list_views(exclude)) if exclude else databases.borrow
    with connect(storage, *limits) as con:
        if exclude:
            find_used(con, storage, exclude, component)
        rows = con.sql(f"""
            SELECT CASE {cases} END AS step, count(*)
            FROM {tokens} AS tokens LEFT JOIN (
                SELECT doc_id, bool_or(pack IS NOT NULL) AS is_packed, min(reason) AS reason
                FROM {scan_files(storage, packs.metadata["plan"])}
                WHERE component = {number} GROUP BY doc_id
            ) USING (doc_id)
            GROUP BY step ORDER BY step
        """).fetchall()
        if component.prefix:
            untokenized = con.sql(_count_untokenized_sql(storage, component)).fetchall()
            places = {name: place for place, (_, name) in enumerate(steps)}
            rows += [({"place": places[f"'{name}'"], "name": name}, n) for name, n in untokenized]

    counts: dict[str, int] = {}
    for step, count in sorted(rows, key=lambda row: row[0]["place"]):
        counts[step["name"]] = counts.get(step["name"], 0) + count
    return counts


def _count_untokenized_sql(storage: Storage, component: PackComponent) -> str:
    """Return a query for the kept samples without tokens, by the step that has left them out."""
    kept = " INTERSECT ".join(
        f"SELECT sample_id FROM {scan(storage, record)} WHERE status = 'kept'"
        for record in component.decisions
    )
    tokenized = f"SELECT unnest(sample_ids) AS sample_id FROM {scan(storage, component.tokens)}"
    step = "'not needed'"
    for record in component.held_out:
        for role, name in (("related", "related to held out"), (UNCERTAIN_COPY, UNCERTAIN_COPY)):
            related = f"SELECT sample_id FROM {scan(storage, record)} WHERE role = '{role}'"
            step = f"if(sample_id IN ({related}), '{name}', {step})"
    for record in component.where:
        kept = f"FROM ({kept}) LEFT JOIN {scan(storage, record)} USING (sample_id)"
        step = f"coalesce({_SELECTION_STEP}, {step})"
    return (
        f"SELECT {step} AS step, count(*) FROM ({kept}) ANTI JOIN ({tokenized}) USING (sample_id) "
        "GROUP BY step"
    )


def format_removals(
    components: tuple[PackComponent, ...], removals: Mapping[str, Mapping[str, int]]
) -> Iterator[str]:
    """Yield a line per component, such as ``photos: 100 documents - 5 held out = 95 packed``.

    ``removals`` maps each component's name to its result of `count_removals`.
    """
    for component in components:
        counts = removals[component.name]
        start = ""
        if component.decisions:
            start = f"{component.decisions[0].num_rows:,} samples, after the recipe's rules "
        removed = "".join(
            f" - {count:,} {step}" for step, count in counts.items() if step != PACKED
        )
        yield (
            f"{component.name}: {start}{sum(counts.values()):,} documents{removed} = "
            f"{counts.get(PACKED, 0):,} packed"
        )
