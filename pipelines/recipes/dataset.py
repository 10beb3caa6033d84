"""The dataset of a recipe: all that commands need which only read its tables."""

from dataclasses import dataclass, field

from nextscale.infra.store.storage import Storage
from nextscale.pipelines.decisions.decide import Decide
from nextscale.pipelines.sources.source import Source


@dataclass(frozen=True, kw_only=True)
class Dataset:
    """The name of a dataset, where its tables are, its sources, and its rules."""

    dataset: str
    workspace: str  # a folder or an s3:// prefix
    sources: tuple[Source, ...]
    decide: Decide = field(default_factory=Decide)

    @property
    def storage(self) -> Storage:
        return Storage(self.workspace)
