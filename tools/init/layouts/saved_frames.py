"""Recognise the JSON of pandas that has no object for each row, and which no source can read."""

from collections.abc import Callable, Mapping, Sequence

from nextscale.pipelines.sources.records import Record
from nextscale.tools.init.layouts.names import COLUMN_WORDS, has_only_words


def find_orient(
    members: Mapping[str, Sequence[Record]], is_file_name: Callable[[str], bool]
) -> str | None:
    """Return the ``orient`` of `DataFrame.to_json` if a JSON object is "columns" or "split".

    Args:
        members: The first records of each member of the object.
        is_file_name: Tests whether a text names a media file.
    """
    if {"columns", "data"} <= set(members) and not members["data"]:  # Its rows are arrays.
        return "split"
    labels = {tuple(row.values.get("key") for row in rows) for rows in members.values()}
    has_cells = any("value" in row.values for rows in members.values() for row in rows)
    if len(members) < 2 or len(labels) > 1 or not has_cells:
        return None

    # With `orient="index"`, the object has the same shape, but the inner names are the columns.
    [inner_names] = labels
    if all(str(name).isdecimal() or is_file_name(str(name)) for name in inner_names):
        return "columns"
    has_outer_column = any(has_only_words(name, COLUMN_WORDS) for name in members)
    has_inner_column = any(has_only_words(str(name), COLUMN_WORDS) for name in inner_names)
    return "columns" if has_outer_column and not has_inner_column else None
