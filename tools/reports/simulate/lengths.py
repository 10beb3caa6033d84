"""Read the lengths of documents for ``nextscale packs simulate``: from packs, or from a table."""

import os
from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq

from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.segments import STORED_COUNTS, Vocabulary
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.packing.measures import COUNTS
from nextscale.packing.simulate import Lengths
from nextscale.packing.strategies import Int64, Packing
from nextscale.pipelines.engine.table import build_described, load_run
from nextscale.pipelines.stages.pack.noise_variants import vocabulary_of

TABLES = (".parquet", ".csv")


@dataclass(frozen=True, eq=False)
class ExistingPacks:
    """The packs in the workspace that contain the documents."""

    table: str
    pack: Int64  # The pack of each document [documents], or -1 if it was rejected.
    packing: Packing
    lower_bound: int  # A lower bound on the number of packs, under their own cost model.
    rejected: dict[str, int]  # The number of rejected documents for each reason.
    vocabulary: Vocabulary  # Its codes determine the cost of the model's output heads.


@dataclass(frozen=True, eq=False)
class Documents:
    """The documents to simulate."""

    name: str
    lengths: Lengths
    existing: ExistingPacks | None = None
    assumption: str = ""  # A note for the user on what was assumed for missing columns.


def read_table(path: str) -> Documents:
    """Read a Parquet or CSV file with the column ``num_tokens`` and one row per document.

    The columns ``num_loss`` (tokens with a loss) and ``num_pairs`` (attending query-key pairs) are
    optional. Without them, documents are causal text with a loss on all tokens except the first.
    ``num_cells`` and ``num_code_targets`` count the images' positions and targets, or are 0.

    Raises:
        ConfigError: If the file is unreadable, or contains impossible lengths.
    """
    folder, name = os.path.split(path)
    try:
        with Storage(folder or ".").open(name) as file:
            if path.endswith(".parquet"):
                table = pq.ParquetFile(file).read(columns=list(COUNTS))
            else:
                table = pa.csv.read_csv(file)
        names = [name for name in COUNTS if name == "num_tokens" or name in table.column_names]
        columns = {name: table[name].cast(pa.int64()) for name in names}
    except FileNotFoundError:
        raise ConfigError(f"table {path} does not exist: check the path") from None
    except (pa.ArrowException, OSError, KeyError) as error:
        reason = " ".join(str(error).split())
        raise ConfigError(
            f"cannot read table {path}: {reason}. It needs the integer column `num_tokens`"
        ) from None
    if not len(table) or any(column.null_count for column in columns.values()):
        raise ConfigError(f"table {path} is empty or has nulls in {', '.join(names)}: remove them")

    counts = {name: column.to_numpy() for name, column in columns.items()}
    tokens = counts["num_tokens"]
    loss = counts.get("num_loss", tokens - 1)
    pairs = counts.get("num_pairs", tokens * (tokens + 1) // 2)
    cells = counts.get("num_cells", np.zeros_like(tokens))
    code_targets = counts.get("num_code_targets", np.zeros_like(tokens))

    is_valid = (tokens > 0) & (tokens < 2**31) & (loss >= 0) & (loss <= tokens)
    is_valid &= (pairs >= tokens) & (pairs <= tokens.astype(np.float64) ** 2)
    is_valid &= (cells >= 0) & (cells <= tokens) & (code_targets >= 0) & (code_targets <= loss)
    if not is_valid.all():
        row = int(np.argmin(is_valid))
        raise ConfigError(
            f"table {path}, row {row}: invalid lengths with {tokens[row]} tokens, "
            f"{loss[row]} with loss and {pairs[row]} pairs. "
            "Use at most one loss per token and tokens² pairs, one cell per token, and one code "
            "target per loss"
        )

    missing = " and ".join(name for name in STORED_COUNTS if name not in counts)
    assumption = f"no {missing}: documents are simulated as causal text" if missing else ""
    return Documents(path, Lengths(tokens, loss, pairs, cells, code_targets), assumption=assumption)


def read_packs(storage: Storage, name: str) -> Documents:
    """Read the document lengths from the plan of ``packs/<name>``. Each repeat counts separately.

    Raises ConfigError if the packs or the record of their run do not exist.
    """
    record, run = load_run(storage, Tables.PACKS.of(name))
    metadata = record.metadata
    parts = [storage.read_table(file, ["pack", *COUNTS]) for file in metadata["plan"]]
    rows = pa.concat_tables(parts)

    existing = ExistingPacks(
        table=record.table,
        pack=rows["pack"].fill_null(-1).to_numpy(),
        packing=build_described(Packing, run["config"]["packing"]),
        lower_bound=metadata["lower_bound"],
        rejected=metadata["rejected"],
        vocabulary=vocabulary_of(record),
    )
    lengths = Lengths(*(rows[name].to_numpy() for name in COUNTS))
    return Documents(storage.path(record.table), lengths, existing)
