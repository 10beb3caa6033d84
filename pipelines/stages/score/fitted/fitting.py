"""Fit operators before their score group runs.

An operator sees one batch at a time, but some need more: the weights of a learned filter, or the
references for decontamination. The driver stores this state in a small table, and passes it
to the operator as a parameter.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.tables.records import TableRecord
from nextscale.infra.user_errors import require_packages
from nextscale.operators.embeddings.inner_references import InnerReferences
from nextscale.operators.embeddings.learned import Learned
from nextscale.operators.embeddings.reference_images import ReferenceImages
from nextscale.operators.models.thresholds import SIGLIP2, THRESHOLDS, default_threshold
from nextscale.operators.operator import Operator, name_of
from nextscale.operators.web.reference_texts import ReferenceTexts
from nextscale.pipelines.decisions.columns import ScoredPart
from nextscale.pipelines.decisions.rules import check_expression
from nextscale.pipelines.engine.table import TableAction
from nextscale.pipelines.recipes.images import ImageRecipe, image_operators
from nextscale.pipelines.recipes.recipe import Recipe, ScoreGroup
from nextscale.pipelines.sources.labels import load_labels
from nextscale.pipelines.sources.parts import dataset_parts
from nextscale.pipelines.stages.score.fitted.fit_filter import filter_table
from nextscale.pipelines.stages.score.fitted.fitted_table import file_of
from nextscale.pipelines.stages.score.fitted.references import (
    files_version,
    images_table,
    texts_table,
)

FITTED = (Learned, ReferenceImages)


def needs_fitting(operator: Operator) -> bool:
    """Return whether an operator can only run after `fit_operator`."""
    return isinstance(operator, (*FITTED, ReferenceTexts, InnerReferences))


def fit_operator(
    recipe: Recipe,
    operator: Operator,
    samples: Sequence[TableRecord],
    earlier: Mapping[str, tuple[TableRecord, ...]],
    run: TableAction,
) -> Operator:
    """Bring an operator's fitted state up to date, and return a copy of the operator that uses it.

    An operator that needs no fitting is returned unchanged.

    Args:
        recipe: The dataset's recipe.
        operator: An operator of the score group that is about to run.
        samples: The sample table of each source.
        earlier: The tables of the earlier score groups, by source name.
        run: The action to apply to the fitted table, normally `materialize`.
    """
    storage = recipe.storage
    dataset = recipe.dataset
    if isinstance(operator, ReferenceTexts):
        record = run(storage, texts_table(dataset, operator))
        return replace(operator, references=file_of(storage, record))
    if isinstance(operator, ReferenceImages):
        return _attach_reference_images(recipe, operator, _reference_scorers(recipe, operator), run)
    if isinstance(operator, InnerReferences):
        scorers = (operator.probe, *operator.scorers)
        inner = _attach_reference_images(recipe, operator.operator, scorers, run)
        return replace(operator, operator=inner)
    if not isinstance(operator, Learned):
        return operator

    embedding_group = next(
        index for index, group in enumerate(recipe.scores) if "embedding" in group.columns.names
    )
    embeddings = [groups[embedding_group] for groups in earlier.values()]

    # A `Learned` score is fitted to a person's labels, and to SQL conditions on earlier scores.
    source_parts = dataset_parts(recipe.sources, tuple(samples))
    parts = tuple(ScoredPart(part, earlier[part.source.name]) for part in source_parts)
    labels = load_labels(storage, dataset, operator.name)
    thresholds = THRESHOLDS.get(recipe.model_of("embedding"), THRESHOLDS[SIGLIP2])
    # Images with at least this similarity count as copies, and share a cross-validation fold.
    copy_cosine = thresholds.duplicate or 1
    record = run(storage, filter_table(dataset, operator, embeddings, parts, labels, copy_cosine))
    return replace(operator, weights=tuple(record.metadata.get("weights", ())))


def _attach_reference_images(
    recipe: Recipe, operator: ReferenceImages, scorers: Sequence[Operator], run: TableAction
) -> ReferenceImages:
    """Hash or embed the reference images with ``scorers``, and attach them to the operator.

    Returns a copy of the operator. ``run`` computes the table of hashes or embeddings.
    """
    record = run(recipe.storage, images_table(recipe.dataset, operator, scorers))
    references = file_of(recipe.storage, record)
    return replace(operator, references=references, threshold=_match_threshold(recipe, operator))


def _reference_scorers(recipe: Recipe, operator: ReferenceImages) -> tuple[Operator, ...]:
    """Return the operators that hash or embed reference images exactly like the dataset's."""
    assert isinstance(recipe, ImageRecipe)
    compared_columns = set(operator.reads)
    writers = []
    for group in recipe.scores:
        for candidate in group.operators:
            if compared_columns.intersection(candidate.writes.names):
                writers.append(candidate)
    # The probe decodes the images. It is enough if no other operator writes a compared column.
    return image_operators(recipe.probe, writers) if writers else (recipe.probe,)


def _match_threshold(recipe: Recipe, operator: ReferenceImages) -> float | None:
    """Return the cosine similarity at which an image counts as a copy of a reference image.

    If embeddings are compared, it defaults to the embedding model's deduplication threshold.
    """
    if operator.threshold is not None or "embedding" not in operator.by:
        return operator.threshold
    model = recipe.model_of("embedding")
    return float(default_threshold(model, "duplicate", "reference_images: `threshold`"))


def check_references(operators: Sequence[Operator]) -> None:
    """Raise ConfigError if a path with references for decontamination has no usable files."""
    for operator in operators:
        if isinstance(operator, ReferenceImages | ReferenceTexts):
            files_version(operator)


def check_fitted(recipe: Recipe, group: ScoreGroup, columns: pa.Schema) -> None:
    """Raise ConfigError if a score group has a fitted operator that cannot run there.

    Fitted operators (learned scores and reference images) work on embeddings or hashes
    that an earlier group must have stored.

    ``columns`` are the columns that exist before the group runs.
    """
    section = f"scores.{group.name}"
    for operator in recipe.score_operators(group):
        if isinstance(operator, InnerReferences):
            _match_threshold(recipe, operator.operator)  # This raises if a default is unknown.
        if not isinstance(operator, FITTED):
            continue

        if isinstance(operator, ReferenceImages):
            _match_threshold(recipe, operator)  # Raises ConfigError if a needed default is unknown.
        else:
            require_packages("faiss", "sklearn")

        reads_from_same_group = set(operator.reads) & set(group.columns.names)
        group_opens_media = not recipe.reads_stored(group)
        if group_opens_media or reads_from_same_group:
            inputs = [name for name in operator.reads if name != "error"]
            raise ConfigError(
                f"{section}: {name_of(operator)} reads the stored {', '.join(inputs)}: "
                "move it to a later group, without operators that read media"
            )

        if isinstance(operator, Learned) and operator.labels:
            kind = check_expression(operator.labels, columns, f"{section}: `labels`")
            if kind != "BOOLEAN":
                raise ConfigError(f"{section}: `{operator.labels}` is {kind}, expected a condition")
