"""Compute the hashes and embeddings of a folder of reference images, on the driver."""

import logging
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.recipe_paths import as_written
from nextscale.infra.schema import ERROR_TYPE, digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.operators.embeddings.reference_images import ReferenceImages
from nextscale.operators.operator import Operator, apply
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.phases.fitted.fitted_table import FittedTable
from nextscale.pipelines.sources.formats.folder import IMAGES

logger = logging.getLogger(__name__)

_BATCH_ROWS = 32


def list_references(operator: ReferenceImages) -> list[tuple[Any, ...]]:
    """Return the name, folder, path, size and version of each image.

    With several folders, a name starts with its folder. Raises ConfigError if one has no images.
    """
    references = []
    for path in operator.paths:
        folder = Storage(path)
        start = f"{as_written(path).rstrip('/')}/" * (len(operator.paths) > 1)
        files = sorted(folder.find()) if folder.exists() else []
        images = [file for file in files if file[0].rpartition(".")[2].lower() in IMAGES]
        if not images:
            raise ConfigError(f"reference_images: no images found in {path}: check `paths`")
        references += [(start + file[0], path, *file) for file in images]
    return references


def references_table(
    dataset: str, operator: ReferenceImages, operators: Sequence[Operator]
) -> FittedTable:
    """Return ``reference_images/<dataset>``. ``operators`` also score the dataset."""
    files, table = list_references(operator), Tables.REFERENCE_IMAGES.of(dataset)
    spec = {
        "files": digest(repr([tuple(as_written(file)) for file in files])),
        "operators": tuple(operators),
    }
    places = {name: (Storage(folder), path) for name, folder, path, *_ in files}
    return FittedTable(table, spec, (), partial(_score, table, operator, operators, places))


def _score(
    table: str,
    operator: ReferenceImages,
    operators: Sequence[Operator],
    places: Mapping[str, tuple[Storage, str]],
    _workspace: Storage,
) -> tuple[pa.Table, dict[str, Any]]:
    names, progress, tables = [*places], Progress(table, len(places), "images"), []
    for start in range(0, len(names), _BATCH_ROWS):
        some = names[start : start + _BATCH_ROWS]
        files = pa.array([Storage.read(*places[name]) for name in some], pa.large_binary())
        batch = pa.table({"name": some, "bytes": files, "error": pa.nulls(len(some), ERROR_TYPE)})
        for step in operators:
            batch = apply(step, batch)
        # An image that is left out would stay in the dataset unnoticed.
        for row in batch.select(["name", "error"]).filter(pc.field("error").is_valid()).to_pylist():
            path, message = Storage.path(*places[row["name"]]), row["error"]["message"]
            raise ConfigError(f"reference {path}: {message}: replace or remove it")
        tables.append(batch.select(["name", *operator.reads[:-1]]))
        progress.add(len(some))
    progress.close()
    return pa.concat_tables(tables), {}
