"""Lengths of documents for the simulator, from tables and from packs of a workspace."""

import time
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv
import pyarrow.parquet as pq
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.packing.members import VERSION
from nextscale.packing.plan import PLAN
from nextscale.packing.strategies import Packing
from nextscale.tools.reports.simulate.lengths import read_packs, read_table
from tests.packing.manifests import default_budget, make_plan, manifest

PACKING = Packing("fixed_compute", 1_000, 1.2, window=64, seed=3)


def write(path: Path, **columns: list) -> str:
    table = pa.table(columns)
    if path.suffix == ".csv":
        pa.csv.write_csv(table, path)
    else:
        pq.write_table(table, path)
    return str(path)


@pytest.mark.parametrize("suffix", [".csv", ".parquet"])
def test_counts_are_read_by_name(tmp_path: Path, suffix: str) -> None:
    counts = {"num_pairs": [55, 20], "num_tokens": [10, 5], "num_loss": [3, 5]}
    counts |= {"num_code_targets": [2, 0], "num_cells": [7, 0]}
    path = write(tmp_path / f"l{suffix}", name=["a", "b"], **counts)
    documents = read_table(path)
    assert {name: values.tolist() for name, values in vars(documents.lengths).items()} == counts
    assert (documents.name, documents.assumption, documents.existing) == (path, "", None)


def test_missing_counts_are_computed_as_for_causal_text(tmp_path: Path) -> None:
    documents = read_table(write(tmp_path / "l.csv", num_tokens=[1, 4]))
    # A causal text of n tokens has n - 1 targets and n * (n + 1) / 2 attention pairs.
    assert documents.lengths.num_loss.tolist() == [0, 3]
    assert documents.lengths.num_pairs.tolist() == [1, 10]
    assert documents.lengths.num_cells.tolist() == [0, 0]
    assert documents.lengths.num_code_targets.tolist() == [0, 0]
    assert documents.assumption == (
        "no num_loss and num_pairs: documents are simulated as causal text"
    )


@pytest.mark.parametrize(
    ("columns", "message"),
    [
        ({"tokens": [1]}, "cannot read table .*`num_tokens`"),
        ({"num_tokens": [1, None], "name": ["a", "b"]}, "has nulls in num_tokens"),
        ({"num_tokens": ["many"]}, "cannot read table"),
        ({"num_tokens": [1.5]}, "cannot read table"),
        ({"num_tokens": [3, 0]}, "row 1: .* 0 tokens"),
        ({"num_tokens": [3], "num_loss": [4]}, "row 0: .* 3 tokens, 4 with loss"),
        ({"num_tokens": [3], "num_pairs": [10]}, "and 10 pairs"),
        ({"num_tokens": [3], "num_cells": [4]}, "row 0: .* one cell per token"),
        ({"num_tokens": [3], "num_code_targets": [3]}, "row 0: .* one code target per loss"),
        ({"num_tokens": [2**40]}, "row 0"),
    ],
)
@pytest.mark.parametrize("suffix", [".csv", ".parquet"])
def test_invalid_tables_are_reported(
    tmp_path: Path, suffix: str, columns: dict[str, list], message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        read_table(write(tmp_path / f"l{suffix}", **columns))


def test_unreadable_files_are_reported(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="does not exist"):
        read_table(str(tmp_path / "none.csv"))
    # The files are not Parquet, empty, and a CSV with an unclosed quote.
    for name, data in (("a.parquet", b"no"), ("a.csv", b""), ("b.csv", b'num_tokens\n"1\n')):
        (tmp_path / name).write_bytes(data)
        with pytest.raises(ConfigError):
            read_table(str(tmp_path / name))
    with pytest.raises(ConfigError, match="is empty"):
        read_table(write(tmp_path / "l.parquet", num_tokens=pa.array([], pa.int64())))


def test_existing_packs_give_the_length_and_the_pack_of_every_repeat(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    tokens = np.random.default_rng(0).integers(50, 400, 40)
    tokens[7] = 1_300  # This exceeds the cap of 1,200 tokens.
    # Document n has n % 3 repeats, so the long document 7 is rejected once.
    document = np.repeat(np.arange(40), np.arange(40) % 3)
    tokens = tokens[document]
    counts = {"num_loss": tokens - 1, "num_pairs": tokens**2, "num_cells": tokens // 2}
    # Each document costs twice its tokens. The plan is stored in two files.
    rows = manifest(tokens, tokens * 2.0, doc_id=[f"{i:032x}" for i in document], **counts)
    plan = make_plan(rows, PACKING, default_budget(tokens, tokens * 2.0, PACKING))
    files = [f"packs/t-256/v/plan/part-{number:06d}.parquet" for number in range(2)]
    for file, part in zip(files, (plan.slice(0, 25), plan.slice(25)), strict=True):
        storage.write_part(file, part, PLAN, "row")
    rejected = {"over_token_cap": 1}
    metadata = {"plan": files, "lower_bound": 1, "rejected": rejected}
    metadata |= {"num_codes": 64, "text_vocab_size": 100}
    index = Part("v/index.parquet", pc.max(plan["pack"]).as_py() + 1)
    record = TableRecord("packs/t-256", "g", "r", "pack", (index,), metadata)

    # Reading needs both the record of the table and the log of its run.
    with pytest.raises(ConfigError, match="packs/t-256 does not exist"):
        read_packs(storage, "t-256")
    records.save_record(storage, record)
    with pytest.raises(ConfigError, match="has no record of the run that wrote packs/t-256"):
        read_packs(storage, "t-256")
    records.finish(
        storage, record, {"packing": PACKING, "members_version": VERSION}, (), time.time()
    )

    documents = read_packs(storage, "t-256")
    existing = documents.existing
    assert existing is not None
    # The number -1 marks a rejected document.
    assert existing.pack.tolist() == plan["pack"].fill_null(-1).to_pylist()
    assert documents.lengths.num_tokens.tolist() == plan["num_tokens"].to_pylist()
    assert documents.lengths.num_pairs.tolist() == plan["num_pairs"].to_pylist()
    assert documents.lengths.num_cells.tolist() == plan["num_cells"].to_pylist()
    assert (existing.packing, existing.rejected) == (PACKING, rejected)
    assert existing.vocabulary.code_rows == 64
