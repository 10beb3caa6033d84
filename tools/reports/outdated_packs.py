"""Find out from stored tables alone whether packs still match a dataset."""

from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, is_computed_from, load_record
from nextscale.infra.wording import count_of
from nextscale.pipelines.plan import losses


def describe_outdated(storage: Storage, dataset: str, packs: TableRecord) -> str:
    """Return why packs with tokens of a dataset are outdated, or "" if they are not."""
    num_rejected = _count_rejected(storage, dataset, packs)
    if num_rejected:
        return f"it has {count_of(num_rejected, 'samples')} that the dataset no longer keeps"
    if packs.metadata.get("num_outdated"):
        return f"it has {count_of(packs.metadata['num_outdated'], 'outdated documents')}"

    table = Tables.DOCUMENTS.of(dataset)
    for name in filter(Tables.TOKENS.includes, packs.inputs):
        tokens = load_record(storage, name, packs.inputs[name])
        if tokens is None or table not in tokens.inputs:
            continue
        documents = load_record(storage, table, tokens.inputs[table])
        if documents is None or not is_computed_from(tokens, documents.parts):
            return "the documents have changed since"
    return ""


def _count_rejected(storage: Storage, dataset: str, packs: TableRecord) -> int:
    """Return how many packed samples the decisions reject. Large packs get an estimate."""
    packed = losses.open_packs(storage, packs.table)
    decisions = load_record(storage, Tables.DECISIONS.of(dataset))
    if packed is None or decisions is None or not decisions.parts:
        return 0
    rejected = f"FROM {scan(storage, decisions)} WHERE status <> 'kept' AND {packed.condition}"
    ids = packed.ids
    with databases.borrow(storage) as con:
        con.register("packed", ids)
        query = f"SELECT count(*) FROM packed SEMI JOIN ({rejected}) USING (sample_id)"
        [(count,)] = con.execute(query).fetchall()
    return round(int(count) / packed.fraction)
