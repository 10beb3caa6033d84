"""Find a column that identifies the rows of a source, which ``nextscale init`` suggests."""

import itertools
import json
import re
from typing import Any

from nextscale.pipelines.sources.archives import split_archives
from nextscale.pipelines.sources.keys import parse_key
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.samples import files_table, index_files
from nextscale.pipelines.sources.source import Source

CHECKED_FILES = 3  # Several files show whether the numbers start again in each of them.
CHECKED_ROWS_PER_FILE = 500
# These patterns match names of id columns, in order of preference. A column like `user_id` names
# something else, even if its first values happen to be unique.
_NAMES = (
    r"uu?id",
    r"_?id",
    r"(sample|doc|document|image|img|photo|video|clip|edit|pair|conversation)_?id",
    r"key",
)


def suggest_key_column(source: Source) -> str | None:
    """Return a column that is named like an id and is unique in the first rows, if there is one.

    Raises ConfigError if the source cannot be listed.
    """
    if source.kind == "folder":
        return None
    rows = _read_first_metadata(source)
    if not rows:
        return None
    for pattern, name in itertools.product(_NAMES, rows[0]):
        if re.fullmatch(pattern, name, re.IGNORECASE):
            keys = {parse_key(row.get(name)) for row in rows}
            if len(keys - {None}) == len(rows):
                return name
    return None


def _read_first_metadata(source: Source) -> list[dict[str, Any]]:
    """Return the parsed metadata of the first readable rows in the first files of a source."""
    entries, _ = split_archives(source, list_source(source))
    # A large file is listed as several pieces. Take only the one at its start.
    first_pieces = [entry for entry in entries if entry.start == 0]
    metadata = {}
    for entry in first_pieces[:CHECKED_FILES]:
        samples = index_files(source, files_table([entry]))
        for sample in itertools.islice(samples, CHECKED_ROWS_PER_FILE):
            if not sample.get("error"):
                # One table row may give several samples, such as clips, but must count only once.
                row_id = sample.get("table_row") or sample["key"]
                metadata[row_id] = json.loads(sample.get("metadata") or "{}")
    return list(metadata.values())
