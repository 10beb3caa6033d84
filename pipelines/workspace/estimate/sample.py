"""A random sample of a recipe's sources, with weights that scale it up to all of their rows.

A folder is sampled by image. Of tars and tables, whole files are sampled, and then rows within
them, so that a large source is never indexed as a whole.
"""

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import SAMPLES, uniform
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.pipelines.sources.archives import split_archives
from nextscale.pipelines.sources.index import IndexInput, files_table, list_source
from nextscale.pipelines.sources.occurrences import number_in_order
from nextscale.pipelines.sources.source import Source, SourceEntry

Floats = NDArray[np.float64]
REPLICATES = 400
MIN_GROUPS = 20  # files or rows that the bootstrap needs of each source


class Sample(NamedTuple):
    """Sampled rows of all sources."""

    tables: dict[str, pa.Table]  # rows of `SAMPLES` by source name
    ids: list[str]  # of all rows
    weights: Floats  # (1 + REPLICATES, rows): how many rows of the sources each row represents

    @property
    def num_source_rows(self) -> float:
        """Rows of all sources; an estimate if not all files were indexed."""
        return float(self.weights[0].sum())

    @property
    def share(self) -> float:
        """The share of the sources' rows that was sampled."""
        return min(1.0, len(self.ids) / self.num_source_rows)


class _Indexed(NamedTuple):
    """The files of a source that were indexed, in random order."""

    tables: list[pa.Table]  # rows of each file; a single table if ``num_rows`` is exact
    file_sizes: Floats  # in bytes
    source_size: float
    num_rows: float  # of the whole source


def sample_sources(
    sources: Sequence[Source], num_rows: int, seed: int, workspace: Storage | None = None
) -> Sample:
    """Sample ``num_rows`` rows of all sources, each in proportion to its size.

    Samples that were removed from ``workspace`` on request are tombstones, as in a run.
    Raises ConfigError if the sources are missing or empty.
    """
    indexed = [_index(source, num_rows, seed, workspace or source.storage) for source in sources]
    total = sum(files.num_rows for files in indexed)
    if not total:
        raise ConfigError("the sources contain no samples. Check `path` and `kind`.")
    share = min(1.0, num_rows / total)
    counts = [max(MIN_GROUPS, round(share * files.num_rows)) for files in indexed]
    samples = [_sample_rows(*pair, seed) for pair in zip(indexed, counts, strict=True)]
    tables = {
        source.name: _identify(source, rows, workspace or source.storage)
        for source, (rows, _) in zip(sources, samples, strict=True)
    }
    return Sample(
        tables=tables,
        ids=[id_ for rows in tables.values() for id_ in rows["sample_id"].to_pylist()],
        weights=np.concatenate([weights for _, weights in samples], axis=1),
    )


def bootstrap_counts(num_groups: int, sampled_fraction: float = 0.0) -> Floats:
    """Return how often each group counts: (1 + REPLICATES, groups). Row 0 is the sample itself.

    The rescaling bootstrap (J. Rao, C. Wu, JASA 1988, 83:231) draws n - 1 of n groups. The
    replicates of a sample that holds the whole population are all equal.
    """
    counts = np.ones((1 + REPLICATES, num_groups))
    if num_groups > 1:
        equal = np.full(num_groups, 1 / num_groups)
        drawn = np.random.default_rng(0).multinomial(num_groups - 1, equal, REPLICATES)
        scale = np.sqrt(max(0.0, 1 - sampled_fraction))
        counts[1:] += scale * (drawn * num_groups / (num_groups - 1) - 1)
    return counts


def _index(source: Source, num_rows: int, seed: int, workspace: Storage) -> _Indexed:
    """Index files in random order until they contain ``num_rows`` rows."""
    entries, tars = split_archives(source, list_source(source))
    if tars:
        raise ConfigError(
            f"source `{source.name}`: {tars[0].uri} is an archive of images, which cannot be "
            "sampled: unpack the tars and ZIP archives and `exclude` them, or curate a part of "
            "the tables"
        )
    entries.sort(key=lambda entry: uniform(f"estimate {entry.uri} {entry.start}", seed))
    pieces = Counter(entry.uri for entry in entries)
    sizes = np.array([max(entry.size_bytes, 1) / pieces[entry.uri] for entry in entries])
    tables: list[pa.Table] = []
    if source.kind == "folder":
        tables.append(_load(source, entries[:num_rows], workspace))
        total = float(len(entries))
    else:
        for entry in entries:
            if len(tables) >= MIN_GROUPS and sum(map(len, tables)) >= num_rows:
                break
            tables.append(_load(source, [entry], workspace))
        total = sum(map(len, tables)) * sizes.sum() / sizes[: len(tables)].sum()
        if len(tables) == len(entries):
            tables = [pa.concat_tables(tables)]
    return _Indexed(tables, sizes[: len(tables)], sizes.sum(), total)


def _load(source: Source, entries: Sequence[SourceEntry], workspace: Storage) -> pa.Table:
    files = IndexInput(source, reads_cells=False).load(workspace, files_table(entries))
    return files.select(SAMPLES.names)


def _identify(source: Source, sampled: pa.Table, workspace: Storage) -> pa.Table:
    """Return sampled rows with their final ids. Only their own media are read for this."""
    rows = sampled.to_pylist()
    in_file_order = sorted(rows, key=lambda row: (row["uri"], row["offset"] or 0))
    IndexInput(source).identify(workspace, in_file_order)
    number_in_order(in_file_order, source.key_column)
    return forgotten.replace_by_tombstones(workspace, pa.Table.from_pylist(rows, sampled.schema))


def _sample_rows(files: _Indexed, num_rows: int, seed: int) -> tuple[pa.Table, Floats]:
    """Return rows with their weights."""
    rows = pa.concat_tables(files.tables)
    # Rows with equal keys still have equal ids, but must be drawn independently.
    places = rows["table_row"].fill_null("")
    ids = pc.binary_join_element_wise(rows["sample_id"], places, "").to_pylist()
    order = sorted(range(len(ids)), key=lambda row: uniform(f"estimate {ids[row]}", seed))
    order = order[:num_rows]
    share = len(order) / max(files.num_rows, 1.0)
    if len(files.tables) == 1:
        weights = bootstrap_counts(len(order), share) / max(share, 1e-12)
    else:
        # Rows of a file are alike, so the bootstrap draws files.
        rows_per_file = np.array([len(table) for table in files.tables])
        file_of_row = np.repeat(np.arange(len(files.tables)), rows_per_file)[order]
        sampled_per_file = np.bincount(file_of_row, minlength=len(files.tables))
        counts = bootstrap_counts(len(files.tables), share)
        scale = files.source_size / (counts @ files.file_sizes)
        scale *= (counts @ rows_per_file) / (counts @ sampled_per_file)
        weights = counts[:, file_of_row] * scale[:, None]
    return rows.take(pa.array(order, pa.int64())), weights
