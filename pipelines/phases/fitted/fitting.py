"""Give operators what they need from the whole dataset, before their score group runs."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.tables.records import TableRecord
from nextscale.infra.user_errors import require_packages
from nextscale.operators.embeddings.clusters import Clusters
from nextscale.operators.embeddings.learned import Learned
from nextscale.operators.embeddings.reference_images import ReferenceImages
from nextscale.operators.models.thresholds import SIGLIP2, THRESHOLDS, default_threshold
from nextscale.operators.operator import Operator, name_of
from nextscale.operators.web.page_references import PageReferences
from nextscale.operators.web.reference_texts import ReferenceTexts
from nextscale.pipelines.decisions.columns import ScoredPart
from nextscale.pipelines.decisions.rules import check_expression
from nextscale.pipelines.engine.table import TableAction
from nextscale.pipelines.phases.fitted.fit_clusters import clusters_table
from nextscale.pipelines.phases.fitted.fit_filter import filter_table
from nextscale.pipelines.phases.fitted.fitted_table import file_of
from nextscale.pipelines.phases.fitted.labels import load_labels
from nextscale.pipelines.phases.fitted.references import files_version, images_table, texts_table
from nextscale.pipelines.recipes.images import ImageRecipe, image_operators
from nextscale.pipelines.recipes.recipe import Recipe, ScoreGroup
from nextscale.pipelines.sources.parts import dataset_parts

FITTED = (Clusters, Learned, ReferenceImages)


def fit_operator(
    recipe: Recipe,
    operator: Operator,
    samples: Sequence[TableRecord],
    earlier: Mapping[str, tuple[TableRecord, ...]],
    run: TableAction,
) -> Operator:
    """Update the table of a fitted operator, and return the operator with it. Others stay the same.

    ``earlier`` contains the tables of the earlier score groups, by source.
    """
    storage, dataset = recipe.storage, recipe.dataset
    if isinstance(operator, ReferenceTexts):
        record = run(storage, texts_table(dataset, operator))
        return replace(operator, references=file_of(storage, record))
    if isinstance(operator, ReferenceImages):
        return _with_images(recipe, operator, _scorers(recipe, operator), run)
    if isinstance(operator, PageReferences):
        inner = _with_images(recipe, operator.operator, operator.scorers, run)
        return replace(operator, operator=inner)
    if not isinstance(operator, Clusters | Learned):
        return operator
    number = next(n for n, group in enumerate(recipe.scores) if "embedding" in group.columns.names)
    embeddings = [groups[number] for groups in earlier.values()]
    if isinstance(operator, Clusters):
        record = run(storage, clusters_table(dataset, operator, embeddings, samples))
        return replace(operator, centres=file_of(storage, record))
    places = dataset_parts(recipe.sources, tuple(samples))
    parts = tuple(ScoredPart(place, earlier[place.source.name]) for place in places)
    marks = load_labels(storage, dataset, operator.name)
    cosine = THRESHOLDS.get(recipe.model_of("embedding"), THRESHOLDS[SIGLIP2]).duplicate or 1
    record = run(storage, filter_table(dataset, operator, embeddings, parts, marks, cosine))
    return replace(operator, weights=tuple(record.metadata.get("weights", ())))


def _with_images(
    recipe: Recipe, operator: ReferenceImages, scorers: Sequence[Operator], run: TableAction
) -> ReferenceImages:
    record = run(recipe.storage, images_table(recipe.dataset, operator, scorers))
    references = file_of(recipe.storage, record)
    return replace(operator, references=references, threshold=_threshold(recipe, operator))


def _scorers(recipe: Recipe, operator: ReferenceImages) -> tuple[Operator, ...]:
    """Return the recipe's operators that compute the compared columns from a file."""
    assert isinstance(recipe, ImageRecipe)
    operators = [each for group in recipe.scores for each in group.operators]
    writers = [each for each in operators if {*each.writes.names} & {*operator.reads}]
    return image_operators(recipe.probe, writers) if writers else (recipe.probe,)


def _threshold(recipe: Recipe, operator: ReferenceImages) -> float | None:
    if operator.threshold is not None or "embedding" not in operator.by:
        return operator.threshold
    model = recipe.model_of("embedding")
    return float(default_threshold(model, "duplicate", "reference_images: `threshold`"))


def check_references(operators: Sequence[Operator]) -> None:
    """Raise ConfigError if the path of a benchmark has no usable files."""
    for operator in operators:
        if isinstance(operator, ReferenceImages | ReferenceTexts):
            files_version(operator)


def check_fitted(recipe: Recipe, group: ScoreGroup, columns: pa.Schema) -> None:
    """Raise ConfigError if a fitted operator cannot run. ``columns`` are those before its group."""
    place = f"scores.{group.name}"
    for operator in (operator for operator in group.operators if isinstance(operator, FITTED)):
        if isinstance(operator, ReferenceImages):
            recipe.require_modality(f"{place}: reference_images", "image", "conversation", "web")
            _threshold(recipe, operator)
            if not recipe.modality.is_image:  # `PageReferences` reads the images itself
                continue
        else:
            require_packages("faiss", "sklearn")
        if not recipe.reads_stored(group) or {*operator.reads} & {*group.columns.names}:
            raise ConfigError(
                f"{place}: {name_of(operator)} reads the stored {', '.join(operator.reads[:-1])}: "
                "move it to a later group, without operators that read media"
            )
        if isinstance(operator, Learned) and operator.labels:
            kind = check_expression(operator.labels, columns, f"{place}: `labels`")
            if kind != "BOOLEAN":
                raise ConfigError(f"{place}: `{operator.labels}` is {kind}, expected a condition")
