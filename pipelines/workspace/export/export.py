"""``nextscale export``: the kept images with their captions, for any trainer."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from typing import Literal, NamedTuple

from nextscale.infra.config import convert
from nextscale.infra.errors import ConfigError, ConfirmationError
from nextscale.infra.schema import digest
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten, leases
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, canonical
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.session import lazy_session
from nextscale.pipelines.engine.table import Table, load_existing, load_stored, materialize
from nextscale.pipelines.engine.tasks import each
from nextscale.pipelines.phases.pack.held_out import held_out_table
from nextscale.pipelines.phases.summary.funnel import lost_later
from nextscale.pipelines.phases.summary.rejections import count_kept
from nextscale.pipelines.recipes.recipe import Recipe, score_schemas
from nextscale.pipelines.run import check, curate
from nextscale.pipelines.sources.index import Listings
from nextscale.pipelines.sources.parts import SAMPLES_PER_MEDIA_PART, dataset_parts
from nextscale.pipelines.workspace.export.card import write_card
from nextscale.pipelines.workspace.export.formats import WRITERS, write_lists
from nextscale.pipelines.workspace.export.shards import (
    EXPORTS,
    LISTS,
    MARKER,
    ExportJob,
    Settings,
    files_except,
    write_shard,
)


class Export(NamedTuple):
    """What `export_dataset` has written."""

    path: str  # a folder of the workspace
    num_images: int
    num_shards: int
    num_left_out: int  # samples that pass the rules, but do not have a document


def export_dataset(
    recipe: Recipe,
    format: str = "webdataset",
    *,
    images: str = "original",
    by_size: bool = False,
    scores: Sequence[str] = (),
    seed: int = 0,
    ray_address: str | None = None,
    num_cpus: int | None = None,
    yes: bool = False,
    name: str = "RECIPE",
) -> Export:
    """Write the kept images of a curated dataset with their captions, for any trainer.

    Args:
        recipe: of a dataset of images, whose documents are up to date.
        format: webdataset, parquet, imagefolder or infinity.
        images: "original" for the files of the sources, or "level" for the JPEGs of the documents.
        by_size: write a folder for each size of ``images="level"``.
        scores: columns to add.
        seed: of the order.
        ray_address, num_cpus: as for `run`.
        yes: whether to replace an export that has other options.
        name: the recipe's file, for messages.

    Raises ConfigError, and ConfirmationError if the export needs ``yes``.
    """
    settings = Settings(format, images, by_size, tuple(dict.fromkeys(scores)), seed)
    listings = _check(recipe, settings, name)
    storage, folder = recipe.storage, f"{EXPORTS}/{recipe.dataset}-{settings.format}"
    export = Storage(storage.path(folder))
    with leases.use_workspace(storage):
        forgotten.require_finished(storage)
        jobs = list(_plan(recipe, settings, listings, export))
        if export.names() and not export.exists(MARKER):
            raise ConfigError(f"{export.root} contains other files than an export: move them")
        if not yes:
            _protect_export(export, settings)
        export.write_json(MARKER, asdict(settings))
        for path in files_except(export, {job.list_name for job in jobs}):
            export.remove(path)
        written = {*export.names(LISTS)}
        if missing := [job for job in jobs if job.list_name not in written]:
            with lazy_session(ray_address, num_cpus, (), recipe.modules, recipe.cluster.wait_s):
                progress = Progress(folder, len(missing), "shards")
                for _ in each(write_shard, ((storage, export, settings, job) for job in missing)):
                    progress.add(1)
                progress.close()
        counts: Counter[str] = Counter()
        for job in jobs:
            stems = export.read_table(f"{LISTS}/{job.list_name}", ["stem"])["stem"].to_pylist()
            is_empty_tar = settings.format == "webdataset" and not settings.by_size and not stems
            counts.update({f"data/{job.number:06d}": 0} if is_empty_tar else stems)
        write_lists(export, settings.format, counts)
        write_card(recipe, export, settings, counts.total())
    documents = load_existing(storage, Tables.DOCUMENTS.of(recipe.dataset))
    return Export(export.root, counts.total(), len(counts), documents.num_failed)


def _protect_export(export: Storage, settings: Settings) -> None:
    """Raise ConfirmationError if the export has shards that were written with other options."""
    stored = export.read_json(MARKER) if export.names(LISTS) else {}
    changes = [
        f"--{name.replace('_', '-')} {stored[name]} instead of {value}"
        for name, value in (asdict(settings) | {"scores": [*settings.scores]}).items()
        if stored.get(name, value) != value
    ]
    if changes:
        raise ConfirmationError(
            f"this would replace {export.root}, which was written with {', '.join(changes)}"
        )


def _check(recipe: Recipe, settings: Settings, name: str) -> Listings:
    """Return the files of the sources. Raises ConfigError."""
    convert(settings.format, Literal[*WRITERS], "format")
    convert(settings.images, Literal["original", "level"], "images")
    recipe.require_media("export", "image")
    if settings.by_size and settings.images != "level":
        raise ConfigError("--by-size needs the few sizes of a level: add --images level")
    if settings.images == "original" and not recipe.scores:
        raise ConfigError("the sizes of the originals are unknown: add scores, or --images level")
    always = {"sample_id", "width", "height", "error"}
    fields = [f for schema in score_schemas(recipe) for f in schema if f.name not in always]
    known = [field.name for field in fields if "binary" not in str(field.type)]
    for score in settings.scores:
        if score not in known:
            raise ConfigError(f"--scores has `{score}`: choose from {', '.join(known)}")
    listings, outdated = check(recipe, with_tokens=False)
    if outdated:
        raise ConfigError(f"the dataset is not up to date: run `nextscale curate {name}` first")
    if not count_kept(recipe):
        raise ConfigError(f"the dataset has no images: see `nextscale stats {name}`")
    return listings


def _plan(
    recipe: Recipe, settings: Settings, listings: Listings, export: Storage
) -> Iterator[ExportJob]:
    storage, tables = recipe.storage, dict[str, TableRecord]()

    def load(storage: Storage, table: Table) -> TableRecord:
        return tables.setdefault(table.table, load_stored(storage, table))

    documents = curate(recipe, load, listings)
    samples = tuple(tables[Tables.SAMPLES.of(source.name)] for source in recipe.sources)
    held_out = [materialize(storage, held_out_table(recipe))] if recipe.hold_out else []
    with catalog.connect(storage, views=False) as con:
        sql = (
            f"SELECT sample_id FROM ({lost_later(storage, recipe.dataset)}) WHERE place <> 'later'"
        )
        not_kept = tuple(sorted(id_ for (id_,) in con.execute(sql).fetchall()))
    for number, part in enumerate(dataset_parts(recipe.sources, samples, SAMPLES_PER_MEDIA_PART)):
        groups = (tables[Tables.SCORES.of(part.source.name, group.name)] for group in recipe.scores)
        read = [
            (documents, number),
            (part.samples, part.part),
            (tables[Tables.DECISIONS.of(recipe.dataset)], part.index),
            *((group, part.part) for group in groups),
        ]
        versions = [record.parts[index].version for record, index in read]
        versions += [record.version for record in held_out]
        version = digest(canonical(settings), export.root, *versions, *not_kept)
        first, second, third, *scores = (record.path(index) for record, index in read)
        held = tuple(record.path(0) for record in held_out)
        yield ExportJob(
            number, version, part.source, first, second, third, tuple(scores), held, not_kept
        )
