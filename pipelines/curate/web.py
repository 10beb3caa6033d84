"""Web documents -> samples -> scores -> decisions -> interleaved documents (paper, 5.4).

nextscale curate RECIPE [key=value ...]     # a recipe with `media: web`
"""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import DOCUMENTS, WORKSPACE
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.text.text_probe import TextError
from nextscale.operators.web.web_document import TASK, WebDocument
from nextscale.operators.web.web_images import WebImages
from nextscale.operators.web.web_page import PAGE_IMAGE_TYPE, parse, wanted_images
from nextscale.pipelines.curate import flow
from nextscale.pipelines.curate.inputs import KeptInput, SampleInput, ScoreColumns
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.table import Run, materialize
from nextscale.pipelines.recipes.web import WebRecipe
from nextscale.pipelines.sources.index import Listings
from nextscale.pipelines.sources.media import Errors, path_of, read_files
from nextscale.pipelines.sources.parts import dataset_parts
from nextscale.pipelines.sources.source import Source

SAMPLES_PER_PART = 512  # with 4 images of 100 kB per page, about 200 MB per file


def curate(
    recipe: WebRecipe, run: Run = materialize, listings: Listings | None = None
) -> TableRecord:
    """Update all tables up to the documents, and return the record of the documents."""
    samples = flow.index_sources(recipe, run, listings)
    [selection] = [o for o in recipe.images_group.operators if isinstance(o, WebImages)]
    curated = flow.judge(recipe, samples, run, partial(WebInput, max_images=selection.max_images))
    return run(recipe.storage, document_phase(recipe, curated))


def document_phase(recipe: WebRecipe, curated: flow.Curated) -> Phase:
    """One document per kept page. Its kept images are cropped to their schedules."""
    section = recipe.documents
    parts = dataset_parts(recipe.sources, curated.samples, SAMPLES_PER_PART)
    number = recipe.scores.index(recipe.images_group)
    verdicts = tuple(groups[number] for groups in curated.groups.values())
    return Phase(
        table=f"documents/{recipe.dataset}",
        key="doc_id",
        schema=DOCUMENTS,
        input=KeptWebInput(
            parts,
            curated.decisions,
            document=(recipe.dataset, TASK),
            scores=ScoreColumns(groups=verdicts),
        ),
        num_parts=len(parts),
        operators=(WebDocument(section.level, section.jpeg_quality),),
        pool=section.pool,
        inputs=(*curated.samples, *verdicts, curated.decisions),
        spec={"dataset": recipe.dataset},
        metadata={"level": section.level, "dataset": recipe.dataset},
    )


_PATH_BYTES = 4_096  # PATH_MAX of Linux; clients fail with other errors for longer paths


@dataclass(frozen=True)
class WebInput(SampleInput):
    """Samples of a source with ``page_images``, the files that `WebImages` scores."""

    max_images: int = 0

    @property
    def columns(self) -> tuple[str, ...]:
        return (*super().columns, "page_images")

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        rows = super().load(storage, rows)
        wanted = [_wanted(data.as_py(), self.max_images) for data in rows["bytes"]]
        return rows.append_column("page_images", _read_images(self.source, rows, wanted))


@dataclass(frozen=True)
class KeptWebInput(KeptInput):
    """Kept samples with ``images``, the results of `WebImages`, and the files of kept images.

    ``scores`` are the tables with these results.
    """

    @property
    def columns(self) -> tuple[str, ...]:
        return (*super().columns, "images", "page_images")

    def rows(self, storage: Storage, part: int) -> pa.Table:
        rows = super().rows(storage, part)
        place = self.parts[part]
        [record] = self.scores.of(place.source)
        scores = storage.read_table(record.path(place.part), ["sample_id", "images"])
        indices = pc.index_in(rows["sample_id"], scores["sample_id"].combine_chunks())
        return rows.append_column("images", scores["images"].take(indices))

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        if not len(rows):
            rows = super().load(storage, rows)
            rows = rows.append_column("bytes", pa.array([], pa.large_binary()))
            return rows.append_column("page_images", pa.array([], pa.list_(PAGE_IMAGE_TYPE)))
        source = self.parts[rows["_part"][0].as_py()].source
        rows = super().load(storage, rows)
        wanted = []
        for data, images in zip(rows["bytes"], rows["images"].to_pylist(), strict=True):
            kept = {image["place"] for image in images or () if image["kept"]}
            names = _wanted(data.as_py(), len(images or ()))
            wanted.append([(place, name) for place, name in names if place in kept])
        return rows.append_column("page_images", _read_images(source, rows, wanted))


def _wanted(data: bytes | None, max_images: int) -> list[tuple[int, str]]:
    """Return (place, name) of a document's images, or nothing if its operator will reject it."""
    try:
        return wanted_images(parse(data), max_images)
    except TextError:
        return []


def _read_images(
    source: Source, rows: pa.Table, wanted: Sequence[Sequence[tuple[int, str]]]
) -> pa.Array:
    """Return the files of each row's images. Every name is fetched once."""
    names = list(dict.fromkeys(name for row in wanted for _, name in row))
    data: list[bytes | None] = [None] * len(names)
    downloads = {}
    if "downloads" in rows.column_names:
        downloads = {d["url"]: d for row in rows["downloads"].to_pylist() for d in row or ()}
    errors: Errors = [
        _download_error(downloads[name]) if name in downloads else _name_error(source.storage, name)
        for name in names
    ]
    files = []
    for i, name in enumerate(names):
        if errors[i] is None:
            file = downloads.get(name, {"uri": name, "offset": 0, "length": None})
            files.append((i, file["uri"], file["offset"], file["length"]))
    read_files(source, files, data, errors)
    number = {name: i for i, name in enumerate(names)}
    rows = [
        [
            {"place": place, "data": data[number[name]], "error": errors[number[name]]}
            for place, name in row
        ]
        for row in wanted
    ]
    return pa.array(rows, pa.list_(PAGE_IMAGE_TYPE))


def _download_error(download: dict[str, Any]) -> dict[str, str] | None:
    if download["status"] == "ok":
        return None
    return {"stage": "download", "type": download["status"], "message": download["message"]}


def _name_error(storage: Storage, name: str) -> dict[str, str] | None:
    """Return the error of a name outside the source's root or of an impossible one, or None.

    The names come from untrusted pages.
    """
    problem = None
    path = path_of(storage, name)
    if ".." in name.split("/") or name.startswith(WORKSPACE):
        problem = f"{name[:200]!r} is outside the source"
    elif path is None or len(os.fsencode(path)) >= _PATH_BYTES:
        problem = f"{name[:200]!r} is not a valid path"
    elif storage.is_local and os.path.exists(path) and not os.path.isfile(path):
        problem = f"{name[:200]!r} is not a file"  # reading a device or a pipe would never end
    return None if problem is None else {"stage": "load", "type": "bad_uri", "message": problem}


PIPELINE = flow.Pipeline(WebRecipe, flow.check_scores, flow.check_workspace, curate)
