"""Fit a score to labels, and write the file of weights for the operator `learned`.

    python examples/fit_score.py photos.yaml screenshot screenshot.json

The classifier is a logistic regression on the stored embeddings. Its labels come from `nextscale
explore photos.yaml --mark screenshot`, from an SQL condition, or from both.
"""

import argparse
import json
import sys
from pathlib import Path

import numpy as np
from scipy.sparse import csr_array
from scipy.sparse.csgraph import connected_components
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import precision_score, recall_score
from sklearn.model_selection import StratifiedGroupKFold, cross_val_predict

import nextscale
from nextscale.operators.models.thresholds import SIGLIP2, THRESHOLDS

MAX_LABELS = 5_000  # A condition labels at most this many samples of each class.
NUM_FOLDS = 5  # This is also the minimum number of labels per class.


def read_labelled(dataset: nextscale.Dataset, name: str, condition: str):
    """Return the embeddings [n, d] and labels [n]. A person's label wins against ``condition``."""
    groups = [group.name for group in dataset.recipe.scores if "embedding" in group.columns.names]
    if not groups:
        sys.exit("the recipe stores no embeddings: add `image_embedding` to `scores`, and curate")

    own = f"dataset = '{dataset.recipe.dataset}'"
    labelled = f"""
        SELECT sample_id, ({condition})::BOOLEAN AS label, false AS is_by_hand FROM results
        WHERE {own} AND status <> 'failed' AND label IS NOT NULL
        QUALIFY row_number() OVER (PARTITION BY label ORDER BY sample_id) <= {MAX_LABELS}
    """
    if dataset.recipe.storage.exists("labels"):
        labelled += "UNION ALL SELECT sample_id, label, true FROM labels "
        labelled += f"WHERE {own} AND property = '{name}'"
    rows = dataset.sql(f"""
        SELECT embedding, label
        FROM (SELECT sample_id, arg_max(label, is_by_hand) AS label FROM ({labelled}) GROUP BY ALL)
        JOIN scores_{groups[0]} USING (sample_id) WHERE embedding IS NOT NULL ORDER BY sample_id
    """)
    return np.array(list(rows.embedding), np.float32), rows.label.to_numpy(bool)


def create_classifier() -> LogisticRegression:
    # Both classes have the same weight, because people label defects more often than they occur.
    # The weak regularization suits unit vectors.
    return LogisticRegression(alpha=0.01, class_weight="balanced", max_iter=1000)


def cross_validate(vectors, labels, copy_cosine: float):
    """Return a prediction [n] for each sample from the others, or None if too few differ."""
    # Copies share a fold, because they would otherwise inflate precision and recall.
    _, groups = connected_components(csr_array(vectors @ vectors.T >= copy_cosine))
    if min(len(set(groups[labels])), len(set(groups[~labels]))) < NUM_FOLDS:
        return None
    folds = StratifiedGroupKFold(NUM_FOLDS)
    return cross_val_predict(create_classifier(), vectors, labels, groups=groups, cv=folds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("recipe")
    parser.add_argument("name", help="the name of the labels")
    parser.add_argument("output", type=Path, help="the JSON file to write")
    parser.add_argument("--labels", default="NULL", help="an SQL condition over `results`")
    arguments = parser.parse_args()

    name = arguments.name
    dataset = nextscale.open(arguments.recipe)
    vectors, labels = read_labelled(dataset, name, arguments.labels)
    counts = f"{labels.sum():,} yes and {(~labels).sum():,} no"
    explore = f"nextscale explore {arguments.recipe} --mark {name}"
    if min(labels.sum(), (~labels).sum()) < NUM_FOLDS:
        sys.exit(f"`{name}` has {counts}, but needs {NUM_FOLDS} of each: run `{explore}`")

    model = create_classifier().fit(vectors, labels)
    # Without rounding, tiny differences between processors would make all scores outdated.
    *weights, bias = (round(float(value), 4) for value in (*model.coef_[0], *model.intercept_))
    arguments.output.write_text(json.dumps({"weights": weights, "bias": bias}))

    thresholds = THRESHOLDS.get(dataset.recipe.model_of("embedding"), THRESHOLDS[SIGLIP2])
    predicted = cross_validate(vectors, labels, thresholds.duplicate or 1)
    if predicted is None:
        print(f"not measured, because too few different images are among {counts}")
    else:
        precision = precision_score(labels, predicted, zero_division=0)
        recall = recall_score(labels, predicted)
        print(f"precision {precision:.2f}, recall {recall:.2f}, by cross-validation of {counts}")
    print(f"After `curate`, label more with `{explore} --order 'abs({name} - 0.5)' --unmarked`")


if __name__ == "__main__":
    main()
