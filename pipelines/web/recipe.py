"""Recipes of web documents: texts and images in their order."""

from dataclasses import dataclass, field
from typing import ClassVar

from nextscale.infra.errors import ConfigError
from nextscale.operators.embeddings.reference_images import ReferenceImages
from nextscale.operators.image.frame_scores import FrameScores, is_for_images, with_decoder
from nextscale.operators.operator import Operator, name_of
from nextscale.operators.web.decoded_page import DecodedPage
from nextscale.operators.web.web_document import WebDocument
from nextscale.operators.web.web_images import WebImages
from nextscale.operators.web.web_text import WebText
from nextscale.pipelines.decisions.duplicates.find import TextDuplicates
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.recipes.sections import LevelDocuments, ScoreGroup


def default_scores() -> tuple[ScoreGroup, ...]:
    """Return the score groups of a web or conversation recipe without a `scores` section."""
    pool = Pool(unit_rows=64, batch_rows=8)
    return (ScoreGroup(name="pages", operators=(WebText(), WebImages()), pool=pool),)


@dataclass(frozen=True, kw_only=True, repr=False)
class WebRecipe(Recipe):
    """A recipe whose sources contain web documents."""

    media: ClassVar[str] = "web"
    dag: ClassVar[str] = "nextscale.pipelines.web.dag:build"
    images_per_document: ClassVar[int] = 4
    samples_per_part: ClassVar[int] = 512

    scores: tuple[ScoreGroup, ...] = field(default_factory=default_scores)
    duplicates: TextDuplicates | None = None
    # How each kept page or conversation becomes a training document.
    documents: LevelDocuments = field(default_factory=LevelDocuments)

    def __post_init__(self) -> None:
        super().__post_init__()
        operators = self.listed_operators
        before_selection = operators[: operators.index(self.selection)]
        for operator in before_selection:
            if is_for_images(operator):
                raise ConfigError(
                    f"scores: {name_of(operator)} scores the images that `web_images` keeps: move "
                    "it after this operator, or to a later group"
                )

    @property
    def level(self) -> int:
        return self.documents.level

    @property
    def document_operator(self) -> WebDocument:
        section = self.documents
        return WebDocument(self.level, section.jpeg_quality, self.image_sizes, section.max_cropped)

    @property
    def media_columns(self) -> tuple[str, ...]:
        return (*super().media_columns, "page_images", "images")

    @property
    def images_group(self) -> ScoreGroup:
        """The score group that decides which images of a page are kept. Raises ConfigError."""
        for group in self.scores:
            if any(isinstance(operator, WebImages) for operator in group.operators):
                return group
        raise ConfigError("no score group contains `web_images`, which selects the images: add it")

    @property
    def selection(self) -> WebImages:
        """The operator that decides which images of a page are kept."""
        return next(
            operator for operator in self.images_group.operators if isinstance(operator, WebImages)
        )

    def media_operators(self, group: ScoreGroup) -> tuple[Operator, ...]:
        """Return the group's operators for pages. Image operators score every kept image."""
        decoder = DecodedPage(self.selection.probe.short_side)
        operators = [self._for_pages(operator) for operator in group.operators]
        return with_decoder(decoder, operators)

    def _for_pages(self, operator: Operator) -> Operator:
        """Adapt an operator to web pages, which contain any number of images."""
        if isinstance(operator, ReferenceImages):
            return self._compare_all_images(operator, "page_images", self.selection.probe)
        # `FrameScores` runs a single-image operator on all images, as it does for a clip's frames.
        return FrameScores(operator, all_images=True) if is_for_images(operator) else operator
