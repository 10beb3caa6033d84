"""Look up what a model would see of each sample, so that its stored answers need no decoding.

These values only find answers, and do not change them. They are therefore in no fingerprint.
"""

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import CONTENT_HASHES, SHOWN_PART
from nextscale.infra.sql.results import score_names
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.sources.parts import DatasetPart
from nextscale.pipelines.stages.inputs import ScoreColumns


def with_shown_crops(
    storage: Storage, contents: ScoreColumns, part: DatasetPart, rows: pa.Table
) -> pa.Table:
    """Append each sample's score ``crop`` as `SHOWN_PART`, if the table of its contents has it."""
    if not any("crop" in score_names(record) for record in contents.of(part.source)):
        return rows
    crops = contents.read(storage, part, "crop", rows["sample_id"])
    return rows.append_column(SHOWN_PART, crops.fill_null(""))


def with_shown_videos(
    storage: Storage, contents: ScoreColumns, part: DatasetPart, rows: pa.Table, *, crop_bars: bool
) -> pa.Table:
    """Give each clip the hash of its video as ``content_hash``, and append `SHOWN_PART`."""
    hash_lists = contents.read(storage, part, CONTENT_HASHES.name, rows["sample_id"]).to_pylist()
    hashes = [items[0]["content_hash"] if items else None for items in hash_lists]
    index = rows.column_names.index("content_hash")
    rows = rows.set_column(index, "content_hash", pa.array(hashes, pa.string()))

    rows = with_shown_crops(storage, contents, part, rows)
    if SHOWN_PART in rows.column_names:
        crops = rows[SHOWN_PART]
        rows = rows.drop_columns(SHOWN_PART)
    else:
        crops = pa.repeat("without bars" if crop_bars else "", len(rows))
    stream = f"stream {part.source.video_stream}"
    return rows.append_column(SHOWN_PART, pc.binary_join_element_wise(stream, crops, " "))
