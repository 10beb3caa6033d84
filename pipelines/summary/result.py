"""What a run returns to a program or a notebook."""

from dataclasses import dataclass
from html import escape

from nextscale.pipelines.summary.funnel import funnel_lines


@dataclass(frozen=True, repr=False)
class RunResult:
    """The funnel, the tables and the packs of a dataset after a run."""

    dataset: str
    workspace: str  # An absolute path or an s3:// prefix.
    # The count at each step, in order: "seen", "rejected RULE", "selected", "kept" and so on.
    funnel: dict[str, int]
    tables: dict[str, int]  # The number of rows of each table, such as "documents/photos".
    packs: str | None  # The path to pass to `open_packs`, or None if the run wrote no packs.

    def __repr__(self) -> str:
        lines = funnel_lines(list(self.funnel.items()))
        return "\n".join([*lines, "", *self._locations()])

    def _repr_html_(self) -> str:
        """Return the HTML that notebooks display."""
        tables = (
            _html_table("step", "count", self.funnel),
            _html_table("table", "rows", self.tables),
        )
        return (
            f"<p><b>{escape(self.dataset)}</b></p>"
            f'<div style="display: flex; gap: 3em; align-items: start">{"".join(tables)}</div>'
            f"<pre>{'<br>'.join(map(escape, self._locations()))}</pre>"
        )

    def _locations(self) -> list[str]:
        return [f"workspace {self.workspace}", f"packs     {self.packs or 'none'}"]


def _html_table(name_heading: str, count_heading: str, counts: dict[str, int]) -> str:
    """Format counts as an HTML table with two columns."""
    left = 'style="text-align: left"'
    right = 'style="text-align: right"'
    rows = "".join(
        f"<tr><td {left}>{escape(name)}</td><td {right}>{count:,}</td></tr>"
        for name, count in counts.items()
    )
    header = f"<tr><th {left}>{name_heading}</th><th {right}>{count_heading}</th></tr>"
    return f"<table>{header}{rows}</table>"
