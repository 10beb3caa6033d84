"""Prepare the references for decontamination, on the driver.

References are texts or images, usually from benchmarks, that must stay out of the training data.
Texts are stored as normalised words, and images as hashes and embeddings.
"""

import itertools
import posixpath
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.recipe_paths import as_written
from nextscale.infra.schema import ERROR_TYPE, digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import load_record
from nextscale.operators.embeddings.reference_images import ReferenceImages
from nextscale.operators.operator import Operator, apply
from nextscale.operators.web.reference_texts import ReferenceTexts, split_words
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.sources.references import (
    IMAGE_FILES,
    TEXT_FILES,
    list_references,
    read_images,
    read_texts,
)
from nextscale.pipelines.stages.score.fitted.fitted_table import FittedTable, file_of

_BATCH_ROWS = 32


def files_version(operator: ReferenceImages | ReferenceTexts) -> str:
    """Hash the names, sizes and dates of the reference files, to detect when they change.

    Raises:
        ConfigError: If one of the operator's paths has no usable files.
    """
    suffixes = IMAGE_FILES if isinstance(operator, ReferenceImages) else TEXT_FILES
    files = []
    for path in operator.paths:
        _, listing = list_references(path, suffixes)
        files.append((as_written(path), listing))
    return digest(repr(files))


def _full_name(paths: Sequence[str], path: str, name: str) -> str:
    """Prefix a reference's ``name`` with its ``path`` if there are several ``paths``."""
    if len(paths) == 1:
        return name

    parent, basename = posixpath.split(str(as_written(path)).rstrip("/"))
    # If the path is a single file, the name already starts with the file's name.
    if name == basename or name.startswith((f"{basename}:", f"{basename}/")):
        return posixpath.join(parent, name)
    return posixpath.join(parent, basename, name)


def texts_table(dataset: str, operator: ReferenceTexts) -> FittedTable:
    """Define ``reference_texts/<dataset>-<column>``, which has the texts for decontamination."""
    spec = {"files": files_version(operator), "fields": operator.fields, "min": operator.min_words}
    return FittedTable(_texts_name(dataset, operator), spec, (), partial(_collect_texts, operator))


def _texts_name(dataset: str, operator: ReferenceTexts) -> str:
    """Return the name of the table that stores the operator's reference texts."""
    return Tables.REFERENCE_TEXTS.of(f"{dataset}-{operator.column}")


def with_stored_texts(storage: Storage, dataset: str, operator: Operator) -> Operator:
    """Attach the stored references to a `ReferenceTexts` operator, without recomputing them.

    The result is the operator that the last run used. Other operators are returned unchanged.
    """
    if not isinstance(operator, ReferenceTexts):
        return operator
    record = load_record(storage, _texts_name(dataset, operator))
    return replace(operator, references=file_of(storage, record) if record else None)


def _collect_texts(operator: ReferenceTexts, _: Storage) -> tuple[pa.Table, dict[str, Any]]:
    """Read and normalise the reference texts. Return one row per reference, and empty metadata.

    Texts with fewer than ``min_words`` words are dropped. Raises ConfigError if this leaves
    nothing from one of the paths.
    """
    rows: list[dict[str, Any]] = []
    for number, path in enumerate(operator.paths):
        num_before = len(rows)
        for name, raw_texts in read_texts(path, operator.fields):
            word_lists = (split_words(text) for text in raw_texts)
            texts = [" ".join(words) for words in word_lists if len(words) >= operator.min_words]
            if texts:
                name = _full_name(operator.paths, path, name)
                rows.append({"id": f"{len(rows):09}", "path": number, "name": name, "texts": texts})

        if len(rows) == num_before:
            raise ConfigError(
                f"{path}: no reference has {operator.min_words} words: check `paths` and `fields`, "
                "or lower `min_words`"
            )
    return pa.Table.from_pylist(rows), {}


def images_table(
    dataset: str, operator: ReferenceImages, operators: Sequence[Operator]
) -> FittedTable:
    """Define ``reference_images/<dataset>``, which has hashes and embeddings for decontamination.

    Args:
        dataset: The dataset's name.
        operator: The operator that lists the reference images.
        operators: The operators that hash or embed the dataset. They also run on the references.
    """
    table = Tables.REFERENCE_IMAGES.of(dataset)
    spec = {"files": files_version(operator), "operators": tuple(operators)}
    return FittedTable(
        table, spec, (), partial(_score_reference_images, table, operator, operators)
    )


def _named_images(paths: Sequence[str]) -> Iterator[tuple[str, bytes]]:
    """Yield (name, file content) for each reference image. Raise ConfigError if a path has none."""
    for path in dict.fromkeys(paths):
        name = None
        for name, data in read_images(path):
            yield _full_name(paths, path, name), data
        if name is None:
            raise ConfigError(f"references: no images found in the tables of {path}: check `paths`")


def _score_reference_images(
    table: str, operator: ReferenceImages, operators: Sequence[Operator], _: Storage
) -> tuple[pa.Table, dict[str, Any]]:
    """Hash or embed the reference images. Return one row per image, and empty metadata."""
    # An extra pass for counting is cheap next to encoding, and it finds unreadable files early.
    num_images = sum(1 for _ in _named_images(operator.paths))
    progress = Progress(table, num_images, "images")
    compared_columns = [name for name in operator.reads if name != "error"]

    images = _named_images(operator.paths)
    tables = []
    while True:
        file_by_name = dict(itertools.islice(images, _BATCH_ROWS))
        if not file_by_name:
            break

        files = pa.array(file_by_name.values(), pa.large_binary())
        errors = pa.nulls(len(files), ERROR_TYPE)
        batch = pa.table({"name": list(file_by_name), "bytes": files, "error": errors})
        for scorer in operators:
            batch = apply(scorer, batch)

        # If a failed reference were skipped, its copies would stay in the dataset unnoticed.
        failed = batch.select(["name", "error"]).filter(pc.field("error").is_valid()).to_pylist()
        if failed:
            message = failed[0]["error"]["message"]
            raise ConfigError(f"reference {failed[0]['name']}: {message}: replace or remove it")

        tables.append(batch.select(["name", *compared_columns]))
        progress.add(len(files))

    progress.close()
    return pa.concat_tables(tables), {}
