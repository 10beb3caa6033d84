"""The URL parameters of the grid, and the links that change them."""

import re
from dataclasses import dataclass, replace
from typing import Any
from urllib.parse import urlencode

PAGE_SAMPLES = 48


@dataclass(frozen=True)
class GridQuery:
    """The URL parameters that select the samples in the grid. A flag is on if it is not empty."""

    where: str = ""  # An SQL condition that the samples must meet.
    text: str = ""  # A text query for the embedding search.
    like: str = ""  # The id of a sample, to search for similar samples.
    order: str = ""  # An SQL expression to sort by, which may end with DESC. The default is random.
    label: str = "bad"  # The name of the label that the keyboard sets.
    unlabelled: str = ""  # A flag that hides the samples that already have this label.
    doubtful: str = ""  # A flag that sorts by the distance from the rules' thresholds.
    copies: str = ""  # A flag that only shows the duplicates of other samples.
    # The number of samples before the page. Labelled samples may be hidden, so pages have no fixed
    # borders.
    start: int = 0
    exact: str = ""  # A flag that reads all samples of a large dataset instead of its subset.

    @property
    def is_search(self) -> bool:
        return bool(self.text or self.like)

    def link(self, **changes: Any) -> str:
        """Return the relative URL of this query with some fields changed, by default its start."""
        changes.setdefault("start", 0)
        fields = vars(replace(self, **changes))
        return "./?" + urlencode({name: value for name, value in fields.items() if value})

    def narrowed(self, condition: str) -> str:
        """Return the URL of this query with an SQL ``condition`` added to its filter by AND."""
        return self.link(where=add_condition(self.where, condition))


def add_condition(where: str, condition: str) -> str:
    """Join a user's SQL condition, which may be empty, and another one by AND."""
    if not where.strip():
        return condition
    # OR binds less tightly than AND, and a comment would swallow the new condition.
    needs_parentheses = re.search(r"\bor\b|--", where, re.IGNORECASE)
    return f"({where}\n) AND {condition}" if needs_parentheses else f"{where} AND {condition}"
