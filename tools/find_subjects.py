"""Find images that may show the same subject (paper, 5.3.2).

Candidates are kept images from the same *place* whose embeddings are related, but less similar than
duplicates. For videos, a place is a clip, and for web documents it is a page. For images, ``--by``
defines it, for example as a photographer's series.

Candidates are written as pairs, with one or more input images and the output image. The recipe
`subjects` then asks a vision-language model about each of them.
"""

import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq

from nextscale.infra.draws import Purpose, uniform_sql
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import decode, to_struct
from nextscale.infra.schema import ERROR_TYPE, make_schema
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal, scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.operators.image.image_embedding import ImageEmbedding
from nextscale.operators.models.thresholds import default_threshold
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.decisions.rules import check_expression
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.pipelines.engine.session import lazy_session
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.document_pixels import require_pixels
from nextscale.tools.reports.contact_sheets import PICK_ORDER, read_samples

MAX_TOGETHER = 64  # At most this many images per place are compared with each other.
FILE_ROWS = 64  # Number of candidates that are in memory at a time, with their images.
CANDIDATES = make_schema(
    ("inputs", pa.list_(pa.large_binary())),
    ("output", pa.large_binary()),
    ("keys", pa.list_(pa.string())),  # The images' keys in their source.
    ("similarity", pa.float32()),  # The cosine between the output and its most similar input.
)


def find_subjects(
    recipe: Recipe,
    folder: Path,
    by: str | None = None,
    similarity: tuple[float, float] | None = None,
    inputs: int = 4,
    outputs: int = 2,
    ray_address: str | None = None,
    num_cpus: int | None = None,
) -> int:
    """Write sets of images that may show the same subject as Parquet files, and return their count.

    Args:
        recipe: The recipe of a curated dataset of images, videos or web documents.
        folder: The output folder, which must not exist.
        by: An SQL expression that groups related images. Only image datasets take it, and they
            require it. Other images are grouped by their clip or page.
        similarity: The allowed (lowest, highest) cosine. The default depends on the embedding.
        inputs: The maximum number of input images per candidate.
        outputs: The maximum number of candidates per group.
        ray_address: The address of a Ray cluster, for embedding the images of clips and pages.
        num_cpus: The number of local CPUs for this embedding.

    Raises:
        ConfigError: If an argument is invalid, a table is missing, or nothing is found.
    """
    recipe.require_modality("edits find-subjects", "image", "video", "web")
    has_grouping = by is not None
    if has_grouping != recipe.modality.is_image:
        raise ConfigError(
            "--by states which images belong together: use it for `media: image` only"
        )
    if min(inputs, outputs) < 1:
        raise ConfigError("--inputs and --outputs: use at least 1")
    if folder.exists():
        raise ConfigError(f"--output {folder} exists: name a new folder")

    # The images of clips and pages get the bundled embedding, whose model name is "".
    model = "" if by is None else recipe.model_of("embedding")
    similarity = similarity or default_threshold(model, "subject", "--similarity")
    with catalog.connect(recipe.storage) as con:
        if by is not None:
            decided = snapshot.decided(recipe.storage, recipe.dataset, recipe.sources)
            list_images(con, decided, find_embeddings(recipe), by)
            read = partial(read_samples, con, recipe.sources, recipe.dataset)
        else:
            documents = load_record(recipe.storage, Tables.DOCUMENTS.of(recipe.dataset))
            if documents is None:
                raise ConfigError("there are no documents: run `nextscale curate`")
            documents.require_all_documents()
            with lazy_session(ray_address, num_cpus):
                list_document_images(con, recipe.storage, documents)
            read = partial(read_document_images, recipe.storage, documents)

        _find_candidates(con, similarity, inputs, outputs)
        [(count,)] = con.execute("SELECT count(*) FROM candidates").fetchall()
        if not count:
            raise ConfigError("no images that occur together have a similarity in this range")
        _write_candidates(con, read, folder)
    return count


def find_embeddings(recipe: Recipe) -> str:
    """Return the query for the embeddings of all samples. Raises ConfigError if there are none."""
    groups = [group.name for group in recipe.scores if "embedding" in group.columns.names]
    scans = []
    for source in recipe.sources:
        for group in groups:
            record = load_record(recipe.storage, Tables.SCORES.of(source.name, group))
            if record is not None:
                scans.append(f"SELECT * FROM {scan(recipe.storage, record)}")
    if not scans:
        raise ConfigError("the dataset has no embeddings: add `image_embedding` to a score group")
    return " UNION ALL BY NAME ".join(scans)


def list_images(con: duckdb.DuckDBPyConnection, decided: Decided, embeddings: str, by: str) -> None:
    """Create the table ``images`` (sample_id, place, embedding) of all kept images.

    Args:
        con: A connection with the workspace's views.
        decided: The dataset's scores and decisions.
        embeddings: An SQL query for the samples' embeddings.
        by: An SQL expression for ``place``, which groups related images.

    Raises:
        ConfigError: If ``by`` is invalid.
    """
    check_expression(by, decided.columns(con), "--by")
    con.execute(f"""
        CREATE TEMP TABLE images AS
        SELECT sample_id, CAST(({by}) AS VARCHAR) AS place, e.embedding::FLOAT[] AS embedding
        FROM ({decided.scores}) AS s
        JOIN (SELECT sample_id, embedding FROM ({embeddings})) AS e USING (sample_id)
        SEMI JOIN (
            SELECT sample_id FROM decisions
            WHERE dataset = {literal(decided.dataset)} AND status = 'kept'
        ) AS kept USING (sample_id)
        WHERE place IS NOT NULL AND e.embedding IS NOT NULL
    """)


def list_document_images(
    con: duckdb.DuckDBPyConnection, storage: Storage, documents: TableRecord
) -> None:
    """Embed all images in the documents into the table ``images`` (sample_id, place, embedding).

    An image's id is its location "PART/ROW/SEGMENT", and its place is its document's id.
    """
    con.execute("CREATE TEMP TABLE images (sample_id VARCHAR, place VARCHAR, embedding FLOAT[])")
    # A task only gets its own part, because a record grows with the dataset.
    records = (replace(documents, parts=(part,)) for part in documents.parts)
    parts = ((storage, record, number) for number, record in enumerate(records))
    for rows in parallel_map(_embed_images, parts):
        con.register("embedded", rows)
        con.execute("INSERT INTO images FROM embedded")


def _embed_images(storage: Storage, record: TableRecord, part: int) -> pa.Table:
    """Return (sample_id, place, embedding) for each image in a record with one ``part``.

    An image's id is "PART/ROW/SEGMENT". Its place, which groups related images, is its document id.
    """
    documents = storage.read_table(record.path(0), ["doc_id", "error", "segments"])
    tables = []
    # An empty file still runs one batch, which gives the result its schema.
    for start in range(0, max(len(documents), 1), FILE_ROWS):
        ids = []
        places = []
        images = []
        loaded = require_pixels(storage, record, documents.slice(start, FILE_ROWS))
        for row, document in enumerate(loaded.to_pylist(), start):
            for number, segment in enumerate(document["segments"] or ()):
                if segment["kind"] == "image":
                    ids.append(f"{part}/{row}/{number}")
                    places.append(document["doc_id"])
                    images.append(decode(segment["image"]).rgb)

        batch = pa.table(
            {
                "sample_id": pa.array(ids, pa.string()),
                "place": pa.array(places, pa.string()),
                "image": to_struct(images),
                "error": pa.nulls(len(ids), ERROR_TYPE),
            }
        )
        tables.append(ImageEmbedding()(batch).select(["sample_id", "place", "embedding"]))

    rows = pa.concat_tables(tables)
    # DuckDB cannot read half precision.
    return rows.set_column(2, "embedding", rows["embedding"].cast(pa.list_(pa.float32())))


def read_document_images(
    storage: Storage, documents: TableRecord, ids: Sequence[str]
) -> Iterator[dict[str, Any]]:
    """Read images from a document table by their ids "PART/ROW/SEGMENT".

    Yields rows like `read_samples` does, with ``sample_id``, ``key``, ``bytes`` and ``error``.
    """
    locations = []
    for image_id in ids:
        locations.append([int(number) for number in image_id.split("/")])
    locations.sort()

    for part, group in itertools.groupby(locations, key=lambda location: location[0]):
        part_locations = list(group)
        row_numbers = [row for _, row, _ in part_locations]
        stored = storage.read_rows(documents.path(part), row_numbers)
        rows = require_pixels(storage, documents, stored).to_pylist()
        for (_, row, segment), document in zip(part_locations, rows, strict=True):
            yield {
                "sample_id": f"{part}/{row}/{segment}",
                "key": f"{document['doc_id']}/{segment}",
                "bytes": document["segments"][segment]["image"],
                "error": None,
            }


def _find_candidates(
    con: duckdb.DuckDBPyConnection,
    similarity: tuple[float, float],
    num_inputs: int,
    num_outputs: int,
) -> None:
    """Create the SQL table ``candidates``: sets of ``images`` that may show the same subject.

    Only images with the same ``place`` (a clip, a web page or a user-defined group) are compared.
    Up to ``num_outputs`` images per place become outputs. Each gets 1 to ``num_inputs`` inputs: the
    most similar other images whose cosine is within the ``similarity`` range.
    """
    # `together` has up to `MAX_TOGETHER` random images of each place that has at least two.
    con.execute(f"""
        CREATE TEMP TABLE together AS FROM images
        QUALIFY count(*) OVER (PARTITION BY place) > 1
            AND row_number() OVER (PARTITION BY place ORDER BY {PICK_ORDER}) <= {MAX_TOGETHER}
    """)

    # The number of inputs is random, so that a model learns to use any number.
    count = f"1 + floor({uniform_sql(Purpose.SUBJECT_INPUTS, 'o.sample_id')} * {num_inputs})::INT"
    con.execute(
        f"""
        CREATE TEMP TABLE candidates AS
        SELECT o.sample_id AS output, max(similarity) AS similarity,
            list(i.sample_id ORDER BY similarity DESC, i.sample_id)[:any_value({count})] AS inputs
        FROM together AS o JOIN together AS i USING (place),
            LATERAL (SELECT list_inner_product(o.embedding, i.embedding) AS similarity)
        WHERE o.sample_id <> i.sample_id AND similarity BETWEEN ? AND ?
        GROUP BY place, o.sample_id
        QUALIFY row_number() OVER (PARTITION BY place ORDER BY o.sample_id) <= ?
        ORDER BY output
        """,
        [*similarity, num_outputs],
    )


def _write_candidates(
    con: duckdb.DuckDBPyConnection, read: Callable[..., Iterator[dict[str, Any]]], folder: Path
) -> None:
    """Write the table ``candidates`` as Parquet files, with the images that ``read(ids)`` yields.

    A candidate is skipped if one of its images cannot be read.
    """
    folder.mkdir(parents=True)
    for number in itertools.count():
        rows = f"rowid // {FILE_ROWS} = {number}"
        candidates = con.execute(f"FROM candidates WHERE {rows} ORDER BY rowid").fetchall()
        if not candidates:
            return

        ids = set()
        for output, _, inputs in candidates:
            ids.add(output)
            ids.update(inputs)
        images = {row["sample_id"]: row for row in read(sorted(ids)) if row["error"] is None}

        pairs = []
        for output, similarity, inputs in candidates:
            image_ids = [*inputs, output]
            if all(id_ in images for id_ in image_ids):
                pair = {
                    "inputs": [images[id_]["bytes"] for id_ in inputs],
                    "output": images[output]["bytes"],
                    "keys": [images[id_]["key"] for id_ in image_ids],
                    "similarity": similarity,
                }
                pairs.append(pair)
        table = pa.Table.from_pylist(pairs, CANDIDATES)
        pq.write_table(table, folder / f"part-{number:05d}.parquet")
