"""Let documents drop the JPEGs that they need not store, if the sources give the same ones.

A JPEG may be the only copy of a deleted file that a table still names, and another version of a
decoder may give other pixels. Both would cost the tokens, so each image is compared first.
"""

import logging
from dataclasses import asdict, replace

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import SOURCE_FILE
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import leases
from nextscale.infra.tables.names import PINS
from nextscale.infra.tables.records import TableRecord, load_versions
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.table import Table, load_stored
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import curate
from nextscale.pipelines.sources.document_pixels import ROOTS, with_pixels
from nextscale.pipelines.stages.build_documents.images import ScoredFilesInput, with_references

logger = logging.getLogger(__name__)

MAX_TASKS = 256  # Each task receives the records of all parts.


def release_pixels(recipe: Recipe) -> bool:
    """Mark the up-to-date documents of a recipe so that its next run replaces their JPEGs.

    Returns:
        Whether they were marked. If a source no longer gives a stored JPEG, a warning names it.
    """
    storage = recipe.storage
    tables: dict[str, Table] = {}

    def load(storage: Storage, table: Table) -> TableRecord:
        tables[table.table] = table
        return load_stored(storage, table)

    documents = curate(recipe, load)
    phase = tables[documents.table]
    assert isinstance(phase, Phase)
    if ROOTS in phase.metadata or not isinstance(phase.input, ScoredFilesInput):
        return False
    if phase.input.must_store:
        return False
    phase = with_references(recipe, phase)

    logger.info(f"  comparing the JPEGs of {documents.table} with their sources, to drop them")
    documents = replace(documents, metadata=phase.metadata)
    parts = range(phase.num_parts)
    tasks = ((storage, phase, documents, parts[start::MAX_TASKS]) for start in parts[:MAX_TASKS])
    problem = next(filter(None, parallel_map(_compare_parts, tasks)), None)
    if problem:
        logger.warning(f"  warning: {documents.table} keeps its JPEGs, because {problem}")
        return False

    with leases.use_workspace(storage):
        for path, record in load_versions(storage, documents.table).items():
            # Mixtures may have further versions. Those of tags keep their JPEGs.
            if record.row_spec == documents.row_spec and f"/{PINS}/" not in path:
                released = replace(record, metadata={ROOTS: {}} | record.metadata)
                storage.write_json(path, asdict(released))
    return True


def _compare_parts(storage: Storage, phase: Phase, documents: TableRecord, parts: range) -> str:
    """Return the first result of `_find_difference` that is not empty, or else ""."""
    differences = (_find_difference(storage, phase, documents, part) for part in parts)
    return next(filter(None, differences), "")


def _find_difference(storage: Storage, phase: Phase, documents: TableRecord, part: int) -> str:
    """Describe the first JPEG of a part that its reference would not give, or return ""."""
    stored = storage.read_table(documents.path(part), ["doc_id", "segments"])
    stored = stored.filter(stored["segments"].is_valid())
    stored_ids = stored["doc_id"].combine_chunks()
    rows = phase.input.rows(storage, part)
    rows = rows.filter(pc.and_(rows[SOURCE_FILE].is_valid(), pc.is_in(rows["doc_id"], stored_ids)))

    [build] = phase.operators
    for start in range(0, len(rows), phase.pool.batch_rows):
        batch = build(phase.input.load(storage, rows.slice(start, phase.pool.batch_rows)))
        batch = with_pixels(storage, documents, batch)
        errors = batch["error"].drop_null()
        if len(errors):
            return str(errors[0]["message"])
        old = stored.take(pc.index_in(batch["doc_id"], stored_ids))
        if _list_images(batch) != _list_images(old):
            return "the installed libraries give other pixels, which would need new tokens"
    return ""


def _list_images(documents: pa.Table) -> list[bytes | None]:
    segments = pc.list_flatten(documents["segments"])
    return list(pc.struct_field(segments, "image").to_pylist())
