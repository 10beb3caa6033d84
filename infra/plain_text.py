"""Keep the names and captions of samples from controlling a terminal or a spreadsheet."""

import re

# These are all control characters except tabs and line breaks, and those that reverse a text.
_CONTROLS = re.compile("[\\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
# Spreadsheets evaluate a cell that starts like this, even in quotes (OWASP, "CSV Injection").
_FORMULA = r"'*[-=+@\t\r]"
_ESCAPED_FORMULA = re.compile(f"'(?={_FORMULA})")


def for_terminal(message: object) -> str:
    """Return a message with U+FFFD instead of its control characters."""
    return _CONTROLS.sub("\ufffd", str(message))


def for_terminal_sql(text: str) -> str:
    """Return SQL that applies `for_terminal` to a text."""
    return f"regexp_replace({text}, $${_CONTROLS.pattern}$$, '\ufffd', 'g')"


def one_line(value: object) -> str:
    """Return a value with single spaces as its only white space."""
    return " ".join(str(value).split())


def escape_cell_sql(text: str) -> str:
    """Return SQL that puts an apostrophe before a text if it is a formula, but not a number."""
    is_formula = f"regexp_matches({text}, $$^{_FORMULA}$$) AND try_cast({text} AS DOUBLE) IS NULL"
    return f"if({is_formula}, '''' || {text}, {text})"


def escape_cell(text: str) -> str:
    """Put an apostrophe before a text that starts like a formula."""
    return f"'{text}" if re.match(_FORMULA, text) else text


def unescape_cell(cell: str) -> str:
    """Undo `escape_cell` or `escape_cell_sql`, so that the result of a query can name samples."""
    return cell[1:] if _ESCAPED_FORMULA.match(cell) else cell
