"""Recipes of texts and images in their order: web documents and conversations."""

from dataclasses import dataclass, field, replace
from typing import ClassVar

from nextscale.infra.errors import ConfigError
from nextscale.operators.operator import Operator
from nextscale.operators.web.conversation_document import ConversationDocument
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
    document_class: ClassVar[type[WebDocument]] = WebDocument

    scores: tuple[ScoreGroup, ...] = field(default_factory=default_scores)
    duplicates: TextDuplicates | None = None
    documents: LevelDocuments = field(default_factory=LevelDocuments)

    def __post_init__(self) -> None:
        super().__post_init__()
        for operator in self.images_group.operators:
            if isinstance(operator, WebImages) and operator.level is not None:
                raise ConfigError("`web_images` has a `level`: set documents.level instead")

    @property
    def level(self) -> int:
        return self.documents.level

    @property
    def media_columns(self) -> tuple[str, ...]:
        return (*super().media_columns, "page_images")

    @property
    def images_group(self) -> ScoreGroup:
        """The score group that decides which images of a page are kept. Raises ConfigError."""
        for group in self.scores:
            if any(isinstance(operator, WebImages) for operator in group.operators):
                return group
        raise ConfigError("no score group contains `web_images`, which selects the images: add it")

    def media_operators(self, group: ScoreGroup) -> tuple[Operator, ...]:
        """The group's operators; images are judged by the size that the documents need."""
        documents = self.documents
        return tuple(
            replace(
                operator,
                level=documents.level,
                max_cropped=documents.max_cropped,
                sizes=self.image_sizes,
            )
            if isinstance(operator, WebImages)
            else operator
            for operator in group.operators
        )


@dataclass(frozen=True, kw_only=True, repr=False)
class ConversationRecipe(WebRecipe):
    """A recipe whose sources contain conversations with images."""

    media: ClassVar[str] = "conversation"
    document_class: ClassVar[type[WebDocument]] = ConversationDocument

    @property
    def noise_rates(self) -> tuple[str, ...]:
        return ("rate", "condition_rate")

    def media_operators(self, group: ScoreGroup) -> tuple[Operator, ...]:
        return tuple(
            replace(operator, keep_repeated=True) if isinstance(operator, WebImages) else operator
            for operator in super().media_operators(group)
        )
