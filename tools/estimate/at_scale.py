"""Costs that a sample cannot show, because the fixed costs of a table hide them.

The times and sizes are from benchmarks/*.md. Requests were counted on an S3 server, and
`test_estimate.py` compares them with a whole run. Every `Floats` value in this module has the shape
[1 + REPLICATES]: an estimate, followed by its bootstrap replicates.
"""

import math
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from nextscale.infra.schema import SOURCE_FILE
from nextscale.infra.tables.names import TOKENIZING, Tables, Trait, parse_table
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.extract_codes.document_inputs import DocumentInput
from nextscale.pipelines.stages.pack.write_shards import estimate_requests
from nextscale.tools.estimate.sample import Floats


class StepCost(NamedTuple):
    """The cost per million rows of a step that processes all rows together."""

    cpu_s: float
    state_bytes: float = 0.0  # The state that the step keeps for incremental updates.
    power: float = 1.0  # The time grows with the number of rows to this power.


GLOBAL_STEPS = {  # The keys are deduplication methods and kinds of tables.
    "exact": StepCost(40),
    "perceptual": StepCost(70, power=1.3),
    "near_text": StepCost(65),
    "cropped": StepCost(9000, 17e6, power=1.15),  # Most of this time compares thumbnails.
    "semantic": StepCost(280, 17e6, power=1.5),  # This assumes embeddings of 768 dimensions.
    Tables.DECISIONS: StepCost(15),  # This includes the counts and the subset for reports.
    Tables.CAPTION_DECISIONS: StepCost(4),
    Tables.COMPONENT_DECISIONS: StepCost(11),
    Tables.PACKS: StepCost(330),  # This covers planning, shuffling and writing the documents.
}
START_S = 0.2  # Each global step takes at least this time, however few rows it has.

TABLE_REQUESTS = 20  # Each table needs a record, a lease and a listing of its folder.
PLAN_REQUESTS = 40  # Packing lists, completes and removes the folders of its plan and shuffle.
PART_REQUESTS = 15  # Computing a part reads its input parts and writes the result.
OTHER_PART_REQUESTS: dict[str, int] = {
    Tables.DECISIONS: 3,
    Tables.CAPTION_DECISIONS: 3,
    Tables.COMPONENT_DECISIONS: 3,
    Tables.DOCUMENTS: 35,
    Tables.PACKS: 32,  # Each block is selected, and read again for its versions and its facts.
}
UNIT_REQUESTS = 3  # Each unit is written, and read again for the merge.
DOCUMENT_UNIT_REQUESTS = 6  # A unit of tokens also reads its documents.


def global_costs(table: str, rows: Floats) -> tuple[Floats, Floats]:
    """Estimate the CPU seconds and state bytes of deduplicating, deciding or packing ``rows`` rows.

    The state is the data that a step stores for incremental updates. Both values are zero for all
    other tables, whose costs are measured on the sample.
    """
    kind, _, deduplication_method = parse_table(table)
    cost = GLOBAL_STEPS.get(deduplication_method if kind == Tables.DUPLICATES else kind)
    if cost is None:
        return np.zeros_like(rows), np.zeros_like(rows)
    millions = np.maximum(rows, 0) / 1e6
    return START_S + cost.cpu_s * millions**cost.power, cost.state_bytes * millions


def table_requests(recipe: Recipe, table: str, source_rows: Floats) -> Floats:
    """Estimate the object store requests for a table and its parts. A local workspace has none."""
    if recipe.storage.is_local:
        return np.zeros_like(source_rows)
    per_part = OTHER_PART_REQUESTS.get(parse_table(table).kind, PART_REQUESTS)
    return TABLE_REQUESTS + per_part * _count_parts(recipe, table, source_rows)


def unit_requests(recipe: Recipe, phase: PhaseSpec, rows: Floats) -> Floats:
    """Estimate the object store requests with which workers write their results."""
    if recipe.storage.is_local:
        return np.zeros_like(rows)
    # Results are stored per unit of work, which has `unit_rows` of the phase's rows.
    per_unit = UNIT_REQUESTS
    if parse_table(phase.table).kind in TOKENIZING:
        per_unit += DOCUMENT_UNIT_REQUESTS
    return per_unit * rows / phase.pool.max_unit_rows


def media_requests(recipe: Recipe, phase: PhaseSpec, rows: Floats) -> Floats:
    """Estimate the object store requests with which workers read media."""
    reads_media = bool({"bytes", "file"} & phase.read_columns)
    # If documents refer to their files, the tokenizer reads them instead.
    reads_media = reads_media and SOURCE_FILE not in phase.input.columns
    reads_media = reads_media or isinstance(phase.input, DocumentInput)
    if not phase.input.is_remote or not reads_media:
        return np.zeros_like(rows)
    # Remote media take one request per row (at most, for tables), or one per batch if they are in
    # tars. Downloaded and generated images (`media_phase`) are always in tars.
    are_all_tars = all(
        source.kind == "webdataset" or recipe.media_phase(source) for source in recipe.sources
    )
    rows_per_request = phase.pool.batch_rows if are_all_tars else 1
    return rows / rows_per_request


def index_requests(source: Source, sampled: pa.Table, rows: Floats) -> Floats:
    """Estimate the requests for indexing a remote folder, which reads one file per caption."""
    if not source.is_remote or source.kind != "folder":
        return np.zeros_like(rows)
    captioned_fraction = 1 - sampled["caption"].null_count / max(len(sampled), 1)
    return rows * captioned_fraction


def pack_requests(
    recipe: Recipe, packs: TableRecord, factor: Floats, source_rows: Floats
) -> Floats:
    """Estimate the object store requests for packing the dataset. A local workspace has none.

    The count is extrapolated from a trial run on a sample. In ``factor``, ``source_rows`` and the
    result, element 0 is the point estimate, and the others are its bootstrap replicates.

    Args:
        recipe: The dataset's recipe.
        packs: The packs that were written for the sample.
        factor: How many times more documents the whole dataset has than the sample.
        source_rows: The number of rows in all sources.
    """
    if recipe.storage.is_local:
        return np.zeros_like(factor)
    sampled = packs.metadata
    requests = estimate_requests(
        math.ceil(factor[0] * sampled["num_rows"]),
        int(_count_parts(recipe, Tables.TOKENS, source_rows)[0]),
        math.ceil(factor[0] * sampled["num_packs"]),
        sampled["token_cap"],
        sampled["num_codes"],
    )
    # The count is for the point estimate `factor[0]`. Its bootstrap replicates scale linearly.
    return PLAN_REQUESTS + requests * factor / factor[0]


def _count_parts(recipe: Recipe, table: str, source_rows: Floats) -> Floats:
    """Estimate the number of Parquet parts that a table will have for the whole sources."""
    # `part_rows` applies to folders, but the parts of tars and tables have a similar size.
    rows_per_part = min(source.part_rows for source in recipe.sources)
    if parse_table(table).kind in Tables.having(Trait.SLICED):
        rows_per_part = min(rows_per_part, recipe.samples_per_part)
    return np.ceil(source_rows / rows_per_part)
