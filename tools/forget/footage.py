"""Keep the tables of whole videos consistent with the clips that a takedown removes."""

from nextscale.infra.schema import Content, sample_id
from nextscale.tools.forget.stored import Stored

# Clips have the place of their video in a folder, a tar or a table.
_PLACE = 'to_json((source, uri, "offset", table_row))'
# A video that is also stored uncut has the id of this sample, so the two are removed together.
_FIND_VIDEOS = f"""
    WITH clips AS (
        SELECT sample_id, {_PLACE} AS place FROM samples
        WHERE uri IN (SELECT uri FROM samples WHERE sample_id IN (FROM ids))
    ), emptied AS (
        SELECT place FROM clips GROUP BY place HAVING bool_and(sample_id IN (FROM ids))
    )
    SELECT sample_id, source, key, error IS NULL, content_hash, start_s, end_s
    FROM videos WHERE sample_id IN (FROM ids) OR {_PLACE} IN (FROM emptied)
"""


def find_removed_videos(stored: Stored, ids: frozenset[str]) -> tuple[set[str], set[Content]]:
    """Return the ids and contents of the cut videos that have no clip besides ``ids``."""
    video_ids: set[str] = set()
    contents = set()
    videos = stored.select_rows(_FIND_VIDEOS, ids=ids) if stored.has_view("videos") else []
    for id_, source, key, owns_key, content_hash, start_s, end_s in videos:
        video_ids.add(id_)
        if owns_key:
            video_ids.add(sample_id(source, key))
        if content_hash:
            contents.add(Content(content_hash, start_s, end_s))
    return video_ids, contents
