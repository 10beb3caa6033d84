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

from nextscale.infra.draws import Purpose, derive_seed, uniform
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import SAMPLES
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.pipelines.sources.archives import split_archives
from nextscale.pipelines.sources.index import IndexInput
from nextscale.pipelines.sources.join import annotate_tables
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.occurrences import number_in_order
from nextscale.pipelines.sources.records import SourceEntry
from nextscale.pipelines.sources.samples import files_table
from nextscale.pipelines.sources.source import Source

Floats = NDArray[np.float64]
REPLICATES = 400  # The number of bootstrap replicates.
MIN_GROUPS = 20  # The bootstrap needs at least this many files or rows from each source.


class Sample(NamedTuple):
    """Sampled rows of all sources."""

    tables: dict[str, pa.Table]  # The sampled rows (schema `SAMPLES`) by source name.
    ids: list[str]  # The ids of all sampled rows, in the order of the weights.
    weights: Floats  # [1 + REPLICATES, rows]: how many source rows each sampled row represents.

    @property
    def num_source_rows(self) -> float:
        """The number of rows in all sources. It is an estimate unless all files were indexed."""
        return float(self.weights[0].sum())

    @property
    def fraction(self) -> float:
        """The fraction of the sources' rows that was sampled."""
        return min(1.0, len(self.ids) / self.num_source_rows)


class _Indexed(NamedTuple):
    """The files of a source that were indexed, in random order."""

    tables: list[pa.Table]  # One table per file, or a single table if ``num_rows`` is exact.
    file_sizes: Floats  # The size of each indexed file, in bytes.
    source_size: float  # The size of all files of the source, in bytes.
    num_rows: float  # The number of rows in the whole source, which may be an estimate.


def sample_sources(
    sources: Sequence[Source], num_rows: int, seed: int, workspace: Storage | None = None
) -> Sample:
    """Sample ``num_rows`` rows of all sources, each in proportion to its size.

    Args:
        sources: The recipe's sources.
        num_rows: The total sample size. A small source still gets up to `MIN_GROUPS` rows.
        seed: The random seed that selects files and rows.
        workspace: The workspace whose takedown list applies. As in a run, listed samples become
            tombstones.

    Raises:
        ConfigError: The sources are missing or empty, or keep their images in archives.
    """
    indexed = [_index(source, num_rows, seed, workspace or source.storage) for source in sources]
    total = sum(files.num_rows for files in indexed)
    if not total and any(joined.subset for source in sources for joined in source.annotations):
        raise ConfigError(f"none of {num_rows:,} drawn samples is in the `subset`: raise --rows")
    if not total:
        raise ConfigError("the sources contain no samples. Check `path` and `kind`.")
    fraction = min(1.0, num_rows / total)

    tables = {}
    ids = []
    weights = []
    for source, files in zip(sources, indexed, strict=True):
        num_sampled = max(MIN_GROUPS, round(fraction * files.num_rows))
        rows, source_weights = _sample_rows(files, num_sampled, seed)
        rows = _identify(source, rows, workspace or source.storage)
        tables[source.name] = rows
        ids += rows["sample_id"].to_pylist()
        weights.append(source_weights)
    # The weights [1 + REPLICATES, rows] state how many source rows each sampled row represents.
    return Sample(tables, ids, np.concatenate(weights, axis=1))


def bootstrap_counts(num_groups: int, sampled_fraction: float = 0.0) -> Floats:
    """Return how often each sampled group counts in each bootstrap replicate.

    This is the rescaling bootstrap (J. Rao, C. Wu, JASA 1988, 83:231), which draws n - 1 of n
    groups with replacement.

    Args:
        num_groups: The number of independent observations, such as rows or files.
        sampled_fraction: The fraction of the population in the sample, for the finite population
            correction. With 1, all replicates are equal.

    Returns:
        Weights of shape [1 + REPLICATES, num_groups]. Row 0 is the sample itself, with all ones.
    """
    counts = np.ones((1 + REPLICATES, num_groups))
    if num_groups > 1:
        probabilities = np.full(num_groups, 1 / num_groups)
        rng = np.random.default_rng(derive_seed(Purpose.BOOTSTRAP))
        drawn = rng.multinomial(num_groups - 1, probabilities, REPLICATES)
        scale = np.sqrt(max(0.0, 1 - sampled_fraction))
        counts[1:] += scale * (drawn * num_groups / (num_groups - 1) - 1)
    return counts


def _index(source: Source, num_rows: int, seed: int, workspace: Storage) -> _Indexed:
    """Index random files of a source until they have ``num_rows`` rows, and estimate its size."""
    entries, tars = split_archives(source, list_source(source))
    if tars:
        raise ConfigError(
            f"source `{source.name}`: {tars[0].uri} is an archive of images, which cannot be "
            "sampled: unpack the tars and ZIP archives and `exclude` them, or curate a part of "
            "the tables"
        )

    entries.sort(key=lambda entry: uniform(Purpose.ESTIMATE, f"{entry.uri} {entry.start}", seed))
    # A large file has several entries, one per range. Each gets an equal share of the file's size.
    entries_per_file = Counter(entry.uri for entry in entries)
    sizes = np.array([max(entry.size_bytes, 1) / entries_per_file[entry.uri] for entry in entries])

    tables: list[pa.Table] = []
    if source.kind == "folder":
        # Each file is one sample, so the listing gives the exact number of rows.
        tables.append(_load(source, entries[:num_rows], workspace))
        total_rows = float(len(entries))
    else:
        for entry in entries:
            if len(tables) >= MIN_GROUPS and sum(map(len, tables)) >= num_rows:
                break
            tables.append(_load(source, [entry], workspace))
        # Assume that the other files have as many rows per byte.
        total_rows = sum(map(len, tables)) * sizes.sum() / sizes[: len(tables)].sum()
        # If all files were read, a single table tells `_sample_rows` that the count is exact.
        if len(tables) == len(entries):
            tables = [pa.concat_tables(tables)]

    num_indexed = sum(map(len, tables))
    tables = annotate_tables(source, entries, tables)
    total_rows *= sum(map(len, tables)) / max(num_indexed, 1)  # A subset leaves out samples.
    return _Indexed(tables, sizes[: len(tables)], sizes.sum(), total_rows)


def _load(source: Source, entries: Sequence[SourceEntry], workspace: Storage) -> pa.Table:
    """List the samples in some files of a source, without reading the media in table cells."""
    files = IndexInput(source, reads_cells=False).load(workspace, files_table(entries))
    return files.select(SAMPLES.names)


def _identify(source: Source, sampled: pa.Table, workspace: Storage) -> pa.Table:
    """Give the sampled rows their final ids, which may need their media, and apply takedowns."""
    rows = sampled.to_pylist()
    # Both lists share their dictionaries, so the in-place updates below also change `rows`.
    in_file_order = sorted(rows, key=lambda row: (row["uri"], row["offset"] or 0))
    IndexInput(source).identify(workspace, in_file_order)
    number_in_order(in_file_order, source.key_column)  # Rows with equal keys get distinct ids.
    return forgotten.replace_by_tombstones(workspace, pa.Table.from_pylist(rows, sampled.schema))


def _sample_rows(files: _Indexed, num_rows: int, seed: int) -> tuple[pa.Table, Floats]:
    """Draw random rows from the indexed files, and return them with their bootstrap weights.

    The weights [1 + REPLICATES, rows] state how many rows of the source each drawn row represents.
    ``weights[0]`` is for the sample itself, and the others are for its bootstrap replicates.
    """
    rows = pa.concat_tables(files.tables)
    # Rows with equal keys still have equal ids. Append their positions in the source table, so that
    # they get independent random numbers.
    table_rows = rows["table_row"].fill_null("")
    ids = pc.binary_join_element_wise(rows["sample_id"], table_rows, "").to_pylist()
    order = sorted(range(len(ids)), key=lambda row: uniform(Purpose.ESTIMATE, ids[row], seed))
    order = order[:num_rows]

    fraction = len(order) / max(files.num_rows, 1.0)
    if len(files.tables) == 1:
        # A single table means that rows were drawn uniformly from the whole source.
        weights = bootstrap_counts(len(order), fraction) / max(fraction, 1e-12)
    else:
        # Rows of a file are alike, so the bootstrap draws files.
        rows_per_file = np.array([len(table) for table in files.tables])
        file_of_row = np.repeat(np.arange(len(files.tables)), rows_per_file)[order]
        sampled_per_file = np.bincount(file_of_row, minlength=len(files.tables))
        file_draws = bootstrap_counts(len(files.tables), fraction)
        # Scale from the indexed files to the source by bytes, and from drawn to indexed rows.
        scale = files.source_size / (file_draws @ files.file_sizes)
        scale *= (file_draws @ rows_per_file) / (file_draws @ sampled_per_file)
        weights = file_draws[:, file_of_row] * scale[:, None]
    return rows.take(pa.array(order, pa.int64())), weights
