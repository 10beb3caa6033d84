"""Find the samples that show the images of a takedown, and the hashes of these images."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import load_record
from nextscale.operators.image.perceptual_hash import perceptual_hash, tiny_thumbnail
from nextscale.operators.image.probe import Probe
from nextscale.operators.same_image import MIN_BITS
from nextscale.pipelines.decisions.copies import (
    HASHED,
    Images,
    compare_similar,
    has_hashes,
    open_files,
    open_images,
    register_images,
    select_hashed,
    signature_of,
)
from nextscale.pipelines.engine.id_search import Ids, Rows, find_rows, read_matches
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.sources.registry import DEFAULT_MODALITY
from nextscale.pipelines.sources.source import Source
from nextscale.tools.forget.copies import load_samples
from nextscale.tools.forget.stored import Stored

_TASK_ROWS = 4096
_IS_IMAGE = f"""
    SELECT sample_id FROM stored_samples
    WHERE media = '{DEFAULT_MODALITY}' AND sample_id IN (FROM ids)
"""


class SameImages(NamedTuple):
    """The result of `find_same_images`."""

    hashes: frozenset[int]  # The perceptual hashes of the requested images.
    copies: frozenset[str]  # The other samples that show one of them.
    lookalikes: frozenset[str]  # The samples that only have a similar hash.


def find_same_images(
    stored: Stored,
    sources: Sequence[Source],
    ids: frozenset[str],
    cleared: frozenset[str],
    contents: Iterable[str],
) -> SameImages:
    """Compare the images of some samples with all images of the workspace.

    Args:
        stored: The workspace.
        sources: Their images are read if no score table has their hashes.
        ids: The samples that are removed.
        cleared: The samples whose earlier file is removed, but not their present one.
        contents: The hashes of the files that are removed.
    """
    storage = stored.storage
    ids = stored.select(_IS_IMAGE, ids=ids)
    sources = [source for source in sources if source.modality.example == "image"]
    cleared = stored.select(_IS_IMAGE, ids=cleared)
    rows = list(_read_stored_hashes(stored, ids, cleared, set(contents)))
    unhashed = ids - {row["sample_id"] for row in rows}
    rows += _hash_samples(storage, sources, unhashed).to_pylist()
    if not rows:
        return SameImages(frozenset(), frozenset(), frozenset())
    # A former row has no signature, so it only counts if nothing else has its hash.
    signed = {row["phash"] for row in rows if row["signature"]}
    rows = [row for row in rows if row["signature"] or row["phash"] not in signed]
    numbered = [row | {"sample_id": str(number)} for number, row in enumerate(rows)]
    wanted = register_images(stored.con, "removed_images", pa.Table.from_pylist(numbered, HASHED))

    hashed = select_hashed(catalog.records(storage, {Tables.SCORES}))
    hashed_names = {parse_table(record.table).name for record in hashed}
    others = [source for source in sources if source.name not in hashed_names]
    copies: set[str] = set()
    similar: set[str] = set()
    current = open_images(storage, hashed)
    # Older packs and exports may have samples that have left their source. A sample that has
    # another file by now is only compared by that one.
    earlier = open_files(storage, stored.earlier)
    earlier = earlier.where(f"sample_id NOT IN (SELECT sample_id FROM ({current.rows}))")
    for searched in (current, earlier, _read_all(stored, others)):
        for (_, id_), is_same in compare_similar(stored.con, wanted, searched):
            (copies if is_same else similar).add(id_)
    copies &= stored.select(_IS_IMAGE, ids=copies)  # An edit's hash only describes its output.
    hashes = frozenset(row["phash"] for row in rows if row["phash"].bit_count() >= MIN_BITS)
    removed = ids | cleared
    return SameImages(hashes, frozenset(copies - removed), frozenset(similar - copies - removed))


def _read_stored_hashes(
    stored: Stored, ids: frozenset[str], cleared: frozenset[str], contents: set[str]
) -> Iterator[dict[str, Any]]:
    """Yield rows of `HASHED` for the files that ``ids`` have now, and for the ``contents``."""
    wanted = {"sample_id": Ids(ids | cleared)}
    for present, groups in ((ids, stored.current), (frozenset(), stored.earlier)):
        for files in filter(has_hashes, groups):
            name = signature_of(files.columns)
            # Only the first score group has the hash of the file.
            columns = {"sample_id", "phash", "sha256", name}.intersection(files.columns)
            for row in read_matches(
                stored.storage, files.paths, wanted, sorted(filter(None, columns))
            ):
                is_meant = row["sample_id"] in present or row.get("sha256") in contents
                if is_meant and row["phash"] is not None:
                    yield row | {"signature": row.get(name or "")}


def _read_all(stored: Stored, sources: Sequence[Source]) -> Images:
    """Hash all images of some sources. Their signatures are computed again if they are needed."""
    storage = stored.storage
    tasks = []
    for source in sources:
        samples = load_record(storage, Tables.SAMPLES.of(source.name))
        for part, path in zip(samples.parts, samples.paths(), strict=True) if samples else ():
            for start in range(0, part.num_rows, _TASK_ROWS):
                rows = np.arange(start, min(start + _TASK_ROWS, part.num_rows))
                tasks.append((storage, source, path, rows))
    hashes = [HASHED.empty_table().drop_columns("signature")]
    hashes += (table.drop_columns("signature") for table in parallel_map(_hash_rows, tasks))
    stored.con.register("read_images", pa.concat_tables(hashes))
    return Images("FROM read_images", partial(_read_signatures, storage, sources))


def _read_signatures(
    storage: Storage, sources: Sequence[Source], ids: frozenset[str]
) -> dict[str, bytes]:
    rows = _hash_samples(storage, sources, ids).to_pylist()
    return {row["sample_id"]: row["signature"] for row in rows}


def _hash_samples(storage: Storage, sources: Sequence[Source], ids: frozenset[str]) -> pa.Table:
    """Read the images of some samples from their sources, and return their rows of `HASHED`."""
    tasks = []
    for source in sources:
        samples = load_record(storage, Tables.SAMPLES.of(source.name))
        found = find_rows(storage, samples.paths() if samples else (), {"sample_id": Ids(ids)})
        tasks += [(storage, source, path, rows) for path, rows in found.items()]
    return pa.concat_tables([HASHED.empty_table(), *parallel_map(_hash_rows, tasks)])


def _hash_rows(storage: Storage, source: Source, path: str, rows: Rows) -> pa.Table:
    hashed = []
    for loaded in load_samples(storage, source, path, rows):
        for sample in loaded.select(["sample_id", "bytes"]).to_pylist():
            with suppress(DecodeError):
                _, rgb = Probe().decode_file(sample["bytes"])
                values = {"phash": perceptual_hash(rgb), "signature": tiny_thumbnail(rgb)}
                hashed.append({"sample_id": sample["sample_id"]} | values)
    return pa.Table.from_pylist(hashed, HASHED)
