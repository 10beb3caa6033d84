"""Find images that may show the same subject (paper, 5.3.2).

Candidates are kept images that occur together, and whose embeddings are neither as similar as
duplicates nor unrelated. In recipes of images, ``--by`` states what belongs together, such as the
photographer's series. In recipes of videos and web documents, these are the frames of a clip and
the images of a page. Candidates are written as pairs, with one or more input images and the output
image. The recipe `subjects` then asks a vision-language model about each of them.
"""

import itertools
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import decode, to_struct
from nextscale.infra.schema import ERROR_TYPE, make_schema, uniform_sql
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
from nextscale.pipelines.reports.contact_sheets import PICK_ORDER, read_samples

MAX_TOGETHER = 64  # images of a place that are compared with each other
FILE_ROWS = 64  # candidates in memory at a time, with their images
CANDIDATES = make_schema(
    ("inputs", pa.list_(pa.large_binary())),
    ("output", pa.large_binary()),
    ("keys", pa.list_(pa.string())),  # of the images in their source
    ("similarity", pa.float32()),  # of the output and the most similar input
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
    """Write the candidates to a new folder, and return their number. Raises ConfigError.

    ``similarity`` is the range of cosines. A candidate has at most ``inputs`` input images, and
    ``outputs`` images of each place become output images.
    """
    recipe.require_modality("edits find-subjects", "image", "video", "web")
    if (by is None) == recipe.modality.is_image:
        raise ConfigError(
            "--by states which images belong together: use it for `media: image` only"
        )
    if min(inputs, outputs) < 1:
        raise ConfigError("--inputs and --outputs: use at least 1")
    if folder.exists():
        raise ConfigError(f"--output {folder} exists: name a new folder")
    model = "" if by is None else recipe.model_of("embedding")  # see `_embed_images`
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
            with lazy_session(ray_address, num_cpus):
                list_document_images(con, recipe.storage, documents)
            read = partial(read_document_images, recipe.storage, documents)
        find(con, similarity, inputs, outputs)
        [(count,)] = con.execute("SELECT count(*) FROM candidates").fetchall()
        if not count:
            raise ConfigError("no images that occur together have a similarity in this range")
        write(con, read, folder)
    return count


def find_embeddings(recipe: Recipe) -> str:
    """Return the query for the embeddings of all samples. Raises ConfigError if there are none."""
    groups = [group.name for group in recipe.scores if "embedding" in group.columns.names]
    records = (
        load_record(recipe.storage, Tables.SCORES.of(source.name, group))
        for source in recipe.sources
        for group in groups
    )
    scans = [f"SELECT * FROM {scan(recipe.storage, r)}" for r in records if r is not None]
    if not scans:
        raise ConfigError("the dataset has no embeddings: add `image_embedding` to a score group")
    return " UNION ALL BY NAME ".join(scans)


def list_images(con: duckdb.DuckDBPyConnection, decided: Decided, embeddings: str, by: str) -> None:
    """Create the table ``images`` (sample_id, place, embedding) of all kept images.

    Raises ConfigError for a wrong expression.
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
    """Create the same table for the images of all documents, with the ids PART/ROW/SEGMENT."""
    con.execute("CREATE TEMP TABLE images (sample_id VARCHAR, place VARCHAR, embedding FLOAT[])")
    parts = ((storage, documents.path(part), part) for part in range(len(documents.parts)))
    for rows in parallel_map(_embed_images, parts):
        con.register("embedded", rows)
        con.execute("INSERT INTO images FROM embedded")


def _embed_images(storage: Storage, path: str, part: int) -> pa.Table:
    """Return the rows of ``images`` for a part of the documents."""
    documents = storage.read_table(path, ["doc_id", "segments"])
    tables = []
    for start in range(0, max(len(documents), 1), FILE_ROWS):
        images = [
            (f"{part}/{row}/{number}", document["doc_id"], decode(segment["image"]).rgb)
            for row, document in enumerate(documents.slice(start, FILE_ROWS).to_pylist(), start)
            for number, segment in enumerate(document["segments"] or ())
            if segment["kind"] == "image"
        ]
        ids, places = (pa.array([image[i] for image in images], pa.string()) for i in (0, 1))
        columns = [ids, places, to_struct([i[2] for i in images]), pa.nulls(len(ids), ERROR_TYPE)]
        batch = pa.table(columns, names=["sample_id", "place", "image", "error"])
        tables.append(ImageEmbedding()(batch).select(["sample_id", "place", "embedding"]))
    rows = pa.concat_tables(tables)  # DuckDB cannot read half precision
    return rows.set_column(2, "embedding", rows["embedding"].cast(pa.list_(pa.float32())))


def read_document_images(
    storage: Storage, documents: TableRecord, ids: Sequence[str]
) -> Iterator[dict[str, Any]]:
    """Yield ``sample_id``, ``key``, ``bytes`` and ``error`` of images in documents."""
    places = sorted(tuple(map(int, id_.split("/"))) for id_ in ids)
    for part, members in itertools.groupby(places, key=lambda place: place[0]):
        images = list(members)
        rows = storage.read_rows(documents.path(part), [row for _, row, _ in images]).to_pylist()
        for place, row in zip(images, rows, strict=True):
            key, data = f"{row['doc_id']}/{place[2]}", row["segments"][place[2]]["image"]
            yield {"sample_id": "/".join(map(str, place)), "key": key, "bytes": data, "error": None}


def find(
    con: duckdb.DuckDBPyConnection,
    similarity: tuple[float, float],
    num_inputs: int,
    num_outputs: int,
) -> None:
    """Create the table ``candidates`` (output, inputs, similarity), with the ids of the images."""
    con.execute(f"""
        CREATE TEMP TABLE together AS FROM images
        QUALIFY count(*) OVER (PARTITION BY place) > 1
            AND row_number() OVER (PARTITION BY place ORDER BY {PICK_ORDER}) <= {MAX_TOGETHER}
    """)
    # The number of inputs differs, so that a model learns to use any number.
    count = f"1 + floor({uniform_sql('o.sample_id', 1)} * {num_inputs})::INT"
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


def write(
    con: duckdb.DuckDBPyConnection, read: Callable[..., Iterator[dict[str, Any]]], folder: Path
) -> None:
    """Write the candidates with their images as Parquet files. ``read`` gets the ids."""
    folder.mkdir(parents=True)
    for number in itertools.count():
        rows = f"rowid // {FILE_ROWS} = {number}"
        some = con.execute(f"FROM candidates WHERE {rows} ORDER BY rowid").fetchall()
        if not some:
            return
        ids = {id_ for output, _, inputs in some for id_ in (output, *inputs)}
        images = {row["sample_id"]: row for row in read(sorted(ids)) if row["error"] is None}
        found = [
            {
                "inputs": [images[id_]["bytes"] for id_ in inputs],
                "output": images[output]["bytes"],
                "keys": [images[id_]["key"] for id_ in (*inputs, output)],
                "similarity": similarity,
            }
            for output, similarity, inputs in some
            if images.keys() >= {output, *inputs}
        ]
        table = pa.Table.from_pylist(found, CANDIDATES)
        pq.write_table(table, folder / f"part-{number:05d}.parquet")
