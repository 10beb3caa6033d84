"""Recipes of edits: input images, an instruction and the output image become a document."""

from dataclasses import dataclass, field
from typing import ClassVar, Literal

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.operators.edits.decoded_pair import DecodedPair
from nextscale.operators.edits.edit_types import EditTypes
from nextscale.operators.edits.pair_changes import PairChanges
from nextscale.operators.edits.pair_probe import PairProbe
from nextscale.operators.edits.shared_mark import Margins
from nextscale.operators.embeddings.reference_images import ReferenceImages
from nextscale.operators.image.coordinates import Unit
from nextscale.operators.image.frame_scores import FrameScores, needs_all_images, with_decoder
from nextscale.operators.image.perceptual_hash import PerceptualHash
from nextscale.operators.operator import Operator
from nextscale.operators.vlm.generate_edits import GenerateEdits
from nextscale.pipelines.decisions.settings import Usability
from nextscale.pipelines.edits.layout import has_generated_outputs
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.recipes.sections import Downloads, Generate, LevelDocuments, ScoreGroup
from nextscale.pipelines.recipes.validation import check_pixel_level, check_unknown_unit
from nextscale.pipelines.sources.first_samples import read_first_texts
from nextscale.pipelines.sources.listing import Listings
from nextscale.pipelines.sources.source import Source


def edit_pool() -> Pool:
    """Return worker settings with small batches, because edits often have large PNG files."""
    return Pool(unit_rows=128, batch_rows=16)


def default_scores() -> tuple[ScoreGroup, ...]:
    """Return the score groups of an edit recipe without a `scores` section."""
    operators = (PerceptualHash(), PairChanges(), EditTypes())
    return (ScoreGroup(name="heuristics", operators=operators, pool=edit_pool()),)


@dataclass(frozen=True, kw_only=True)
class EditDocuments(LevelDocuments):
    """Documents of edits. All images are stored at the same resolution."""

    # With `edit`, the output is an edited input. With `subject`, it is a new image of the subject
    # that the inputs show.
    task: Literal["edit", "subject"] = "edit"
    # Whether the images of an edit are aligned and cropped to their common area. This needs the
    # operator `pair_changes`, and does not apply to the task `subject`.
    align: bool = True
    # Name of a score column that contains the instructions. If empty, they come from the source.
    instruction: str = ""
    # Unit of the box and point coordinates in the instructions. They are adjusted to the crop.
    coordinates: Unit = "auto"
    # The margins to remove from all images of a source, by its name, such as
    # {magicbrush: {bottom: 0.03}}. `nextscale init` sets them if it finds the mark of an editor.
    crop: dict[str, Margins] = field(default_factory=dict, hash=False)
    pool: Pool = field(default_factory=edit_pool)


@dataclass(frozen=True, kw_only=True)
class GenerateOutputs(Generate):
    """How the outputs of edits are generated from their inputs and instructions."""

    operator: GenerateEdits  # The endpoint and the settings for editing images.


@dataclass(frozen=True, kw_only=True, repr=False)
class PairRecipe(Recipe):
    """A recipe whose sources contain image edits: input images, an instruction and the result."""

    media: ClassVar[str] = "pair"
    dag: ClassVar[str] = "nextscale.pipelines.edits.dag:build"
    images_per_document: ClassVar[int] = 2
    samples_per_part: ClassVar[int] = 1_024

    probe: PairProbe = field(default_factory=PairProbe)  # How images are decoded for scoring.
    scores: tuple[ScoreGroup, ...] = field(default_factory=default_scores)
    # How each kept edit becomes a training document.
    documents: EditDocuments = field(default_factory=EditDocuments)
    # Generates the outputs of the sources whose `columns` have `generated: true`.
    generate: GenerateOutputs | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.documents.coordinates == "pixels":
            check_pixel_level(self.tokenize, self.level)
        names = [source.name for source in self.sources]
        for name in self.documents.crop:
            if name not in names:
                raise ConfigError(
                    f"documents.crop names `{name}`, which is not a source: choose from "
                    f"{', '.join(names)}"
                )

    def _check_generate(self) -> None:
        sources = [source for source in self.sources if has_generated_outputs(source)]
        if self.generate and not sources:
            raise ConfigError(
                "`generate` has no source: add `generated: true` to the `columns` of a table with "
                "inputs and instructions, or set `generate: null`"
            )
        for source in sources:
            if source.lists_media:
                raise ConfigError(
                    f"source `{source.name}` has the kind {source.kind}, but `generated` needs a "
                    "table: list the inputs and their instructions in Parquet, JSONL or CSV"
                )
            if self.generate is None:
                raise ConfigError(
                    f"source `{source.name}` has `generated: true`, but no server: add `generate: "
                    "{operator: {base_url: http://localhost:8001/v1, model: NAME}}`"
                )

    def check_first_samples(self, listings: Listings) -> None:
        if self.documents.coordinates != "auto":
            return
        for source in self.sources:
            texts = read_first_texts(source, listings[source.name])
            check_unknown_unit(self.tokenize, self.level, source.name, texts)

    def check_score_columns(self, columns: pa.Schema) -> None:
        instruction = self.documents.instruction
        if instruction and instruction not in columns.names:
            raise ConfigError(
                f"documents.instruction names `{instruction}`, which no operator of `scores` "
                "writes: add a `judge` whose rubric contains it"
            )

    def media_phase(self, source: Source) -> Downloads | Generate | None:
        return self.generate if has_generated_outputs(source) else self.downloads

    @property
    def level(self) -> int:
        return self.documents.level

    @property
    def usability(self) -> Usability:
        # The scores `width` and `height` are those of the output.
        return self.usability_by_size(self.documents.max_cropped)

    @property
    def aligns_edits(self) -> bool:
        """Whether documents apply the score ``alignment`` to their images."""
        operators = [operator for group in self.scores for operator in group.operators]
        has_score = any(isinstance(operator, PairChanges) for operator in operators)
        return has_score and self.documents.align and self.documents.task == "edit"

    @property
    def noise_rates(self) -> tuple[str, ...]:
        return ("rate", "condition_rate")

    def media_operators(self, group: ScoreGroup) -> tuple[Operator, ...]:
        """Return the group's operators, with the steps that decode an edit for them.

        An image operator scores only the output image, unless it needs all images of the edit.
        """
        operators: list[Operator] = []
        for operator in group.operators:
            if isinstance(operator, ReferenceImages):
                operators.append(
                    self._compare_all_images(operator, "input_bytes", self.probe.probe)
                )
            elif needs_all_images(operator, group.all_images):
                operators.append(FrameScores(operator, all_images=True))
            else:
                operators.append(operator)
        decoder = DecodedPair(self.probe.probe.short_side)
        return (self.probe, *with_decoder(decoder, operators))
