"""Do all triples of settings train the weights of a plain PyTorch loop, also on three ranks?

    python -m benchmarks.combinations

It runs the rows that the table of `tests/trainer/test_combinations.py` needs in addition, and
exits with 1 if any of them differs.
"""

import sys
import tempfile
from itertools import combinations, product
from pathlib import Path
from typing import Any

from tests.trainer.combinations import VALUES, Row, check_row, train_rows, write_inputs
from tests.trainer.test_combinations import TABLE

# Their partitions need padding.
THREE_RANKS = [
    Row("muon", 2, "fp32", "all", "index", "shared", (3, 2)),
    Row("muon", 3, "fp32", "all", "index", "codebook", (2, 3)),
    Row("adamw", 3, "bf16", "new", "bitwise", "shared", (3, 2)),
]


def triples(row: Row) -> set[Any]:
    return set(combinations(enumerate(row), 3))


def missing_rows() -> list[Row]:
    """Return rows that cover the triples that the table does not have, chosen greedily."""
    candidates = {row: triples(row) for row in map(Row._make, product(*VALUES.values()))}
    missing = set().union(*candidates.values()).difference(*map(triples, TABLE))
    rows = []
    while missing:
        rows.append(max(candidates, key=lambda row: len(candidates[row] & missing)))
        missing -= candidates[rows[-1]]
    return rows


def main() -> bool:
    """Print the result of each row, and return whether any has failed."""
    rows, has_failed = missing_rows() + THREE_RANKS, False
    with tempfile.TemporaryDirectory() as name:
        write_inputs(Path(name))
        train_rows(Path(name), rows)
        for row in rows:
            try:
                result = f"largest error of a tensor's change {check_row(Path(name), row):.1e}"
            except AssertionError as error:
                result, has_failed = f"differs: {error}", True
            print(f"{row!s:<42}{result}")
    return has_failed


if __name__ == "__main__":
    sys.exit(main())
