"""Select the rows whose duplicates an update can change, so that the search skips all others.

The groups of a linked set depend on no other row. A set is therefore only *affected* if it loses a
row, if the details of one of its rows change, or if a new row is similar to one of its rows. A row
with another key or thumbnail counts as removed and as new. A row without links is its own set.
Ties depend on the previous result, so some sets are also grouped again in the next update.

1. Each changed part compares its rows with the index, and writes the keys of the new ones.
2. These keys are compared with the stored keys of all known rows, which are not copied.
3. The names of the affected sets meet the names of each part's sets, and return to these parts.

The steps exchange `_MENTIONS`. The driver only gets a count for each part.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.part_files import ROW_GROUP_ROWS
from nextscale.pipelines.decisions.duplicates.blocks import Job, divide_parts, read_members
from nextscale.pipelines.decisions.duplicates.buckets import Mask, ranks_in_runs
from nextscale.pipelines.decisions.duplicates.crops import MAX_CANDIDATES, CandidateSearch
from nextscale.pipelines.decisions.duplicates.embeddings import (
    EmbeddingSearch,
    add_embeddings,
    group_indices,
)
from nextscale.pipelines.decisions.duplicates.index import KNOWN, Index
from nextscale.pipelines.decisions.duplicates.steps import key_of, send, send_by_hash
from nextscale.pipelines.engine.dataflow import Dataflow, Rows

# Each task reads all new keys. With this many known rows for each of them, costs stay linear.
ROWS_PER_QUERY = 8
_NO_PART = -1  # This is the number of a part that the dataset no longer has.
# A mention states that a part has rows of a set, and whether it knows the set to be affected.
_MENTIONS = pa.schema(
    [("set_name", pa.uint64()), ("part", pa.int64()), ("is_affected", pa.bool_())]
)


def select_affected(job: Job, index: Index, flow: Dataflow) -> Job:
    """Return a partial job with the new rows and the affected sets.

    Returns ``job`` itself if the new keys do not fit into one task, or if they need new centroids.
    """
    max_queries = job.memory_bytes // job.search.query_bytes
    new_parts = [part for part, known in zip(job.parts, index.parts, strict=True) if not known.file]
    if len(new_parts) == len(job.parts) or sum(part.num_rows for part in new_parts) > max_queries:
        return job

    changed = [number for number, known in enumerate(index.parts) if not known.has_same_contents]
    counts = flow.collect(flow.map_numbers(partial(write_changes, job, index), changed))
    num_queries = sum(count["num_queries"] for count in counts)
    if num_queries > max_queries:
        return job

    mentions: Rows = []
    if num_queries:
        blocks = sorted(count["block"] for count in counts)
        [gathered] = flow.collect(flow.map_numbers(partial(gather_queries, job, blocks), [0]))
        if index.num_clusters and index.overfills_cluster(job, gathered["largest_cluster"]):
            return job
        mentions += _find_neighbours(job, index, num_queries, flow)
    mentions += flow.map_numbers(partial(list_sets, job, index), range(len(job.parts)))
    mentions += flow.map_numbers(partial(list_removed_sets, job, index), range(len(index.removed)))

    affected = flow.map_groups(keep_affected, mentions)
    selections = flow.collect(flow.map_groups(partial(write_selection, job, index), affected))
    return _narrow(job, {selection["part"]: selection["num_rows"] for selection in selections})


def _narrow(job: Job, num_selected: dict[int, int]) -> Job:
    """Return the partial job, given the number of selected rows in each part that has any."""
    job = replace(job, is_partial=True)
    parts = []
    for number, part in enumerate(job.parts):
        selected = scan_files(job.storage, [job.path("selected", number)])
        scores = f"FROM ({part.scores}) WHERE sample_id IN (SELECT sample_id FROM {selected})"
        parts.append(part._replace(scores=scores, num_rows=num_selected.get(number, 0)))
    return replace(job, parts=tuple(parts), blocks=divide_parts(parts))


def write_changes(job: Job, index: Index, part: int) -> pa.Table:
    """Compare a part with the index. Returns each ``block`` with new rows, and its ``num_queries``.

    The file "changed" of the part has the ids of its new and removed rows. The file "new" of a
    block has the distinct contents of its new rows.
    """
    known = index.read(job, part)
    is_removed = np.ones(len(known), np.bool_)
    changed = []
    counts = []
    for block in job.blocks_of(part):
        rows = read_members(job, block)
        positions = pc.index_in(rows["sample_id"], known["sample_id"].combine_chunks())
        is_same = pc.equal(known["content"].take(positions), rows["content"]).fill_null(False)
        is_removed[positions.filter(is_same).to_numpy()] = False

        new = rows.filter(pc.invert(is_same))
        changed.append(new.select(["sample_id", "content"]))
        if len(new):
            counts.append({"block": block, "num_queries": _write_queries(job, index, block, new)})
    changed.append(known.select(["sample_id", "content"]).filter(is_removed))
    job.write(job.path("changed", part), pa.concat_tables(changed))
    return pa.Table.from_pylist(counts)


def _write_queries(job: Job, index: Index, block: int, new: pa.Table) -> int:
    """Write the file "new" of a block, and return its number of rows."""
    _, distinct = np.unique(new["content"].to_numpy(), return_index=True)
    queries = new.select(["key", "content"]).take(distinct)
    if isinstance(job.search, EmbeddingSearch):
        centroids = job.storage.read_table(index.centroids, ["centroid"])["centroid"]
        clusters = job.search.find_clusters(queries["key"], centroids)
        lists = pa.FixedSizeListArray.from_arrays(clusters.ravel(), clusters.shape[1])
        queries = queries.append_column("clusters", lists)
    job.write(job.path("new", block), queries)
    return len(queries)


def gather_queries(job: Job, blocks: Sequence[int], _: int) -> pa.Table:
    """Write all new keys to one file, and return how many the ``largest_cluster`` gets."""
    queries = pa.concat_tables(job.storage.read_table(job.path("new", block)) for block in blocks)
    job.write(job.path("queries", 0), queries)
    sizes = np.zeros(1, np.int64)
    if isinstance(job.search, EmbeddingSearch):
        sizes = np.bincount(pc.list_element(queries["clusters"], 0).to_numpy())
    return pa.table({"largest_cluster": [sizes.max()]})


def _find_neighbours(job: Job, index: Index, num_queries: int, flow: Dataflow) -> Rows:
    """Return the mentions of the sets that have a neighbour of a new row."""
    known_parts = np.flatnonzero([bool(known.file) for known in index.parts])
    rows_before = np.cumsum([0, *(job.parts[part].num_rows for part in known_parts[:-1])])
    tasks = group_indices(rows_before // (ROWS_PER_QUERY * num_queries))
    scan = partial(scan_parts, job, index, [known_parts[task].tolist() for task in tasks])
    neighbours = flow.map_numbers(scan, range(len(tasks)))
    if isinstance(job.search, CandidateSearch):
        return flow.map_groups(partial(mention_nearest, job), neighbours)
    return neighbours


def scan_parts(
    job: Job, index: Index, tasks: Sequence[Sequence[int]], number: int
) -> Iterator[pa.Table]:
    """Yield mentions for the neighbours in some parts. For crops, yield candidates by query."""
    queries = job.storage.read_table(job.path("queries", 0))
    tables = (rows for part in tasks[number] for rows in _read_keys(job, index, part, queries))
    nearest: list[pa.Table] = []
    for rows in _rebatch(tables, min_rows=len(queries)):
        matches = job.search.find_neighbours(queries, rows)
        neighbours = rows.select(["set_name", "part"]).take(matches["position"])
        if isinstance(job.search, CandidateSearch):
            for name in ("query", "cosine"):
                neighbours = neighbours.append_column(name, matches[name])
            nearest = [_keep_nearest(pa.concat_tables([*nearest, neighbours]))]
        else:
            yield _mention(job, neighbours, is_affected=True)
    for candidates in nearest:
        yield send_by_hash(candidates, "query", job.num_groups)


def _read_keys(job: Job, index: Index, part: int, queries: pa.Table) -> Iterator[pa.Table]:
    """Yield the unchanged rows of a part with their keys. Embeddings must be in probed clusters."""
    known = _read_known(job, index, part)
    known = known.filter(~_is_among(known, _read_changed(job, index, part)))
    if not isinstance(job.search, EmbeddingSearch):
        keys = job.query(f"SELECT sample_id, {job.key} AS key FROM ({job.parts[part].scores})")
        positions = pc.index_in(known["sample_id"], keys["sample_id"].combine_chunks())
        yield known.append_column("key", keys["key"].take(positions))
        return

    probed = pc.list_flatten(queries["clusters"]).to_numpy()
    known = known.filter(np.isin(known["cluster"].to_numpy(), probed, kind="table"))
    if not len(known):
        return
    path = job.parts[part].embeddings
    ids = job.storage.read_table(path, ["sample_id"])["sample_id"].combine_chunks()
    # Each row group is read once, and only one at a time.
    for indices in group_indices(pc.index_in(known["sample_id"], ids).to_numpy() // ROW_GROUP_ROWS):
        rows = known.take(indices).append_column("key", pa.nulls(len(indices)))
        yield add_embeddings(job.storage, path, rows, job.embedding_size)


def _rebatch(tables: Iterable[pa.Table], min_rows: int) -> Iterator[pa.Table]:
    """Yield all rows in batches, of which only the last has fewer than ``min_rows``."""
    batch = []
    num_rows = 0
    for table in filter(len, tables):
        batch.append(table)
        num_rows += len(table)
        if num_rows >= min_rows:
            yield pa.concat_tables(batch)
            batch = []
            num_rows = 0
    if batch:
        yield pa.concat_tables(batch)


def _keep_nearest(candidates: pa.Table) -> pa.Table:
    """Keep the `MAX_CANDIDATES` nearest sets of each query."""
    sets = candidates.group_by(["query", "set_name"], use_threads=False)
    sets = sets.aggregate([("cosine", "max"), ("part", "min")])
    sets = sets.rename_columns({"cosine_max": "cosine", "part_min": "part"})
    order = [("query", "ascending"), ("cosine", "descending"), ("set_name", "ascending")]
    sets = sets.sort_by(order).select(["set_name", "part", "query", "cosine"])
    return sets.filter(ranks_in_runs(sets["query"].to_numpy()) < MAX_CANDIDATES)


def mention_nearest(job: Job, candidates: pa.Table) -> pa.Table:
    """Mention the nearest sets of some queries, given their candidates in all parts."""
    return _mention(job, _keep_nearest(candidates), is_affected=True)


def list_sets(job: Job, index: Index, part: int) -> Iterator[pa.Table]:
    """Mention a part's linked sets, and the sets that its own changes affect."""
    known = _read_known(job, index, part)
    linked = known.filter(known["details_hash"].is_valid())
    yield _mention(job, linked, is_affected=False)
    yield _mention(job, linked.filter(linked["is_unsettled"]), is_affected=True)

    changed = _read_changed(job, index, part)
    yield _mention(job, changed, is_affected=True)
    yield _mention(job, known.filter(_is_among(known, changed)), is_affected=True)

    if len(linked) and not index.parts[part].has_same_details:
        scores = job.parts[part].scores
        rows = job.query(
            f"SELECT sample_id, {job.details_hash} AS hash FROM ({scores}) WHERE {job.is_member}"
        )
        positions = pc.index_in(linked["sample_id"], rows["sample_id"].combine_chunks())
        has_other_details = pc.not_equal(rows["hash"].take(positions), linked["details_hash"])
        yield _mention(job, linked.filter(has_other_details), is_affected=True)


def list_removed_sets(job: Job, index: Index, number: int) -> pa.Table:
    """Mention the linked sets of a part that the dataset no longer has."""
    names = job.storage.read_table(index.removed[number], ["set_name"]).drop_null()
    names = names.append_column("part", pa.repeat(_NO_PART, len(names)))
    return _mention(job, names, is_affected=True)


def keep_affected(mentions: pa.Table) -> pa.Table:
    """Address the name of each affected set to all parts that have mentioned it."""
    names = mentions["set_name"].filter(mentions["is_affected"]).combine_chunks()
    mentions = mentions.filter(pc.is_in(mentions["set_name"], names))
    mentions = mentions.filter(pc.not_equal(mentions["part"], _NO_PART))
    return send(mentions.select(["set_name"]), mentions["part"].to_numpy())


def write_selection(job: Job, index: Index, affected: pa.Table) -> pa.Table:
    """Write the ids of a part's changed rows and affected sets, and return their ``num_rows``."""
    part = key_of(affected)
    known = _read_known(job, index, part)
    members = known.filter(pc.is_in(known["set_name"], affected["set_name"].combine_chunks()))
    tables = (rows.select(["sample_id"]) for rows in (members, _read_changed(job, index, part)))
    ids = pa.concat_tables(tables)["sample_id"].unique()
    job.write(replace(job, is_partial=True).path("selected", part), pa.table({"sample_id": ids}))
    return pa.table({"part": [part], "num_rows": [len(ids)]})


def _read_known(job: Job, index: Index, part: int) -> pa.Table:
    """Return a part's rows of the index. Each row without links is a set, named by its content."""
    known = index.read(job, part)
    names = pc.coalesce(known["set_name"], known["content"])
    known = known.drop_columns("set_name").append_column("set_name", names)
    return known.append_column("part", pa.repeat(part, len(known)))


def _read_changed(job: Job, index: Index, part: int) -> pa.Table:
    """Return the new and removed rows of a part, each as a set that is named by its content."""
    rows = KNOWN.empty_table().select(["sample_id", "content"])
    if not index.parts[part].has_same_contents:
        rows = job.storage.read_table(job.path("changed", part))
    rows = rows.rename_columns({"content": "set_name"})
    return rows.append_column("part", pa.repeat(part, len(rows)))


def _is_among(rows: pa.Table, others: pa.Table) -> Mask:
    """Return for each of ``rows`` whether ``others`` has its id."""
    return np.asarray(pc.is_in(rows["sample_id"], others["sample_id"].combine_chunks()), np.bool_)


def _mention(job: Job, rows: pa.Table, *, is_affected: bool) -> pa.Table:
    """Return a mention for each ``set_name`` and ``part`` of the rows, addressed by the name."""
    sets = rows.group_by(["set_name", "part"], use_threads=False).aggregate([])
    sets = sets.append_column("is_affected", pa.repeat(is_affected, len(sets)))
    return send_by_hash(sets.cast(_MENTIONS), "set_name", job.num_groups)
