"""The tasks of deduplication. `update` has their order, and `buckets` and `blocks` the terms.

Each task takes a block's number or the rows of one group. It returns rows whose `GROUP_KEY` names
the group of the next step. A table of links has the row numbers ``row`` and ``other``.
"""

import json
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.tables.decision_schemas import DUPLICATES
from nextscale.pipelines.decisions.duplicates.blocks import BLOCK_SHIFT, Job, positions_of
from nextscale.pipelines.decisions.duplicates.buckets import (
    Integers,
    count_equal,
    distinct_pairs,
    find_linked_sets,
    mix,
    ranks_in_runs,
)
from nextscale.pipelines.decisions.duplicates.crops import MAX_CANDIDATES, CandidateSearch
from nextscale.pipelines.decisions.duplicates.groups import form_groups
from nextscale.pipelines.decisions.duplicates.index import (
    KNOWN,
    Index,
    add_clusters,
    read_keys,
    write_known,
)
from nextscale.pipelines.engine.dataflow import GROUP_KEY

MAX_LARGEST = 20  # The table's metadata lists this many of the largest groups.


def send(rows: pa.Table, group_keys: Integers) -> pa.Table:
    """Return the rows with the keys of their next groups."""
    names = [name for name in rows.column_names if name != GROUP_KEY]
    return rows.select(names).append_column(GROUP_KEY, pa.array(group_keys.astype(np.int64)))


def _send_to_blocks(rows: pa.Table, column: str = "row") -> pa.Table:
    """Address each row to the block of the row number in ``column``."""
    return send(rows, rows[column].to_numpy() >> BLOCK_SHIFT)


def send_by_hash(rows: pa.Table, column: str, num_groups: int) -> pa.Table:
    """Address the rows so that equal values of ``column`` meet."""
    hashes = mix(rows[column].to_numpy()) >> np.uint64(32)
    return send(rows, (hashes % np.uint64(num_groups)).astype(np.int64))


def key_of(group: pa.Table) -> int:
    """Return the `GROUP_KEY` that all rows of a group have."""
    return int(group[GROUP_KEY][0].as_py())


def _to_links(pairs: Integers) -> pa.Table:
    """Convert row numbers [2, links] to a table of links."""
    return pa.table({"row": pairs[0], "other": pairs[1]})


def create_entries(job: Job, block: int) -> pa.Table:
    """Return the entries of a block's distinct rows, addressed so that similar ones meet."""
    rows = read_keys(job, block)
    if not len(rows):
        return rows
    entries = job.search.create_entries(rows)
    group_keys = entries["slot"].to_numpy().astype(np.int64) % job.num_groups
    return send(entries, group_keys)


def link_entries(job: Job, entries: pa.Table) -> pa.Table:
    """Return the links between the similar entries of a group."""
    entries = entries.sort_by("row")
    rows = entries["row"].to_numpy()
    return _to_links(find_linked_sets(rows[job.search.link(entries)]))


def propose_candidates(job: Job, entries: pa.Table) -> pa.Table:
    """Return links with their ``cosine`` from each query to its nearest rows in some clusters."""
    assert isinstance(job.search, CandidateSearch)
    pairs, cosines = job.search.find_candidates(entries)
    links = _to_links(entries["row"].to_numpy()[pairs])
    return _send_to_blocks(links.append_column("cosine", pa.array(cosines)))


def select_candidates(candidates: pa.Table) -> pa.Table:
    """Keep the `MAX_CANDIDATES` nearest candidates of each row, among those of all its clusters."""
    distinct = candidates.group_by(["row", "other"], use_threads=False).aggregate(
        [("cosine", "max")]
    )
    order = [("row", "ascending"), ("cosine_max", "descending"), ("other", "ascending")]
    links = distinct.sort_by(order).select(["row", "other"])
    return _send_to_blocks(links.filter(ranks_in_runs(links["row"].to_numpy()) < MAX_CANDIDATES))


def attach_thumbnails(job: Job, candidates: pa.Table) -> pa.Table:
    """Add the ``thumbnail`` of ``row`` to a block's candidates, and send them to the other side."""
    thumbnails = _read_thumbnails(job, key_of(candidates)).take(positions_of(candidates["row"]))
    return _send_to_blocks(candidates.append_column("thumbnail", thumbnails), "other")


def confirm_candidates(job: Job, candidates: pa.Table) -> pa.Table:
    """Return the links among the candidates whose thumbnails show the same image."""
    assert job.thumbnail_check is not None
    others = _read_thumbnails(job, key_of(candidates))
    is_confirmed = [
        job.thumbnail_check.confirms(thumbnail.as_py(), others[position].as_py())
        for thumbnail, position in zip(
            candidates["thumbnail"], positions_of(candidates["other"]), strict=True
        )
    ]
    return candidates.select(["row", "other"]).filter(is_confirmed)


def _read_thumbnails(job: Job, block: int) -> pa.ChunkedArray:
    assert job.thumbnail_check is not None
    return job.read_distinct(block, [job.thumbnail_check.column]).column(0)


def _in_both_directions(links: pa.Table) -> pa.Table:
    pairs = np.stack([links["row"].to_numpy(), links["other"].to_numpy()])
    return _to_links(np.hstack([pairs, pairs[::-1]]))


def send_to_both_ends(num_groups: int, links: pa.Table) -> pa.Table:
    """Address each link to both of its rows, so that a group has all links of its own rows."""
    return send_by_hash(_in_both_directions(links), "row", num_groups)


def contract_links(links: pa.Table) -> pa.Table:
    """Replace a group's links by links to the lowest row that they connect.

    Repeating this turns each linked set into a star around its lowest row (S. Thota et al.,
    "Building graphs at a large scale: Union Find Shuffle", 2020). The column ``is_open`` is false
    if all rows of the group were already the centre or a tip of a star.
    """
    rows, others = distinct_pairs(links["row"].to_numpy(), links["other"].to_numpy())
    num_neighbours = count_equal(rows)
    has_several_neighbours = np.repeat(num_neighbours > 1, num_neighbours)
    is_open = bool((has_several_neighbours & (others < rows)).any())

    stars = find_linked_sets(np.stack([rows, others]))
    stars = stars[:, stars[0] != stars[1]]
    return _to_links(stars).append_column("is_open", pa.repeat(is_open, stars.shape[1]))


def select_open(stars: pa.Table) -> pa.Table:
    """Return one row if `contract_links` has not finished with any of these links."""
    return stars.filter(stars["is_open"])[:1]


def name_sets(stars: pa.Table) -> pa.Table:
    """Address each linked ``row`` to its block, with the centre of its star as ``linked_set``."""
    centres = np.unique(stars["other"].to_numpy())
    rows = np.concatenate([stars["row"].to_numpy(), centres])
    linked_sets = np.concatenate([stars["other"].to_numpy(), centres])
    is_cut = np.zeros(len(rows), np.bool_)
    return _send_to_blocks(pa.table({"row": rows, "linked_set": linked_sets, "is_cut": is_cut}))


def _without_repeats(members: pa.Table) -> pa.Table:
    """Return each ``row`` once, because several groups of `contract_links` may have listed it."""
    return members.take(np.unique(members["row"].to_numpy(), return_index=True)[1])


def attach_order(job: Job, members: pa.Table) -> pa.Table:
    """Add the values by which `cut_large_sets` sorts, and address a block's rows to their sets."""
    members = _without_repeats(members)
    rows = read_keys(job, key_of(members)).take(positions_of(members["row"]))
    members = members.append_column("order", pa.array(job.search.sort_keys(rows)))
    members = members.append_column("content", rows["content"])
    return send_by_hash(members, "linked_set", job.num_groups)


def cut_large_sets(job: Job, members: pa.Table) -> pa.Table:
    """Divide the linked sets that are too large for a task, and keep equal contents together."""
    names = ("linked_set", "order", "content", "row")
    members = members.sort_by([(name, "ascending") for name in names])
    linked_sets, _, contents, rows = (members[name].to_numpy() for name in names)

    # Number the distinct contents of each set, and divide these numbers into pieces.
    content_sizes = count_equal(linked_sets, contents)
    content_ranks = ranks_in_runs(linked_sets[np.cumsum(content_sizes) - 1])
    pieces = np.repeat(content_ranks // job.search.max_set_rows, content_sizes)

    # Each piece becomes a linked set, which is named after its first row.
    piece_sizes = count_equal(linked_sets, pieces)
    first_rows = rows[np.cumsum(piece_sizes) - piece_sizes]
    columns = {
        "row": rows,
        "linked_set": np.repeat(first_rows, piece_sizes),
        "is_cut": np.isin(linked_sets, linked_sets[pieces > 0]),
    }
    return _send_to_blocks(pa.table(columns))


def attach_details(job: Job, members: pa.Table) -> pa.Table:
    """Return a block's linked rows with all their columns, addressed to their sets."""
    members = _without_repeats(members)
    rows = job.read_distinct(key_of(members)).take(positions_of(members["row"]))
    for name in ("linked_set", "is_cut"):
        rows = rows.append_column(name, members[name])
    return send_by_hash(rows, "linked_set", job.num_groups)


def group_sets(job: Job, rows: pa.Table) -> pa.Table:
    """Divide linked sets into duplicate groups, and address each row to its part."""
    groups = form_groups(rows, job.search, job.thumbnail_check)
    positions = pc.index_in(groups["row"], rows["row"].combine_chunks())
    rows = rows.select(["linked_set", "is_cut", "content", "sample_id", "was_kept"]).take(positions)
    groups = groups.append_column("set_name", _name_for_index(rows))
    groups = groups.append_column("is_unsettled", _find_unsettled(rows, groups["group"]))
    blocks, indices = np.unique(groups["row"].to_numpy() >> BLOCK_SHIFT, return_inverse=True)
    parts = np.array([job.blocks[block].part for block in blocks])
    return send(groups, parts[indices])


def _name_for_index(rows: pa.Table) -> pa.Array:
    """Return for each row the lowest content of its linked set, which outlasts the row numbers."""
    linked_sets, indices = np.unique(rows["linked_set"].to_numpy(), return_inverse=True)
    names = np.full(len(linked_sets), np.iinfo(np.uint64).max)
    np.minimum.at(names, indices, rows["content"].to_numpy())
    # All pieces of cut sets share one name, because a change in one piece moves the cuts.
    return pa.array(np.where(rows["is_cut"].to_numpy(), np.uint64(0), names[indices]))


def _find_unsettled(rows: pa.Table, groups: pa.ChunkedArray) -> pa.Array:
    """Mark the new representatives in sets that also have an earlier one.

    The earlier one has won their ties. The next search may give the other one some of its copies.
    """
    is_representative = pc.equal(rows["sample_id"], groups).to_numpy()
    was_kept = rows["was_kept"].to_numpy()
    linked_sets = rows["linked_set"].to_numpy()
    has_earlier = np.isin(linked_sets, linked_sets[is_representative & was_kept])
    return pa.array(is_representative & ~was_kept & has_earlier)


def write_grouped_part(job: Job, index: Index, groups: pa.Table) -> pa.Table:
    """Call `write_part` for the part to which the rows of `group_sets` are addressed."""
    return write_part(job, index, key_of(groups), groups)


def write_part(job: Job, index: Index, number: int, groups: pa.Table | None = None) -> pa.Table:
    """Write a part of the table, and return one row with its ``number`` and a JSON ``summary``.

    Args:
        job: The shared settings of the deduplication.
        index: The index, whose file for this part is written too.
        number: The part's index in `Job.parts`.
        groups: The results of `group_sets` for the part's linked rows, if it has any.
    """
    part = job.parts[number]
    tables = [_assign_groups(job, block, groups) for block in job.blocks_of(number)]
    known = [KNOWN.empty_table(), *(table.select(KNOWN.names) for table in tables)]
    results = [DUPLICATES.empty_table(), *tables]
    if job.is_partial and index.parts[number].file:
        known.append(_read_unselected(job, index, number))
        previous = job.storage.read_table(part.results[0])
        ids = known[-1]["sample_id"].combine_chunks()
        results.append(previous.filter(pc.is_in(previous["sample_id"], ids)))

    known_rows = pa.concat_tables(known)
    known_file = write_known(job, index, number, known_rows) if index.is_stored else ""
    rows = pa.concat_tables(table.select(DUPLICATES.names).cast(DUPLICATES) for table in results)
    record = part.writer.write(part.origin, lambda: rows)
    summary = _count_groups(rows) | {"record": asdict(record), "known_file": known_file}
    summary["crowded"] = pc.sum(known_rows["is_crowded"]).as_py() or 0
    return pa.table({"number": [number], "summary": [json.dumps(summary)]})


def _read_unselected(job: Job, index: Index, part: int) -> pa.Table:
    """Return the known rows of a part that a partial job leaves as they are."""
    known = index.read(job, part)
    if not job.parts[part].num_rows:
        return known
    selected = job.storage.read_table(job.path("selected", part))["sample_id"].combine_chunks()
    return known.filter(pc.invert(pc.is_in(known["sample_id"], selected)))


def _assign_groups(job: Job, block: int, groups: pa.Table | None) -> pa.Table:
    """Return the columns of `DUPLICATES` and `KNOWN` for each compared row of a block."""
    distinct = job.read_distinct(block, ["row", "content", "sample_id", "count", "captions"])
    # Without links, the equal rows of the block are the whole group.
    columns = {
        "group": distinct["sample_id"],
        "group_size": distinct["count"],
        "group_captions": pc.list_value_length(distinct["captions"]).cast(pa.int64()),
        "set_name": pc.if_else(pc.greater(distinct["count"], 1), distinct["content"], None),
        "is_crowded": pa.repeat(False, len(distinct)),
        "is_unsettled": pa.repeat(False, len(distinct)),
    }
    if groups is not None:
        linked = groups.take(pc.index_in(distinct["row"], groups["row"].combine_chunks()))
        columns = {name: pc.coalesce(linked[name], own) for name, own in columns.items()}
    assigned = add_clusters(job, block, pa.table(columns | {"content": distinct["content"]}))

    members = job.storage.read_table(job.path("members", block))
    rows = assigned.take(members["position"])
    ids = members["sample_id"]
    is_best = pc.equal(distinct["sample_id"].take(members["position"]), ids)
    columns = dict(zip(rows.column_names, rows.columns, strict=True)) | {
        "sample_id": ids,
        "representative": pc.equal(rows["group"], ids),
        "details_hash": pc.if_else(rows["set_name"].is_valid(), members["details_hash"], None),
        "is_crowded": pc.and_(rows["is_crowded"], is_best),  # Equal rows count once.
    }
    return pa.table(columns)


def _count_groups(rows: pa.Table) -> dict[str, Any]:
    """Return the statistics of `summarize` for the rows of one part."""
    has_copies = pc.greater(rows["group_size"], 1)
    representatives = rows.filter(pc.and_(rows["representative"], has_copies))
    by_size = representatives.sort_by([("group_size", "descending"), ("group", "ascending")])
    return {
        "groups": len(representatives),
        "copies": len(rows) - (pc.sum(rows["representative"]).as_py() or 0),
        "largest": [[row["group"], row["group_size"]] for row in by_size[:MAX_LARGEST].to_pylist()],
    }


def summarize(summaries: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return statistics of the duplicates, given the summary of each part.

    ``groups`` counts the groups of duplicates, and ``copies`` counts their members except for one
    per group. ``largest`` lists the largest groups as [id, size]. ``crowded`` counts the keys whose
    duplicates may have been missed, because too many rows were similar.
    """
    totals = {
        name: sum(summary[name] for summary in summaries)
        for name in ("groups", "copies", "crowded")
    }
    largest = [group for summary in summaries for group in summary["largest"]]
    largest.sort(key=lambda group: (-group[1], group[0]))
    return totals | {"largest": largest[:MAX_LARGEST]}
