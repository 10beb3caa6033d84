"""Repeats, totals and the budget, compared with a computation over the rows in Python."""

import hashlib
import math

import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import TOKENS
from nextscale.infra.sequence.segments import Counts
from nextscale.infra.sql import databases
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.decision_schemas import DECISIONS
from nextscale.infra.tables.records import Part, TableRecord, save_record
from nextscale.packing.cost import Coefficients, cost
from nextscale.packing.strategies import Packing
from nextscale.pipelines.stages.pack.blocks import split_blocks
from nextscale.pipelines.stages.pack.selection import (
    add_up,
    create_repeats_table,
    mixture_budget_range,
    select_documents,
)
from nextscale.pipelines.stages.pack.spec import PackComponent
from tests.schedules import first_scales

COST = Coefficients(0.1234567890123456, 3e-5, 1.7, per_cell=0.3, per_code_target=0.01)
SCHEDULE = first_scales(0, 3)


def write(storage, table, rows, schema, key, per_part=17):
    bare = pa.schema([field.remove_metadata() for field in schema])
    parts = []
    for number, start in enumerate(range(0, len(rows), per_part)):
        here = pa.Table.from_pylist(rows[start : start + per_part], schema=bare)
        storage.write_part(f"{table}/v/part-{number:05d}.parquet", here, schema, key)
        parts.append(Part(f"v/part-{number:05d}.parquet", len(here)))
    spec = hashlib.md5(table.encode()).hexdigest()
    record = TableRecord(table, spec, spec, key, tuple(parts))
    save_record(storage, record)
    return record


def tokens_of(storage, rng, name="photos-256", size=60, samples=()):
    rows = [
        {
            "doc_id": f"{name}-{i:03d}",
            "task": "t2i" if rng.random() < 0.7 else "text",
            "sample_ids": rng.choice(samples, rng.integers(4)).tolist() if samples else [],
            "num_tokens": int(rng.integers(1, 400)),
            "num_loss": int(rng.integers(0, 300)),
            "num_pairs": int(rng.integers(400, 90_000)),
            "error": {"stage": "codes"} if rng.random() < 0.1 else None,
        }
        for i in range(size)
    ]
    image = {"kind": "image", "role": "target", "loss": True, "schedule": str(SCHEDULE)}
    for row in rows:
        # The table does not store these two counts. The first scale of an image has no input cell.
        num_images = int(rng.integers(3))
        row["segments"] = [image] * num_images
        row["num_cells"] = num_images * (SCHEDULE.num_codes - 1)
        row["num_code_targets"] = num_images * SCHEDULE.num_codes
    return rows, write(storage, f"tokens/{name}", rows, TOKENS, "doc_id")


def _totals(storage, component):
    blocks = [(block, None) for block in split_blocks(component)]
    selected = select_documents(storage, "selected", blocks)
    return add_up(component, [totals for _, totals in selected])


@pytest.mark.parametrize("num_stages", [0, 1, 2])
def test_repeats_and_totals_equal_a_computation_in_python(tmp_path, num_stages):
    """A document has the minimum of its samples' repeats, a sample the product of its stages.

    A sample without any decision was deleted.
    """
    seed = num_stages
    storage = Storage(str(tmp_path))
    rng = np.random.default_rng(seed)
    samples = [hashlib.md5(f"s{n}".encode()).hexdigest() for n in range(60)]
    rows, tokens = tokens_of(storage, rng, samples=samples)
    stages = []
    records = []

    # Each stage gives 0 to 3 repeats to the given share of the samples.
    for name, share in (("decisions", 0.8), ("caption_decisions", 0.4))[:num_stages]:
        stage = {id_: int(rng.integers(4)) for id_ in samples if rng.random() < share}
        decision_rows = [{"sample_id": id_, "repeats": n} for id_, n in stage.items()]
        records.append(write(storage, f"{name}/photos", decision_rows, DECISIONS, "sample_id"))
        stages.append(stage)

    def repeats_of(id_):
        is_deleted = stages and not any(id_ in stage for stage in stages)
        return 0 if is_deleted else math.prod(stage.get(id_, 1) for stage in stages)

    packing = Packing(tokens_per_pack=300, token_slack=1.1)
    for tasks in ((), ("t2i",)):
        component = PackComponent("p", tokens, (), tuple(records), repeats=3, tasks=tasks)
        # The component's `repeats=3` multiplies the repeats of every document.
        expected_repeats = [3 * min(map(repeats_of, row["sample_ids"]), default=1) for row in rows]
        usable = [row["error"] is None and row["task"] in (tasks or (row["task"],)) for row in rows]

        # The table only lists documents whose repeats differ from the default. Parts have 17 rows.
        with databases.borrow(storage) as con:
            create_repeats_table(con, storage, component, 0)
            listed_repeats = con.sql(
                "SELECT 17 * part + token_row, 3 * repeats FROM repeats_0"
            ).fetchall()
        assert listed_repeats == [
            (row, n) for row, n in enumerate(expected_repeats) if usable[row] and n != 3
        ]

        # The totals and the budget count each document once per repeat.
        totals = _totals(storage, component)
        chosen_rows = [
            (row, n)
            for row, n, is_usable in zip(rows, expected_repeats, usable, strict=True)
            if is_usable
        ]
        assert totals.max_repeats == max(n for _, n in chosen_rows)
        repeated_rows = [row for row, n in chosen_rows for _ in range(n)]
        counts = [[row[name] for row in repeated_rows] for name in Counts._fields]
        assert totals.counts == tuple(map(sum, counts))
        # `counts[0]` is the number of tokens of each document.
        mean_cost = 300 * math.fsum(cost(counts, COST)) / sum(counts[0])
        budgets = mixture_budget_range([component], [totals], packing, COST)
        assert budgets == pytest.approx((mean_cost, 1.1 * mean_cost), rel=1e-12)


def test_the_budget_of_a_mixture_weights_its_components_by_their_shares(tmp_path):
    storage = Storage(str(tmp_path))
    rng = np.random.default_rng(0)
    components = [
        PackComponent(name, tokens_of(storage, rng, name, size)[1], share=share)
        for name, size, share in (("a-256", 50, 3.0), ("b-256", 20, 1.0))
    ]
    packing = Packing(tokens_per_pack=5_000, token_slack=1.5)
    totals = [_totals(storage, component) for component in components]
    costs_per_token = [float(cost(t.counts, COST)) / t.counts.num_tokens for t in totals]
    # The shares 3 and 1 are 75% and 25% of a pack's 5,000 tokens.
    expected_budget = 5_000 * (0.75 * costs_per_token[0] + 0.25 * costs_per_token[1])
    budgets = mixture_budget_range(components, totals, packing, COST)
    assert budgets == pytest.approx((expected_budget, 1.5 * expected_budget), rel=1e-9)

    # The strategy `fixed_length` does not limit the cost of a pack.
    budgets = mixture_budget_range(components, totals, Packing("fixed_length"), COST)
    assert budgets == (math.inf, math.inf)


def test_missing_documents_are_reported_with_the_task(tmp_path):
    storage = Storage(str(tmp_path))
    rng = np.random.default_rng(0)
    # These documents only have the tasks t2i and text.
    _, tokens = tokens_of(storage, rng)
    component = PackComponent("p", tokens, tasks=("edit", "i2t"))
    with pytest.raises(ConfigError, match=r"has no documents of task edit or i2t to pack"):
        _totals(storage, component)
