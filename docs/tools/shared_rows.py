"""Finds the rows that several sections of a reference share, so that it states them once."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

type Row = tuple[str, ...]
"""The cells of a row in a Markdown table. The first cell is the row's name."""

MIN_SHARED_WORDS = 25  # For less text, following a link takes longer than reading a copy.


@dataclass(frozen=True)
class SectionRows:
    """The rows of a section, divided into those that it states and those that it links to."""

    own: list[Row]
    shared: dict[str, list[Row]]  # Maps the link of another section to rows that it states.

    def describe_shared(self, noun: str) -> str:
        """Return a paragraph that names and links all shared rows, or "" if there are none.

        Args:
            noun: What a row is, in the plural, such as "keys".
        """
        groups = [
            ", ".join(f"`{row[0].strip('`')}`" for row in rows) + f" (see {link})"
            for link, rows in self.shared.items()
        ]
        return f"Shared {noun}: {'; '.join(groups)}." if groups else ""


def split_rows(sections: Mapping[str, Sequence[Row]]) -> dict[str, SectionRows]:
    """Return the own and the shared rows of each section.

    Args:
        sections: Maps a Markdown link to the rows of its section. Rows are only shared if all
            their cells are equal, and the earlier section states them.
    """
    split: dict[str, SectionRows] = {}
    for link, rows in sections.items():
        own_rows = list(rows)
        shared_rows = {}
        for earlier_link, earlier in split.items():
            common_rows = [row for row in own_rows if row in earlier.own]
            if _count_words(common_rows) >= MIN_SHARED_WORDS:
                shared_rows[earlier_link] = common_rows
                own_rows = [row for row in own_rows if row not in common_rows]
        split[link] = SectionRows(own_rows, shared_rows)
    return split


def _count_words(rows: Sequence[Row]) -> int:
    return sum(len(cell.split()) for row in rows for cell in row)
