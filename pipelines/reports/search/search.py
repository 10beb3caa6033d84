"""``nextscale search TEXT``: find samples by a text or an image, with the stored embeddings."""

import heapq
from collections.abc import Iterator
from dataclasses import replace
from functools import cached_property
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError, Pixels, decode, to_struct
from nextscale.infra.schema import ERROR_TYPE
from nextscale.infra.sql import catalog
from nextscale.infra.tables import records
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.infra.user_errors import require_packages
from nextscale.operators.embeddings.inner_embeddings import EMBEDDINGS, PLACES, InnerEmbeddings
from nextscale.operators.image.image_embedding import ImageEmbedding
from nextscale.operators.operator import apply, with_encoders
from nextscale.operators.vectors import Matrix, to_matrix
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.pages.html import clean
from nextscale.pipelines.phases.fitted.references import with_stored_texts
from nextscale.pipelines.phases.fitted.stored import part_paths, read_ids, read_vectors
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.reports.search.index import ROW_BITS, Index, open_index
from nextscale.pipelines.reports.search.samples import columns_of, condition_sql, samples_sql

MIN_INDEXED_ROWS = 100_000  # fewer are scanned in about a second
MAX_RESULTS = 10_000
_ITEMS_PER_SAMPLE = 8  # found in the index for each result, because a clip has similar frames
MATCHES = pa.schema(
    [("sample_id", pa.string()), ("similarity", pa.float32()), ("place", pa.float64())]
)

Query = str | Path | Pixels
"""A text, the file of an image, or an image [height, width, 3] of bytes."""


class Searcher:
    """The embeddings of a dataset. Raises ConfigError if they are missing or outdated."""

    def __init__(self, recipe: Recipe) -> None:
        self._recipe, self._storage = recipe, recipe.storage
        writers = [
            (group, operator)
            for kind in (InnerEmbeddings, ImageEmbedding)
            for group in recipe.scores
            for operator in group.operators
            if isinstance(operator, kind)
        ]
        if not writers:
            name = "image_embedding" if recipe.modality.is_image else "inner_embeddings"
            raise ConfigError(
                f"search needs embeddings: add `{name}` to `scores`, and run `nextscale curate`"
            )
        group, writer = writers[0]
        self._column = writer.writes.names[0]
        encoder = writer.model if isinstance(writer, InnerEmbeddings) else writer.encoder
        self._encoder = replace(encoder, batch_rows=1) if encoder else None  # a query is not padded
        operators = [
            with_stored_texts(self._storage, recipe.dataset, operator)
            for operator in recipe.score_operators(group)
        ]
        spec = records.row_spec({"operators": operators, "group": group.name})
        self._tables = [
            self._find(Tables.SCORES.of(s.name, group.name), spec) for s in recipe.sources
        ]

    def _find(self, table: str, row_spec: str) -> TableRecord:
        """Return the table with the recipe's model, because a query must use the same one."""
        for path, record in records.load_versions(self._storage, table).items():
            if record.row_spec == row_spec and "/_versions/" not in path:
                return record
        raise ConfigError(f"{table} is missing or has other parameters: run `nextscale curate`")

    def encode(self, query: Query) -> Matrix:
        """Return the unit vector [d] of a query. Raises ConfigError."""
        if isinstance(query, str):
            if self._encoder is None:
                raise ConfigError(
                    "the bundled embedding has no encoder for texts: search by an image, or add "
                    "`encoder` to the recipe and run `nextscale curate`"
                )
            [vector] = self._encoder.encode_texts([query])
            assert vector is not None
            return vector
        try:
            rgb = decode(query.read_bytes(), 512).rgb if isinstance(query, Path) else query
        except (OSError, DecodeError) as error:
            raise ConfigError(f"image {query}: {error}") from None
        if not (isinstance(rgb, np.ndarray) and rgb.shape[2:] == (3,) and rgb.dtype == np.uint8):
            raise ConfigError(
                f"the query is a {type(query).__name__}: pass a text, a Path, or RGB bytes such as "
                "numpy.asarray(image.convert('RGB'))"
            )
        batch = pa.table({"image": to_struct([rgb]), "error": pa.nulls(1, ERROR_TYPE)})
        for operator in with_encoders([ImageEmbedding(encoder=self._encoder, batch_rows=1)]):
            batch = apply(operator, batch)
        image: Matrix = to_matrix(batch["embedding"])[0][0]
        return image

    def vector_of(self, sample_id: str) -> Matrix:
        """Return the mean [d] of a sample's stored embeddings. Raises ConfigError."""
        for path in part_paths(self._tables):
            row = read_ids(self._storage, path).index(sample_id).as_py()
            if row >= 0 and len(vectors := self._read_row(path, row)):
                mean: Matrix = vectors.mean(axis=0)
                return mean / np.linalg.norm(mean)
        raise ConfigError(f"sample {sample_id} has no embedding: choose another one")

    def nearest(
        self, query: Matrix, count: int, allowed: pa.Array | None = None, exact: bool = False
    ) -> pa.Table:
        """Return `MATCHES` of the ``count`` samples with the largest cosines, the best first.

        ``allowed`` contains the ids to search among. ``place`` is the time of a clip's best frame
        in seconds, or the place of a document's best image.
        """
        rows = None
        if allowed is not None:
            is_in = {
                p: pc.is_in(read_ids(self._storage, p), allowed) for p in part_paths(self._tables)
            }
            rows = {
                path: pc.indices_nonzero(mask).to_numpy().astype(np.int64)
                for path, mask in is_in.items()
            }
        if exact or sum(table.num_rows for table in self._tables) < MIN_INDEXED_ROWS:
            found = heapq.nlargest(count, self._scan(query, count, rows))
        else:
            index, ids = self._index, None
            if rows is not None:
                ids = np.concatenate([(index.slots[p] << ROW_BITS) + r for p, r in rows.items()])
            factor = _ITEMS_PER_SAMPLE if self._column == EMBEDDINGS else 1
            found = index.search(query, factor * count, ids)
        best = {(path, row): cosine for cosine, path, row in reversed(found)}
        ids_of = {path: read_ids(self._storage, path) for path in {path for path, _ in best}}
        matches = [
            (ids_of[path][row].as_py(), best[path, row], self._place(query, path, row))
            for path, row in sorted(best, key=lambda place: -best[place])[:count]
        ]
        return pa.Table.from_pylist(
            [dict(zip(MATCHES.names, m, strict=True)) for m in matches], MATCHES
        )

    @cached_property
    def _index(self) -> Index:
        require_packages("faiss")
        return open_index(self._storage, self._recipe.dataset, self._tables, self._column)

    def _scan(
        self, query: Matrix, count: int, allowed: dict[str, np.ndarray] | None
    ) -> Iterator[tuple[float, str, int]]:
        """Yield the cosine, file and row of the ``count`` best samples of each batch."""
        for path in part_paths(self._tables):
            if allowed is not None and not len(allowed[path]):
                continue
            for rows, matrix in read_vectors(self._storage, path, self._column):
                samples, starts = np.unique(rows, return_index=True)
                cosines = np.maximum.reduceat(matrix @ query, starts)
                order = np.argsort(-cosines)
                if allowed is not None:
                    order = order[np.isin(samples[order], allowed[path])]
                yield from ((float(cosines[i]), path, int(samples[i])) for i in order[:count])

    def _read_row(self, path: str, row: int) -> Matrix:
        lists = self._storage.read_rows(path, [row], [self._column])[0].combine_chunks()
        return to_matrix(lists.flatten() if self._column == EMBEDDINGS else lists)[0]

    def _place(self, query: Matrix, path: str, row: int) -> float | None:
        if self._column != EMBEDDINGS:
            return None
        places: list[float] = self._storage.read_rows(path, [row], [PLACES])[0][0].as_py()
        return places[int((self._read_row(path, row) @ query).argmax())]


def search(
    recipe: Recipe, query: Query, where: str = "", limit: int = 20, exact: bool = False
) -> pa.Table:
    """Return the samples that fit a text or an image best, with their scores and their status.

    Args:
        recipe: of a curated dataset, with `image_embedding` or `inner_embeddings`.
        query: a text, the `Path` of an image, or an image [height, width, 3] of bytes.
        where: an SQL condition over the columns of rules, ``status``, ``reason`` and ``repeats``.
        limit: the maximum number of samples.
        exact: compare all embeddings, also if the dataset is large enough for an index.

    The first columns are ``sample_id``, ``similarity`` (a cosine) and ``place`` (see
    `Searcher.nearest`). Raises ConfigError for an invalid argument or missing tables.
    """
    if not 1 <= limit <= MAX_RESULTS:
        raise ConfigError(f"--limit is {limit}: use 1 to {MAX_RESULTS}")
    searcher = Searcher(recipe)
    decided = snapshot.decided(recipe.storage, recipe.dataset, recipe.sources)
    with catalog.connect(recipe.storage, *catalog.machine_limits()) as con:
        rows, allowed = samples_sql(con, decided), None
        if where:
            condition = condition_sql(where, columns_of(con, rows))
            chosen = con.sql(f"SELECT sample_id FROM ({rows}) WHERE {condition}").to_arrow_table()
            allowed = chosen[0].combine_chunks()
        con.register("matches", searcher.nearest(searcher.encode(query), limit, allowed, exact))
        return con.sql(
            f"FROM matches JOIN ({rows}) USING (sample_id) ORDER BY similarity DESC, sample_id"
        ).to_arrow_table()


def match_lines(matches: pa.Table) -> Iterator[str]:
    """Yield a line for each row of the result of `search`."""
    for row in matches.to_pylist():
        place = "" if row["place"] is None else f" at {row['place']:g}"
        outcome, name = row["reason"] or row["status"], clean(row["key"], 100) + place
        yield f"{row['similarity']:.3f}  {row['sample_id'][:8]}  {clean(outcome, 20):<20}  {name}"
    if not len(matches):
        yield "no sample has an embedding and meets the condition"
