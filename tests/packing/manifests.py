"""Manifests and plans of documents that are given as numbers."""

import math
from typing import Any

import numpy as np
import pyarrow as pa
from numpy.typing import ArrayLike

from nextscale.packing.plan import MANIFEST, PLAN, plan_windows
from nextscale.packing.simulate import Lengths
from nextscale.packing.strategies import (
    REASONS,
    CostRange,
    Float64,
    Int64,
    Packing,
    budget_range,
    choose_budget,
    rejection_codes,
)


def manifest(num_tokens: ArrayLike, cost: ArrayLike, **columns: Any) -> pa.Table:
    """One row of `MANIFEST` per document, in the order given; other columns hold 0, or null."""
    n = len(np.asarray(num_tokens))
    known = {
        "doc_id": [f"d{i}" for i in range(n)],
        "reason": pa.nulls(n, pa.string()),
        "num_tokens": num_tokens,
        "cost": cost,
    } | columns
    arrays = [
        pa.array(known.get(field.name, np.zeros(n, np.int64))).cast(field.type)
        for field in MANIFEST
    ]
    return pa.Table.from_arrays(arrays, schema=MANIFEST)


def default_limits(tokens: Int64, costs: Float64, packing: Packing) -> CostRange:
    """Return the range of the budget, given the tokens and costs of all documents."""
    cost_per_token = math.fsum(costs) / max(int(tokens.sum()), 1)
    return budget_range(cost_per_token, packing)


def default_budget(tokens: Int64, costs: Float64, packing: Packing) -> float:
    """Return the budget that `choose_budget` finds for the documents that are not rejected."""
    limits = default_limits(tokens, costs, packing)
    fits = rejection_codes(tokens, costs, packing.token_cap, limits.highest) == 0
    return choose_budget(tokens[fits], costs[fits], packing, limits)


def make_plan(rows: pa.Table, packing: Packing, budget: float) -> pa.Table:
    """The `PLAN` of a manifest: rows by pack and position, rejected rows last.

    Rows are rejected above the highest cost of `default_limits`, not above the budget.
    """
    tokens = rows["num_tokens"].to_numpy()
    costs = rows["cost"].to_numpy()
    limits = default_limits(tokens, costs, packing)
    codes = rejection_codes(tokens, costs, packing.token_cap, limits.highest)
    rejected = rows.filter(pa.array(codes > 0))
    reasons = pa.array([REASONS[code] for code in codes if code], pa.string())
    rejected = rejected.set_column(rows.schema.get_field_index("reason"), "reason", reasons)
    for name in ("pack", "position"):
        rejected = rejected.append_column(name, pa.nulls(len(rejected), PLAN.field(name).type))
    packed = plan_windows([rows.filter(pa.array(codes == 0))], packing, budget)
    planned = pa.concat_tables([*packed, rejected])
    return planned.add_column(0, "row", pa.array(np.arange(len(planned)))).select(PLAN.names)


def text_lengths(num_tokens: Int64, num_loss: Int64, num_pairs: Int64) -> Lengths:
    """Return the counts of documents that have only text."""
    zeros = np.zeros_like(num_tokens)
    return Lengths(num_tokens, num_loss, num_pairs, num_cells=zeros, num_code_targets=zeros)
