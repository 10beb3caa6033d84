"""Format the cards (README.md) of exports, packs and models, which users may publish."""

import re
from collections.abc import Iterable, Sequence
from pathlib import PurePath

from nextscale.infra.plain_text import for_terminal, one_line

CARD = "README.md"
URL_SECRETS = re.compile(r"(?<=://)[^/?#]*@|\?(?=.*(sig|token|credential|key)\w*=).*", re.I)
"""Matches the credentials in a URL, and the query string of a signed URL."""
_MARKUP = re.compile(r"(?P<code>(?<!`)`[^`]+`(?!`))|[\\`]|<(?=[A-Za-z/!?])|(?<=\])[(\[]")
_START = "<!-- nextscale replaces this part. Add your own text before or after it. -->"
_END = "<!-- End of the part that nextscale replaces. -->"


def public_name(location: str) -> str:
    """Return a URL without credentials and query, or only the last name of an absolute path.

    Relative paths and Hugging Face ids stay unchanged.
    """
    if "://" in location:
        # A secret key may contain slashes.
        return re.sub(r"(?<=://)[^/?@]*(:[^?]*)?@|\?.*", "", location)
    return PurePath(location).name if location.startswith(("/", "~")) else location


def replace_generated(card: str, text: str) -> str:
    """Return a card with ``text`` as its generated part, and with all that users have added."""
    before, _, rest = card.partition(_START)
    after = rest.partition(_END)[2] or "\n"
    return f"{before}{_START}\n\n{text}\n\n{_END}{after}"


def join_sections(sections: Iterable[str]) -> str:
    """Join Markdown sections, and leave out the empty ones."""
    return "\n\n".join(section for section in sections if section)


def markdown_table(
    title: str, names: Sequence[str], rows: Iterable[Sequence[object]], note: str = ""
) -> str:
    """Return a Markdown section with a title, a note and a table, or "" if there are no rows."""
    lines = [markdown_row(row) for row in rows]
    if not lines:
        return ""
    separator = "|---" * len(names) + "|"
    table = "\n".join([markdown_row(names), separator, *lines])
    return join_sections([f"## {title}", note, table])


def markdown_row(values: Sequence[object]) -> str:
    """Format one row of a Markdown table. Its texts become no links, images or HTML."""
    cells = []
    for value in values:
        text = f"{value:,}" if isinstance(value, int) else str(value)
        escaped = _MARKUP.sub(lambda match: match["code"] or f"\\{match[0]}", text)
        escaped = escaped.replace("|", "\\|")
        cells.append(for_terminal(one_line(escaped)))
    return "| " + " | ".join(cells) + " |"
