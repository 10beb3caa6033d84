"""Store the texts of benchmarks, and the hashes and embeddings of their images, on the driver."""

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
from nextscale.pipelines.phases.fitted.fitted_table import FittedTable, file_of
from nextscale.pipelines.sources.references import (
    IMAGE_FILES,
    TEXT_FILES,
    list_references,
    read_images,
    read_texts,
)

_BATCH_ROWS = 32


def files_version(operator: ReferenceImages | ReferenceTexts) -> str:
    """Return a hash of the names, sizes and dates of the files. Raises ConfigError without any."""
    suffixes = IMAGE_FILES if isinstance(operator, ReferenceImages) else TEXT_FILES
    files = [(as_written(path), list_references(path, suffixes)[1]) for path in operator.paths]
    return digest(repr(files))


def _full_name(paths: Sequence[str], path: str, name: str) -> str:
    """Return the name of a reference. With several paths, it starts with its folder."""
    if len(paths) == 1:
        return name
    folder, last = posixpath.split(str(as_written(path)).rstrip("/"))
    is_file = name == last or name.startswith((f"{last}:", f"{last}/"))
    return posixpath.join(folder, "" if is_file else last, name)


def texts_table(dataset: str, operator: ReferenceTexts) -> FittedTable:
    """Return ``reference_texts/<dataset>-<column>``: the texts of each row."""
    spec = {"files": files_version(operator), "fields": operator.fields, "min": operator.min_words}
    return FittedTable(_texts_name(dataset, operator), spec, (), partial(_collect_texts, operator))


def _texts_name(dataset: str, operator: ReferenceTexts) -> str:
    return Tables.REFERENCE_TEXTS.of(f"{dataset}-{operator.column}")


def with_stored_texts(storage: Storage, dataset: str, operator: Operator) -> Operator:
    """Return `ReferenceTexts` as the last run has used it, and other operators as they are."""
    if not isinstance(operator, ReferenceTexts):
        return operator
    record = load_record(storage, _texts_name(dataset, operator))
    return replace(operator, references=file_of(storage, record) if record else None)


def _collect_texts(operator: ReferenceTexts, _: Storage) -> tuple[pa.Table, dict[str, Any]]:
    rows: list[dict[str, Any]] = []
    for number, path in enumerate(operator.paths):
        num_before = len(rows)
        for name, texts in read_texts(path, operator.fields):
            words = (words for words in map(split_words, texts) if len(words) >= operator.min_words)
            if texts := [" ".join(text) for text in words]:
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
    """Return ``reference_images/<dataset>``. ``operators`` also score the dataset."""
    table = Tables.REFERENCE_IMAGES.of(dataset)
    spec = {"files": files_version(operator), "operators": tuple(operators)}
    return FittedTable(table, spec, (), partial(_score, table, operator, operators))


def _named_images(paths: Sequence[str]) -> Iterator[tuple[str, bytes]]:
    for path in dict.fromkeys(paths):
        name = None
        for name, data in read_images(path):
            yield _full_name(paths, path, name), data
        if name is None:
            raise ConfigError(f"references: no images found in the tables of {path}: check `paths`")


def _score(
    table: str, operator: ReferenceImages, operators: Sequence[Operator], _: Storage
) -> tuple[pa.Table, dict[str, Any]]:
    # Reading is much faster than encoding, and a damaged file is reported at once.
    progress = Progress(table, sum(1 for _ in _named_images(operator.paths)), "images")
    images, tables = _named_images(operator.paths), []
    while some := dict(itertools.islice(images, _BATCH_ROWS)):
        files = pa.array(some.values(), pa.large_binary())
        errors = pa.nulls(len(some), ERROR_TYPE)
        batch = pa.table({"name": [*some], "bytes": files, "error": errors})
        for step in operators:
            batch = apply(step, batch)
        # An image that is left out would stay in the dataset unnoticed.
        for row in batch.select(["name", "error"]).filter(pc.field("error").is_valid()).to_pylist():
            message = row["error"]["message"]
            raise ConfigError(f"reference {row['name']}: {message}: replace or remove it")
        tables.append(batch.select(["name", *operator.reads[:-1]]))
        progress.add(len(some))
    progress.close()
    return pa.concat_tables(tables), {}
