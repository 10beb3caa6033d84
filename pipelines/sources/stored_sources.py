"""Open any source of a workspace without its recipe, to read the files of its samples.

A takedown, a split or `exclude` compares the images of all datasets. The record of each index
therefore has the settings that reading needs.
"""

import dataclasses
import json
import posixpath
from collections.abc import Iterator
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, load_record, runs_with_settings
from nextscale.pipelines.engine.pool import is_left_out
from nextscale.pipelines.engine.unit_reader import set_column, split_batches
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.source import Source

READING = "reading"
"""The key in the metadata of an index with the result of `describe_reading`."""
# These settings only select files or join tables, and they may name a file that is removed later.
_LEFT_OUT = ("path", "exclude", "tables", "annotations", "workspace", "vector_columns")
_PATH_SETTINGS = ("image_folder", "remove_prefix", "add_suffix")  # See `Source.identity`.
_READ_ROWS = 16  # The media of this many samples are in memory at once.


def describe_reading(source: Source) -> dict[str, Any]:
    """Return the settings from which `open_source` restores a source, as JSON values."""
    values = dataclasses.asdict(source)
    settings = {
        field.name: values[field.name]
        for field in dataclasses.fields(source)
        if field.name not in _LEFT_OUT and getattr(source, field.name) != field.default
    }
    folders = (posixpath.join(source.storage.root, place.folder) for place in source.places)
    settings["path"] = sorted({folder.rstrip("/") for folder in folders})
    return dict(json.loads(json.dumps(settings)))


def open_source(storage: Storage, name: str) -> Source | None:
    """Return a source as the latest run has read it, or None if that is unknown."""
    samples = load_record(storage, Tables.SAMPLES.of(name))
    if samples is None or not samples.num_rows:
        return None
    indexes = (kind.of(name) for kind in (Tables.UNJOINED, Tables.LINKS, Tables.VIDEOS))
    table = next((table for table in indexes if table in samples.inputs), None)
    index = (load_record(storage, table, samples.inputs[table]) if table else None) or samples
    settings = index.metadata.get(READING) or _infer_reading(storage, index, samples)
    try:
        return build(Source, settings | {"name": name, "workspace": storage.root})
    except ConfigError:  # The files then count as gone, until a run of their recipe.
        return None


def _infer_reading(storage: Storage, index: TableRecord, samples: TableRecord) -> dict[str, Any]:
    """Return the settings of a source without `READING`, as far as its `identity` has them."""
    run = next(runs_with_settings(storage, index), None)
    identity = dict(run["config"].get("source", {})) if run else {}
    identity.pop("columns", None)  # This is not the setting, but the result of `Modality.columns`.
    names = {field.name for field in dataclasses.fields(Source)}.difference(_LEFT_OUT)
    settings = {name: value for name, value in identity.items() if name in names}
    settings.update(zip(_PATH_SETTINGS, identity.get("paths", ()), strict=False))
    for layout in (value for value in identity.values() if isinstance(value, dict)):
        settings["columns"] = {name: value for name, value in layout.items() if name != "class"}

    number = next(number for number, part in enumerate(samples.parts) if part.num_rows)
    [media] = storage.read_rows(samples.path(number), [0], ["media"])["media"].to_pylist()
    return settings | {"media": media} | {key: index.metadata[key] for key in ("kind", "path")}


def load_samples(source: Source, samples: pa.Table) -> Iterator[pa.Table]:
    """Yield rows of `samples` with their media, in batches."""
    # A subset only hides a sample, whose media are still there.
    samples = set_column(samples, "error", pc.if_else(is_left_out(samples), None, samples["error"]))
    for batch in split_batches(samples, _READ_ROWS) if len(samples) else ():
        yield read_media(source, batch)


def read_shown_images(
    source: Source, samples: pa.Table
) -> Iterator[tuple[str, list[bytes | None]]]:
    """Yield the id of each row of `samples`, with the files of its images."""
    for loaded in load_samples(source, samples):
        files = source.modality.list_shown_images(source, loaded)
        yield from zip(loaded["sample_id"].to_pylist(), files, strict=True)
