"""Derive the settings of a recipe's sections from what the user has written in other sections."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql.queries import literal
from nextscale.operators.embeddings.inner_embeddings import InnerEmbeddings
from nextscale.operators.embeddings.reference_images import ReferenceImages
from nextscale.operators.encoders import use_encoder
from nextscale.operators.image.image_embedding import ImageEmbedding
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.models.thresholds import default_threshold
from nextscale.operators.operator import (
    Operator,
)
from nextscale.operators.vlm.request import RequestParameters
from nextscale.operators.web.reference_texts import ReferenceTexts
from nextscale.pipelines.decisions.duplicates.find import Duplicates
from nextscale.pipelines.decisions.rules import REFERENCE_RULE, Rule
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.recipes.sections import (
    ScoreGroup,
)
from nextscale.pipelines.sources.source import Source


def with_threshold(rules: tuple[Rule, ...], model: str) -> tuple[Rule, ...]:
    """Replace `$caption_threshold` in the rules by the caption similarity threshold of a model.

    Raises ConfigError if a rule uses the placeholder, but no threshold is known for the model.
    """
    placeholder = "$caption_threshold"

    def fill(rule: Rule) -> Rule:
        if rule.keep is None or placeholder not in rule.keep:
            return rule
        value = default_threshold(model, "caption", f"rule `{rule.name}`: {placeholder}")
        return replace(rule, keep=rule.keep.replace(placeholder, str(value)))

    return tuple(fill(rule) for rule in rules)


def with_media(sources: object, media: str) -> object:
    """Add the recipe's ``media`` to each source that is a dict and does not set its own."""
    if not isinstance(sources, list | tuple):
        return sources
    return [
        {"media": media, **source} if isinstance(source, dict) else source for source in sources
    ]


def with_level(tokenize: object, documents: object) -> object:
    """Give the section ``tokenize`` the level of ``documents``, unless it sets its own.

    Only a ``tokenize`` that is still a dict can lack a level.
    """
    level = getattr(documents, "level", None)
    if isinstance(documents, dict):
        level = documents.get("level")
    if not isinstance(level, int) or not isinstance(tokenize, dict):
        return tokenize
    operator = tokenize.get("operator", {})
    if not isinstance(operator, dict):
        return tokenize
    return tokenize | {"operator": {"level": level, **operator}}


def with_given_embeddings(
    sources: tuple[Source, ...], operators: Sequence[Operator]
) -> tuple[Source, ...]:
    """Return sources that keep the published embeddings of the operators, and drop all others."""
    names = tuple(
        operator.given
        for operator in operators
        if isinstance(operator, ImageEmbedding) and operator.given
    )
    for operator in operators if names else ():
        if isinstance(operator, ReferenceImages) and "embedding" in operator.by:
            raise ConfigError(
                f"reference images do not have the given `{names[0]}`: set `by: [file, hash]`"
            )
    return tuple(replace(source, vector_columns=names) for source in sources)


def with_reference_rule(
    decide: Decide, sources: tuple[Source, ...], duplicates: Duplicates | None
) -> Decide:
    """Add a first rule that rejects the samples of all sources with ``reference``."""
    rules = tuple(rule for rule in decide.rules if rule.name != REFERENCE_RULE)
    names = [literal(source.name) for source in sources if source.reference]
    if names and (duplicates is None or len(names) == len(sources)):
        raise ConfigError(
            f"source {names[0]} is a `reference`: add `duplicates` and a source with new data"
        )
    if names:
        rules = (Rule(name=REFERENCE_RULE, keep=f"source NOT IN ({', '.join(names)})"), *rules)
    return replace(decide, rules=rules)


def with_embedding_thresholds(duplicates: Duplicates, model: str) -> Duplicates:
    """Give each search of embeddings without a threshold the default of the embeddings' model."""
    searches: dict[str, Any] = {}
    for kind, search in duplicates.embedding_kinds.items():
        if not search.threshold:
            name = "candidate" if kind == "cropped" else "duplicate"
            threshold = default_threshold(model, name, f"duplicates.{kind}.threshold")
            searches[kind] = replace(search, threshold=threshold)
    return replace(duplicates, **searches)


def with_encoder(
    group: ScoreGroup, encoder: ImageFeatures | None, inner_images: str, *, has_captions: bool
) -> ScoreGroup:
    """Give a group's operators the recipe's encoder, and the columns of the recipe's modality."""

    def complete(operator: Operator) -> Operator:
        if isinstance(operator, InnerEmbeddings):
            return replace(operator, model=operator.model or encoder, images=inner_images)
        if isinstance(operator, ReferenceTexts) and has_captions:
            return replace(operator, of="caption")  # Such samples have no other text.
        if isinstance(operator, RequestParameters):
            return operator.with_recipe_encoder(encoder)
        return use_encoder(operator, encoder)

    return replace(group, operators=tuple(map(complete, group.operators)))
