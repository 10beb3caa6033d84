"""Split the text tables that users save or type into rows of cells, with Python's `csv`.

Sources, annotations, references, overrides and lists of ids all use `read_rows`. DuckDB's reader
would stop a whole file for one bad row, and cannot read it in pieces.
"""

import csv
import re
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import chain, pairwise
from typing import Any, NamedTuple

from nextscale.infra.global_settings import SharedSettings
from nextscale.pipelines.sources.formats.file_types import IMAGES, VIDEOS
from nextscale.pipelines.sources.limits import MAX_ROW_BYTES

DELIMITERS = ",;\t|"
QUOTES_ADVICE = "add `quotes: double` or `quotes: none`"
MAX_TITLE_LINES = 10  # `guess_header_line` searches this many lines.
_MAX_NAME_WORDS = 4  # A longer cell is not the name of a column.
_BATCH_CHARS = 1 << 16
_SAMPLE_CHARS = 1 << 20  # This much text after the first quote decides how quotes are read.

_Dialect = dict[str, Any]
_DOUBLED: _Dialect = {"skipinitialspace": True, "strict": True}  # RFC 4180, Excel and pandas.
_BACKSLASH = _DOUBLED | {"escapechar": "\\"}  # Spark.
_UNQUOTED: _Dialect = {"skipinitialspace": True, "quoting": csv.QUOTE_NONE}  # "\t".join(cells).
_DIALECTS = {"double": _DOUBLED, "backslash": _BACKSLASH, "none": _UNQUOTED}
# A TSV file is a regular table both with and without quoting, but their rows differ.
_AMBIGUOUS = dict(_DOUBLED)

_SEPARATOR_LINE = re.compile(r'"?sep=(.)"?\s*')  # Excel writes and reads this line.
_QUOTED = re.compile(r'"[^"]*"')
_QUOTED_TSV_CELL = re.compile(r'(?<![^\t\r\n])"(?:[^"]|"")*+"(?![^\t\r\n])')
# Among stray quotes, a quoted cell with both a tab and a line break is more likely two rows.
_PLAIN_TSV_CELL = re.compile(r'(?<![^\t\r\n])"(?:(?:[^"\t]|"")*+|(?:[^"\r\n]|"")*+)"(?![^\t\r\n])')
_DOUBLED_QUOTE = re.compile(rf'[^{DELIMITERS}\r\n]""|""[^{DELIMITERS}\r\n]')  # No empty cell.
_SPACED_NAMES = re.compile(rf'"[^"{DELIMITERS}]+"(?: "[^"{DELIMITERS}]+")+\s*')
_FILE_OR_URL = re.compile(
    rf"https?://\S+|.+\.(?:{'|'.join(sorted(IMAGES | VIDEOS))})", re.IGNORECASE
)
_LONE_BACKSLASH = re.compile(r'(\\["\\])|\\')


class TextRow(NamedTuple):
    """A row of a text table. A blank line has no cells."""

    line: int  # The 1-based number of its last line.
    end: int  # The number of characters up to its end.
    cells: list[str]
    problem: str = ""  # Why the row has no cells, if it is unreadable.


def read_rows(
    lines: Iterator[str], delimiter: str = "", *, header_line: int = 1, quotes: str = "auto"
) -> Iterator[TextRow]:
    """Yield the rows of a CSV or TSV table, starting with its first row that is not empty.

    Args:
        lines: The result of `infra.text.read_lines`.
        delimiter: What separates the cells. By default, it is found in the first row.
        header_line: See `TableOptions`.
        quotes: See `TableOptions`.
    """
    last = TextRow(0, 0, [])
    for line in lines:
        declared = _SEPARATOR_LINE.fullmatch(line)
        if declared:
            delimiter = declared[1]
        elif last.line + 1 >= header_line and _is_filled(line):
            delimiter = delimiter or _find_delimiter(line)
            lines = chain([line], lines)
            break
        last = TextRow(last.line + 1, last.end + len(line), [])
    else:
        return
    if quotes != "auto":
        yield from _parse(lines, delimiter, _DIALECTS[quotes], last)
        return

    # All dialects agree on the lines before the first quote.
    sample: list[str] = []
    width = 0
    for row in _parse(_until_quote(lines, sample), delimiter, _UNQUOTED, last):
        width = width or len(row.cells)
        last = row
        yield row
    if sample:
        _extend_sample(sample, lines)
        dialect = _choose_dialect(sample, delimiter, width)
        yield from _parse(chain(sample, lines), delimiter, dialect, last, is_guess=True)


def _until_quote(lines: Iterator[str], rest: list[str]) -> Iterator[str]:
    """Yield the lines before the first one with a quote, which is appended to ``rest``."""
    for line in lines:
        if '"' in line:
            rest.append(line)
            return
        yield line


def _extend_sample(sample: list[str], lines: Iterator[str]) -> None:
    """Append about `_SAMPLE_CHARS` to the lines in ``sample``, and try to end outside of quotes."""
    num_chars = 0
    num_quotes = sum(line.count('"') for line in sample)
    for line in lines:
        sample.append(line)
        num_chars += len(line)
        num_quotes += line.count('"')
        if num_chars >= _SAMPLE_CHARS * (2 if num_quotes % 2 else 1):
            return


def _is_filled(line: str) -> bool:
    return bool(line.strip(f"{DELIMITERS} \r\n"))


def _find_delimiter(line: str) -> str:
    return max(DELIMITERS, key=_QUOTED.sub("", line).count)


def guess_header_line(head: list[str]) -> int:
    """Guess `TableOptions.header_line` from the first lines of a file, for `init` and advice.

    A title has only its first cell filled, or is a comment, and the table below has more columns.
    """
    filled = [
        (number, line)
        for number, line in enumerate(head, start=1)
        if _is_filled(line) and not _SEPARATOR_LINE.fullmatch(line)
    ]
    for position, ((number, line), (_, following)) in enumerate(pairwise(filled)):
        delimiter = _find_delimiter(line)
        cells = _QUOTED.sub("x", line).rstrip("\r\n").split(delimiter)
        if line.count('"') % 2:  # A cell continues in the next line, so the table has begun.
            break
        if any(cells[1:]) and not line.startswith("# "):
            # A table with one column may have delimiters in its texts.
            are_names = all(len(cell.split()) <= _MAX_NAME_WORDS for cell in cells)
            return number if position and are_names and delimiter in following else 1
    return 1


def explain_r_layout(head: list[str]) -> str:
    """Return the problem and its fix if a file's first lines are of R's `write.table`, or else "".

    By default, it separates quoted cells by spaces, and its header has no cell for the row numbers.
    """
    rows = [row.cells for row in read_rows(iter(head)) if row.cells]
    advice = "as by R's `write.table`: save it with `write.csv` as a .csv file"
    if head and _SPACED_NAMES.fullmatch(head[0]):
        return f"its cells are separated by spaces, {advice}"

    is_shifted = all(len(cells) == len(rows[0]) + 1 and cells[0].isdecimal() for cells in rows[1:])
    # If the last cells are empty, the rows may only end with a delimiter.
    if is_shifted and any(cells[-1] for cells in rows[1:]):
        return f"its header lacks a cell for the row numbers, {advice}, or add this cell"
    return ""


def _choose_dialect(sample: list[str], delimiter: str, width: int) -> _Dialect:
    """Return RFC 4180 if the sample follows it, or else the dialect with the fewest bad rows.

    A bad row does not have ``width`` cells. A ``width`` of 0 stands for that of the first row.
    """

    def count_bad(dialect: _Dialect) -> int:
        rows = _parse(sample, delimiter, dialect, TextRow(0, 0, []))
        widths = [len(row.cells) for row in rows if row.cells or row.problem]
        return sum(not count or count != (width or widths[0]) for count in widths)

    text = "".join(sample)
    dialects = [_DOUBLED]  # If several are equally good, the first one wins.
    unescaped = text.replace("\\\\", "x")
    if '\\"' in unescaped:
        has_doubled = _DOUBLED_QUOTE.search(unescaped.replace('\\"', "x"))
        dialects.insert(1 if has_doubled else 0, _BACKSLASH)
    if delimiter == "\t":
        rest, num_quoted = _PLAIN_TSV_CELL.subn("", text)
        if sum('"' in cell for cell in re.split("[\t\r\n]", rest)) >= num_quoted:
            dialects.insert(0, _UNQUOTED)
    if len(dialects) == 1:
        return _DOUBLED

    # A program that quotes leaves no quote outside of a quoted cell.
    has_stray_quote = delimiter == "\t" and '"' in _QUOTED_TSV_CELL.sub("", text)
    if has_stray_quote or count_bad(_DOUBLED):
        return min(dialects, key=count_bad)
    # Doubled quotes and indented lines show that the line breaks are inside of cells.
    has_evidence = '""' in text or "\n\t" in text or _PLAIN_TSV_CELL.search(text)
    is_ambiguous = delimiter == "\t" and not has_evidence and not count_bad(_UNQUOTED)
    return _AMBIGUOUS if is_ambiguous else _DOUBLED


def _parse(
    lines: Iterable[str],
    delimiter: str,
    dialect: _Dialect,
    previous: TextRow,
    *,
    is_guess: bool = False,
) -> Iterator[TextRow]:
    """Yield the rows in the lines that follow the row ``previous``.

    If the dialect ``is_guess``, a row whose lines may be several rows gets a problem.
    """
    parser = _Parser(iter(lines), delimiter, dialect, previous, is_guess=is_guess)
    while True:
        with _long_cells:  # Other code must not run with this global setting.
            rows = parser.read_batch()
        if not rows:
            return
        yield from rows


class _TooLongError(Exception):
    """A row exceeds `MAX_ROW_BYTES`."""


class _Parser:
    """Passes lines to `csv.reader`, so that a row with a wrong quote does not take later ones."""

    def __init__(
        self,
        lines: Iterator[str],
        delimiter: str,
        dialect: _Dialect,
        previous: TextRow,
        *,
        is_guess: bool,
    ) -> None:
        self._lines = lines
        self._delimiter = delimiter
        self._is_guess = is_guess
        self._dialect = dialect
        self._reader = csv.reader(self, delimiter=delimiter, **dialect)
        self._last = previous
        self._row_lines: list[str] = []
        self._row_chars = 0
        self._repeated: deque[str] = deque()

    def __iter__(self) -> "_Parser":
        return self

    def __next__(self) -> str:
        if self._repeated and self._row_lines:
            # An earlier row was also inside of quotes at this line, and has failed. This row would
            # take the same course, and parsing each such row to its end needs quadratic time.
            raise csv.Error
        line = self._repeated.popleft() if self._repeated else next(self._lines)
        self._row_lines.append(line)
        self._row_chars += len(line)
        if self._row_chars > MAX_ROW_BYTES:
            raise _TooLongError
        if self._dialect is _BACKSLASH:  # Spark does not escape those outside of quotes.
            return _LONE_BACKSLASH.sub(lambda match: match[1] or 2 * match[0], line)
        return line

    def read_batch(self) -> list[TextRow]:
        rows = []
        stop = self._last.end + _BATCH_CHARS
        while self._last.end < stop:
            self._row_lines = []
            self._row_chars = 0
            try:
                cells = next(self._reader)
                number = self._last.line + len(self._row_lines)
                if len(self._row_lines) > 1 and self._is_guess and self._is_ambiguous(len(cells)):
                    self._last = self._skip_ambiguous_row(number)
                else:
                    self._last = TextRow(number, self._last.end + self._row_chars, cells)
            except StopIteration:
                break
            except csv.Error:
                self._last = self._skip_first_line()
            except _TooLongError:
                self._last = self._skip_long_row()
            rows.append(self._last)
        return rows

    def _is_ambiguous(self, width: int) -> bool:
        """Return whether the lines of a row with ``width`` cells may be several rows.

        Two stray quotes look like a cell with line breaks. Unlike the lines of a text, the rows
        between them all name a file or URL in the same column.
        """
        if self._dialect is _AMBIGUOUS:
            return True
        # Counting from the end too allows for captions with unquoted delimiters.
        columns = set(range(-width, width))
        for line in filter(_is_filled, self._row_lines):
            cells = line.split(self._delimiter)
            if len(cells) < max(width, 2):
                return False
            columns = {i for i in columns if _FILE_OR_URL.fullmatch(cells[i].strip())}
            if not columns:
                return False
        return True

    def _skip_ambiguous_row(self, number: int) -> TextRow:
        problem = (
            f"lines {self._last.line + 1} to {number} are one row if the table has quoted cells, "
            f"and otherwise several: {QUOTES_ADVICE}"
        )
        return TextRow(number, self._last.end + self._row_chars, [], problem)

    def _skip_first_line(self) -> TextRow:
        first, *others = self._row_lines
        self._repeated.extendleft(reversed(others))
        number = self._last.line + 1
        problem = (
            f"line {number} has a quote that does not end with its cell: put the cell in quotes, "
            "and double those inside"
        )
        return TextRow(number, self._last.end + len(first), [], problem)

    def _skip_long_row(self) -> TextRow:
        number = self._last.line + len(self._row_lines)
        end = self._last.end + self._row_chars
        is_quoted = len(self._row_lines) > 1
        num_quotes = sum(line.count('"') for line in self._row_lines)
        while is_quoted and num_quotes % 2 and (line := next(self._lines, "")):
            number += 1
            end += len(line)
            num_quotes += line.count('"')
        problem = describe_long_line(number)
        if is_quoted:
            problem = (
                f"lines {self._last.line + 1} to {number} are one row of over {MAX_ROW_BYTES:,} "
                "characters: shorten it, or close its quote"
            )
        return TextRow(number, end, [], problem)


def describe_long_line(number: int) -> str:
    return f"line {number} is longer than {MAX_ROW_BYTES:,} characters"


@contextmanager
def _raise_cell_limit() -> Iterator[None]:
    """Temporarily raise the `csv` module's limit on cell size, which is a global setting."""
    previous_limit = csv.field_size_limit(MAX_ROW_BYTES)
    try:
        yield
    finally:
        csv.field_size_limit(previous_limit)


_long_cells = SharedSettings(_raise_cell_limit)
