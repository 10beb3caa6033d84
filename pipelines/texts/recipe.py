"""Recipes of texts, instructions and chats."""

from dataclasses import dataclass, field
from typing import ClassVar, Literal

from nextscale.infra.errors import ConfigError
from nextscale.operators.embeddings.reference_images import ReferenceImages
from nextscale.operators.operator import Operator
from nextscale.operators.text.language import Language
from nextscale.operators.text.minhash import Minhash
from nextscale.operators.text.text_probe import TextProbe
from nextscale.pipelines.decisions.duplicates.find import TextDuplicates
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.recipes.sections import ScoreGroup
from nextscale.pipelines.sources.first_samples import (
    first_media,
)
from nextscale.pipelines.sources.listing import Listings
from nextscale.tokenize_offline import text


def text_pool() -> Pool:
    """Return worker settings with large batches, because texts are small."""
    return Pool(unit_rows=4096, batch_rows=256)


def default_scores() -> tuple[ScoreGroup, ...]:
    """Return the score groups of a text recipe without a `scores` section."""
    operators = (Language(), Minhash())
    return (ScoreGroup(name="heuristics", operators=operators, pool=text_pool()),)


@dataclass(frozen=True, kw_only=True)
class TextDocuments:
    """Documents of texts, instructions and chats."""

    # Whether the loss covers all tokens, or only the responses of instructions and chats.
    loss_on: Literal["all", "responses"] = "all"
    # The workers that build the documents.
    pool: Pool = field(default_factory=text_pool)


@dataclass(frozen=True, kw_only=True, repr=False)
class TextRecipe(Recipe):
    """A recipe whose sources contain texts."""

    media: ClassVar[str] = "text"
    dag: ClassVar[str] = "nextscale.pipelines.texts.dag:build"
    samples_per_part: ClassVar[int] = 65_536  # This suits texts of about 3 kB.

    scores: tuple[ScoreGroup, ...] = field(default_factory=default_scores)
    duplicates: TextDuplicates | None = None
    # How each kept text becomes a training document.
    documents: TextDocuments = field(default_factory=TextDocuments)

    @property
    def noise_rates(self) -> tuple[str, ...]:
        return ()

    def media_operators(self, group: ScoreGroup) -> tuple[Operator, ...]:
        if any(isinstance(operator, ReferenceImages) for operator in group.operators):
            raise ConfigError(
                f"scores.{group.name}: texts have no images for `reference_images`: use "
                "`reference_texts`"
            )
        others = (item for item in group.operators if not isinstance(item, TextProbe))
        return (TextProbe(), *others)

    def check_first_samples(self, listings: Listings) -> None:
        """Raise ConfigError if a source starts with a chat, but the vocabulary has no turns."""
        if self.tokenize is None:
            return
        supports_chats = text.load(self.tokenize.operator.vocabulary).turn_tokens is not None
        if supports_chats:
            return

        for source in self.sources:
            first_sample = first_media(source, listings[source.name])
            if first_sample is not None and first_sample.startswith(b'{"messages"'):
                raise ConfigError(
                    f"source `{source.name}` contains chats, but the vocabulary of "
                    f"tokenize.operator has no {text.TURN_START}: use another vocabulary, or the "
                    "default, Qwen2.5's"
                )
