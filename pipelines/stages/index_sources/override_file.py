"""Read a recipe's file of overrides, whose lines are `KEY,keep`, `KEY,drop` or `KEY,keep,TEXT`."""

import re
from typing import NamedTuple

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.text import decode_file
from nextscale.pipelines.sources.formats.metadata import MISSING_MARKS
from nextscale.pipelines.sources.formats.small_tables import SmallTable, find_table, split_rows
from nextscale.pipelines.sources.formats.text_tables import DELIMITERS, TextRow
from nextscale.pipelines.stages.settings import IndexSettings

_SAMPLE_COLUMNS = ("sample", "sample_id", "key")
# Rows without a header differ in their number of cells, so the decision shows what separates them.
_DELIMITER = re.compile(rf'(?i)([{DELIMITERS}]) *"?(?:keep|drop)\b')


class Override(NamedTuple):
    """What a person has decided about a sample."""

    keep: bool
    caption: str | None = None

    @property
    def decision(self) -> str:
        return "keep" if self.keep else "drop"


class Line(NamedTuple):
    """An override in the recipe's file."""

    number: int
    sample: str  # A key, a sample id or `KEY#CAPTION`.
    override: Override


def read_overrides(recipe: IndexSettings) -> list[Line]:
    """Parse the recipe's file of overrides, if it has one. Raises ConfigError."""
    path = recipe.overrides
    if path is None:
        return []
    file = Storage(path)
    try:
        text = decode_file(file.fs.cat_file(file.root), path)
    except OSError as error:
        raise ConfigError(f"overrides: cannot read {path} ({error}): check the path") from None

    table = find_table(text, path, ["decision"])
    if table is None:
        delimiter = _DELIMITER.search(text)
        rows = split_rows(text, path, delimiter[1] if delimiter else ",")
    else:
        rows = _select_columns(table, path)
    return [_parse_line(recipe, row.line, [cell.strip() for cell in row.cells]) for row in rows]


def _select_columns(table: SmallTable, path: str) -> list[TextRow]:
    """Return the rows with only their sample, decision and any caption. Raises ConfigError."""
    found = (table.find(*_SAMPLE_COLUMNS), table.find("decision"), table.find("caption"))
    if found[0] is None:
        raise ConfigError(
            f"{path} has the columns {', '.join(table.header):.200}: name the one with the keys "
            "`sample`"
        )
    columns = [column for column in found if column is not None]
    return [
        row._replace(cells=[row.cells[column] for column in columns])
        for row in table.rows
        if row.cells != table.header  # Files that were concatenated repeat their header.
    ]


def _parse_line(recipe: IndexSettings, number: int, cells: list[str]) -> Line:
    """Return the override in the cells of one line. Raises ConfigError if they are invalid."""
    place = f"{recipe.overrides}, line {number}"
    if len(cells) not in (2, 3) or cells[1].lower() not in ("keep", "drop"):
        raise ConfigError(
            f"{place}: {','.join(cells)!r} is invalid: write `KEY,keep`, `KEY,drop` or "
            "`KEY,keep,CAPTION`, with double quotes around a text that contains commas. Other "
            "columns need a header, such as `sample,decision,caption,remarks`"
        )
    caption = cells[2] if len(cells) == 3 and cells[2] not in MISSING_MARKS else ""
    if _DELIMITER.search(caption.partition("\n")[2]):
        raise ConfigError(f"{place}: the caption of {cells[0]} has other rows: close its quote")
    if caption:
        check_caption(recipe, caption, place)
    return Line(number, cells[0], Override(cells[1].lower() == "keep", caption or None))


def check_caption(recipe: IndexSettings, caption: str, place: str = "caption") -> None:
    """Raise ConfigError, starting with ``place``, if a corrected caption cannot be used."""
    if not recipe.modality.has_captions:
        raise ConfigError(
            f"{place}: {recipe.media} samples have no captions: keep or drop the sample, or edit "
            "its source"
        )
    if not caption.strip():
        raise ConfigError(f"{place}: the text is empty: write a caption, or drop the sample")
