"""Fit the linear head of a `learned` score to labels, and measure it by cross-validation."""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.schema import FILTERS, digest, uniform_sql
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.embeddings.learned import Learned
from nextscale.operators.vectors import Mask, Matrix
from nextscale.pipelines.decisions.columns import ScoredPart, scores_sql
from nextscale.pipelines.decisions.values import value_sql
from nextscale.pipelines.phases.fitted.fitted_table import FittedTable
from nextscale.pipelines.phases.fitted.stored import vectors_of

logger = logging.getLogger(__name__)

NUM_FOLDS = 5  # also the minimum number of labels of each class
_C = 100.0  # inverse strength of the penalty, for unit vectors


def filter_table(
    dataset: str,
    operator: Learned,
    embeddings: Sequence[TableRecord],
    parts: tuple[ScoredPart, ...],
    marks: Mapping[str, bool],
    copy_cosine: float,
) -> FittedTable:
    """Return ``filters/<dataset>/<name>``: the labelled samples, and the head as metadata.

    Images whose cosine is at least ``copy_cosine`` are in the same fold.
    """
    spec = {"learned": replace(operator, weights=()), "marks": digest(repr(sorted(marks.items())))}
    read = [table for part in parts for table in part.tables] if operator.labels else []
    inputs = {table.table: table for table in (*embeddings, *read)}
    table = Tables.FILTERS.of(dataset, operator.name)
    fit = partial(_fit, table, operator, embeddings, parts, marks, copy_cosine)
    return FittedTable(table, spec, tuple(inputs.values()), fit)


def _fit(
    table: str,
    operator: Learned,
    embeddings: Sequence[TableRecord],
    parts: tuple[ScoredPart, ...],
    marks: Mapping[str, bool],
    copy_cosine: float,
    storage: Storage,
) -> tuple[pa.Table, dict[str, Any]]:
    known = {**_read_labels(storage, operator, parts), **marks}
    ids, vectors = vectors_of(storage, embeddings, list(known))
    labels = np.array([known[id_] for id_ in ids], bool)
    groups = group_copies(vectors, copy_cosine)
    counts = f"{labels.sum():,} yes and {(~labels).sum():,} no"
    how = f"`nextscale explore RECIPE --mark {operator.name}"
    if min(labels.sum(), (~labels).sum()) < NUM_FOLDS:
        logger.warning(
            f"  note: `{operator.name}` is null, because its labels are {counts}. It needs "
            f"{NUM_FOLDS} of each: mark them with {how}`"
        )
        return FILTERS.empty_table(), {"weights": []}
    scores, metadata = (
        cross_validate(vectors, labels, groups),
        {"weights": fit_head(vectors, labels)},
    )
    result = "not measured, because too few different images are among"
    if scores is not None:
        right, found = int((labels & (scores >= 0.5)).sum()), int((scores >= 0.5).sum())
        result = (
            f"precision {right / max(found, 1):.2f}, recall {right / labels.sum():.2f} at 0.5, by "
            "cross-validation of"
        )
    logger.info(
        f"  {table:<28} {result} {counts}\n  to improve it, label the most uncertain images with "
        f"{how} --order 'abs({operator.name} - 0.5)' --unmarked`"
    )
    columns = [ids, labels, groups, [None] * len(ids) if scores is None else scores]
    return pa.table(columns, schema=FILTERS), metadata


def _read_labels(
    storage: Storage, operator: Learned, parts: tuple[ScoredPart, ...]
) -> dict[str, bool]:
    """Return the values of the operator's SQL condition, for a random sample of each class."""
    labels: dict[str, bool] = {}
    if not (operator.labels and parts):
        return labels
    with catalog.connect(storage, views=False) as con:
        for value in (False, True):
            rows = con.execute(
                f"SELECT sample_id FROM ({scores_sql(storage, parts)}) "
                f"WHERE error IS NULL AND {value_sql(operator.labels)} = {value} "
                f"ORDER BY {uniform_sql('sample_id', 0)}, sample_id LIMIT {operator.max_labels}"
            )
            labels |= {id_: value for (id_,) in rows.fetchall()}
    return labels


def group_copies(vectors: Matrix, cosine: float) -> NDArray[np.int32]:
    """Return a number [n] for each unit vector, which it shares with all its copies."""
    from scipy.sparse import csr_array
    from scipy.sparse.csgraph import connected_components

    groups: NDArray[np.int32] = connected_components(csr_array(vectors @ vectors.T >= cosine))[1]
    return groups


def _classifier() -> Any:
    from sklearn.linear_model import LogisticRegression

    # Both classes have the same weight, because people label defects more often than they occur.
    return LogisticRegression(C=_C, class_weight="balanced", max_iter=1000)


def fit_head(vectors: Matrix, labels: Mask) -> list[float]:
    """Return the weights and the bias of a logistic regression."""
    model = _classifier().fit(vectors, labels)
    # Rounded, so that the last bits of another processor do not make all scores outdated.
    return [round(float(value), 4) for value in (*model.coef_[0], *model.intercept_)]


def cross_validate(vectors: Matrix, labels: Mask, groups: NDArray[np.int32]) -> Matrix | None:
    """Return each sample's score from a head that has not seen its group; None for few groups."""
    from sklearn.model_selection import StratifiedGroupKFold, cross_val_predict

    if min(len({*groups[labels]}), len({*groups[~labels]})) < NUM_FOLDS:
        return None
    folds = StratifiedGroupKFold(NUM_FOLDS)
    scores = cross_val_predict(
        _classifier(), vectors, labels, groups=groups, cv=folds, method="predict_proba"
    )
    return np.asarray(scores[:, 1], np.float32)
