"""Check that the operators, gates, rules and templates of a recipe only use columns that exist.

These checks read no files.
"""

from collections.abc import Collection
from functools import singledispatch

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import CONTENT_HASHES, SAMPLES
from nextscale.operators.embeddings.inner_references import InnerReferences
from nextscale.operators.image.blocklist import STAGE, Blocklist
from nextscale.operators.image.frame_scores import FrameScores
from nextscale.operators.image.prepared_lists import KINDS
from nextscale.operators.image.topics import OTHER, Topics
from nextscale.operators.operator import Operator, name_of
from nextscale.pipelines.decisions.balance import check_topics
from nextscale.pipelines.decisions.columns import SAMPLE_COLUMNS, duplicate_columns, rule_columns
from nextscale.pipelines.decisions.rules import RULES_GATE, check_condition
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.engine.phase_spec import check_reads
from nextscale.pipelines.recipes.images import ImageRecipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.recipes.score_schemas import score_schemas
from nextscale.pipelines.recipes.videos import VideoRecipe
from nextscale.pipelines.sources.source import all_modalities, find_modality
from nextscale.pipelines.stages.build_documents.images import select_scores
from nextscale.pipelines.stages.recaption.clips import CLIP_CAPTIONS
from nextscale.pipelines.stages.recaption.images import (
    caption_schema,
    caption_scorers,
    prompt_scores,
)


@singledispatch
def check_rules(recipe: Recipe) -> None:
    """Raise ConfigError if a gate, rule, prompt or text template refers to an unknown column."""
    recipe.check_score_columns(check_scores(recipe))


@check_rules.register
def _check_image_rules(recipe: ImageRecipe) -> None:
    scores = rule_columns(*score_schemas(recipe))
    if recipe.captions.keep_given_if:
        check_condition(recipe.captions.keep_given_if, scores, "captions.keep_given_if")
    for style in recipe.captions.operator.styles:
        if style.when:
            check_condition(style.when, scores, f"captions.operator.styles.{style.name}.when")
    columns = check_scores(recipe)
    _check_caption_rules(recipe, columns, caption_schema(caption_scorers(recipe)))

    for place, names in (
        ("captions: a prompt or a transcription", prompt_scores(recipe)),
        ("documents.text", select_scores(recipe.documents.operator.text_columns)),
    ):
        for name in names:
            if name not in columns.names:
                raise ConfigError(
                    f"{place} names `{name}`, which no operator of `scores` writes: add its "
                    f"operator, write {{metadata.{name}}} for a column of the source, or "
                    f"choose one of {', '.join((*SAMPLE_COLUMNS, 'text'))}"
                )
    for name in select_scores(recipe.documents.operator.transform_columns):
        if name not in columns.names:
            raise ConfigError(
                f"documents.transforms reads `{name}`, which no operator of `scores` writes: add "
                f"its operator, or choose one of {', '.join(columns.names)}"
            )


@check_rules.register
def _check_video_rules(recipe: VideoRecipe) -> None:
    _check_caption_rules(recipe, check_scores(recipe), CLIP_CAPTIONS)


def check_scores(recipe: Recipe) -> pa.Schema:
    """Validate a recipe's operators, gates and rules, and return the columns that rules may use.

    Raises:
        ConfigError: If any of them is invalid, for example because it names an unknown column.
    """
    _check_blocklist(recipe)
    check_operators(recipe)

    # A gate may only use the columns of earlier groups.
    schemas: list[pa.Schema] = []
    for group, schema in zip(recipe.scores, score_schemas(recipe), strict=True):
        if group.gate and group.gate != RULES_GATE:
            check_condition(group.gate, rule_columns(*schemas), f"scores.{group.name}.gate")
        schemas.append(schema)

    columns = rule_columns(*schemas)
    if recipe.duplicates is not None:
        recipe.duplicates.check(columns)
        columns = pa.schema([*columns, *duplicate_columns(recipe.duplicates.kinds)])
    recipe.decide.check(columns)
    balance = recipe.decide.balance
    if balance and balance.level and recipe.usability.max_cropped is None:
        raise ConfigError(
            f"decide.balance.level is {balance.level}, but it needs the scores of images, clips or "
            "edits for their sizes: remove it"
        )
    return columns


def _check_blocklist(recipe: Recipe) -> None:
    """Raise ConfigError if the blocklist is empty, misplaced, or unsupported for the modality."""
    if recipe.blocklist:
        if recipe.modality.image_names_in is None:
            supported = [modality.name for modality in all_modalities() if modality.image_names_in]
            recipe.require_modality("`blocklist`", *supported)
        require_lists(recipe.blocklist)

    for group in recipe.scores:
        if any(isinstance(operator, Blocklist) for operator in group.operators):
            raise ConfigError(
                f"scores.{group.name}: `blocklist` also applies to downloads and reports: move it "
                "to the top of the recipe, as in `blocklist: {md5: FILE}`"
            )
        if group.name == STAGE and recipe.blocklist:
            raise ConfigError(f"score group `{STAGE}` has the table of `blocklist`: rename it")


def require_lists(blocklist: Blocklist) -> None:
    """Raise ConfigError if a blocklist would block nothing."""
    if not blocklist.paths:
        raise ConfigError(f"`blocklist` has no list: set one of {', '.join(KINDS)} to a file")


def check_operators(recipe: Recipe, other_columns: Collection[str] = ()) -> None:
    """Raise ConfigError if a score operator reads a missing column or writes an existing one.

    ``other_columns`` are available besides those of the samples.
    """
    reserved = (*SAMPLES.names, CONTENT_HASHES.name)
    writer_by_column = dict.fromkeys(reserved, "the index of the source")
    for group in recipe.scores:
        place = f"scores.{group.name}"
        for operator in group.operators:
            _check_modality(recipe, place, operator)
        operators = recipe.score_operators(group)
        # A group either reads the stored columns of earlier groups, or opens the media files.
        reads_stored = recipe.reads_stored(group)
        available = writer_by_column if reads_stored else (*SAMPLES.names, *recipe.media_columns)
        check_reads(place, (*available, *recipe.earlier_scores(group), *other_columns), operators)

        # A group that opens media starts with a decoder. If the recipe does not list it, its
        # columns are registered without the check below, because several groups may write them.
        decoder = operators[0]
        num_listed = [*map(type, group.operators)].count(type(decoder))
        is_explicit = num_listed > 0
        if is_explicit and [*map(type, operators)].count(type(decoder)) > num_listed:
            raise ConfigError(f"{place}: {name_of(decoder)} runs in each group anyway: remove it")
        is_wrapper = isinstance(decoder, InnerReferences)  # It decodes a page's images itself.
        if not (reads_stored or is_explicit or is_wrapper):
            writer_by_column |= dict.fromkeys(decoder.writes.names, name_of(decoder))

        # If `FrameScores` wraps an image operator, the wrapper determines the written columns.
        wrappers = {
            id(wrapper.operator): wrapper
            for wrapper in operators
            if isinstance(wrapper, FrameScores)
        }
        for operator in group.operators:
            effective_operator = wrappers.get(id(operator), operator)
            for name in effective_operator.writes.names:
                if name in writer_by_column:
                    raise ConfigError(
                        f"{place}: {name_of(operator)} and {writer_by_column[name]} both write "
                        f"`{name}`: remove one, or rename its column"
                    )
                writer_by_column[name] = name_of(operator)
            if isinstance(operator, Topics):
                check_topics(recipe.decide.balance, (*operator.names, OTHER))

    kinds = list(recipe.duplicates.embedding_kinds) if recipe.duplicates else []
    if kinds and "embedding" not in writer_by_column:
        raise ConfigError(
            f"duplicates.{kinds[0]} compares embeddings: add `image_embedding` to a score group"
        )


def _check_modality(recipe: Recipe, place: str, operator: Operator) -> None:
    """Raise ConfigError if an operator would fail every row, like a text operator on images."""
    supported = [find_modality(name) for name in operator.modalities]
    # A modality that extends a supported one loads the same kind of bytes.
    classes = tuple(type(modality) for modality in supported)
    if supported and not isinstance(recipe.modality, classes):
        names = " or ".join(f"`{modality.name}`" for modality in supported)
        raise ConfigError(
            f"{place}: {name_of(operator)} is for media {names}, not `{recipe.media}`: remove it, "
            "or correct the recipe's `media`"
        )


def _check_caption_rules(recipe: Recipe, columns: pa.Schema, captions: pa.Schema) -> None:
    """Raise ConfigError if a caption rule is invalid for the score ``columns`` and ``captions``."""
    added = [field for field in rule_columns(captions) if field.name not in columns.names]
    Decide(rules=recipe.caption_rules).check(pa.schema([*columns, *added]))
