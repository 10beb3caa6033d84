"""Fit the linear head of a `learned` score to labels, and measure it by cross-validation.

The head is a logistic regression on the stored embeddings. Its labels come from a person, from an
SQL condition, or from both. Near-duplicates stay in the same fold, because they would otherwise
inflate the measured precision and recall.
"""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.draws import Purpose, uniform_sql
from nextscale.infra.schema import FILTERS, digest
from nextscale.infra.sql import databases
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.embeddings.learned import Learned
from nextscale.operators.vectors import Mask, Matrix
from nextscale.pipelines.decisions.columns import ScoredPart, scores_sql
from nextscale.pipelines.decisions.values import value_sql
from nextscale.pipelines.stages.score.fitted.fitted_table import FittedTable
from nextscale.pipelines.stages.score.fitted.stored import vectors_of

logger = logging.getLogger(__name__)

MAX_LABELS = 5_000  # A condition labels at most this many samples of each class.
NUM_FOLDS = 5  # This is also the minimum number of labels per class.
_INVERSE_REGULARIZATION = 100.0  # Scikit-learn's `C`, chosen for unit vectors.


def filter_table(
    dataset: str,
    operator: Learned,
    embeddings: Sequence[TableRecord],
    parts: tuple[ScoredPart, ...],
    manual_labels: Mapping[str, bool],
    copy_cosine: float,
) -> FittedTable:
    """Define ``filters/<dataset>/<name>``, which stores a linear classifier and its labels.

    Args:
        dataset: The dataset's name.
        operator: The `learned` score to fit.
        embeddings: The score table with the embeddings, for each source.
        parts: The dataset's parts with the scores that the SQL in ``operator.labels`` may read.
        manual_labels: A person's labels by sample id. They override the labels from SQL.
        copy_cosine: Images with at least this cosine similarity share a cross-validation fold.
    """
    labels_hash = digest(repr(sorted(manual_labels.items())))
    spec = {"learned": replace(operator, weights=()), "labels": labels_hash}

    inputs = {record.table: record for record in embeddings}
    if operator.labels:
        for part in parts:
            inputs |= {record.table: record for record in part.tables}

    table = Tables.FILTERS.of(dataset, operator.name)
    fit = partial(_fit_filter, table, operator, embeddings, parts, manual_labels, copy_cosine)
    return FittedTable(table, spec, tuple(inputs.values()), fit)


def _fit_filter(
    table: str,
    operator: Learned,
    embeddings: Sequence[TableRecord],
    parts: tuple[ScoredPart, ...],
    manual_labels: Mapping[str, bool],
    copy_cosine: float,
    storage: Storage,
) -> tuple[pa.Table, dict[str, Any]]:
    """Fit a logistic regression to the labelled embeddings, and log its precision and recall.

    Returns the labelled samples with their cross-validated scores, and the weights as metadata.
    Both are empty if a class has too few labels. See `filter_table` for the arguments.
    """
    label_by_id = {**_read_sql_labels(storage, operator, parts), **manual_labels}
    ids, vectors = vectors_of(storage, embeddings, list(label_by_id))
    labels = np.array([label_by_id[id_] for id_ in ids], bool)
    # Near-duplicates must share a cross-validation fold, or they would inflate the metrics.
    groups = group_copies(vectors, copy_cosine)

    num_yes = labels.sum()
    num_no = (~labels).sum()
    counts = f"{num_yes:,} yes and {num_no:,} no"
    command = f"nextscale explore RECIPE --mark {operator.name}"
    if min(num_yes, num_no) < NUM_FOLDS:
        logger.warning(
            f"  note: `{operator.name}` is null, because its labels are {counts}. It needs "
            f"{NUM_FOLDS} of each: label them with `{command}`"
        )
        return FILTERS.empty_table(), {"weights": []}

    scores = cross_validate(vectors, labels, groups)
    weights = fit_head(vectors, labels)

    if scores is None:
        quality = f"not measured, because too few different images are among {counts}"
    else:
        predicted_yes = scores >= 0.5
        true_positives = int((labels & predicted_yes).sum())
        precision = true_positives / max(int(predicted_yes.sum()), 1)
        recall = true_positives / num_yes
        quality = (
            f"precision {precision:.2f}, recall {recall:.2f} at 0.5, by "
            f"cross-validation of {counts}"
        )
    logger.info(
        f"  {table:<28} {quality}\n  to improve it, label the most uncertain images with "
        f"`{command} --order 'abs({operator.name} - 0.5)' --unmarked`"
    )

    score_column = [None] * len(ids) if scores is None else scores
    return pa.table([ids, labels, groups, score_column], schema=FILTERS), {"weights": weights}


def _read_sql_labels(
    storage: Storage, operator: Learned, parts: tuple[ScoredPart, ...]
) -> dict[str, bool]:
    """Label up to `MAX_LABELS` random samples per class with the operator's SQL condition."""
    labels: dict[str, bool] = {}
    if not (operator.labels and parts):
        return labels

    with databases.borrow(storage) as con:
        for value in (False, True):
            rows = con.execute(
                f"SELECT sample_id FROM ({scores_sql(storage, parts)}) "
                f"WHERE error IS NULL AND {value_sql(operator.labels)} = {value} "
                f"ORDER BY {uniform_sql(Purpose.FILTER_LABELS, 'sample_id')}, sample_id "
                f"LIMIT {MAX_LABELS}"
            )
            labels |= {id_: value for (id_,) in rows.fetchall()}
    return labels


def group_copies(vectors: Matrix, cosine: float) -> NDArray[np.int32]:
    """Return a group id [n] for each unit vector [n, d], so that near-duplicates share an id.

    Two vectors are in one group if a chain of pairs with at least this ``cosine`` links them.
    """
    from scipy.sparse import csr_array
    from scipy.sparse.csgraph import connected_components

    is_similar = csr_array(vectors @ vectors.T >= cosine)
    groups: NDArray[np.int32]
    _, groups = connected_components(is_similar)
    return groups


def _classifier() -> Any:
    """Return the unfitted logistic regression that is the head of a learned score."""
    from sklearn.linear_model import LogisticRegression

    # Both classes have the same weight, because people label defects more often than they occur.
    return LogisticRegression(C=_INVERSE_REGULARIZATION, class_weight="balanced", max_iter=1000)


def fit_head(vectors: Matrix, labels: Mask) -> list[float]:
    """Fit a logistic regression to vectors [n, d], and return its d weights and then its bias."""
    model = _classifier().fit(vectors, labels)
    # Without rounding, tiny differences between processors would make all scores outdated.
    return [round(float(value), 4) for value in (*model.coef_[0], *model.intercept_)]


def cross_validate(vectors: Matrix, labels: Mask, groups: NDArray[np.int32]) -> Matrix | None:
    """Return each sample's probability [n] of "yes", from a head that has not seen its group.

    Returns None if a class has fewer groups than there are folds.
    """
    from sklearn.model_selection import StratifiedGroupKFold, cross_val_predict

    num_yes_groups = len(set(groups[labels]))
    num_no_groups = len(set(groups[~labels]))
    if min(num_yes_groups, num_no_groups) < NUM_FOLDS:
        return None

    folds = StratifiedGroupKFold(NUM_FOLDS)
    scores = cross_val_predict(
        _classifier(), vectors, labels, groups=groups, cv=folds, method="predict_proba"
    )
    return np.asarray(scores[:, 1], np.float32)
