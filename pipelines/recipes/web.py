"""Recipes of texts and images in their order: web documents and conversations."""

from dataclasses import dataclass, field, replace
from typing import ClassVar

from nextscale.infra.errors import ConfigError
from nextscale.operators.embeddings.reference_images import ReferenceImages
from nextscale.operators.image.coordinates import Unit
from nextscale.operators.image.frame_scores import FrameScores, is_for_images, with_decoder
from nextscale.operators.image.image_embedding import ImageEmbedding
from nextscale.operators.image.perceptual_hash import PerceptualHash
from nextscale.operators.operator import Operator, name_of, with_encoders
from nextscale.operators.web.conversation_document import ConversationDocument
from nextscale.operators.web.decoded_page import DecodedPage
from nextscale.operators.web.page_references import PageReferences
from nextscale.operators.web.web_document import WebDocument
from nextscale.operators.web.web_images import WebImages
from nextscale.operators.web.web_text import WebText
from nextscale.pipelines.decisions.duplicates.find import TextDuplicates
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.recipes.recipe import LevelDocuments, Recipe, ScoreGroup


def default_scores() -> tuple[ScoreGroup, ...]:
    pool = Pool(unit_rows=64, batch_rows=8)
    return (ScoreGroup(name="pages", operators=(WebText(), WebImages()), pool=pool),)


@dataclass(frozen=True, kw_only=True, repr=False)
class WebRecipe(Recipe):
    """A recipe whose sources contain web documents."""

    media: ClassVar[str] = "web"
    images_per_document: ClassVar[int] = 4
    samples_per_part: ClassVar[int] = 512

    scores: tuple[ScoreGroup, ...] = field(default_factory=default_scores)
    duplicates: TextDuplicates | None = None
    documents: LevelDocuments = field(default_factory=LevelDocuments)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.selection.level is not None:
            raise ConfigError("`web_images` has a `level`: set documents.level instead")
        operators = [operator for group in self.scores for operator in group.operators]
        for operator in filter(is_for_images, operators[: operators.index(self.selection)]):
            raise ConfigError(
                f"scores: {name_of(operator)} scores the images that `web_images` keeps: move it "
                "after this operator, or to a later group"
            )

    @property
    def level(self) -> int:
        return self.documents.level

    @property
    def document_operator(self) -> WebDocument:
        return WebDocument(self.level, self.documents.jpeg_quality, self.image_sizes)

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
        return next(op for op in self.images_group.operators if isinstance(op, WebImages))

    def media_operators(self, group: ScoreGroup) -> tuple[Operator, ...]:
        """The group's operators. Those for images score all that the document will contain."""
        decoder = DecodedPage(self.selection.probe.short_side)
        return with_decoder(decoder, list(map(self._for_pages, group.operators)))

    def _for_pages(self, operator: Operator) -> Operator:
        if isinstance(operator, WebImages):  # it judges images by the size that documents need
            level, max_cropped = self.documents.level, self.documents.max_cropped
            return replace(operator, level=level, max_cropped=max_cropped, sizes=self.image_sizes)
        if isinstance(operator, ReferenceImages):
            return PageReferences(operator, self._reference_scorers(operator))
        return FrameScores(operator, all_images=True) if is_for_images(operator) else operator

    def _reference_scorers(self, operator: ReferenceImages) -> tuple[Operator, ...]:
        """Return the operators for the compared columns, with the recipe's embedding if any."""
        operators = (each for group in self.scores for each in group.operators)
        embedding = next((e for e in operators if isinstance(e, ImageEmbedding)), ImageEmbedding())
        scorers: dict[str, Operator] = {"hash": PerceptualHash(), "embedding": embedding}
        needed = [scorer for method, scorer in scorers.items() if method in operator.by]
        return (self.selection.probe, *with_encoders(needed))

    def reads_stored(self, group: ScoreGroup) -> bool:
        compares_images = any(isinstance(op, ReferenceImages) for op in group.operators)
        return not compares_images and super().reads_stored(group)


@dataclass(frozen=True, kw_only=True)
class ConversationDocuments(LevelDocuments):
    """Documents of conversations. All images are stored at the same level."""

    coordinates: Unit = "auto"  # of boxes and points in the messages, which follow the crop


@dataclass(frozen=True, kw_only=True, repr=False)
class ConversationRecipe(WebRecipe):
    """A recipe whose sources contain conversations with images."""

    media: ClassVar[str] = "conversation"

    documents: ConversationDocuments = field(default_factory=ConversationDocuments)

    @property
    def document_operator(self) -> WebDocument:
        section = self.documents
        return ConversationDocument(
            self.level, section.jpeg_quality, self.image_sizes, coordinates=section.coordinates
        )

    @property
    def noise_rates(self) -> tuple[str, ...]:
        return ("rate", "condition_rate")

    def media_operators(self, group: ScoreGroup) -> tuple[Operator, ...]:
        return tuple(
            replace(operator, keep_repeated=True) if isinstance(operator, WebImages) else operator
            for operator in super().media_operators(group)
        )
