"""Choose the validation samples and their related samples. `hold_out` describes the split.

A *link* is the hash of a split key, of a file or of a group of duplicates. Samples with an equal
link are related. An image that may be held out forms such a group with its copies in all datasets.
Its uncertain copies only take part in step 2, and get their own role.
The steps run on Ray Data, or in a loop for a small dataset:

1. The turns of a session meet, and each sample gets a row for each of its links.
2. The keys in groups of duplicates meet the remembered draws, and new keys inherit a draw.
3. The kept keys meet both kinds of draws. New draws are stored, and the samples are chosen.
4. The links of the chosen samples are sent to all tasks, which return the samples that have them.

Only held-out samples and their links reach the driver.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.draws import Purpose, uniform_sql
from nextscale.infra.schema import digest
from nextscale.infra.sql import catalog, databases
from nextscale.infra.sql.queries import connect_in_memory
from nextscale.infra.store.part_files import SUFFIX, encode
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import DRAWS, Tables
from nextscale.operators.same_image import Verdict
from nextscale.pipelines.decisions.copies import MAX_SHARING, find_copies
from nextscale.pipelines.decisions.hashed_images import Images
from nextscale.pipelines.engine.dataflow import GROUP_KEY, Dataflow, Rows, run_dataflow

GROUP_BYTES = 64 << 20
MAX_LOOP_BYTES = 128 << 20
_SAMPLE_BYTES = 300  # The size of a sample with its keys and links.
_DRAW_EXPANSION = 8  # A row of a shuffle is this much larger than a stored draw.
# The draws of an update only count once its folder has this file. Otherwise, an interrupted update
# would let new keys inherit from each other.
_COMPLETE = "complete"

# The rows of groups of duplicates have no `split_key`. `own_draw` is the hash of a key, and also
# identifies it. `draw` is a remembered draw, and `inherited` is one that a new key may take over.
_LINKS = pa.schema(
    {
        GROUP_KEY: pa.int64(),
        "part": pa.int32(),
        "sample_id": pa.large_string(),
        "split_key": pa.uint64(),
        "link": pa.uint64(),
        "own_draw": pa.float64(),
        "share": pa.float64(),
        "is_kept": pa.bool_(),
        "draw": pa.float64(),
        "inherited": pa.float64(),
    }
)
_LIST_LINKS = f"""
    WITH keys AS (
        SELECT part, sample_id, share, is_kept, files,
            coalesce(custom_key, first(default_key) OVER session_turns, sample_id) AS key
        FROM rows
        WINDOW session_turns AS (PARTITION BY dataset, session ORDER BY turn)
    ), drawn AS (
        SELECT *, hash(key) AS split_key, {uniform_sql(Purpose.VALIDATION_SPLIT, "key")} AS own_draw
        FROM keys
    )
    SELECT part, sample_id, split_key, own_draw, share, is_kept,
        unnest(list_distinct(list_append(files, split_key))) AS link
    FROM drawn
    UNION ALL BY NAME
    SELECT groups.*, own_draw, is_kept
    FROM (SELECT part, sample_id, unnest(groups) AS link FROM rows) AS groups
    LEFT JOIN drawn USING (sample_id)
"""
_REMEMBERED = "SELECT own_draw, max(draw) AS draw FROM rows WHERE draw IS NOT NULL GROUP BY ALL"
# If a group has several remembered draws, the highest wins, because it is the likeliest to have
# been trained on.
_INHERIT = """
    SELECT DISTINCT own_draw, max(draw) OVER (PARTITION BY link) AS inherited FROM rows
    QUALIFY draw IS NULL AND is_kept AND max(draw) OVER (PARTITION BY link) IS NOT NULL
"""
_DRAW_NEW_KEYS = f"""
    SELECT own_draw, coalesce(max(inherited), own_draw) AS draw
    FROM rows ANTI JOIN ({_REMEMBERED}) USING (own_draw) GROUP BY own_draw ORDER BY own_draw
"""
_MAY_BE_CHOSEN = f"""
    SELECT sample_id FROM rows LEFT JOIN ({_REMEMBERED}) AS draws USING (own_draw)
    WHERE coalesce(draws.draw, if(is_kept, own_draw, NULL)) < share
"""
# A page does not inherit the draw of another page with one of its images.
_LINK_COPIES = """
    SELECT DISTINCT part, sample_id, hash('image', copies.original) AS link, is_kept,
        if(copies.is_whole, own_draw, NULL) AS own_draw
    FROM rows JOIN copies USING (sample_id) WHERE link = split_key
"""
# Each row has an `original` file, and a sample that has it or one of its matches.
_LIST_COPIES = f"""
    WITH pairs AS (
        FROM matches UNION ALL SELECT DISTINCT original, original, '{Verdict.COPY}' FROM matches
    )
    SELECT DISTINCT original, sample_id, is_whole, verdict = '{Verdict.COPY}' AS is_copy,
        image = original AS is_original
    FROM pairs JOIN ({{images}}) USING (image)
"""
_FIND_UNCERTAIN = f"""
    WITH candidates AS (
        FROM copies WHERE NOT is_copy
        QUALIFY is_whole OR count(*) OVER (PARTITION BY original) <= {MAX_SHARING}
    ), originals AS (
        SELECT original, sample_id AS resembles FROM copies SEMI JOIN chosen USING (sample_id)
        WHERE is_original
    )
    SELECT sample_id, min(resembles) AS resembles FROM candidates JOIN originals USING (original)
    WHERE sample_id NOT IN (SELECT sample_id FROM roles) AND sample_id NOT IN ({{admitted}})
    GROUP BY sample_id
"""
_CHOOSE = f"""
    SELECT sample_id, link
    FROM rows JOIN ({_REMEMBERED} UNION ALL FROM new) AS draws USING (own_draw)
    WHERE draws.draw < share
"""


class SplitPart(NamedTuple):
    """A part of a dataset's samples."""

    origin: str
    num_rows: int
    # An SQL query with the `sample_id`, `session` and `turn`, the `custom_key` and `default_key`,
    # the names of the sample's `files` and its `groups` of duplicates, whether it `is_kept`, and
    # the `share` and the number of its `dataset`.
    query: str


def choose_roles(
    storage: Storage,
    table: str,
    fingerprint: str,
    parts: Sequence[SplitPart],
    images: Images | None = None,
    admitted: str = "SELECT '' WHERE false",
) -> pa.Table:
    """Return the ``part`` and the columns of `HELD_OUT` for all held-out samples.

    New draws are stored with the ``table``. Those of all datasets and mixtures count, so that these
    agree about their common samples. ``images`` are those that have perceptual hashes, and
    ``admitted`` is a query for the samples that stay although they are uncertain copies.
    """
    draw_files = _list_draws(storage)
    num_bytes = _SAMPLE_BYTES * sum(part.num_rows for part in parts)
    num_bytes += _DRAW_EXPANSION * sum(draw_files.values())
    folder = f"{table}/{DRAWS}/{digest(fingerprint, *draw_files)[:12]}"
    num_groups = ceil_div(num_bytes + 1, GROUP_BYTES)
    job = _Job(storage, tuple(parts), tuple(draw_files), folder, num_groups, images, admitted)
    return run_dataflow(job.run, GROUP_BYTES, is_large=num_bytes > MAX_LOOP_BYTES)


def _list_draws(storage: Storage) -> dict[str, int]:
    """Return the files with remembered draws, and their sizes in bytes."""
    sizes: dict[str, int] = {}
    for table in catalog.table_paths(storage, {Tables.HELD_OUT}):
        sizes |= {path: size for path, size, _ in storage.find(f"{table}/{DRAWS}")}
    return {
        path: size
        for path, size in sorted(sizes.items())
        if path.endswith(SUFFIX) and f"{path.rpartition('/')[0]}/{_COMPLETE}" in sizes
    }


@dataclass(frozen=True)
class _Job:
    """The steps of one update."""

    storage: Storage
    parts: tuple[SplitPart, ...]
    draw_files: tuple[str, ...]
    new_draws_folder: str
    num_groups: int
    images: Images | None
    admitted: str

    def run(self, flow: Dataflow) -> pa.Table:
        samples = flow.map_numbers(self.read_samples, range(len(self.parts)))
        links = flow.map_groups(partial(_select_links, _LIST_LINKS), samples)
        del samples  # The next steps need their space.

        draws = flow.map_numbers(self.read_draws, range(len(self.draw_files)))
        kept = "FROM rows WHERE is_kept AND link = split_key"
        keys = flow.map_tables(partial(_select_links, self.by_draw(kept)), links)
        searched: set[str] = set()
        copies = []
        groups: Rows = []
        if self.images:
            # A copy may also inherit the draw of a sample that is no longer kept.
            rejected = self.by_draw("FROM rows WHERE NOT is_kept AND link = split_key")
            others = flow.map_tables(partial(_select_links, rejected), links) if draws else []
            likely = flow.map_groups(partial(_select_links, _MAY_BE_CHOSEN), keys + others + draws)
            searched = set(_collect(flow, likely)["sample_id"].to_pylist())
            copies += self.list_copies(searched)
            groups = _link_copies(flow, links, copies)

        inherited = self.inherit_draws(flow, links + groups, draws) if draws else []
        chosen = _collect(flow, flow.map_groups(self.choose_samples, keys + draws + inherited))
        if self.storage.names(self.new_draws_folder):
            self.storage.write(f"{self.new_draws_folder}/{_COMPLETE}", b"")
        # The samples that have inherited their draw may have further copies.
        copies += self.list_copies(set(chosen["sample_id"].to_pylist()) - searched)
        certain = [table.filter(table["is_copy"]) for table in copies]
        roles = _find_related(flow, links + _link_copies(flow, links, certain), chosen)
        return self.add_uncertain(flow, links, chosen, copies, roles)

    def list_copies(self, ids: set[str]) -> list[pa.Table]:
        """Return the result of `_LIST_COPIES` for the images of some samples, if it has rows."""
        images = self.images
        if not ids or images is None:
            return []
        with databases.borrow(self.storage, *databases.machine_limits()) as con:
            con.register("ids", pa.table({"sample_id": list(ids)}))
            wanted = images.where("sample_id IN (FROM ids)")
            matches = find_copies(con, self.storage, wanted, images)
            if not len(matches):
                return []
            con.register("matches", matches)
            return [con.sql(_LIST_COPIES.format(images=images.rows)).to_arrow_table()]

    def add_uncertain(
        self, flow: Dataflow, links: Rows, chosen: pa.Table, copies: list[pa.Table], roles: pa.Table
    ) -> pa.Table:
        """Add the uncertain copies of the chosen samples to the result of `_find_related`."""
        roles = roles.append_column("resembles", pa.nulls(len(roles), pa.string()))
        if all(pc.all(table["is_copy"]).as_py() for table in copies):
            return roles
        with databases.borrow(self.storage, *databases.machine_limits()) as con:
            con.register("copies", pa.concat_tables(copies))
            con.register("chosen", chosen)
            con.register("roles", roles)
            uncertain = con.sql(_FIND_UNCERTAIN.format(admitted=self.admitted)).to_arrow_table()
        query = "SELECT DISTINCT part, sample_id FROM rows SEMI JOIN uncertain USING (sample_id)"
        select = partial(_select_links, query, uncertain=uncertain)
        return _query(
            f"""FROM roles UNION ALL
            SELECT DISTINCT part, sample_id, '{Verdict.UNCERTAIN}', resembles
            FROM parts JOIN uncertain USING (sample_id)""",
            roles=roles,
            parts=_collect(flow, flow.map_tables(select, links)),
            uncertain=uncertain,
        )

    def by_draw(self, query: str) -> str:
        """Extend a query so that rows with an equal ``own_draw`` meet."""
        return f"SELECT *, floor(own_draw * {self.num_groups}) AS next_group FROM ({query})"

    def read_samples(self, number: int) -> pa.Table:
        """Return a part's samples with hashes of their links, addressed so that sessions meet."""
        with databases.borrow(self.storage, threads=1) as con:
            return con.sql(f"""
                SELECT sample_id, turn, is_kept, dataset, {number} AS part,
                    coalesce(session, sample_id) AS session, share::DOUBLE AS share,
                    custom_key::VARCHAR AS custom_key, default_key::VARCHAR AS default_key,
                    [hash(name) FOR name IN files::VARCHAR[] IF name IS NOT NULL] AS files,
                    [hash(name) FOR name IN groups::VARCHAR[] IF name IS NOT NULL] AS groups,
                    (hash(coalesce(session, sample_id)) % {self.num_groups})::BIGINT AS {GROUP_KEY}
                FROM ({self.parts[number].query})
            """).to_arrow_table()

    def read_draws(self, number: int) -> pa.Table:
        rows = self.storage.read_table(self.draw_files[number])
        return _select_links(self.by_draw("FROM rows"), rows)

    def inherit_draws(self, flow: Dataflow, links: Rows, draws: Rows) -> Rows:
        """Return the draws that new keys may inherit from their groups of duplicates."""
        in_groups = """
            SELECT DISTINCT link, own_draw, is_kept FROM rows
            WHERE split_key IS NULL AND own_draw IS NOT NULL
        """
        members = flow.map_tables(partial(_select_links, self.by_draw(in_groups)), links)
        if not members:
            return []
        with_draws = f"""
            SELECT link, own_draw, is_kept, draws.draw, link % {self.num_groups} AS next_group
            FROM rows LEFT JOIN ({_REMEMBERED}) AS draws USING (own_draw) WHERE link IS NOT NULL
        """
        members = flow.map_groups(partial(_select_links, with_draws), members + draws)
        return flow.map_groups(partial(_select_links, self.by_draw(_INHERIT)), members)

    def choose_samples(self, rows: pa.Table) -> pa.Table:
        """Store the new draws of a group's keys, and return the chosen samples with their keys."""
        new = _query(_DRAW_NEW_KEYS, rows=rows)
        if len(new):
            name = f"{rows[GROUP_KEY][0].as_py():06d}{SUFFIX}"
            self.storage.write(f"{self.new_draws_folder}/{name}", encode(new))
        return _select_links(_CHOOSE, rows, new=new)


def _link_copies(flow: Dataflow, links: Rows, copies: list[pa.Table]) -> Rows:
    """Return a group of duplicates for each original in results of `_LIST_COPIES`."""
    if not copies:
        return []
    select = partial(_select_links, _LINK_COPIES, copies=pa.concat_tables(copies))
    return flow.map_tables(select, links)


def _find_related(flow: Dataflow, links: Rows, chosen: pa.Table) -> pa.Table:
    """Return the held-out samples, given the ids and split keys of the chosen samples.

    A very common link, such as a logo, only counts if it is itself a chosen split key.
    """

    def search(query: str, **tables: pa.Table) -> pa.Table:
        select = partial(_select_links, query, chosen=chosen.select(["sample_id"]), **tables)
        return _collect(flow, flow.map_tables(select, links if len(chosen) else []))

    wanted = search("SELECT DISTINCT link FROM rows SEMI JOIN chosen USING (sample_id)")
    keys = search(
        f"""FROM (SELECT DISTINCT link, split_key FROM rows SEMI JOIN wanted USING (link))
        QUALIFY row_number() OVER (PARTITION BY link ORDER BY split_key) <= {MAX_SHARING} + 1""",
        wanted=wanted.select(["link"]),
    )
    counted = _query(
        f"""SELECT link FROM keys GROUP BY link HAVING count(DISTINCT split_key) <= {MAX_SHARING}
        UNION SELECT link FROM chosen""",
        keys=keys,
        chosen=chosen,
    )
    held_out = search(
        "SELECT DISTINCT part, sample_id FROM rows SEMI JOIN counted USING (link)", counted=counted
    )
    return _query(
        """SELECT DISTINCT part, sample_id,
            if(sample_id IN (SELECT sample_id FROM chosen), 'validation', 'related') AS role
        FROM held_out""",
        held_out=held_out,
        chosen=chosen,
    )


def _query(sql: str, **tables: pa.Table) -> pa.Table:
    with connect_in_memory() as con:
        for name, rows in tables.items():
            con.register(name, rows)
        return con.sql(sql).to_arrow_table()


def _select_links(sql: str, rows: pa.Table, **tables: pa.Table) -> pa.Table:
    """Return the result of a query as `_LINKS`. Its column ``next_group`` is the `GROUP_KEY`."""
    result = _query(sql, rows=rows, **tables)
    columns = dict(zip(result.column_names, result.columns, strict=True))
    columns[GROUP_KEY] = columns.get("next_group", pa.nulls(len(result)))
    nulls = pa.nulls(len(result))
    return pa.table([columns.get(field.name, nulls).cast(field.type) for field in _LINKS], _LINKS)


def _collect(flow: Dataflow, rows: Rows) -> pa.Table:
    return pa.concat_tables([_LINKS.empty_table(), *flow.collect_tables(rows)])
