"""What a run returns to a program or a notebook."""

from dataclasses import dataclass
from html import escape

from nextscale.pipelines.phases.summary.funnel import funnel_lines


@dataclass(frozen=True, repr=False)
class RunResult:
    """The funnel, the tables and the packs of a dataset after a run."""

    dataset: str
    workspace: str  # an absolute path or an s3:// prefix
    funnel: dict[
        str, int
    ]  # counts by step, in order: "seen", "rejected RULE", "selected", "kept", …
    tables: dict[str, int]  # rows by table, such as "documents/photos"
    packs: str | None  # for `open_packs`; None if the run has not written any

    def __repr__(self) -> str:
        return "\n".join([*funnel_lines(list(self.funnel.items())), "", *self._locations()])

    def _repr_html_(self) -> str:
        """Return what notebooks display."""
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


def _html_table(names: str, values: str, counts: dict[str, int]) -> str:
    left, right = 'style="text-align: left"', 'style="text-align: right"'
    rows = "".join(
        f"<tr><td {left}>{escape(name)}</td><td {right}>{count:,}</td></tr>"
        for name, count in counts.items()
    )
    return f"<table><tr><th {left}>{names}</th><th {right}>{values}</th></tr>{rows}</table>"
