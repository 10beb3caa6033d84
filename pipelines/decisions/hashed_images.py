"""The images of samples in any modality, as SQL over the tables of scores that have their hashes.

The score group `IMAGE_HASHES` has all images of each sample. A recipe of single images does not
need it if its first group scores `perceptual_hash`, and clips keep their own signatures.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

import duckdb
import pyarrow as pa

from nextscale.infra.schema import IMAGE_HASHES, IMAGE_THUMBNAILS
from nextscale.infra.sql.queries import literal, quote, scan_files
from nextscale.infra.sql.results import score_names
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import parse_table
from nextscale.infra.tables.records import TableRecord
from nextscale.infra.tables.stored_files import Files, list_stored_files, split_files
from nextscale.pipelines.sources.stored_sources import open_source

CLIP = "clip-"  # The `image` of a clip starts like this. Its signature decides without pixels.
UNKNOWN = "unknown-"  # So does an image whose table of scores lacks the hash of its file.
SIGNATURES = ("frame_changes", "tiny_thumbnail")
"""The score columns that describe the one image of a sample, or its clip."""
IMAGES = pa.schema(
    {
        "source": pa.string(),
        "sample_id": pa.string(),
        "image": pa.string(),  # The hash of its file.
        "phash": pa.uint64(),
        "position": pa.int32(),  # Its place among the images of the sample.
        "is_whole": pa.bool_(),  # Whether the sample has no other image.
        "is_current": pa.bool_(),  # Whether the sample had this file at the latest run.
        "signature": pa.binary(),
    }
)
_NO_IMAGES = """
    SELECT '' AS source, '' AS sample_id, '' AS image, 0::UBIGINT AS phash, 0 AS position,
        true AS is_whole, true AS is_current, ''::BLOB AS signature WHERE false
"""


@dataclass(frozen=True)
class Images:
    """Images of samples. Signatures are large, so DuckDB only reads them if a query uses them."""

    rows: str = _NO_IMAGES  # An SQL query with the columns of `IMAGES`. Rows may repeat.

    def __or__(self, other: "Images") -> "Images":
        return Images(f"FROM ({self.rows}) UNION ALL FROM ({other.rows})")

    def where(self, condition: str) -> "Images":
        return replace(self, rows=f"FROM ({self.rows}) WHERE {condition}")


def register_images(con: duckdb.DuckDBPyConnection, name: str, rows: pa.Table) -> Images:
    """Return the images in rows of `IMAGES`, which ``con`` gets under a name."""
    con.register(name, rows.select(IMAGES.names).cast(IMAGES))
    return Images(f"FROM {quote(name)}")


def has_hashes(columns: Iterable[str]) -> bool:
    """Return whether the columns of a table of scores have perceptual hashes."""
    return not {IMAGE_HASHES, "phash"}.isdisjoint(columns)


def select_hashed(records: Iterable[TableRecord]) -> list[TableRecord]:
    """Return the score tables that have rows with perceptual hashes."""
    return [record for record in records if record.parts and has_hashes(score_names(record))]


def open_images(storage: Storage, records: Iterable[TableRecord]) -> Images:
    """Return the images in the score tables among ``records``."""
    images = _open_files(storage, _list_files(records), is_current=True)
    return images.where(f"NOT starts_with(image, '{UNKNOWN}')")


def open_earlier_images(storage: Storage, records: Iterable[TableRecord]) -> Images | None:
    """Return the images that only other versions or the former rows of some score tables have."""
    records = list(records)
    tables = dict.fromkeys(record.table for record in records)
    groups = (files for table in tables for files in list_stored_files(storage, table))
    _, others = split_files(groups, {path for record in records for path in record.paths()})
    return open_other_images(storage, others, records)


def open_other_images(
    storage: Storage, groups: Iterable[Files], records: Iterable[TableRecord]
) -> Images | None:
    """Return the images in some files of scores that the tables ``records`` do not have."""
    hashed = [files for files in groups if has_hashes(files.columns)]
    if not hashed:
        return None
    earlier = _open_files(storage, hashed, is_current=False)
    current = _open_files(storage, _list_files(records), is_current=True)
    return Images(f"FROM ({earlier.rows}) ANTI JOIN ({current.rows}) USING (sample_id, image)")


def _list_files(records: Iterable[TableRecord]) -> Iterator[Files]:
    return (Files(record.paths(), tuple(score_names(record))) for record in select_hashed(records))


def _open_files(storage: Storage, groups: Iterable[Files], *, is_current: bool) -> Images:
    queries = [_NO_IMAGES]
    for files in groups:
        source = parse_table(files.paths[0]).name
        queries.append(f"""
            SELECT {literal(source)}, sample_id, image, phash, position, is_whole, {is_current},
                signature
            FROM ({_select_images(storage, files)}) WHERE phash IS NOT NULL
        """)
    return Images(" UNION ALL ".join(queries))


def _select_images(storage: Storage, files: Files) -> str:
    """Return a query for the images in some files, without ``source`` and ``is_current``."""
    rows = scan_files(storage, files.paths)
    if IMAGE_HASHES in files.columns:
        return f"""
            SELECT sample_id, entry.content_hash AS image, entry.phash, entry.position, is_whole,
                signature
            FROM (
                SELECT sample_id, unnest({IMAGE_HASHES}) AS entry,
                    {IMAGE_HASHES}[-1].position = 0 AS is_whole,
                    unnest({IMAGE_THUMBNAILS}) AS signature
                FROM {rows}
            )
        """

    source = open_source(storage, parse_table(files.paths[0]).name)
    is_clip = "frame_changes" in files.columns or bool(source and source.modality.is_streamed)
    image = f"'{CLIP if is_clip else UNKNOWN}' || sample_id || phash"
    if "sha256" in files.columns and not is_clip:
        image = "sha256"
    signature = next((name for name in SIGNATURES if name in files.columns), "NULL::BLOB")
    # The `phash` of an edit only describes its output, whose position is 0.
    is_whole = not (source and source.names_images)
    return f"""
        SELECT sample_id, {image} AS image, phash, 0 AS position, {is_whole} AS is_whole,
            {signature} AS signature
        FROM {rows}
    """
