"""``nextscale export``: the kept samples with their texts, for any trainer."""

import json
import logging
import os
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any, Literal, NamedTuple

import pyarrow as pa

from nextscale.infra.config import convert
from nextscale.infra.errors import ConfigError, ConfirmationError
from nextscale.infra.schema import digest
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import scan
from nextscale.infra.store.fence import fenced_too
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten, leases
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, canonical
from nextscale.pipelines.engine.id_search import Ids, find_rows
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.session import lazy_session
from nextscale.pipelines.engine.table import Table, load_existing, load_stored, materialize
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.export.card import write_card
from nextscale.pipelines.export.examples import (
    ALL_FIELDS,
    DEFAULT_FIELDS,
    ExportJob,
    Inputs,
    Settings,
    row_schema,
)
from nextscale.pipelines.export.formats import FORMATS, WRITERS
from nextscale.pipelines.export.shards import (
    EXPORTS,
    LISTS,
    MARKER,
    edited_files,
    files_except,
    incomplete_shards,
    remember_export,
    write_shards,
)
from nextscale.pipelines.export.summaries import count_rows, write_summaries
from nextscale.pipelines.phases.pack.blocks import HELD_OUT_VERSIONS
from nextscale.pipelines.phases.pack.held_out import held_out_table
from nextscale.pipelines.phases.summary.funnel import lost_later
from nextscale.pipelines.phases.summary.rejections import count_kept
from nextscale.pipelines.recipes.recipe import Recipe, score_schemas
from nextscale.pipelines.recipes.videos import VideoRecipe
from nextscale.pipelines.run import check, curate
from nextscale.pipelines.sources.index import Listings
from nextscale.pipelines.sources.selection import is_in_source
from nextscale.pipelines.sources.source import all_modalities

logger = logging.getLogger(__name__)

VERSION = 3  # of the files; increase it if the same settings give other ones
MAX_TASKS = 1_000  # each receives the records of all parts, so more would take quadratic time


class Export(NamedTuple):
    """What `export_dataset` has written."""

    path: str
    num_examples: int  # for training, with repeats
    num_validation: int
    num_left_out: int  # samples that pass the rules, but do not have a document


def export_dataset(
    recipe: Recipe,
    format: str | None = None,
    *,
    output: str | os.PathLike[str] | None = None,
    images: str = "original",
    by_size: bool = False,
    one_caption: bool = False,
    scores: Sequence[str] = (),
    fields: Sequence[str] | None = None,
    seed: int = 0,
    ray_address: str | None = None,
    num_cpus: int | None = None,
    yes: bool = False,
    name: str = "RECIPE",
) -> Export:
    """Write the kept images, edits, clips, conversations or pages of a dataset, for any trainer.

    Args:
        recipe: of a dataset whose documents are up to date.
        format: webdataset, parquet, imagefolder, infinity or folder. Default: webdataset for
            images, and otherwise folder.
        output: the folder to write, which must be new or an export. Default: in the workspace.
        images: "original" for the full size, or "level" for the JPEGs of the documents.
        by_size: write a folder for each size of ``images="level"``.
        one_caption: write only one of several captions to a text file of the format `folder`.
        scores: columns to add.
        fields: of the metadata, or ``["all"]``. Default: licence, author and URL.
        seed: of the order.
        ray_address, num_cpus: as for `run`.
        yes: whether to replace an export that has other options, or files that were edited.
        name: the recipe's file, for messages.

    Raises ConfigError, ConfirmationError if the export needs ``yes``, and StorageError if the file
    of a sample cannot be read any more.
    """
    recipe.require_modality(
        "export", *(modality.name for modality in all_modalities() if modality.example)
    )
    example, storage = recipe.modality.example, recipe.storage
    settings = Settings(
        dataset=recipe.dataset,
        example=example,
        format=format or FORMATS[example][0],
        images=images,
        by_size=by_size,
        one_caption=one_caption,
        scores=tuple(dict.fromkeys(scores)),
        fields=DEFAULT_FIELDS if fields is None else tuple(field.lower() for field in fields),
        seed=seed,
    )
    _check_settings(recipe, settings)
    folder = f"{EXPORTS}/{recipe.dataset}-{settings.format}"
    export = Storage(os.fspath(output or storage.path(folder)))
    _check_output(recipe, export)
    listings = _check_dataset(recipe, name)
    with leases.use_workspace(storage), fenced_too(export.root):
        forgotten.require_finished(storage)
        inputs, jobs = _plan(recipe, settings, listings, export)
        list_names = [job.list_name for job in jobs]
        incomplete = incomplete_shards(export, settings, list_names)
        if incomplete:
            logger.warning(
                f"  note: {len(incomplete):,} shards of {export.root} must be written again, "
                f"because files such as {min(incomplete.values())} are missing"
            )
        outdated = files_except(export, set(list_names) - incomplete.keys())
        edited = set(edited_files(export))
        marker = json.loads(json.dumps(asdict(settings)))
        marker["workspace"] = digest(storage.root) if output else ""
        if not yes:
            _protect_export(export, marker, sorted(edited.intersection(outdated)))
        marker["edited"] = sorted(edited.difference(outdated))
        if output:
            export.check(writable=True)
            remember_export(storage, export)
        export.write_json(MARKER, marker)
        for path in outdated:
            export.remove(path)
        written = {*export.names(LISTS)}
        if missing := [job for job in jobs if job.list_name not in written]:
            tasks = [missing[start::MAX_TASKS] for start in range(min(MAX_TASKS, len(missing)))]
            with lazy_session(ray_address, num_cpus, (), recipe.modules, recipe.cluster.wait_s):
                progress = Progress(folder, len(missing), "shards")
                for count in parallel_map(write_shards, ((inputs, export, some) for some in tasks)):
                    progress.add(count)
                progress.close()
        counts = count_rows(export, settings, list_names)
        write_summaries(export, settings, list_names, counts)
        write_card(recipe, export, inputs, counts)
        export.write_json(MARKER, marker | {"is_complete": True})
    documents = load_existing(storage, Tables.DOCUMENTS.of(recipe.dataset))
    train, validation = (sum(counts.get(split, {}).values()) for split in ("train", "validation"))
    return Export(export.root, train, validation, documents.num_failed)


def _protect_export(export: Storage, marker: dict[str, Any], edited: Sequence[str]) -> None:
    """Raise ConfirmationError if the export is another one, or would lose ``edited`` files."""
    if not export.exists(MARKER):
        return
    stored = export.read_json(MARKER)
    if any(stored.get(name, marker[name]) != marker[name] for name in ("dataset", "workspace")):
        raise ConfirmationError(
            f"this would replace {export.root}, the export of dataset {stored['dataset']} that "
            "another recipe has written"
        )
    changes = [
        f"--{name.replace('_', '-')} {stored[name]} instead of {value}"
        for name, value in marker.items()
        if stored.get(name, value) != value
    ]
    if changes:
        raise ConfirmationError(
            f"this would replace {export.root}, which was written with {', '.join(changes)}"
        )
    if edited:
        raise ConfirmationError(
            f"this would replace {len(edited):,} files of {export.root} that were changed after "
            f"they were exported, such as {edited[0]}"
        )


def _check_settings(recipe: Recipe, settings: Settings) -> None:
    """Raise ConfigError if the options do not fit each other or the modality."""
    convert(settings.format, Literal[*WRITERS], "format")
    convert(settings.images, Literal["original", "level"], "images")
    plural, formats = recipe.modality.plural, FORMATS[settings.example]
    if settings.format not in formats:
        raise ConfigError(
            f"--format {settings.format} is not for {plural}: use {' or '.join(formats)}"
        )
    if settings.images == "level" and settings.example == "clip":
        raise ConfigError(f"{plural} are exported at their full size: remove --images level")
    if settings.by_size and (settings.format == "folder" or settings.example != "image"):
        raise ConfigError("--by-size is for images, and not for the format folder: remove it")
    if settings.by_size and settings.images != "level":
        raise ConfigError("--by-size needs the few sizes of a level: add --images level")
    if settings.one_caption and settings.format != "folder":
        raise ConfigError("--one-caption is for text files: add --format folder, or remove it")
    known = _score_fields(recipe, settings)
    for score in (score for score in settings.scores if score not in known):
        raise ConfigError(f"--scores has `{score}`: choose from {', '.join(known)}")


def _score_fields(recipe: Recipe, settings: Settings) -> dict[str, pa.Field]:
    """Return the scores that rows can contain, by name."""
    taken = {"error", "images", *row_schema(settings, ()).names}
    fields = (field for schema in score_schemas(recipe) for field in schema)
    return {f.name: f for f in fields if f.name not in taken and "binary" not in str(f.type)}


def _check_output(recipe: Recipe, export: Storage) -> None:
    """Raise ConfigError if the folder has other files, or a source would read the export."""
    if export.is_file() or (export.names() and not export.exists(MARKER)):
        raise ConfigError(f"{export.root} contains other files than an export: choose a new folder")
    for source in (source for source in recipe.sources if not source.is_custom):
        is_inside = f"{source.storage.root}/".startswith(f"{export.root}/")
        if is_inside or is_in_source(source)(export.path("train/0.jpg")):
            raise ConfigError(
                f"{export.root} overlaps with source `{source.name}`, which would read the export: "
                "choose a folder outside of it"
            )


def _check_dataset(recipe: Recipe, name: str) -> Listings:
    """Return the files of the sources. Raises ConfigError."""
    listings, outdated = check(recipe, with_tokens=False)
    if outdated:
        raise ConfigError(f"the dataset is not up to date: run `nextscale curate {name}` first")
    if not count_kept(recipe):
        raise ConfigError(f"the dataset has no documents: see `nextscale stats {name}`")
    return listings


def _check_fields(storage: Storage, samples: Sequence[TableRecord], settings: Settings) -> None:
    """Raise ConfigError if no sample has one of the chosen fields, as after a typo."""
    if settings.fields in (DEFAULT_FIELDS, ALL_FIELDS, ()):
        return
    keys = " UNION ".join(
        f"SELECT DISTINCT lower(unnest(json_keys(metadata))) FROM {scan(storage, record)}"
        for record in samples
    )
    with catalog.connect(storage, views=False) as con:
        known = sorted(key for (key,) in con.execute(keys).fetchall())
    for field in (field for field in settings.fields if field not in known):
        choices = ", ".join((*ALL_FIELDS, *known))[:500]
        raise ConfigError(f"--fields has `{field}`, which no sample has: choose from {choices}")


def _plan(
    recipe: Recipe, settings: Settings, listings: Listings, export: Storage
) -> tuple[Inputs, list[ExportJob]]:
    storage, phases, tables = recipe.storage, dict[str, Any](), dict[str, TableRecord]()

    def load(storage: Storage, table: Table) -> TableRecord:
        phases[table.table] = table
        return tables.setdefault(table.table, load_stored(storage, table))

    documents = curate(recipe, load, listings)
    phase = phases[documents.table]
    _check_fields(storage, [tables[Tables.SAMPLES.of(s.name)] for s in recipe.sources], settings)
    held_out = [materialize(storage, held_out_table(recipe))] if recipe.hold_out else []
    with catalog.connect(storage, views=False) as con:
        sql = (
            f"SELECT sample_id FROM ({lost_later(storage, recipe.dataset)}) WHERE place <> 'later'"
        )
        not_kept = frozenset(id_ for (id_,) in con.execute(sql).fetchall())
    probe = None
    if settings.example == "clip":
        assert isinstance(recipe, VideoRecipe)
        probe = recipe.clips.probe
    inputs = Inputs(
        storage=storage,
        settings=settings,
        schema=row_schema(settings, map(_score_fields(recipe, settings).get, settings.scores)),
        phase=phase,
        probe=probe,
        held_out=tuple(record.path(0) for record in held_out),
        not_kept=not_kept,
    )
    version = digest(str(VERSION), canonical(settings), export.root, phase.row_spec)
    held_out_versions = held_out[0].metadata[HELD_OUT_VERSIONS] if held_out else {}
    sample_files = [part.samples.path(part.part) for part in phase.input.parts]
    not_kept_rows = find_rows(storage, sample_files, {"sample_id": Ids(not_kept)})
    jobs = []
    for number, part in enumerate(phase.input.parts):
        groups = (tables[Tables.SCORES.of(part.source.name, group.name)] for group in recipe.scores)
        read = [
            (documents, number),
            (part.samples, part.part),
            (tables[Tables.DECISIONS.of(recipe.dataset)], part.index),
            *((group, part.part) for group in groups),
        ]
        versions = digest(
            version,
            *(record.parts[index].version for record, index in read),
            held_out_versions.get(part.samples.parts[part.part].origin, ""),
            *map(str, not_kept_rows.get(sample_files[number], ())),
        )
        first, second, third, *scores = (record.path(index) for record, index in read)
        jobs.append(ExportJob(number, versions, part.source, first, second, third, tuple(scores)))
    return inputs, jobs
