"""Find the copies of some images among many, as `operators.same_image` defines them.

1. DuckDB joins the perceptual hashes, and spills to disk.
2. The thumbnails rule out most lookalikes, without reading a file.
3. Tasks read both files of each remaining pair, and compare their pixels.

The verdicts of step 3 are stored in `FOLDER`, under a hash of the two files' hashes. They hold when
a file is gone, and no command deletes them, because they reveal neither file.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import batched
from typing import NamedTuple

import duckdb
import numpy as np
import pyarrow as pa

from nextscale.infra.schema import OVERRIDE, digest, hash_file
from nextscale.infra.sql.queries import scan, scan_files
from nextscale.infra.store.part_files import SUFFIX, encode
from nextscale.infra.store.storage import Storage, content_digest
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.operators.image.perceptual_hash import (
    DEFAULT_MAX_DIFFERENCE,
    DEFAULT_RADIUS,
    THUMBNAIL_BYTES,
    local_differences,
)
from nextscale.operators.same_image import (
    MIN_BITS,
    RADIUS,
    Evidence,
    Sketches,
    Verdict,
    compare_images,
    read_pixels,
)
from nextscale.operators.video.clip_hash import MAX_CHANGE_DISTANCE, change_distances
from nextscale.pipelines.decisions.duplicates.hashes import BITS, choose_masks
from nextscale.pipelines.decisions.hashed_images import CLIP, Images
from nextscale.pipelines.engine.id_search import Ids, find_rows
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.sources.stored_sources import open_source, read_shown_images

FOLDER = "verdicts"
# An image is compared with at most so many originals, so that the cost stays linear. If it has more
# candidates, it is uncertain.
MAX_THUMBNAILS = 4096
MAX_FILES = 32
MAX_SHARING = 100
"""An image that is a part of more samples than this, such as a logo, does not relate them."""
MATCHES = pa.schema({"original": pa.string(), "image": pa.string(), "verdict": pa.string()})
"""Pairs of different files, by their `image` in `Images`."""
_TASK_PAIRS = 64  # Their pixels take up to 400 MB.

type Pair = tuple[str, str]  # The `image` of an original, and that of a candidate.


class Candidate(NamedTuple):
    """An image whose hash is similar to that of another one."""

    image: str
    phash: int
    signature: bytes  # It is empty if it is unknown.
    source: str
    sample_id: str  # A sample that has the file, unless it is gone.


class Place(NamedTuple):
    """A sample from which a file may be read."""

    source: Source
    row: pa.Table  # Its row of `samples`.


def find_copies(
    con: duckdb.DuckDBPyConnection,
    storage: Storage,
    wanted: Images,
    searched: Images,
    *,
    max_files: int = MAX_FILES,
    with_others: bool = False,
    may_store: bool = True,
) -> pa.Table:
    """Return the `MATCHES` of wanted images and other files that are their copies, or uncertain.

    Args:
        con: A connection that can run the queries of both sides.
        storage: The workspace.
        wanted: The originals.
        searched: The images among which their copies are.
        max_files: The number of originals whose pixels one image may be compared with.
        with_others: Whether to also return the lookalikes, which are other images.
        may_store: Whether new verdicts are stored.
    """
    similar = _join_hashes(con, wanted, searched)
    if not similar:
        return MATCHES.empty_table()
    originals = list_candidates(con, wanted.where("phash IN (SELECT original FROM similar_hashes)"))
    images = list_candidates(con, searched.where("phash IN (SELECT phash FROM similar_hashes)"))

    verdicts: dict[Pair, Verdict] = {}
    unclear: dict[str, dict[str, None]] = defaultdict(dict)  # The originals for each image.
    for image, original, verdict in _compare_signatures(similar, originals, images, with_others):
        if verdict is None:
            unclear[image][original] = None
        elif verdicts.get((original, image)) in (None, Verdict.OTHER):  # It may have two views.
            verdicts[original, image] = verdict

    pairs = [(original, image) for image in unclear for original in unclear[image]]
    stored = _load_verdicts(con, storage, pairs)
    compared: list[Pair] = []
    for image, candidates in unclear.items():
        new = [(original, image) for original in candidates if (original, image) not in stored]
        verdicts |= dict.fromkeys(new[:max_files], Verdict.UNCERTAIN)
        compared += new if len(new) <= max_files else ()

    new_verdicts = dict(_compare_files(storage, compared, [*originals, *images]))
    if may_store:
        _store_verdicts(storage, new_verdicts)
    rows = (
        dict(zip(MATCHES.names, (*pair, verdict.value), strict=True))
        for pair, verdict in sorted((verdicts | stored | new_verdicts).items())
        if with_others or verdict != Verdict.OTHER
    )
    return pa.Table.from_pylist(list(rows), MATCHES)


def select_kept_sql(storage: Storage, samples: Iterable[TableRecord]) -> str:
    """Return a query for the ids that `keep` admits in some tables, even as uncertain copies."""
    tables = (scan(storage, item) for item in samples if item.row_filter.amended_for and item.parts)
    kept = (f"SELECT sample_id FROM {rows} WHERE {OVERRIDE} = 'keep'" for rows in tables)
    return " UNION ALL ".join(["SELECT '' AS sample_id WHERE false", *kept])


def _join_hashes(
    con: duckdb.DuckDBPyConnection, wanted: Images, searched: Images
) -> dict[int, list[int]]:
    """Map searched hashes to the wanted ones within the radius, nearest first.

    The pairs are also in the table ``similar_hashes``. A file that only matches itself is left out.
    """
    # `file` is null if several files have the hash.
    select_hashes = f"""
        SELECT phash, if(min(hash(image)) = max(hash(image)), min(hash(image)), NULL) AS file
        FROM ({{}}) WHERE bit_count(phash) >= {MIN_BITS} GROUP BY phash
    """
    con.execute(f"CREATE OR REPLACE TEMP TABLE originals AS {select_hashes.format(wanted.rows)}")
    [(num_wanted,)] = con.execute("SELECT count(*) FROM originals").fetchall()
    hashes = select_hashes.format(searched.rows if num_wanted else Images().rows)

    # Two hashes within the radius agree on the bits of some mask (see `duplicates.hashes`).
    masks = [int(mask) for mask in choose_masks(BITS, RADIUS, max(num_wanted, 1))]
    with_keys = f"SELECT *, phash & mask AS bits FROM {{}}, unnest({masks}::UBIGINT[]) AS m(mask)"
    con.execute(f"""
        CREATE OR REPLACE TEMP TABLE similar_hashes AS
        WITH pairs AS (
            SELECT DISTINCT b.phash, a.phash AS original, bit_count(xor(a.phash, b.phash)) AS bits
            FROM ({with_keys.format(f"({hashes})")}) AS b
            JOIN ({with_keys.format("originals")}) AS a USING (mask, bits)
            WHERE bit_count(xor(a.phash, b.phash)) <= {RADIUS} AND (a.file = b.file) IS NOT TRUE
        )
        FROM pairs WINDOW nearest AS (PARTITION BY phash ORDER BY bits, original)
        QUALIFY row_number() OVER nearest <= {MAX_THUMBNAILS} + 1
    """)
    query = "SELECT phash, list(original ORDER BY bits, original) FROM similar_hashes GROUP BY ALL"
    return dict(con.execute(query).fetchall())


def list_candidates(con: duckdb.DuckDBPyConnection, images: Images) -> list[Candidate]:
    """Return each view of each file once, with the sample that is likeliest to have the file."""
    rows = con.execute(f"""
        SELECT image, phash, coalesce(max(signature), ''::BLOB),
            max((is_current, source, sample_id)) FILTER (source IS NOT NULL)
        FROM ({images.rows}) GROUP BY ALL ORDER BY phash, image
    """).fetchall()
    return [
        Candidate(image, phash, signature, *(holder[1:] if holder else ("", "")))
        for image, phash, signature, holder in rows
    ]


def _compare_signatures(
    similar: Mapping[int, Sequence[int]],
    originals: Sequence[Candidate],
    images: Sequence[Candidate],
    with_others: bool,
) -> Iterator[tuple[str, str, Verdict | None]]:
    """Yield an image, an original and their verdict, which is None if pixels must decide."""
    indices_by_hash = defaultdict(list)
    for index, original in enumerate(originals):
        indices_by_hash[original.phash].append(index)
    is_clip = np.array([original.image.startswith(CLIP) for original in originals])
    has_thumbnail = np.array([len(item.signature) == THUMBNAIL_BYTES for item in originals])
    blank = bytes(THUMBNAIL_BYTES)
    sketches = Sketches(
        [item.signature if len(item.signature) == THUMBNAIL_BYTES else blank for item in originals]
    )

    last_hash = None
    for image in images:
        if image.phash != last_hash:
            last_hash = image.phash
            nearest = np.concatenate([indices_by_hash[phash] for phash in similar[image.phash]])
        indices = nearest[is_clip[nearest] == image.image.startswith(CLIP)]
        verdicts: Iterable[tuple[int, Verdict | None]]
        if len(indices) > MAX_THUMBNAILS:
            verdicts = ((index, Verdict.UNCERTAIN) for index in indices[:MAX_FILES])
        elif image.image.startswith(CLIP):
            verdicts = ((index, _compare_clips(originals[index], image)) for index in indices)
        else:
            is_other = has_thumbnail[indices] & (len(image.signature) == THUMBNAIL_BYTES)
            if is_other.any():
                is_other[is_other] = sketches.differ_from(image.signature, indices[is_other])
            reported = ~is_other | with_others
            pairs = zip(indices[reported], is_other[reported], strict=True)
            verdicts = ((index, Verdict.OTHER if differs else None) for index, differs in pairs)
        for index, verdict in verdicts:
            if originals[index].image != image.image:
                yield image.image, originals[index].image, verdict


def _compare_clips(original: Candidate, clip: Candidate) -> Verdict:
    """Compare two clips by their signatures, as deduplication does by default."""
    if (original.phash ^ clip.phash).bit_count() > DEFAULT_RADIUS:
        return Verdict.OTHER
    if not original.signature or not clip.signature:
        return Verdict.UNCERTAIN
    if len(original.signature) != len(clip.signature):
        return Verdict.OTHER
    if len(clip.signature) == THUMBNAIL_BYTES:
        is_copy = local_differences(original.signature, [clip.signature]) <= DEFAULT_MAX_DIFFERENCE
    else:
        is_copy = change_distances(original.signature, [clip.signature]) <= MAX_CHANGE_DISTANCE
    return Verdict.COPY if is_copy[0] else Verdict.OTHER


def locate_files(storage: Storage, candidates: Iterable[Candidate]) -> dict[str, list[Place]]:
    """Return by `image` the samples that may still have the files of some candidates."""
    images_by_sample: dict[str, dict[str, set[str]]] = defaultdict(lambda: defaultdict(set))
    for candidate in candidates:
        images_by_sample[candidate.source][candidate.sample_id].add(candidate.image)

    places = defaultdict(list)
    for name, images_by_id in images_by_sample.items():
        source = open_source(storage, name) if name else None
        samples = load_record(storage, Tables.SAMPLES.of(name)) if source else None
        if source is None or samples is None:
            continue
        found = find_rows(storage, samples.paths(), {"sample_id": Ids(frozenset(images_by_id))})
        for path, numbers in found.items():
            rows = storage.read_rows(path, numbers.tolist())
            for number, sample_id in enumerate(rows["sample_id"].to_pylist()):
                for image in images_by_id[sample_id]:
                    # A slice would take all rows with it to a task.
                    places[image].append(Place(source, rows.take([number])))
    return dict(places)


def read_file(image: str, places: Iterable[Place]) -> bytes | None:
    """Return the file with a hash, or None if it is gone or has changed."""
    samples = (sample for place in places for sample in read_shown_images(*place))
    files = (data for _, sample_files in samples for data in sample_files if data)
    return next((data for data in files if hash_file(data) == image), None)


def _compare_files(
    storage: Storage, pairs: Sequence[Pair], candidates: Iterable[Candidate]
) -> Iterator[tuple[Pair, Verdict]]:
    """Yield the verdicts for the pairs whose two files can be read."""
    needed = {image for pair in pairs for image in pair}
    places = locate_files(storage, (item for item in candidates if item.image in needed))
    located = (pair for pair in pairs if pair[0] in places and pair[1] in places)
    tasks = (
        (batch, {image: places[image] for pair in batch for image in pair})
        for batch in batched(located, _TASK_PAIRS, strict=False)
    )
    for verdicts in parallel_map(_compare_pairs, tasks):
        yield from verdicts.items()


def _compare_pairs(
    pairs: Sequence[Pair], places: Mapping[str, Sequence[Place]]
) -> dict[Pair, Verdict]:
    files = ((image, read_file(image, image_places)) for image, image_places in places.items())
    evidence = {image: Evidence(rgb=read_pixels(data) if data else None) for image, data in files}
    return {
        (original, image): compare_images(evidence[original], evidence[image])
        for original, image in pairs
        if evidence[original].rgb is not None and evidence[image].rgb is not None
    }


def _name_pair(pair: Pair) -> str:
    return digest(*sorted(pair))


def _load_verdicts(
    con: duckdb.DuckDBPyConnection, storage: Storage, pairs: Sequence[Pair]
) -> dict[Pair, Verdict]:
    """Return the stored verdicts for some pairs."""
    names = storage.names(FOLDER) if pairs else ()
    paths = [f"{FOLDER}/{name}" for name in names if name.endswith(SUFFIX)]
    if not paths:
        return {}
    keys = list(map(_name_pair, pairs))
    con.register("asked", pa.table({"pair": keys}))
    query = f"SELECT pair, verdict FROM {scan_files(storage, paths)} SEMI JOIN asked USING (pair)"
    stored = dict(con.execute(query).fetchall())
    return {
        pair: Verdict(stored[key]) for pair, key in zip(pairs, keys, strict=True) if key in stored
    }


def _store_verdicts(storage: Storage, verdicts: Mapping[Pair, Verdict]) -> None:
    rows = sorted({_name_pair(pair): verdict.value for pair, verdict in verdicts.items()}.items())
    if rows:
        pairs, values = zip(*rows, strict=True)
        data = encode(pa.table({"pair": pairs, "verdict": values}))
        storage.write(f"{FOLDER}/{content_digest(data)}{SUFFIX}", data)
