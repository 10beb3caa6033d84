"""Costs that a sample cannot show, because the fixed costs of a table hide them.

The times and sizes are from BENCHMARKS.md. Requests were counted on an S3 server, and
`test_estimate.py` compares them with those of a whole run.
"""

import math
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.phases.pack.write_shards import estimate_requests
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.workspace.estimate.sample import Floats


class StepCost(NamedTuple):
    """What a step over all rows costs for a million of them."""

    cpu_s: float
    state_bytes: float = 0.0  # that it keeps besides its table, for updates
    power: float = 1.0  # of the rows, with which the time grows


GLOBAL_STEPS = {  # by the kind of table, or of duplicates
    "exact": StepCost(7, 20e6),
    "perceptual": StepCost(16, 82e6, power=1.3),
    "near_text": StepCost(20, 260e6),
    "semantic": StepCost(280, 1600e6, power=1.5),  # the state has 768 dimensions
    Tables.DECISIONS: StepCost(15),  # with the counts and the subset for reports
    Tables.CAPTION_DECISIONS: StepCost(4),
    Tables.PACKS: StepCost(330),  # for documents: the plan, the shuffle and the shards
}
START_S = 0.2  # of each of them, however few the rows are

TABLE_REQUESTS = 20  # its record, its lease and the listing of its folder
PLAN_REQUESTS = 40  # of packs: to list, mark and remove the folders of the plan and the shuffle
PART_REQUESTS = 15  # to read the parts of the inputs, and to write one
OTHER_PART_REQUESTS: dict[str, int] = {
    Tables.DECISIONS: 3,
    Tables.CAPTION_DECISIONS: 3,
    Tables.DOCUMENTS: 35,
    Tables.PACKS: 20,
}
UNIT_REQUESTS = 3  # to write a unit, and to read it for the merge
DOCUMENT_UNIT_REQUESTS = 6  # to read the documents of a unit of tokens


def global_costs(table: str, rows: Floats) -> tuple[Floats, Floats]:
    """Return the CPU seconds and the bytes of state of a step over all rows, or else zeros."""
    kind, _, group = parse_table(table)
    cost = GLOBAL_STEPS.get(group if kind == Tables.DUPLICATES else kind)
    if cost is None:
        return np.zeros_like(rows), np.zeros_like(rows)
    millions = np.maximum(rows, 0) / 1e6
    return START_S + cost.cpu_s * millions**cost.power, cost.state_bytes * millions


def table_requests(recipe: Recipe, table: str, source_rows: Floats) -> Floats:
    """Return the requests to the workspace for a table and its parts, or zeros if it is local."""
    per_part = OTHER_PART_REQUESTS.get(parse_table(table).kind, PART_REQUESTS)
    requests = TABLE_REQUESTS + per_part * _count_parts(recipe, table, source_rows)
    return requests * (not recipe.storage.is_local)


def unit_requests(recipe: Recipe, phase: PhaseSpec, rows: Floats) -> Floats:
    """Return the requests with which the workers of a phase read rows and commit units."""
    per_unit = UNIT_REQUESTS + DOCUMENT_UNIT_REQUESTS * Tables.TOKENS.includes(phase.table)
    requests = per_unit * rows / phase.pool.unit_rows * (not recipe.storage.is_local)
    if phase.input.is_remote and {"bytes", "file"} & phase.read_columns:
        # Neighbours in a tar are read together. For tables, this is an upper limit.
        in_tars = recipe.media_phase or all(s.kind == "webdataset" for s in recipe.sources)
        requests = requests + rows / (phase.pool.batch_rows if in_tars else 1)
    return requests


def index_requests(source: Source, sampled: pa.Table, rows: Floats) -> Floats:
    """Return the requests for the files with the captions of a remote folder."""
    has_files = source.is_remote and source.kind == "folder"
    return rows * has_files * (1 - sampled["caption"].null_count / max(len(sampled), 1))


def pack_requests(
    recipe: Recipe, packs: TableRecord, factor: Floats, source_rows: Floats
) -> Floats:
    """Return the requests for ``factor`` times the ``packs`` of a sample, or zeros if local."""
    sampled = packs.metadata
    requests = estimate_requests(
        math.ceil(factor[0] * sampled["num_rows"]),
        int(_count_parts(recipe, Tables.TOKENS, source_rows)[0]),
        math.ceil(factor[0] * sampled["num_packs"]),
        sampled["token_cap"],
        sampled["num_codes"],
    )
    return (PLAN_REQUESTS + requests * factor / factor[0]) * (not recipe.storage.is_local)


def _count_parts(recipe: Recipe, table: str, source_rows: Floats) -> Floats:
    # A part of tars or tables has about as many rows as one of a folder.
    rows = min(source.part_rows for source in recipe.sources)
    if parse_table(table).kind in (Tables.FRAMES, Tables.DOCUMENTS, Tables.TOKENS, Tables.PACKS):
        rows = min(rows, recipe.samples_per_part)
    return np.ceil(source_rows / rows)
