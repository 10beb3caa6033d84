"""Recipes of conversations with images."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import ClassVar

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.operators.image.coordinates import Unit, find_sized_box
from nextscale.operators.operator import Operator
from nextscale.operators.text.text_probe import TextError
from nextscale.operators.web.conversation_document import ConversationDocument
from nextscale.operators.web.web_document import WebDocument
from nextscale.operators.web.web_images import WebImages
from nextscale.operators.web.web_page import parse
from nextscale.pipelines.recipes.sections import LevelDocuments, ScoreGroup
from nextscale.pipelines.recipes.validation import check_pixel_level
from nextscale.pipelines.sources.first_samples import (
    NOTED_SAMPLES,
    samples_to_check,
)
from nextscale.pipelines.sources.listing import Listings
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.records import SourceEntry
from nextscale.pipelines.sources.samples import BARE_SAMPLES
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.web.recipe import WebRecipe


@dataclass(frozen=True, kw_only=True)
class ConversationDocuments(LevelDocuments):
    """Documents of conversations. All images are stored at the same resolution."""

    # Unit of the box and point coordinates in the messages. They are adjusted to the crop.
    coordinates: Unit = "auto"


@dataclass(frozen=True, kw_only=True, repr=False)
class ConversationRecipe(WebRecipe):
    """A recipe whose sources contain conversations with images."""

    media: ClassVar[str] = "conversation"
    dag: ClassVar[str] = "nextscale.pipelines.conversations.dag:build"

    documents: ConversationDocuments = field(default_factory=ConversationDocuments)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.documents.coordinates != "ignore":
            check_pixel_level(self.tokenize, self.level)

    @property
    def document_operator(self) -> WebDocument:
        section = self.documents
        return ConversationDocument(
            self.level,
            section.jpeg_quality,
            self.image_sizes,
            section.max_cropped,
            coordinates=section.coordinates,
        )

    @property
    def noise_rates(self) -> tuple[str, ...]:
        return ("rate", "condition_rate")

    def media_operators(self, group: ScoreGroup) -> tuple[Operator, ...]:
        """Return the same operators as for web pages, but keep images that appear repeatedly."""
        return tuple(
            replace(operator, keep_repeated=True) if isinstance(operator, WebImages) else operator
            for operator in super().media_operators(group)
        )

    def check_first_samples(self, listings: Listings) -> None:
        """Raise ConfigError if the first boxes of a source have sizes instead of corners."""
        if self.documents.coordinates == "ignore":
            return
        for source in self.sources:
            box = find_sized_box(_first_messages(source, listings[source.name]))
            if box:
                raise ConfigError(
                    f"source `{source.name}`: boxes such as {box} look like [x, y, width, height]: "
                    "convert them to [x0, y0, x1, y1], which can follow the crops of their images"
                )


def _first_messages(source: Source, entries: list[SourceEntry]) -> Iterator[list[str]]:
    """Yield the texts of each of a source's first conversations."""
    samples = list(islice(samples_to_check(source, entries), NOTED_SAMPLES))
    for data in read_media(source, pa.Table.from_pylist(samples, BARE_SAMPLES))["bytes"]:
        with suppress(TextError):  # The run records the error of such a row.
            yield [part.text or "" for part in parse(data.as_py())]
