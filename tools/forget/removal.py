"""Resolve a takedown request to its samples, and to everything that identifies them.

    request ─► samples ─► their contents and exports ─► all samples that have these ─► `Removal`

A `Removal` is stored until the takedown is finished.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from itertools import product
from typing import NamedTuple

from nextscale.infra.errors import ConfigError
from nextscale.infra.plain_text import one_line
from nextscale.infra.schema import LEFT_OUT, REPEATED_KEY, Content, sample_id
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.infra.tables.forgotten import PENDING
from nextscale.infra.tables.names import Tables, Trait, parse_table
from nextscale.infra.text import index_spellings, list_spellings
from nextscale.pipelines.engine.id_search import Ids, read_matches
from nextscale.pipelines.sources.source import Source
from nextscale.tools.forget.condition import Matches, match_condition
from nextscale.tools.forget.copies import (
    Holding,
    find_contents,
    find_holders,
    find_near_duplicates,
    present_contents,
    read_contents,
    replaced_contents,
)
from nextscale.tools.forget.documents import (
    find_copied_samples,
    find_documents,
    list_packed_sources,
)
from nextscale.tools.forget.exported_copies import (
    find_exported_copies,
    find_exported_images,
    find_origins,
)
from nextscale.tools.forget.footage import find_removed_videos
from nextscale.tools.forget.same_images import ImageSearch, SameImages
from nextscale.tools.forget.stored import Stored, open_stored

# A key such as 17 or "cat" is too common in other files for `--verify` to search for it.
_COMMON_KEY = re.compile(r"[\w -]{1,15}|[\d.]+")
_IS_READABLE = f"_is_current AND (error IS NULL OR error.type IN {LEFT_OUT})"
# The key of a video or of a multi-turn edit also selects all of its clips or turns.
_FIND_NAMED = """
    SELECT DISTINCT name, source, sample_id FROM (
        SELECT source, sample_id,
            unnest([sample_id, key, regexp_replace(key, '[#&](t|track|turn)=[^#]*$', '')]) AS name
        FROM stored_samples
    ) WHERE name IN (FROM names)
"""
# A row that only repeats the value of a `key_column` does not own that key.
_FIND_KEYS = f"""
    SELECT DISTINCT source, key FROM stored_samples
    WHERE sample_id IN (FROM ids) AND error.type IS DISTINCT FROM '{REPEATED_KEY}'
"""
_FIND_SIZES = """
    SELECT DISTINCT length FROM stored_samples WHERE sample_id IN (FROM ids) AND media <> 'video'
"""


@dataclass(frozen=True)
class Removal:
    """The samples to remove, and what identifies them in other files."""

    samples: frozenset[str]  # The ids of the samples, and of videos that lose their last clip.
    documents: frozenset[str]  # The ids of all documents that contain the samples.
    files: frozenset[str]  # The samples' files in folder sources, as SOURCE/URI.
    keys: frozenset[str]  # The keys and file names that no other sample has.
    hashes: frozenset[str]  # The content hashes that no other sample has.
    conditions: frozenset[str] = frozenset()  # The SQL conditions that selected the samples.
    untested: frozenset[str] = frozenset()  # See `Matches.untested`.
    remains: frozenset[str] = frozenset()  # The files in which `--verify` has found the samples.
    blocked: frozenset[str] = frozenset()  # The new entries of the takedown list.
    images: frozenset[str] = frozenset()  # The texts of each `RemovedImage` for that list.
    held: frozenset[str] = frozenset()  # The ids of the samples that may show a removed image.
    held_contents: frozenset[str] = frozenset()  # The content hashes of these samples.
    logs: frozenset[str] = frozenset()  # The folders in which trainings may have logged images.
    unreadable: frozenset[str] = frozenset()  # The sources whose images could not be compared.
    # The user must know about these samples, which are named as in `_name_samples`:
    identical: frozenset[str] = frozenset()  # They are included because of their content or key.
    changed: frozenset[str] = frozenset()  # They are included because of their earlier values.
    ambiguous: frozenset[str] = frozenset()  # They are included by a key of several sources.
    related: frozenset[str] = frozenset()  # They are similar or share a file, and are not included.
    uncertain: frozenset[str] = frozenset()  # They are `held`, and named by `_name_held`.
    returning: frozenset[str] = frozenset()  # They are included, but the next run adds them again.
    unread: frozenset[str] = frozenset()  # They are included, but no run has scored them.

    def __or__(self, other: "Removal") -> "Removal":
        """Merge two takedowns by taking the union of each field."""
        return Removal(**{name: ids | getattr(other, name) for name, ids in asdict(self).items()})

    def save(self, storage: Storage) -> None:
        """Store the takedown as pending, so that it can resume after an interruption."""
        storage.write_json(PENDING, {name: sorted(ids) for name, ids in asdict(self).items()})


def load_pending(storage: Storage) -> Removal | None:
    """Return the removal that was interrupted, if there is one."""
    try:
        values = storage.read_json(PENDING)
    except FileNotFoundError:
        return None
    return Removal(**{name: frozenset(ids) for name, ids in values.items()})


class _Named(NamedTuple):
    """What a list of ids and keys selects."""

    samples: frozenset[str]
    ambiguous: frozenset[str]  # The samples whose key occurs in several sources.
    removed_keys: frozenset[str]  # The keys of samples that an earlier takedown has removed.


class _Reach(NamedTuple):
    """The contents that a takedown removes, and the samples that have them."""

    contents: set[Content]
    blocked: frozenset[str]  # The samples that no later run may add.
    # The samples that only had the content earlier. Their rows are removed, because
    # older files still have it, but the next run adds them again.
    cleared: frozenset[str]
    related: frozenset[str]  # The samples that stay although they share a file with a removed one.


def select_samples(
    storage: Storage,
    where: str | None,
    names: Sequence[str],
    *,
    with_copies: bool,
    keep_copies: bool = False,
    dataset: str = "",
    sources: Sequence[Source] = (),
) -> Removal:
    """Resolve a takedown request to the samples to remove, without changing the workspace.

    Args:
        storage: The workspace.
        where: An SQL condition over the columns of `samples` and the scores, or None.
        names: Sample ids or keys. They may belong to samples that were removed before.
        with_copies: Whether to include near-duplicates, and samples that share a file with a
            requested one. Identical samples are always included.
        keep_copies: Whether later runs may add resized and re-encoded copies.
        dataset: The dataset whose scores are the current ones, if several share a table.
        sources: The sources from which requested samples are read, if no run has read them.

    Raises:
        ConfigError: The condition is invalid, or a name is unknown.
    """
    with open_stored(storage, where or "", dataset) as stored:
        matches = Matches() if where is None else match_condition(stored, where)
        named = _match_names(stored, names)
        requested = matches.current | matches.hidden | matches.changed | named.samples
        unscored = requested - _find_scored(stored, requested)
        read_contents(stored, sources, unscored)
        holdings, replaced = _find_requested_contents(stored, matches, named.samples)

        chosen = requested - replaced
        reach = _follow_exports(stored, chosen, replaced, holdings, with_shared_files=False)
        search = ImageSearch(stored, sources)
        same = _compare_images(search, reach)
        near_duplicates = find_near_duplicates(stored, reach.blocked)
        near_duplicates |= find_origins(stored, chosen) - reach.blocked
        if with_copies and (near_duplicates or same.copies or same.files or reach.related):
            chosen |= near_duplicates | same.copies
            holdings += _list_copied_contents(stored, near_duplicates, same)
            reach = _follow_exports(stored, chosen, replaced, holdings, with_shared_files=True)
            same = _compare_images(search, reach)
        similar = same.copies | same.earlier_copies | same.uncertain
        related = near_duplicates | reach.related | (frozenset() if with_copies else similar)
        related -= reach.blocked | replaced
        # The copies of a copy may be further from the requested image, so they are only held.
        held = frozenset() if keep_copies else similar
        images = [] if keep_copies else search.describe_removed(same)
        lookalikes = (forgotten.entry_to_allow(image) for _, image in same.lookalikes if images)

        samples = reach.blocked | reach.cleared
        files, keys = _find_own_names(stored, samples)
        return Removal(
            samples=samples,
            documents=find_documents(storage, samples),
            files=files,
            keys=_drop_common_keys(keys | named.removed_keys),
            hashes=frozenset(c.content_hash for c in reach.contents if forgotten.is_whole(c)),
            conditions=frozenset(() if where is None else (where,)),
            untested=matches.untested,
            blocked=_list_entries(stored, reach, chosen).union(lookalikes),
            images=frozenset(map(str, images)),
            held=held,
            held_contents=_list_whole_contents(stored, held),
            unreadable=frozenset(() if keep_copies else search.unreadable),
            uncertain=_name_held(stored, held if with_copies else frozenset()),
            identical=_name_samples(stored, samples - requested),
            changed=_name_samples(stored, (matches.changed - named.samples) | replaced),
            ambiguous=_name_samples(stored, named.ambiguous),
            related=_name_samples(stored, related, "true"),
            returning=_name_samples(stored, reach.cleared),
            unread=_name_samples(stored, unscored & chosen, _IS_READABLE),
        )


def _compare_images(search: ImageSearch, reach: _Reach) -> SameImages:
    contents = (content.content_hash for content in reach.contents)
    return search.compare(reach.blocked, reach.cleared, contents)


def _list_copied_contents(
    stored: Stored, near_duplicates: frozenset[str], same: SameImages
) -> list[Holding]:
    """Return the contents that ``--with-copies`` adds to a request.

    Of a page or a conversation with a copy, they do not include the other images.
    """
    holdings = [Holding("", Content(file), True, True, True) for file in same.files]
    for id_, known in find_contents(stored, near_duplicates | same.copies).items():
        present = present_contents(known)
        holdings += (item for item in present if item.is_whole or id_ in near_duplicates)
    return holdings


def _match_names(stored: Stored, names: Sequence[str]) -> _Named:
    """Find the samples with these ids or keys. Raises ConfigError if a name matches none."""
    if not names:
        return _Named(frozenset(), frozenset(), frozenset())
    storage = stored.storage

    matches = []
    sources_by_name = defaultdict(set)
    name_by_spelling = index_spellings(names)
    for spelling, source, id_ in stored.select_rows(_FIND_NAMED, names=list(name_by_spelling)):
        name = name_by_spelling[spelling]
        matches.append((name, id_))
        sources_by_name[name].add(source)

    # Packs and exports may outlive the tables of their samples. Samples that were removed before
    # are included too, so that `--verify` searches for them again.
    name_by_id = _possible_ids(storage, names)
    removed_ids = forgotten.find(storage, name_by_id)
    other_ids = find_copied_samples(storage, name_by_id) | removed_ids
    for id_ in other_ids - {id_ for _, id_ in matches}:
        matches.append((name_by_id[id_], id_))
        sources_by_name[name_by_id[id_]].add(id_)  # Each of these ids has another source.
    ambiguous = frozenset(id_ for name, id_ in matches if len(sources_by_name[name]) > 1)

    known_names = {name for name, _ in matches}
    for name in names:
        if name not in known_names:
            raise ConfigError(f"--ids: no sample has the id or key `{name}`: nothing was removed")
    removed_keys = frozenset(name_by_id[id_] for id_ in removed_ids) - removed_ids
    return _Named(frozenset(id_ for _, id_ in matches), ambiguous, removed_keys)


def _possible_ids(storage: Storage, names: Iterable[str]) -> dict[str, str]:
    """Map every sample id that a name could mean to that name.

    A name is either an id itself, or a key in any of the workspace's sources.
    """
    sources = {*storage.names(Tables.SAMPLES), *list_packed_sources(storage)}
    name_by_id = {}
    for name in names:
        name_by_id[name] = name
        for source, spelling in product(sources, list_spellings(name)):
            name_by_id[sample_id(source, spelling)] = name
    return name_by_id


def _find_requested_contents(
    stored: Stored, matches: Matches, named: frozenset[str]
) -> tuple[list[Holding], frozenset[str]]:
    """Return the contents that a request means, and the samples that have other content by now.

    A file may have been replaced since its sample met the condition. The new file is not meant.
    """
    present = matches.current | named
    holdings = []
    replaced = set()
    for id_, known in find_contents(stored, present | matches.hidden | matches.changed).items():
        earlier = replaced_contents(known)
        if id_ in present:
            holdings += present_contents(known)
        elif earlier:
            holdings += earlier
            replaced.add(id_)
        else:  # The sample has had one content, or has left its source.
            holdings += known
    return holdings, frozenset(replaced)


def _follow_exports(
    stored: Stored,
    chosen: frozenset[str],
    replaced: frozenset[str],
    holdings: list[Holding],
    *,
    with_shared_files: bool,
) -> _Reach:
    """Repeat `_follow_contents`, which has the same arguments, along each chain of exports."""
    followed: frozenset[str] = frozenset()
    while True:
        reach = _follow_contents(
            stored, chosen, replaced, holdings, with_shared_files=with_shared_files
        )
        origins = reach.blocked - followed
        followed |= origins
        copies = find_exported_copies(stored, origins)
        exported = find_exported_images(stored.storage, origins)
        # Only whole copies count, because an edit may have further inputs that are not meant.
        for known in find_contents(stored, copies.present).values():
            exported += [holding for holding in present_contents(known) if holding.is_whole]
        # A sample that may return can have copies of its earlier content, which may return too.
        cleared = copies.replaced.union(*find_exported_copies(stored, reach.cleared))

        has_new_contents = any(holding.content not in reach.contents for holding in exported)
        new_samples = (copies.present - reach.blocked) | (cleared - reach.blocked - reach.cleared)
        if not has_new_contents and not new_samples:
            return reach
        chosen |= copies.present
        replaced |= cleared
        holdings = [*holdings, *exported]


def _follow_contents(
    stored: Stored,
    chosen: frozenset[str],
    replaced: frozenset[str],
    holdings: list[Holding],
    *,
    with_shared_files: bool,
) -> _Reach:
    """Find all samples that have the contents of the requested ones.

    Args:
        stored: The workspace.
        chosen: The samples that are removed whatever they contain.
        replaced: The samples whose earlier content is meant.
        holdings: The contents of both.
        with_shared_files: Whether to also remove the samples that only share a file with them.
    """
    wholes = {holding.content for holding in holdings if holding.is_whole}
    files = {holding.content for holding in holdings} - wholes
    holders = find_holders(stored, wholes | files)

    identical = chosen | replaced | {h.sample_id for h in holders if h.content in wholes}
    sharing = [] if with_shared_files else [h for h in holders if h.sample_id not in identical]
    contents = (wholes | files) - {holder.content for holder in sharing}
    holders = [holder for holder in holders if holder.content in contents]
    blocked = _with_equal_keys(stored, chosen | {h.sample_id for h in holders if h.is_current})

    earlier_holders = {holder.sample_id for holder in holders}
    video_ids, videos = find_removed_videos(stored, blocked | earlier_holders)
    if videos:
        holders += find_holders(stored, videos)
        blocked = _with_equal_keys(stored, blocked | {h.sample_id for h in holders if h.is_current})

    removed = blocked | video_ids | replaced | {holder.sample_id for holder in holders}
    return _Reach(
        contents=contents | videos,
        blocked=blocked | video_ids,
        cleared=removed - blocked - video_ids,
        related=frozenset(holder.sample_id for holder in sharing),
    )


def _with_equal_keys(stored: Stored, ids: frozenset[str]) -> frozenset[str]:
    """Add the samples with the same key as one of ``ids``, because later runs block them all.

    Indexing first gives the same id to all rows with a key, so that id is added too.
    """
    rows = stored.select_rows(
        f"SELECT DISTINCT sample_id, source, key FROM stored_samples "
        f"SEMI JOIN ({_FIND_KEYS}) USING (source, key)",
        ids=ids,
    )
    return ids.union(*((id_, sample_id(source, key)) for id_, source, key in rows))


def _list_entries(stored: Stored, reach: _Reach, chosen: frozenset[str]) -> frozenset[str]:
    """Return the entries of the takedown list: ids, contents, and the footage of chosen clips."""
    contents = set(reach.contents)
    if any(not forgotten.is_whole(content) for content in contents):
        # A video may return with the same name, although it was encoded and cut again.
        names = ("sample_id", "source", "key", "start_s", "end_s")
        sql = f"SELECT {', '.join(names)} FROM stored_samples WHERE sample_id IN (FROM ids)"
        for row in stored.select_rows(sql, ids=chosen):
            contents.add(forgotten.named_content(dict(zip(names, row, strict=True))))
    sizes = stored.select_rows(_FIND_SIZES, ids=reach.blocked | reach.cleared)
    entries = reach.blocked.union(*map(forgotten.entries_to_block, contents))
    return entries.union(*(forgotten.entries_for_size(size) for (size,) in sizes))


def _find_own_names(stored: Stored, ids: frozenset[str]) -> tuple[frozenset[str], frozenset[str]]:
    """Return `Removal.files` and `Removal.keys`: the names that only the samples ``ids`` have."""
    stored.select_rows(
        "CREATE TEMP TABLE removed AS SELECT source, uri, key FROM stored_samples "
        "WHERE sample_id IN (FROM ids)",
        ids=ids,
    )

    def select_unshared(columns: str) -> list[tuple[str, ...]]:
        return stored.select_rows(
            f"SELECT {columns} FROM removed EXCEPT SELECT {columns} FROM stored_samples "
            f"SEMI JOIN removed USING ({columns}) WHERE sample_id NOT IN (FROM ids)",
            ids=ids,
        )

    # Only the files of folder sources count. Tars and tables hold many samples, and may get more.
    folder_sources = {
        parse_table(record.table).name
        for record in catalog.records(stored.storage, Tables.having(Trait.LISTS_SAMPLES))
        if record.metadata.get("kind") == "folder"
    }
    files = [file for file in select_unshared("source, uri") if file[0] in folder_sources]
    keys = {key for (key,) in select_unshared("key")} | {uri for _, uri in files}
    return frozenset("/".join(file) for file in files), frozenset(keys)


def _find_scored(stored: Stored, ids: frozenset[str]) -> frozenset[str]:
    """Return those of the ids that have a row in a table of scores, even a failed one."""
    tables = (files for files in stored.current if Tables.SCORES.includes(files.paths[0]))
    paths = [path for files in tables for path in files.paths]
    rows = read_matches(stored.storage, paths, {"sample_id": Ids(ids)}, ["sample_id"])
    return frozenset(row["sample_id"] for row in rows)


def _name_samples(
    stored: Stored, ids: frozenset[str], condition: str = "_is_current"
) -> frozenset[str]:
    """Return readable names (``source/row or key``). By default, only current samples get one."""
    if not ids:
        return frozenset()
    sql = (
        "SELECT arg_max(source || '/' || coalesce(table_row, key), _is_current) "
        f"FROM stored_samples WHERE sample_id IN (FROM ids) AND {condition} GROUP BY sample_id"
    )
    return frozenset(map(one_line, stored.select(sql, ids=ids)))


def _name_held(stored: Stored, ids: frozenset[str]) -> frozenset[str]:
    """Return names that contain the keys by which overrides and ``--ids`` select some samples."""
    if not ids:
        return frozenset()
    sql = (
        "SELECT arg_max(format('`{}` of source `{}`', key, source), _is_current) "
        "FROM stored_samples WHERE sample_id IN (FROM ids) GROUP BY sample_id"
    )
    return frozenset(map(one_line, stored.select(sql, ids=ids)))


def _list_whole_contents(stored: Stored, ids: frozenset[str]) -> frozenset[str]:
    holdings = (item for known in find_contents(stored, ids).values() for item in known)
    return frozenset(item.content.content_hash for item in holdings if item.is_whole)


def _drop_common_keys(keys: frozenset[str]) -> frozenset[str]:
    """Drop the keys that are too common to search files for, such as numbers and short words."""
    return frozenset(key for key in keys if not _COMMON_KEY.fullmatch(key))
