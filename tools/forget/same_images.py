"""Find the samples that show the images of a takedown, and what keeps later copies out."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from itertools import batched
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from nextscale.infra.schema import IMAGE_HASHES
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal
from nextscale.infra.sql.results import score_names
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.forgotten import RemovedImage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.operators.same_image import (
    MIN_BITS,
    Evidence,
    Verdict,
    compare_images,
    mark_difference,
    read_pixels,
    reduce_to_colours,
)
from nextscale.pipelines.decisions.copies import (
    MAX_FILES,
    Candidate,
    Place,
    find_copies,
    list_candidates,
    locate_files,
    read_file,
)
from nextscale.pipelines.decisions.hashed_images import (
    CLIP,
    IMAGES,
    UNKNOWN,
    Images,
    open_images,
    open_other_images,
)
from nextscale.pipelines.engine.id_search import Ids, Rows, find_rows
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.sources.image_hashes import hash_images
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.sources.stored_sources import open_source, read_shown_images
from nextscale.tools.forget.stored import Stored

# Uncertain samples leave the packs of tags for good, so a takedown compares more files than a run.
MAX_COMPARED = 8 * MAX_FILES
_TASK_ROWS = 4096
_TASK_FILES = 64
_HAVE_PARTS = "SELECT sample_id FROM stored_contents WHERE NOT is_whole AND sample_id IN (FROM ids)"
_READ = "read_images"  # This table has the images that no run has hashed.
# Equal files are found by their stored contents, which a sample lacks if a rule kept it unread.
_FIND_UNREAD_TWINS = f"""
    SELECT sample_id FROM {_READ} SEMI JOIN removed_images USING (image)
    ANTI JOIN (FROM stored_contents WHERE is_read) USING (sample_id)
"""


class SameImages(NamedTuple):
    """The result of `ImageSearch.compare`."""

    originals: Sequence[Candidate] = ()  # The images that are removed.
    copies: frozenset[str] = frozenset()  # The other samples that show one of them.
    earlier_copies: frozenset[str] = frozenset()  # The samples that only showed one earlier.
    files: frozenset[str] = frozenset()  # The hashes of the files that these two kinds have shown.
    uncertain: frozenset[str] = frozenset()  # The samples that may show one, or may have shown it.
    lookalikes: Sequence[tuple[str, str]] = ()  # Pairs of an original and another image.


class ImageSearch:
    """All images that any version of a workspace has. Those without hashes are read once."""

    def __init__(self, stored: Stored, sources: Sequence[Source]) -> None:
        self._stored = stored
        storage = stored.storage
        opened = (open_source(storage, name) for name in storage.names(Tables.SAMPLES))
        by_name = {source.name: source for source in (*opened, *sources) if source}
        self._sources = [source for source in by_name.values() if source.modality.image_names_in]
        self._scores = list(catalog.records(storage, {Tables.SCORES}))
        self._has_read_all = False
        self.unreadable: set[str] = set()  # The sources that could not be compared at all.
        stored.con.register("no_images", IMAGES.empty_table())
        stored.con.execute(f"CREATE TEMP TABLE {_READ} AS FROM no_images")

    @cached_property
    def _images(self) -> Images:
        storage = self._stored.storage
        files = [*self._stored.current, *self._stored.earlier]
        paths = {path for record in self._scores for path in record.paths()}
        others = (item for item in files if not paths.issuperset(item.paths))
        images = open_images(storage, self._scores) | Images(f"FROM {_READ}")
        images |= open_other_images(storage, others, self._scores) or Images()
        return images.where(f"NOT starts_with(image, '{CLIP}')")

    def compare(
        self, blocked: frozenset[str], cleared: frozenset[str], contents: Iterable[str]
    ) -> SameImages:
        """Compare the removed images with all others.

        Args:
            blocked: The samples that are removed.
            cleared: The samples whose earlier file is removed, but not their present one.
            contents: The hashes of the files that are removed.
        """
        stored = self._stored
        ids = blocked | cleared
        hashed = f"SELECT sample_id FROM ({self._images.rows}) WHERE sample_id IN (FROM ids)"
        has_all_images = "is_current AND (is_whole OR position > 0)"
        self._read_samples(ids - stored.select(f"{hashed} AND {has_all_images}", ids=ids))
        # A restored orientation gives a single image another hash than its content has.
        stored.select_rows(
            f"""CREATE OR REPLACE TEMP TABLE removed_images AS
            FROM ({self._images.rows}) WHERE sample_id IN (FROM ids)
            QUALIFY image IN (FROM removed_files) OR is_whole AND sample_id IN (FROM blocked) AND (
                is_current AND sample_id NOT IN (FROM shared) OR starts_with(image, '{UNKNOWN}')
                    AND NOT bool_or(is_current) OVER (PARTITION BY sample_id)
            )""",
            ids=ids,
            blocked=blocked,
            removed_files=contents,
            shared=stored.select(_HAVE_PARTS, ids=ids),
        )
        wanted = Images("FROM removed_images").where(f"bit_count(phash) >= {MIN_BITS}")
        originals = list_candidates(stored.con, wanted)
        if not originals:
            return SameImages()

        self._read_unhashed_sources()
        searched = self._images.where("image NOT IN (SELECT image FROM removed_images)")
        matches = find_copies(
            stored.con,
            stored.storage,
            wanted,
            searched,
            max_files=MAX_COMPARED,
            with_others=True,
            may_store=False,
        )
        stored.con.register("image_matches", matches)
        holders = f"""
            SELECT sample_id FROM ({self._images.rows}) JOIN image_matches USING (image)
            WHERE verdict = '{{}}'
        """
        copies = stored.select(f"{holders.format(Verdict.COPY)} AND is_current")
        copies = (copies | stored.select(_FIND_UNREAD_TWINS)) - blocked
        lookalikes = stored.select_rows(f"""
            SELECT original, image FROM image_matches
            QUALIFY bool_and(verdict = '{Verdict.OTHER}') OVER (PARTITION BY image) ORDER BY ALL
        """)
        return SameImages(
            originals=originals,
            copies=copies,
            earlier_copies=stored.select(holders.format(Verdict.COPY)) - ids - copies,
            files=stored.select(
                f"SELECT image FROM image_matches WHERE verdict = '{Verdict.COPY}'"
            ),
            uncertain=stored.select(holders.format(Verdict.UNCERTAIN)) - blocked - copies,
            lookalikes=[(original, image) for original, image in lookalikes],
        )

    def describe_removed(self, same: SameImages) -> list[RemovedImage]:
        """Return what the takedown list keeps of the removed images."""
        originals_by_image = defaultdict(list)
        for original, image in same.lookalikes:
            if not image.startswith(UNKNOWN):
                originals_by_image[image].append(original)
        # The list also has the hash of each lookalike, which suffices until its file changes.
        marked = {image: its for image, its in originals_by_image.items() if len(its) <= MAX_FILES}
        self._stored.con.register("marked", pa.table([pa.array(marked, pa.string())], ["image"]))
        lookalikes = list_candidates(self._stored.con, self._images.where("image IN (FROM marked)"))
        places = locate_files(
            self._stored.storage, [*same.originals, *lookalikes] if marked else ()
        )
        sketches = {item.image: item.signature for item in (*same.originals, *lookalikes)}

        def describe_task(images: Sequence[str]) -> tuple[Any, ...]:
            pairs = [(original, image) for image in images for original in marked[image]]
            files = {image for pair in pairs for image in pair}
            return pairs, {name: (sketches[name], places.get(name, ())) for name in files}

        marks = defaultdict(set)
        tasks = map(describe_task, batched(marked, _TASK_FILES, strict=False))
        for task_marks in parallel_map(_mark_lookalikes, tasks):
            for original, mark in task_marks:
                marks[original].add(mark)
        return [
            RemovedImage(item.phash, reduce_to_colours(item.signature), sorted(marks[item.image]))
            for item in same.originals
        ]

    def _read_samples(self, ids: frozenset[str]) -> None:
        """Hash the images that some samples have now."""
        storage = self._stored.storage
        for source in self._sources if ids else ():
            samples = load_record(storage, Tables.SAMPLES.of(source.name))
            found = find_rows(storage, samples.paths() if samples else (), {"sample_id": Ids(ids)})
            self._insert((storage, source, path, rows) for path, rows in found.items())

    def _read_unhashed_sources(self) -> None:
        """Hash the images that no table of scores has hashed."""
        if self._has_read_all:
            return
        self._has_read_all = True
        storage = self._stored.storage
        for source in self._sources:
            samples = load_record(storage, Tables.SAMPLES.of(source.name))
            files = f"""
                SELECT sample_id, content_hash AS image FROM stored_contents
                WHERE source = {literal(source.name)} AND is_read AND is_current
                    AND is_whole <> {source.names_images}
            """
            if samples is None:
                continue
            if any(_has_all_images(source, record) for record in self._scores):
                # Another recipe may have read new files since.
                hashed = f"({self._images.rows}) USING (sample_id, image)"
                unhashed = f"SELECT sample_id FROM ({files}) ANTI JOIN {hashed}"
                self._read_samples(self._stored.select(unhashed))
                continue

            tasks = (
                (storage, source, path, np.arange(start, min(start + _TASK_ROWS, part.num_rows)))
                for part, path in zip(samples.parts, samples.paths(), strict=True)
                for start in range(0, part.num_rows, _TASK_ROWS)
            )
            hashed = f"FROM ({self._images.rows}) WHERE source = {literal(source.name)} LIMIT 1"
            is_compared = self._insert(tasks) or self._stored.select_rows(hashed)
            if not is_compared and self._stored.select_rows(f"{files} LIMIT 1"):
                self.unreadable.add(source.name)

    def _insert(self, tasks: Iterable[tuple[Storage, Source, str, Rows]]) -> int:
        """Run `_hash_rows`, store its results, and return their number."""
        num_rows = 0
        for hashed in parallel_map(_hash_rows, tasks):
            self._stored.con.register("hashed_images", hashed)
            self._stored.con.execute(f"INSERT INTO {_READ} FROM hashed_images")
            num_rows += len(hashed)
        return num_rows


def _has_all_images(source: Source, scores: TableRecord) -> bool:
    """Return whether a table of scores has the hashes of all images of a source's samples."""
    names = set(score_names(scores))
    has_single_images = {"phash", "sha256"} <= names and not source.names_images
    is_own = parse_table(scores.table).name == source.name
    return is_own and (IMAGE_HASHES in names or has_single_images)


def _hash_rows(storage: Storage, source: Source, path: str, rows: Rows) -> pa.Table:
    """Read some rows of a part of the samples from their source, and return their `IMAGES`."""
    hashed = []
    for sample_id, files in read_shown_images(source, storage.read_rows(path, rows.tolist())):
        for position, image, phash, thumbnail in hash_images(files):
            values = (source.name, sample_id, image, phash, position, len(files) == 1, True)
            hashed.append(dict(zip(IMAGES.names, (*values, thumbnail), strict=True)))
    return pa.Table.from_pylist(hashed, IMAGES)


def _mark_lookalikes(
    pairs: Sequence[tuple[str, str]], files: Mapping[str, tuple[bytes, Sequence[Place]]]
) -> list[tuple[str, bytes]]:
    """Return an original and a mark for each pair that the stored colours cannot tell apart.

    ``files`` has the thumbnail and the places of each image of the ``pairs``.
    """
    evidence: dict[str, Evidence] = {}

    def read(image: str) -> Evidence:
        if image not in evidence:
            data = read_file(image, files[image][1])
            evidence[image] = Evidence(files[image][0], read_pixels(data) if data else None)
        return evidence[image]

    marks = []
    for original, image in pairs:
        colours = Evidence(reduce_to_colours(files[original][0]))
        if compare_images(colours, Evidence(files[image][0])) == Verdict.OTHER:
            continue
        is_known = read(original).rgb is not None or (files[original][0] and files[image][0])
        if is_known and read(image).rgb is not None:
            marks.append((original, mark_difference(read(original), read(image))))
    return marks
