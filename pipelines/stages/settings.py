"""The settings of the stages that all modalities share. Other stages declare theirs in their files.

No stage knows the class of a recipe, so the type checker rejects a setting that a stage has not
declared. `Recipe` has all these properties, and documents them.
"""

from typing import Any, Protocol, Self

from nextscale.infra.sequence.schedules import Size
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.operators.image.blocklist import Blocklist
from nextscale.pipelines.decisions.duplicates.find import Duplicates
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.settings import Decide, Usability
from nextscale.pipelines.recipes.score_schemas import ScoreGroups
from nextscale.pipelines.recipes.sections import (
    Downloads,
    Generate,
    Pack,
    ScoreGroup,
    Tokenize,
)
from nextscale.pipelines.recipes.training import Trainable
from nextscale.pipelines.sources.source import Modality, Source
from nextscale.tokenize_offline.protocol import VisualTokenizer


class StageSettings(Protocol):
    """What every stage knows."""

    @property
    def dataset(self) -> str: ...
    @property
    def storage(self) -> Storage: ...


class IndexSettings(StageSettings, Protocol):
    """The settings of `index_sources`."""

    @property
    def sources(self) -> tuple[Source, ...]: ...
    @property
    def media(self) -> str: ...
    @property
    def modality(self) -> Modality: ...
    @property
    def downloads(self) -> Downloads | None: ...
    @property
    def blocklist(self) -> Blocklist | None: ...
    @property
    def overrides(self) -> str | None: ...

    def media_phase(self, source: Source) -> Downloads | Generate | None: ...
    def index_kind(self, source: Source) -> Tables: ...


class ScoreSettings(IndexSettings, ScoreGroups, Protocol):
    """The settings of `score`. Rules, duplicates and the split decide which samples it skips."""

    @property
    def decide(self) -> Decide: ...
    @property
    def caption_rules(self) -> tuple[Rule, ...]: ...
    @property
    def duplicates(self) -> Duplicates | None: ...
    @property
    def hold_out(self) -> float: ...
    @property
    def is_compared(self) -> bool: ...
    @property
    def has_images(self) -> bool: ...
    @property
    def as_of(self) -> str | None: ...

    def reads_stored(self, group: ScoreGroup) -> bool: ...
    def earlier_scores(self, group: ScoreGroup) -> tuple[str, ...]: ...
    def without_faces(self) -> Self: ...
    # The stage adds what later readers of its tables need (see `gates.with_stored_readers`).
    def __replace__(self, *args: Any, **changes: Any) -> Self: ...


class DeduplicationSettings(StageSettings, Protocol):
    """The settings of `deduplicate`. The rules decide which copy is kept."""

    @property
    def duplicates(self) -> Duplicates | None: ...
    @property
    def scores(self) -> tuple[ScoreGroup, ...]: ...
    @property
    def decide(self) -> Decide: ...
    @property
    def caption_preferences(self) -> tuple[Rule, ...]: ...


class FilterSettings(IndexSettings, Protocol):
    """The settings of `filter_and_resample`. It follows the drops in the sources' overrides."""

    @property
    def decide(self) -> Decide: ...
    @property
    def caption_rules(self) -> tuple[Rule, ...]: ...
    @property
    def usability(self) -> Usability: ...
    # The packs have their own selection, of the samples that reach their level.
    @property
    def pack(self) -> Pack | None: ...
    @property
    def has_selection(self) -> bool: ...
    @property
    def tokens_name(self) -> str: ...
    @property
    def level(self) -> int | None: ...
    @property
    def own_level(self) -> int | None: ...
    @property
    def image_sizes(self) -> tuple[Size, ...]: ...


class SplitSettings(StageSettings, Protocol):
    """The settings of the validation split, which follows the documents."""

    @property
    def hold_out(self) -> float: ...
    @property
    def hold_out_by(self) -> str | None: ...


class DocumentSettings(SplitSettings, Protocol):
    """What `build_documents` reads in every modality."""

    @property
    def sources(self) -> tuple[Source, ...]: ...
    @property
    def samples_per_part(self) -> int: ...


class CodeSettings(StageSettings, Protocol):
    """The settings of `extract_codes`."""

    @property
    def tokenize(self) -> Tokenize | None: ...
    @property
    def tokenizer(self) -> VisualTokenizer: ...
    @property
    def names_tokenizer(self) -> bool: ...
    @property
    def tokens_name(self) -> str: ...
    @property
    def level(self) -> int | None: ...
    @property
    def has_images(self) -> bool: ...
    @property
    def images_per_document(self) -> int: ...


class PackSettings(StageSettings, Trainable, Protocol):
    """The settings of `pack`. The section ``train`` has the model for the cost model `trained`."""

    @property
    def pack(self) -> Pack | None: ...
    @property
    def tokenizer(self) -> VisualTokenizer: ...
    @property
    def tokens_name(self) -> str: ...
    @property
    def has_selection(self) -> bool: ...
    @property
    def hold_out(self) -> float: ...
