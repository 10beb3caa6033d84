"""``nextscale estimate RECIPE``: what a recipe will cost and keep, from a sample of its sources.

    nextscale estimate web.yaml --rows 2000 --gpu-hour-price 2.5

The sample runs through every phase in a temporary workspace below the recipe's. Counts, sizes and
times are then scaled to the whole sources, with a bootstrap range. `at_scale` adds the steps over
all rows, and the requests to object stores.
"""

import io
import logging
import math
import os
import uuid
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import REJECTIONS, SAMPLES
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten, leases
from nextscale.infra.tables.accounting import Prices, padded_fraction
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import Part, TableRecord, save_record
from nextscale.operators.vlm.stored_answers import copy_answers
from nextscale.pipelines.engine import session
from nextscale.pipelines.engine.execution import run_phase
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.pool import RunCosts
from nextscale.pipelines.engine.session import lazy_session, start_ray
from nextscale.pipelines.engine.sizing import size_pool
from nextscale.pipelines.engine.table import Table
from nextscale.pipelines.phases.calibrate_tokenizer import calibrate_tokenizer
from nextscale.pipelines.phases.curate.endpoints import vllm_engines
from nextscale.pipelines.phases.curate.vllm_engine import engine_gpus
from nextscale.pipelines.phases.fitted.fitted_table import FittedTable
from nextscale.pipelines.phases.pack.spec import PackPhase
from nextscale.pipelines.phases.tokenize import token_phases
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import check, curate, pack_table, require_pools
from nextscale.pipelines.workspace.estimate import at_scale
from nextscale.pipelines.workspace.estimate.sample import (
    MIN_GROUPS,
    REPLICATES,
    Floats,
    Sample,
    bootstrap_counts,
    sample_sources,
)

logger = logging.getLogger(__name__)

VLM_NUMBERS = {
    "prompt_tokens": "num_prompt_tokens",
    "answer_tokens": "num_tokens",
    "answer_s": "latency_s",
}
ROWS, SLOW_ROWS = 500, 64  # by default, and if each takes seconds to tokenize
BATCHES = 8  # that each phase runs at least
Units = tuple[tuple[float, str], ...]

ZERO = np.zeros(1 + REPLICATES)
TIME: Units = ((3600, " h"), (60, " min"), (1, " s"))
SIZE: Units = ((1e15, " PB"), (1e12, " TB"), (1e9, " GB"), (1e6, " MB"), (1e3, " kB"), (1, " B"))
COUNT: Units = ((1e12, " T"), (1e9, " G"), (1e6, " M"), (1, ""))


@dataclass(frozen=True)
class PhaseEstimate:
    """What a phase costs and writes for the whole sources.

    Each field has shape (1 + REPLICATES,): the estimate, then its bootstrap replicates.
    """

    table: str
    rows: Floats
    kept: Floats  # kept rows of decisions, rows without an error of other tables
    failed: Floats
    size_bytes: Floats
    prompt_tokens: Floats = field(default_factory=ZERO.copy)  # that the VLM reads
    answer_tokens: Floats = field(default_factory=ZERO.copy)  # that the VLM writes
    answer_s: Floats = field(default_factory=ZERO.copy)  # waiting time, summed over requests
    cpu_s: Floats = field(default_factory=ZERO.copy)  # reserved CPUs x seconds
    gpu_s: Floats = field(default_factory=ZERO.copy)  # reserved GPUs x seconds
    requests: Floats = field(default_factory=ZERO.copy)  # to object stores


def estimate_recipe(
    recipe: Recipe,
    rows: int | None = None,
    seed: int = 0,
    prices: Prices | None = None,
    ray_address: str | None = None,
    num_cpus: int | None = None,
) -> list[str]:
    """Run a sample of ``rows``, and return a table with the estimates for all sources as lines.

    ``prices`` replace those of the recipe. Raises ConfigError before any work.
    """
    is_slow = _tokenizes_slowly(recipe, ray_address)
    if rows is None:
        rows = SLOW_ROWS if is_slow else ROWS
    if rows < MIN_GROUPS:
        raise ConfigError(f"--rows is {rows}: use at least {MIN_GROUPS} to estimate a range")
    recipe.check_sampling()
    plan = check(recipe)
    joined = lazy_session(ray_address, num_cpus, recipe.secrets, recipe.modules)
    with leases.use_workspace(recipe.storage), joined:
        require_pools(recipe, plan.outdated)
        phases, notes = estimate(recipe, rows, seed)
    if is_slow:
        cores = num_cpus or os.cpu_count() or 1
        cpu_s = sum((phase.cpu_s for phase in phases if Tables.TOKENS.includes(phase.table)), ZERO)
        notes.append(
            f"without a GPU, tokenizing takes {format_range(cpu_s / cores, TIME)} on {cores} "
            "cores. `curate` and `export` do not need it"
        )
    prices = prices or recipe.prices
    by_field = {"cpu_s": prices.cpu_hour / 3600, "gpu_s": prices.gpu_hour / 3600}
    by_field |= dict.fromkeys(("prompt_tokens", "answer_tokens"), prices.million_tokens / 1e6)
    return [*estimate_lines(phases, notes, by_field)]


def _tokenizes_slowly(recipe: Recipe, ray_address: str | None) -> bool:
    """Return whether a large autoencoder would run on the CPUs of this machine."""
    is_large = "diffusers" in getattr(recipe.tokenizer, "packages", ())
    return bool(recipe.tokenize and is_large and not ray_address and not session.has_local_gpus())


def estimate(recipe: Recipe, rows: int, seed: int = 0) -> tuple[list[PhaseEstimate], list[str]]:
    """Estimate every phase for the whole sources, with notes."""
    if any(name.startswith("estimate-") for name in recipe.storage.names()):
        start_ray()  # an earlier estimate was killed, perhaps by a row that ends its process
    sample = sample_sources(recipe.sources, rows, seed, recipe.storage)
    workspace, decide = f"estimate-{uuid.uuid4().hex[:8]}", recipe.decide
    if balance := decide.balance:  # its limits count rows
        cap, total = (n and max(1, round(n * sample.share)) for n in (balance.cap, balance.total))
        decide = replace(decide, balance=replace(balance, cap=cap, total=total))
    scaled = replace(recipe, workspace=recipe.storage.path(workspace), decide=decide)
    is_repeated = copy_answers(recipe.storage, scaled.storage, only_estimates=True) > 0
    forgotten.copy_list(recipe.storage, scaled.storage)
    try:
        phases = _run_sample(scaled, sample)
    finally:  # the run will not pay for these answers again
        copy_answers(scaled.storage, recipe.storage)
        recipe.storage.remove(workspace)
    notes = [
        f"based on {len(sample.ids):,} of {sample.num_source_rows:,.0f} rows (seed {seed}); ranges "
        "cover the sampling error 9 times out of 10, not how much machines vary",
        "times apply to machines like these. Those of duplicates, decisions and packs are from "
        "nextscale's benchmarks, and listing the sources is not included",
    ]
    notes += [
        f"writing {phase.table} needs another {format_range(phase.size_bytes, SIZE)} for a while"
        for phase in phases
        if Tables.PACKS.includes(phase.table)
    ]
    notes += [
        f"{phase.table} needs about {math.ceil(phase.cpu_s[0] / phase.gpu_s[0]):,} CPU cores per "
        "GPU, or the GPUs wait"
        for phase in phases
        if phase.gpu_s[0]
    ]
    if sample.share < 1 and (recipe.duplicates or any(rule.top for rule in recipe.decide.rules)):
        notes.append("quantiles and duplicates were computed within the sample")
    if is_repeated:
        notes.append(
            "the times do not include answers of models that an earlier estimate has stored"
        )
    return phases, notes


def _run_sample(recipe: Recipe, sample: Sample) -> list[PhaseEstimate]:
    """Run the sample through all phases and scale what each of them took and wrote."""
    phases: list[PhaseEstimate] = []
    source_rows = sample.weights.sum(axis=1)

    def add(estimate: PhaseEstimate, requests: Floats = ZERO, rows: Floats = source_rows) -> None:
        cpu_s, state_bytes = at_scale.global_costs(estimate.table, rows)
        estimate = replace(
            estimate,
            cpu_s=estimate.cpu_s + cpu_s,
            size_bytes=estimate.size_bytes + state_bytes,
            requests=requests + at_scale.table_requests(recipe, estimate.table, source_rows),
        )
        phases.append(estimate)

    def run(storage: Storage, phase: Table) -> TableRecord:
        kind, name, _ = parse_table(phase.table)
        if kind == ("links" if recipe.media_phase else "samples"):
            record = _write_samples(storage, phase.table, sample.tables[name])
            scaled = scale_table(storage, record, sample)
            source = next(source for source in recipe.sources if source.name == name)
            add(scaled, at_scale.index_requests(source, sample.tables[name], scaled.rows))
        elif isinstance(phase, PackPhase):
            record = phase.materialize(storage)
            tokens = phase.components[0].tokens
            documents = next(estimate for estimate in phases if estimate.table == tokens.table)
            factor = documents.kept / max(tokens.num_rows - tokens.num_failed, 1)
            size = factor * sum(size for _, size, _ in storage.find(phase.folder))
            packs = factor * record.num_rows
            requests = at_scale.pack_requests(recipe, record, factor, source_rows)
            add(PhaseEstimate(phase.table, packs, packs, ZERO, size), requests, documents.kept)
        elif isinstance(phase, PhaseSpec):
            # Small units, so that the start of a worker can be separated from its work.
            sized = size_pool(f"phase {phase.table}", phase.pool, phase.operators)
            full_size = replace(phase, pool=sized.pool)
            pool, num_workers = sized.pool, sized.pool.workers or sized.workers
            phase = replace(phase, pool=replace(pool, workers=num_workers))
            batch_rows = max(1, min(pool.batch_rows, len(sample.ids) // BATCHES))
            workers = max(1, min(num_workers, len(sample.ids) // batch_rows // 4))
            pool = replace(pool, batch_rows=batch_rows, unit_rows=batch_rows, workers=workers)
            units: list[dict[str, Any]] = []
            resized = replace(phase, pool=replace(pool, gpu_batch_rows=None))
            record = run_phase(storage, resized, costs=RunCosts(lambda unit: units.append(unit)))
            scaled = scale_table(storage, record, sample)
            requests = at_scale.unit_requests(recipe, full_size, scaled.rows)
            add(_add_times(recipe, phase, units, scaled) if units else scaled, requests)
        elif isinstance(phase, FittedTable):  # its rows are not samples
            record = phase.materialize(storage)
        else:
            record = phase.materialize(storage)
            add(scale_table(storage, record, sample))
        return record

    records = curate(recipe, run)
    if recipe.tokenize is not None:
        calibrate_tokenizer(recipe, records)
        tokens = [run(recipe.storage, phase) for phase in token_phases(recipe, records)]
        if recipe.pack is not None:
            try:
                run(recipe.storage, pack_table(recipe, *tokens))
            except ConfigError as error:
                logger.warning(f"  the sample cannot be packed: {error}")
    return phases


def _write_samples(storage: Storage, table: str, rows: pa.Table) -> TableRecord:
    file, origin = "sample.parquet", f"{parse_table(table).name}/00000"
    version = storage.write_part(f"{table}/{file}", rows, SAMPLES, "sample_id")
    part = Part(file, len(rows), len(rows) - rows["error"].null_count, origin, version, version)
    record = TableRecord(table, version, "sample", "sample_id", (part,))
    save_record(storage, record)
    return record


def scale_table(storage: Storage, record: TableRecord, sample: Sample) -> PhaseEstimate:
    """Scale the rows and the size of a table of the sample to the whole sources."""
    columns = {id_: column for column, id_ in enumerate(sample.ids)}
    totals: dict[str, Floats] = defaultdict(lambda: ZERO)
    for number in range(len(record.parts)):
        path = record.path(number)
        rows = storage.read_table(path)
        key = "sample_id" if "sample_id" in rows.column_names else "sample_ids"
        ids = [id_ if isinstance(id_, str) else id_[0] for id_ in rows[key].to_pylist()]
        weights = sample.weights[:, [columns[id_] for id_ in ids]]
        for name, values in _measure_rows(rows, len(storage.read(path))).items():
            totals[name] = totals[name] + weights @ values
    if sample.share < 1:
        # None in n rows means fewer than 3 in n with 95% confidence (J. Hanley, JAMA 1983).
        rare = np.linspace(0, 3 / len(sample.ids), len(ZERO)) * sample.num_source_rows
        totals |= {name: rare for name in ("kept", "failed") if not totals[name].any()}
    return PhaseEstimate(record.table, **totals)


def _measure_rows(rows: pa.Table, file_bytes: int) -> dict[str, Floats]:
    """Fields of `PhaseEstimate` for each row of a file."""
    sizes = np.array([rows.slice(row, 1).nbytes for row in range(len(rows))], np.float64)
    # Metadata does not grow with the rows. Statistics would contain the row's image again.
    first_row = io.BytesIO()
    pq.write_table(rows.slice(0, 1), first_row, compression="zstd", write_statistics=False)
    sizes *= max(0, file_bytes - first_row.tell()) / max(sizes[1:].sum(), 1)
    measured = {"rows": np.ones(len(rows)), "size_bytes": sizes}
    if "status" in rows.column_names:
        status = np.array(rows["status"].to_pylist())
        return measured | {"kept": status == "kept", "failed": status == "failed"}
    errors = rows["error"].to_pylist() if "error" in rows.column_names else [None] * len(rows)
    types = [error and error["type"] for error in errors]
    measured["kept"] = np.array([type_ is None for type_ in types])
    measured["failed"] = np.array([type_ not in (None, *REJECTIONS) for type_ in types])
    if "prompt_hash" in rows.column_names:
        columns = {"variants", "transitions", *VLM_NUMBERS.values()} & set(rows.column_names)
        answers = [
            (row["variants"] or [row]) + (row.get("transitions") or [])
            for row in rows.select(sorted(columns)).to_pylist()
        ]
        for field, name in VLM_NUMBERS.items():
            measured[field] = np.array([sum(a[name] or 0 for a in some) for some in answers])
    return measured


def _add_times(
    recipe: Recipe, phase: PhaseSpec, units: list[dict[str, Any]], estimate: PhaseEstimate
) -> PhaseEstimate:
    """Add the time of the phase's workers, and of vLLM engines that answer its requests."""
    pool = phase.pool
    rows = np.array([sum(rows for rows, _, _ in unit["batches"]) for unit in units], np.float64)
    seconds = np.array(
        [unit["write_s"] + sum(load + run for _, load, run in unit["batches"]) for unit in units]
    )
    # What a worker's first unit takes longer than others is its start, such as loading a model.
    first = np.array([unit["is_first"] for unit in units])
    later = ~first if not first.all() else first
    counts = bootstrap_counts(int(later.sum()))
    row_s = (counts @ seconds[later]) / (counts @ rows[later])
    start_s = max(0.0, float(np.mean(seconds[first] - row_s[0] * rows[first])))
    busy_s = estimate.rows * row_s + start_s * (pool.workers or 1)
    cpu_s, gpu_s = busy_s * pool.num_cpus, busy_s * (pool.num_gpus or 0)
    device_s = np.array([unit["device_s"] for unit in units])
    if device_s.any():  # the median, because the first units include the loading of the model
        per_row = float(np.median(device_s / np.maximum(rows, 1)))
        # The small batches of a sample have much more padding than those of a run.
        per_row *= 1 - float(np.median([padded_fraction(unit["used"]) for unit in units]))
        gpu_s = estimate.rows * per_row * (pool.num_gpus or 0)
    for caption, vllm in vllm_engines(recipe, phase.operators):
        concurrency = min(vllm.batch_rows * vllm.batches, max(1, rows.sum() / vllm.engines))
        engine_s = estimate.answer_s / concurrency
        cpu_s = cpu_s + engine_s / vllm.engines * (3 * vllm.cpu_workers + 1)
        gpu_s = gpu_s + engine_s * engine_gpus(caption)
    return replace(estimate, cpu_s=cpu_s, gpu_s=gpu_s)


COLUMNS = {
    "rows": ("rows", COUNT),
    "kept": ("kept", COUNT),
    "failed": ("failed", COUNT),
    "CPU time": ("cpu_s", TIME),
    "GPU time": ("gpu_s", TIME),
    "storage": ("size_bytes", SIZE),
    "requests": ("requests", COUNT),
    "VLM tokens read": ("prompt_tokens", COUNT),
    "VLM tokens written": ("answer_tokens", COUNT),
}


def estimate_lines(
    phases: Sequence[PhaseEstimate], notes: Sequence[str], prices: Mapping[str, float]
) -> Iterator[str]:
    """Yield a table without empty columns. ``prices`` apply to fields of `PhaseEstimate`."""
    columns = [["phase", *(phase.table for phase in phases), "total"]]
    for heading, (name, units) in COLUMNS.items():
        totals = [getattr(phase, name) for phase in phases]
        cells = [format_range(total, units) for total in totals]
        cells.append("" if name in ("rows", "kept", "failed") else format_range(sum(totals), units))
        if any(total.any() for total in totals):
            columns.append([heading, *cells])
    padded = [[cell.ljust(max(map(len, column))) for cell in column] for column in columns]
    for row in zip(*padded, strict=True):
        yield "  ".join(row).rstrip()
    price = sum(getattr(phase, name) * each for phase in phases for name, each in prices.items())
    if np.any(price):
        yield f"price: {format_range(np.asarray(price), ((1, ''),))}"
    for note in notes:
        yield f"note: {note}"


def value_range(total: Floats) -> tuple[float, float, float]:
    """Return the estimate and its range, which contains the truth at least 9 times out of 10."""
    # With few groups, bootstrap ranges are slightly too narrow, so take 95% of the replicates.
    low, high = np.quantile(total[1:], [0.025, 0.975])
    return float(total[0]), float(min(low, total[0])), float(max(high, total[0]))


def format_range(total: Floats, units: Units) -> str:
    """Return text such as ``40 h (30 to 55)``, or only the estimate if it is exact."""
    value, low, high = value_range(total)
    size, unit = next((unit for unit in units if high >= unit[0]), units[-1])
    shown, *limits = (_round(number / size) for number in (value, low, high))
    return shown + unit + (f" ({limits[0]} to {limits[1]})" if limits[0] != limits[1] else "")


def _round(number: float) -> str:
    return f"{number:,.0f}" if number >= 100 or number == round(number) else f"{number:.2g}"
