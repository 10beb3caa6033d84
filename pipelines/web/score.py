"""The stage `score` for web pages and conversations, whose operators also need their images.

The operator `WebImages` keeps or drops each image of a document. Its *verdicts* are stored in the
score column ``images``.
"""

from dataclasses import dataclass
from functools import cached_property, partial
from typing import Protocol

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.sql.results import score_names
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.web.web_images import WebImages
from nextscale.pipelines.sources.named_images import image_places, read_page_images
from nextscale.pipelines.stages.context import Run, Scored
from nextscale.pipelines.stages.inputs import SampleInput
from nextscale.pipelines.stages.score.score import score as score_samples
from nextscale.pipelines.stages.settings import ScoreSettings
from nextscale.pipelines.web.page_images import wanted_names


class WebScoreSettings(ScoreSettings, Protocol):
    """The settings of `score`, and the operator that selects a document's images."""

    @property
    def selection(self) -> WebImages: ...


def score(run: Run[WebScoreSettings], samples: tuple[TableRecord, ...]) -> Scored:
    """Compute all score groups for the table of ``samples`` of each source."""
    return score_samples(
        run, samples, partial(WebInput, max_images=run.recipe.selection.max_images)
    )


@dataclass(frozen=True)
class WebInput(SampleInput):
    """Samples of a source with ``page_images``, the files that `WebImages` scores.

    Score groups that run after `WebImages` also get its per-image results, the column ``images``.
    """

    max_images: int = 0  # At most this many images of each document are read.

    @property
    def columns(self) -> tuple[str, ...]:
        names = (*super().columns, "page_images")
        return (*names, "images") if self._verdicts else names

    @property
    def _verdicts(self) -> TableRecord | None:
        """The earlier score table that says which images of each document are kept, if any."""
        return next((group for group in self.earlier if "images" in score_names(group)), None)

    def rows(self, storage: Storage, part: int) -> pa.Table:
        """Return a part's samples, with the per-image results if an earlier group has them."""
        rows = super().rows(storage, part)
        return with_verdicts(storage, self._verdicts.path(part), rows) if self._verdicts else rows

    @cached_property
    def _locations_version(self) -> str:
        """A string that changes whenever image paths may resolve to different files."""
        return super()._locations_version + image_places(self.source)

    def _read_content(self, rows: pa.Table) -> pa.Table:
        """Read the documents, and append their first `max_images` images as ``page_images``."""
        rows = super()._read_content(rows)
        wanted = [wanted_names(data.as_py(), self.max_images) for data in rows["bytes"]]
        return rows.append_column("page_images", read_page_images(self.source, rows, wanted))


def with_verdicts(storage: Storage, path: str, rows: pa.Table) -> pa.Table:
    """Join samples with their per-image results (``images``) from the score file ``path``."""
    scores = storage.read_table(path, ["sample_id", "images"])
    indices = pc.index_in(rows["sample_id"], scores["sample_id"].combine_chunks())
    return rows.append_column("images", scores["images"].take(indices))
