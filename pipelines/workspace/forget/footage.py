"""Extend the takedown of a clip to its footage, however its video is cut."""

import duckdb

from nextscale.infra.tables import forgotten

# `samples` includes earlier table versions, which may have other cuts, or the uncut video.
_FIND_CLIPS = f"""
    CREATE TEMP VIEW cut_clips AS
    SELECT sample_id, source, key, regexp_replace(key, '{forgotten.SPAN_SUFFIX}', '') AS video,
        coalesce(start_s, 0) AS start_s, coalesce(end_s, 'inf') AS end_s,
        sample_id IN (FROM removed) AS is_removed,
        sample_id IN (SELECT sample_id FROM videos) AS is_uncut
    FROM samples WHERE error IS NULL AND source IN (SELECT source FROM videos)
"""
_ADD_OVERLAPPING = """
    INSERT INTO removed
    SELECT DISTINCT other.sample_id
    FROM cut_clips AS clip JOIN cut_clips AS other USING (source, video)
    WHERE clip.is_removed AND NOT other.is_removed
        AND other.start_s < clip.end_s AND clip.start_s < other.end_s
"""
_SOURCES_WITH_REMAINS = """
    SELECT DISTINCT source FROM cut_clips GROUP BY source, video
    HAVING bool_or(is_removed) AND NOT bool_and(is_removed)
"""


def remove_footage(con: duckdb.DuckDBPyConnection) -> frozenset[str]:
    """Add the stored clips that overlap a removed clip to the table ``removed``.

    Returns the entries for the takedown list that keep this footage out of later runs.
    """
    con.execute(_FIND_CLIPS)
    entries = set()
    clips = "SELECT source, key, start_s, end_s FROM cut_clips WHERE is_removed AND isfinite(end_s)"
    for clip in con.execute(clips).fetchall():
        entries.update(forgotten.moments_of_clip(*clip))

    con.execute(_ADD_OVERLAPPING)
    # An uncut sample has the id of its video, so removing it removes all clips of the video.
    con.execute(f"{_ADD_OVERLAPPING} AND clip.is_uncut")

    for (source,) in con.execute(_SOURCES_WITH_REMAINS).fetchall():
        entries.add(forgotten.partial_videos_marker(source))
    return frozenset(entries)
