"""``nextscale search TEXT``: find samples by a text or an image, with the stored embeddings.

The query is embedded with the dataset's model, and samples are ranked by cosine similarity. Small
datasets are scanned, and large ones use an approximate index. A clip or a web document has several
embeddings, and is ranked by its best one.
"""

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
from nextscale.infra.sql import catalog, databases
from nextscale.infra.tables import records
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.infra.user_errors import require_packages
from nextscale.operators.embeddings.inner_embeddings import EMBEDDINGS, PLACES, InnerEmbeddings
from nextscale.operators.encoders import with_encoders
from nextscale.operators.image.image_embedding import ImageEmbedding
from nextscale.operators.operator import apply
from nextscale.operators.vectors import Matrix, to_matrix
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.recipes.sections import ScoreGroup
from nextscale.pipelines.stages.score.score import group_spec
from nextscale.tools.pages.html import clean
from nextscale.tools.reports.search.embeddings import part_paths, read_ids, read_vectors
from nextscale.tools.reports.search.index import ROW_BITS, Index, open_index
from nextscale.tools.reports.search.samples import columns_of, condition_sql, samples_sql

MIN_INDEXED_ROWS = 100_000  # Smaller datasets need no index, because a scan takes about a second.
MAX_RESULTS = 10_000
# The index is asked for this many vectors per result, because many hits are frames of one clip.
_VECTORS_PER_RESULT = 8
MATCHES = pa.schema(
    [("sample_id", pa.string()), ("similarity", pa.float32()), ("place", pa.float64())]
)

Query = str | Path | Pixels
"""A text, the path of an image file, or a uint8 RGB image [height, width, 3]."""


def _find_embedding_operator(recipe: Recipe) -> tuple[ScoreGroup, InnerEmbeddings | ImageEmbedding]:
    """Return the score group and operator whose embeddings are searched, or raise ConfigError."""
    for operator_class in (InnerEmbeddings, ImageEmbedding):
        for group in recipe.scores:
            for operator in group.operators:
                if isinstance(operator, operator_class):
                    return group, operator

    name = "image_embedding" if recipe.modality.is_image else "inner_embeddings"
    raise ConfigError(
        f"search needs embeddings: add `{name}` to `scores`, and run `nextscale curate`"
    )


def has_embeddings(recipe: Recipe) -> bool:
    """Return whether a recipe stores embeddings, which a search needs."""
    operators = (operator for group in recipe.scores for operator in group.operators)
    return any(isinstance(operator, InnerEmbeddings | ImageEmbedding) for operator in operators)


class Searcher:
    """Nearest-neighbour search over the stored embeddings of a dataset."""

    def __init__(self, recipe: Recipe) -> None:
        """Find the embeddings and their encoder. Raise ConfigError if they are missing or stale."""
        self._recipe = recipe
        self._storage = recipe.storage

        group, writer = _find_embedding_operator(recipe)
        self._column = writer.writes.names[0]
        encoder = writer.model if isinstance(writer, InnerEmbeddings) else writer.encoder
        # With a batch size of 1, the single query is not padded to a full batch.
        self._encoder = replace(encoder, batch_rows=1) if encoder else None
        self._given = getattr(writer, "given", "")

        operators = recipe.score_operators(group)
        spec = records.row_spec({"operators": operators, **group_spec(recipe, group)})
        self._tables = [
            self._find_table(Tables.SCORES.of(source.name, group.name), spec)
            for source in recipe.sources
        ]

    def _find_table(self, table: str, row_spec: str) -> TableRecord:
        """Return the current score table that was computed with the settings hash ``row_spec``.

        Embeddings from another model could not be compared with the query.
        """
        # The version of another dataset may have other rows.
        decisions = records.load_record(self._storage, Tables.DECISIONS.of(self._recipe.dataset))
        settings = decisions.inputs.get(table, "") if decisions else ""
        own = records.load_record(self._storage, table, settings)
        for record in (own, *records.load_variants(self._storage, table)):
            if record is not None and record.row_spec == row_spec:
                return record
        raise ConfigError(f"{table} is missing or has other parameters: run `nextscale curate`")

    def encode(self, query: Query) -> Matrix:
        """Embed a text or an image as a unit vector [d].

        Raises:
            ConfigError: If the image is unreadable, or the model cannot encode text.
        """
        if self._given:
            raise ConfigError(f"the model of `{self._given}` is unknown: search by a sample's id")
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
        embeddings, _ = to_matrix(batch["embedding"])
        image_vector: Matrix = embeddings[0]
        return image_vector

    def vector_of(self, sample_id: str) -> Matrix:
        """Return the normalised mean [d] of a sample's stored embeddings, for use as a query.

        Raises:
            ConfigError: If the sample has no embedding.
        """
        for path in part_paths(self._tables):
            row = read_ids(self._storage, path).index(sample_id).as_py()
            if row < 0:
                continue
            vectors = self._read_row(path, row)
            if len(vectors):
                mean: Matrix = vectors.mean(axis=0)
                return mean / np.linalg.norm(mean)
        raise ConfigError(
            f"sample {sample_id} has no embedding, because it has failed or an early rule has "
            "rejected it: choose another one"
        )

    def select_searchable(self, sample_ids: pa.Array) -> pa.Table:
        """Return the column ``sample_id`` with those of some samples that have an embedding."""
        tables = [MATCHES.empty_table().select(["sample_id"])]
        for path in part_paths(self._tables):
            rows = self._storage.read_table(path, ["sample_id", "error"])
            is_wanted = pc.and_(rows["error"].is_null(), pc.is_in(rows["sample_id"], sample_ids))
            tables.append(rows.select(["sample_id"]).filter(is_wanted))
        return pa.concat_tables(tables)

    def nearest(
        self, query: Matrix, count: int, allowed: pa.Array | None = None, exact: bool = False
    ) -> pa.Table:
        """Find the samples that are most similar to a query vector.

        Args:
            query: A unit vector [d].
            count: The maximum number of samples.
            allowed: The sample ids to search among. None allows all.
            exact: Whether to scan all embeddings even if the dataset is large enough for an index.

        Returns:
            The ``sample_id``, cosine ``similarity`` and ``place`` of each match, the best first.
            ``place`` is the time of a clip's best frame in seconds, or the position of a web
            document's best image. It is null for single images.
        """
        allowed_rows = None if allowed is None else self._locate_samples(allowed)
        if exact or sum(table.num_rows for table in self._tables) < MIN_INDEXED_ROWS:
            hits = heapq.nlargest(count, self._scan(query, count, allowed_rows))
        else:
            hits = self._search_index(query, count, allowed_rows)

        # A sample may have several hits. In reverse order, its best hit overwrites the others.
        best = {(path, row): cosine for cosine, path, row in reversed(hits)}
        ranking = sorted(best, key=lambda location: -best[location])[:count]

        paths = {path for path, _ in best}
        ids_by_path = {path: read_ids(self._storage, path) for path in paths}
        matches = [
            {
                "sample_id": ids_by_path[path][row].as_py(),
                "similarity": best[path, row],
                "place": self._best_place(query, path, row),
            }
            for path, row in ranking
        ]
        return pa.Table.from_pylist(matches, MATCHES)

    def _locate_samples(self, sample_ids: pa.Array) -> dict[str, np.ndarray]:
        """Return the row numbers of the given samples in each embedding file, by its path."""
        rows = {}
        for path in part_paths(self._tables):
            is_listed = pc.is_in(read_ids(self._storage, path), sample_ids)
            rows[path] = pc.indices_nonzero(is_listed).to_numpy().astype(np.int64)
        return rows

    def _search_index(
        self, query: Matrix, count: int, allowed: dict[str, np.ndarray] | None
    ) -> list[tuple[float, str, int]]:
        """Search the approximate index. Return (cosine, file path, row) per hit, the best first.

        ``allowed`` has the row numbers to consider in each embedding file. None allows all rows.
        """
        index = self._index
        vector_ids = None
        if allowed is not None:
            # A vector's id has its file's number (slot) in the high bits, and its row in the rest.
            vector_ids = np.concatenate(
                [(index.slots[path] << ROW_BITS) + rows for path, rows in allowed.items()]
            )
        # A clip or a web page has several vectors, so finding `count` samples takes more hits.
        has_several_vectors = self._column == EMBEDDINGS
        num_hits = count * _VECTORS_PER_RESULT if has_several_vectors else count
        return index.search(query, num_hits, vector_ids)

    @cached_property
    def _index(self) -> Index:
        """The approximate index, which is created or updated on first use."""
        require_packages("faiss")
        return open_index(self._storage, self._recipe.dataset, self._tables, self._column)

    def _scan(
        self, query: Matrix, count: int, allowed: dict[str, np.ndarray] | None
    ) -> Iterator[tuple[float, str, int]]:
        """Search by brute force. Yield (cosine, file path, row) for each batch's ``count`` best.

        ``allowed`` has the row numbers to consider in each file. None allows all rows.
        """
        for path in part_paths(self._tables):
            if allowed is not None and not len(allowed[path]):
                continue
            for rows, matrix in read_vectors(self._storage, path, self._column):
                # A sample's vectors are consecutive, and its best one counts.
                samples, starts = np.unique(rows, return_index=True)
                cosines = np.maximum.reduceat(matrix @ query, starts)
                order = np.argsort(-cosines)
                if allowed is not None:
                    order = order[np.isin(samples[order], allowed[path])]
                for index in order[:count]:
                    yield float(cosines[index]), path, int(samples[index])

    def _read_row(self, path: str, row: int) -> Matrix:
        """Return all embeddings [n, d] of the sample in one row of a file."""
        embeddings = self._storage.read_rows(path, [row], [self._column])[0].combine_chunks()
        # Clips and web pages store a list of vectors per row, and images a single vector.
        if self._column == EMBEDDINGS:
            embeddings = embeddings.flatten()
        matrix, _ = to_matrix(embeddings)
        return matrix

    def _best_place(self, query: Matrix, path: str, row: int) -> float | None:
        """Return where a sample matches best: a frame's time, or an image's position in a page.

        Returns None for datasets with a single embedding per sample.
        """
        if self._column != EMBEDDINGS:
            return None
        places: list[float] = self._storage.read_rows(path, [row], [PLACES])[PLACES][0].as_py()
        cosines = self._read_row(path, row) @ query
        return places[int(cosines.argmax())]


def search(
    recipe: Recipe, query: Query, where: str = "", limit: int = 20, exact: bool = False
) -> pa.Table:
    """Return the samples that best match a text or an image, with their scores and their status.

    Args:
        recipe: The recipe of a curated dataset that has `image_embedding` or `inner_embeddings`.
        query: A text, the `Path` of an image, or a uint8 RGB image [height, width, 3].
        where: An SQL condition over the scores, and over `RESULT_COLUMNS` of `results`.
        limit: The maximum number of samples.
        exact: Whether to scan all embeddings even if the dataset is large enough for an index.

    Returns:
        A table whose first columns are ``sample_id``, the cosine ``similarity`` and ``place`` (see
        `Searcher.nearest`), with the best match first.

    Raises:
        ConfigError: If an argument is invalid, or a table is missing.
    """
    if not 1 <= limit <= MAX_RESULTS:
        raise ConfigError(f"--limit is {limit}: use 1 to {MAX_RESULTS}")

    searcher = Searcher(recipe)
    decided = snapshot.decided(recipe.storage, recipe.dataset, recipe.sources)
    with catalog.connect(recipe.storage, *databases.machine_limits()) as con:
        rows = samples_sql(con, decided)
        allowed = None
        if where:
            condition = condition_sql(where, columns_of(con, rows))
            chosen = con.sql(f"SELECT sample_id FROM ({rows}) WHERE {condition}").to_arrow_table()
            allowed = chosen["sample_id"].combine_chunks()

        matches = searcher.nearest(searcher.encode(query), limit, allowed, exact=exact)
        con.register("matches", matches)
        return con.sql(
            f"FROM matches JOIN ({rows}) USING (sample_id) ORDER BY similarity DESC, sample_id"
        ).to_arrow_table()


def match_lines(matches: pa.Table) -> Iterator[str]:
    """Format the result of `search` for the terminal, with one line per match."""
    for row in matches.to_pylist():
        # For a clip or a web page, add the best frame's time or the best image's position.
        place = "" if row["place"] is None else f" at {row['place']:g}"
        outcome = row["reason"] or row["status"]
        name = clean(row["key"], 100) + place
        yield f"{row['similarity']:.3f}  {row['sample_id'][:8]}  {clean(outcome, 20):<20}  {name}"
    if not len(matches):
        yield "no sample has an embedding and meets the condition"
