"""Results of `Dataset` that notebooks display: samples with images, the report, and text."""

import os
from dataclasses import dataclass
from html import escape
from typing import TYPE_CHECKING, Any

import duckdb
import pyarrow as pa

from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.user_errors import explain_errors
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.look_up import VIEWS
from nextscale.tools.pages import html
from nextscale.tools.pages.templates import TEMPLATES
from nextscale.tools.reports.contact_sheets import Choice, previews

if TYPE_CHECKING:
    import pandas as pd

MAX_LINES = 5  # Number of samples in the plain-text representation.
MAX_PREVIEWS = 200  # Number of thumbnails in the HTML. Each adds about 6 kB to the notebook.


@dataclass(frozen=True, repr=False, eq=False)
class Samples:
    """Samples from `Dataset.show` or `Dataset.search`. A notebook displays them as images."""

    recipe: Recipe
    table: pa.Table  # One row per sample, with the columns of `Dataset.df`.
    score: str = ""  # The column whose value is displayed with each sample.

    def df(self) -> "pd.DataFrame":
        """Return the samples with the columns of `Dataset.df`."""
        with duckdb.connect() as con:  # Arrow would convert integers with nulls to floats.
            return con.from_arrow(self.table).df()

    def __len__(self) -> int:
        return len(self.table)

    def __repr__(self) -> str:
        lines = [
            f"{self._format_score(row):>8}  {_outcome(row):<24}  {html.clean(row['key'], 60)}"
            for row in self.table[:MAX_LINES].to_pylist()
        ]
        more = ["  …"] if len(self) > MAX_LINES else []
        return "\n".join([f"Samples of {self.recipe.dataset}: {len(self):,}", *lines, *more])

    def _repr_html_(self) -> str:
        """Render the first samples as a grid of thumbnails, for Jupyter."""
        recipe = self.recipe
        rows = self.table[:MAX_PREVIEWS].to_pylist()
        choices = [Choice(row["sample_id"], self._format_score(row)) for row in rows]
        with explain_errors():
            with catalog.connect(recipe.storage, query=VIEWS, dataset=recipe.dataset) as con:
                shown = previews(con, recipe.sources, recipe.dataset, choices, recipe.blocklist)
            samples = [
                (preview, row["status"], _outcome(row))
                for preview, row in zip(shown, rows, strict=True)
            ]
            return html.render(TEMPLATES, "samples.html", samples=samples, total=len(self))

    def _format_score(self, row: dict[str, Any]) -> str:
        """Format a row's score, and where a search matched within its clip or document."""
        value = row.get(self.score)
        if value is None:
            return ""
        text = f"{value:.3g}" if isinstance(value, float) else html.clean(value, 20)
        # `place` is the time of a clip's best frame, or the position of a document's best image.
        place = "" if row.get("place") is None else f" at {row['place']:g}"
        return text + place


def _outcome(row: dict[str, Any]) -> str:
    """Format a sample's status and reason, such as "rejected: blurred"."""
    words = [word for word in (row["status"], row["reason"]) if word]
    return html.clean(": ".join(words), 60)


@dataclass(frozen=True)
class Report:
    """The page from `Dataset.report`. A notebook displays it in a frame."""

    path: str

    def __fspath__(self) -> str:
        return self.path

    def _repr_html_(self) -> str:
        """Embed the report in a sandboxed iframe, for Jupyter."""
        folder, name = os.path.split(self.path)
        page = Storage(folder or ".").read(name).decode()
        # In a frame, links to sections would otherwise refer to the address of the notebook.
        page = page.replace("<head>", '<head><base href="about:srcdoc">', 1)
        style = "width: 100%; height: 640px; border: 1px solid #8884"
        frame = f'<iframe sandbox style="{style}" srcdoc="{escape(page)}"></iframe>'
        return f"<div><p><code>{escape(self.path)}</code></p>{frame}</div>"


class Text(str):
    """A text that is displayed with its line breaks, and without quotes."""

    def __repr__(self) -> str:
        return str(self)
