"""``nextscale estimate RECIPE``: what a recipe will cost and keep, from a sample of its sources.

    nextscale estimate web.yaml --rows 2000 prices.gpu_hour=2.5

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
from nextscale.infra.tables.accounting import padded_fraction
from nextscale.infra.tables.answer_files import ANSWERS
from nextscale.infra.tables.migrations.upgrade import upgrade_workspace
from nextscale.infra.tables.names import TOKENIZING, Tables, parse_table
from nextscale.infra.tables.records import Part, TableRecord, save_record
from nextscale.operators.vlm.request import RequestParameters
from nextscale.pipelines.asking.asking_phase import AskingPhase
from nextscale.pipelines.engine import session
from nextscale.pipelines.engine.one_pass import choose_followers
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.pool import RunCosts
from nextscale.pipelines.engine.session import lazy_session, start_ray
from nextscale.pipelines.engine.table import Table
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.engine.unit_types import Summary, count_computed
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import check, require_pools, run_dag, select_steps
from nextscale.pipelines.stages.context import Run
from nextscale.pipelines.stages.pack.spec import PackPhase
from nextscale.tokenize_offline.tokenizers.latent import H200_IMAGES_PER_S
from nextscale.tools.estimate import at_scale
from nextscale.tools.estimate.sample import (
    MIN_GROUPS,
    REPLICATES,
    Floats,
    Sample,
    bootstrap_counts,
    sample_sources,
)

logger = logging.getLogger(__name__)

# Maps a field of `PhaseEstimate` to the column of a model's answer that it sums up.
VLM_NUMBERS = {
    "prompt_tokens": "num_prompt_tokens",
    "answer_tokens": "num_tokens",
    "answer_s": "latency_s",
}
ROWS = 500  # The default size of the sample.
SLOW_ROWS = 64  # The default size if tokenizing one row takes seconds.
BATCHES = 8  # Each phase divides the sample into at least this many batches.
MIN_BATCHES_PER_WORKER = 4
VLLM_SLOTS = 256  # An engine is assumed to work on at most this many requests at once.
# Without a GPU to measure, the cores per GPU refer to an H200's speed for codes. Other networks
# differ too much, so they refer to this round speed.
GPU_ROWS_PER_S = 1_000
Units = tuple[tuple[float, str], ...]
"""The size and the suffix of each unit of measurement, the largest first."""

ZERO = np.zeros(1 + REPLICATES)
TIME: Units = ((3600, " h"), (60, " min"), (1, " s"))
SIZE: Units = ((1e15, " PB"), (1e12, " TB"), (1e9, " GB"), (1e6, " MB"), (1e3, " kB"), (1, " B"))
COUNT: Units = ((1e12, " T"), (1e9, " G"), (1e6, " M"), (1, ""))
NO_UNIT: Units = ((1, ""),)


@dataclass(frozen=True)
class PhaseEstimate:
    """What a phase costs and writes for the whole sources.

    Each array has shape (1 + REPLICATES,): the estimate, then its bootstrap replicates.
    """

    table: str
    rows: Floats
    kept: Floats  # The selected rows of decisions, and the rows without an error in other tables.
    failed: Floats
    size_bytes: Floats
    prompt_tokens: Floats = field(default_factory=ZERO.copy)  # Tokens that the VLM reads.
    answer_tokens: Floats = field(default_factory=ZERO.copy)  # Tokens that the VLM writes.
    answer_s: Floats = field(default_factory=ZERO.copy)  # The summed latency of the VLM's answers.
    cpu_s: Floats = field(default_factory=ZERO.copy)  # Reserved CPUs times seconds.
    # If networks have run on CPUs, the part of `cpu_s` that was spent outside of them.
    host_s: Floats = field(default_factory=ZERO.copy)
    gpu_s: Floats = field(default_factory=ZERO.copy)  # Reserved GPUs times seconds.
    requests: Floats = field(default_factory=ZERO.copy)  # Requests to object stores.
    followers: tuple[str, ...] = ()  # The tables of the same pass, whose times are included.


def estimate_recipe(
    recipe: Recipe,
    rows: int | None = None,
    seed: int = 0,
    ray_address: str | None = None,
    num_cpus: int | None = None,
) -> list[str]:
    """Run a recipe on a random sample, and extrapolate its costs and yield to the whole sources.

    Args:
        recipe: The dataset's recipe.
        rows: The sample size. The default is 500, or 64 if a large tokenizer would run on CPUs.
        seed: The random seed that selects the sample.
        ray_address: The address of a Ray cluster to run on. By default, this machine is used.
        num_cpus: The number of CPUs to use on this machine.

    Returns:
        The lines of a text table with one row per phase, followed by the price and notes.

    Raises:
        ConfigError: The recipe or ``rows`` is invalid. This is checked before any work.
    """
    phases, notes = measure_recipe(recipe, rows, seed, ray_address, num_cpus)
    return list(estimate_lines(phases, notes, unit_prices(recipe)))


def measure_recipe(
    recipe: Recipe, rows: int | None, seed: int, ray_address: str | None, num_cpus: int | None
) -> tuple[list[PhaseEstimate], list[str]]:
    """Check a recipe, and return the phases and notes that `estimate_recipe` prints."""
    is_slow = _tokenizes_slowly(recipe, ray_address)
    if rows is None:
        rows = SLOW_ROWS if is_slow else ROWS
    if rows < MIN_GROUPS:
        raise ConfigError(f"--rows is {rows}: use at least {MIN_GROUPS} to estimate a range")

    recipe.check_sampling()
    plan = check(recipe)
    ray_session = lazy_session(ray_address, num_cpus, recipe.secrets, recipe.modules)
    with ray_session:
        upgrade_workspace(recipe.storage, parallel_map)
        with leases.use_workspace(recipe.storage):
            require_pools(recipe, plan.outdated)
            phases, notes = estimate(recipe, rows, seed)

    if is_slow:
        cores = num_cpus or os.cpu_count() or 1
        tokenizing = [phase for phase in phases if parse_table(phase.table).kind in TOKENIZING]
        cpu_s = sum((phase.cpu_s for phase in tokenizing), ZERO)
        notes.append(
            f"without a GPU, tokenizing takes {format_range(cpu_s / cores, TIME)} on {cores} "
            "cores. `curate` and `export` do not need it"
        )
        if rate := _get_h200_rate(recipe):
            notes.append(f"with the default tokenizer, an H200 encodes {rate} images per second")
    return phases, notes


def unit_prices(recipe: Recipe) -> dict[str, float]:
    """Map fields of `PhaseEstimate`, such as ``cpu_s``, to their price per unit."""
    prices = recipe.prices
    token_price = prices.million_tokens / 1e6
    return {
        "cpu_s": prices.cpu_hour / 3600,
        "gpu_s": prices.gpu_hour / 3600,
        "prompt_tokens": token_price,
        "answer_tokens": token_price,
    }


def _tokenizes_slowly(recipe: Recipe, ray_address: str | None) -> bool:
    """Return whether a large autoencoder would run on the CPUs of this machine."""
    is_large = "diffusers" in getattr(recipe.tokenizer, "packages", ())
    return bool(recipe.tokenize and is_large and not ray_address and not session.has_local_gpus())


def estimate(recipe: Recipe, rows: int, seed: int = 0) -> tuple[list[PhaseEstimate], list[str]]:
    """Run ``rows`` random samples in a temporary workspace, and extrapolate each phase.

    Returns the estimates for the whole sources, and notes on how to interpret them.
    """
    if any(name.startswith("estimate-") for name in recipe.storage.names()):
        # An earlier estimate was killed, perhaps by a row that crashes its process. On Ray, such a
        # row only kills a worker.
        start_ray()
    sample = sample_sources(recipe.sources, rows, seed, recipe.storage)

    decide = recipe.decide
    # The limits of balancing are numbers of samples, so they must shrink with the dataset.
    if decide.balance:
        cap = _scale_limit(decide.balance.cap, sample.fraction)
        total = _scale_limit(decide.balance.total, sample.fraction)
        decide = replace(decide, balance=replace(decide.balance, cap=cap, total=total))
    workspace = f"estimate-{uuid.uuid4().hex[:8]}"
    # The file of overrides is left out, because most of its samples are not among the few rows.
    sample_recipe = replace(
        recipe, workspace=recipe.storage.path(workspace), decide=decide, overrides=None
    )

    had_answers = bool(recipe.storage.names(ANSWERS))
    forgotten.copy_list(recipe.storage, sample_recipe.storage)
    try:
        phases = _run_sample(sample_recipe, sample, answers_in=recipe.storage)
    finally:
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
    for phase in phases:
        notes += _describe_workers(phase, _get_h200_rate(recipe))
    needs_all_rows = recipe.duplicates or any(rule.top for rule in recipe.decide.rules)
    if sample.fraction < 1 and needs_all_rows:
        notes.append("quantiles and duplicates were computed within the sample")
    if had_answers:
        notes.append("times and prices do not subtract the answers that the workspace has stored")
    return phases, notes


def _get_h200_rate(recipe: Recipe) -> int | None:
    """Return the images per second that an H200 encodes at the tokens' level, if it is measured."""
    if recipe.level is None or recipe.tokenize is None:
        return None
    return H200_IMAGES_PER_S.get(recipe.tokenize.operator.level)


def _describe_workers(phase: PhaseEstimate, h200_rate: int | None) -> Iterator[str]:
    """Yield notes on what a phase's time includes, and on the cores that its GPUs need."""
    if phase.followers:
        yield f"the time of {phase.table} includes {', '.join(phase.followers)}, in the same pass"
    # Element 0 of each array is the point estimate.
    if phase.answer_s[0]:
        yield (
            f"the answers for {phase.table} take {format_range(phase.answer_s, TIME)} in total: "
            "divide this by the number of requests that your server works on at once"
        )
    if phase.gpu_s[0]:
        cores = math.ceil(phase.cpu_s[0] / phase.gpu_s[0])
        yield f"{phase.table} needs about {cores:,} CPU cores per GPU, or the GPUs wait"
    elif phase.host_s[0]:
        is_tokenizing = parse_table(phase.table).kind in TOKENIZING
        rate = h200_rate if is_tokenizing and h200_rate else GPU_ROWS_PER_S
        cores = math.ceil(rate * phase.host_s[0] / phase.rows[0])
        yield (
            f"with GPUs, {phase.table} would still need {format_range(phase.host_s, TIME)} of CPU "
            f"time: about {cores:,} cores per GPU that computes {rate:,} rows per second"
        )


def _scale_limit(limit: int | None, fraction: float) -> int | None:
    """Scale a row limit for the whole dataset down to the sampled fraction, but not below 1."""
    if not limit:
        return limit
    return max(1, round(limit * fraction))


def _run_sample(recipe: Recipe, sample: Sample, answers_in: Storage) -> list[PhaseEstimate]:
    """Run the sample through all phases, and extrapolate the costs and the output of each.

    Models' answers are shared with the workspace ``answers_in``, so that none is paid twice.
    """
    phases: list[PhaseEstimate] = []
    # Each weight says how many source rows a sampled row represents. Like all estimates here, their
    # sum is an array: the point estimate, followed by its bootstrap replicates.
    source_rows = sample.weights.sum(axis=1)

    def add_estimate(
        estimate: PhaseEstimate, requests: Floats = ZERO, rows: Floats = source_rows
    ) -> None:
        """Record a phase's estimate, plus the costs that a small sample cannot show."""
        cpu_s, state_bytes = at_scale.global_costs(estimate.table, rows)
        estimate = replace(
            estimate,
            cpu_s=estimate.cpu_s + cpu_s,
            size_bytes=estimate.size_bytes + state_bytes,
            requests=requests + at_scale.table_requests(recipe, estimate.table, source_rows),
        )
        phases.append(estimate)

    def run(storage: Storage, phase: Table) -> TableRecord:
        """Compute a table for the sample, and record its estimate."""
        if isinstance(phase, AskingPhase):
            phase = replace(phase, answers_in=answers_in)
        kind, name, _ = parse_table(phase.table)
        is_index = any(
            (kind, name) == (recipe.index_kind(each), each.name) for each in recipe.sources
        )
        if kind == Tables.UNJOINED:  # The sample has its annotations already.
            record = TableRecord(phase.table, fingerprint="", row_spec="", key="", parts=())
        elif is_index:  # The sample replaces the index of the whole source.
            record = _write_samples(storage, phase.table, sample.tables[name])
            scaled = scale_table(storage, record, sample)
            source = next(source for source in recipe.sources if source.name == name)
            add_estimate(scaled, at_scale.index_requests(source, sample.tables[name], scaled.rows))
        elif isinstance(phase, PackPhase):
            record = phase.materialize(storage)
            # A pack mixes many samples, so packs are scaled by the number of tokenized documents.
            tokens = phase.components[0].tokens
            tokenized = next(estimate for estimate in phases if estimate.table == tokens.table)
            factor = tokenized.kept / max(tokens.num_rows - tokens.num_failed, 1)
            size_bytes = factor * sum(size for _, size, _ in storage.find(phase.folder))
            num_packs = factor * record.num_rows
            scaled = PhaseEstimate(
                phase.table, rows=num_packs, kept=num_packs, failed=ZERO, size_bytes=size_bytes
            )
            requests = at_scale.pack_requests(recipe, record, factor, source_rows)
            add_estimate(scaled, requests, rows=tokenized.kept)
        elif any(phase.table in earlier.followers for earlier in phases):
            # An earlier phase has read the media and computed the rows.
            assert isinstance(phase, Phase)
            record = replace(phase, followers=(), other_sources=()).update(storage, None, None)
            scaled = scale_table(storage, record, sample)
            add_estimate(scaled, at_scale.unit_requests(recipe, phase, scaled.rows))
        elif isinstance(phase, Phase):
            record, scaled = _measure_phase(recipe, storage, phase, sample)
            add_estimate(scaled, scaled.requests)
        else:
            record = phase.materialize(storage)
            add_estimate(scale_table(storage, record, sample))
        return record

    # The DAG calls `run` for each table, which fills `phases`. A sample needs no validation split.
    steps = select_steps(recipe, None)
    try:
        run_dag(Run(replace(recipe, hold_out=0, hold_out_by=None), run, steps=steps))
    except ConfigError as error:
        is_tokenized = any(Tables.TOKENS.includes(estimate.table) for estimate in phases)
        if not is_tokenized:
            raise
        logger.warning(f"  the sample cannot be packed: {error}")
    return phases


def _measure_phase(
    recipe: Recipe, storage: Storage, phase: Phase, sample: Sample
) -> tuple[TableRecord, PhaseEstimate]:
    """Run a phase's operators on the sample. Return its table and its extrapolated costs."""
    phase = choose_followers(storage, phase)
    # `full_phase` has the workers of a real run. It is only used to extrapolate.
    sized = phase.size_pool(is_needed=False)
    num_workers = sized.pool.workers or sized.workers
    full_phase = replace(phase, pool=replace(sized.pool, workers=num_workers))

    # Each worker gets several small units, so that its startup can be separated from its work.
    batch_rows = max(1, min(sized.pool.batch_rows, len(sample.ids) // BATCHES))
    num_batches = len(sample.ids) // batch_rows
    sample_pool = replace(
        sized.pool,
        batch_rows=batch_rows,
        unit_rows=batch_rows,
        workers=max(1, min(num_workers, num_batches // MIN_BATCHES_PER_WORKER)),
        gpu_batch_rows=None,
    )
    # `update` fills `units` through the callback, with the timings of each finished unit.
    units: list[Summary] = []
    costs = RunCosts(lambda unit: units.append(unit))
    followers = tuple(
        replace(follower, phase=replace(follower.phase, pool=sample_pool))
        for follower in phase.followers
    )
    sample_phase = replace(phase, pool=sample_pool, followers=followers, other_sources=())
    record = sample_phase.update(storage, None, costs)

    scaled = scale_table(storage, record, sample)
    requests = at_scale.unit_requests(recipe, full_phase, scaled.rows)
    requests += at_scale.media_requests(recipe, full_phase, scaled.rows)
    tables = tuple(follower.phase.table for follower in followers)
    scaled = replace(scaled, requests=requests, followers=tables)
    if units:
        scaled = _add_times(full_phase, units, scaled)
    return record, scaled


def _write_samples(storage: Storage, table: str, rows: pa.Table) -> TableRecord:
    """Store the sampled rows as a table with one part, as if they were the whole source."""
    file = "sample.parquet"
    part_name = f"{parse_table(table).name}/00000"
    version = storage.write_part(f"{table}/{file}", rows, SAMPLES, "sample_id")
    num_failed = len(rows) - rows["error"].null_count
    part = Part(file, len(rows), num_failed, part_name, fingerprint=version, version=version)
    record = TableRecord(
        table, fingerprint=version, row_spec="sample", key="sample_id", parts=(part,)
    )
    save_record(storage, record)
    return record


def scale_table(storage: Storage, record: TableRecord, sample: Sample) -> PhaseEstimate:
    """Extrapolate a table's row counts, size and VLM usage from the sample to the whole sources.

    Each total is a weighted sum over the table's rows. ``sample.weights`` [1 + REPLICATES, samples]
    says how many source rows each sample represents, in the point estimate (row 0) and in each
    bootstrap replicate.
    """
    positions = {sample_id: position for position, sample_id in enumerate(sample.ids)}
    totals: dict[str, Floats] = defaultdict(lambda: ZERO)
    for path in record.paths():
        rows = storage.read_table(path)
        if "sample_id" in rows.column_names:
            ids = rows["sample_id"].to_pylist()
        else:  # A document has the weight of its first sample.
            ids = [sample_ids[0] for sample_ids in rows["sample_ids"].to_pylist()]
        weights = sample.weights[:, [positions[sample_id] for sample_id in ids]]
        for name, values in _measure_rows(rows, len(storage.read(path))).items():
            totals[name] = totals[name] + weights @ values

    if sample.fraction < 1:
        # A count of zero still gets a range, by the rule of three: no event in n rows means a rate
        # below 3 / n, with 95% confidence (J. Hanley, JAMA 1983).
        rare = np.linspace(0, 3 / len(sample.ids), len(ZERO)) * sample.num_source_rows
        totals |= {name: rare for name in ("kept", "failed") if not totals[name].any()}
    return PhaseEstimate(record.table, followers=(), **totals)


def _measure_rows(rows: pa.Table, file_bytes: int) -> dict[str, Floats]:
    """Return what each row of a Parquet file contributes to the fields of `PhaseEstimate`."""
    sizes = np.array([rows.slice(row, 1).nbytes for row in range(len(rows))], np.float64)
    # Convert sizes in memory to sizes on disk. Subtracting a file with only the first row removes
    # the fixed metadata. That file has no statistics, which would contain the row's image again.
    first_row = io.BytesIO()
    pq.write_table(rows.slice(0, 1), first_row, compression="zstd", write_statistics=False)
    sizes *= max(0, file_bytes - first_row.tell()) / max(sizes[1:].sum(), 1)
    measured = {"rows": np.ones(len(rows)), "size_bytes": sizes}

    if "status" in rows.column_names:  # The table contains decisions.
        status = np.array(rows["status"].to_pylist())
        return measured | {"kept": status == "kept", "failed": status == "failed"}
    errors = rows["error"].to_pylist() if "error" in rows.column_names else [None] * len(rows)
    types = [error["type"] if error else None for error in errors]
    measured["kept"] = np.array([type_ is None for type_ in types])
    measured["failed"] = np.array([type_ not in (None, *REJECTIONS) for type_ in types])

    if "prompt_hash" in rows.column_names:  # The table contains answers of a VLM.
        # The variants of a clip only have dropped texts, which its totals include.
        has_variants = "transitions" not in rows.column_names
        columns = {"variants", *VLM_NUMBERS.values()} & set(rows.column_names)
        answers_per_row = []
        for row in rows.select(sorted(columns)).to_pylist():
            # Without variants, the row has the totals, which include the transitions of a clip.
            answers_per_row.append(row["variants"] if has_variants and row["variants"] else [row])
        for name, column in VLM_NUMBERS.items():
            measured[name] = np.array([_sum_column(answers, column) for answers in answers_per_row])
    return measured


def _sum_column(answers: list[dict[str, Any]], column: str) -> float:
    """Sum a number, such as the token count, over a model's answers. Nulls count as zero."""
    return sum(answer[column] or 0 for answer in answers)


def _add_times(phase: PhaseSpec, units: list[Summary], estimate: PhaseEstimate) -> PhaseEstimate:
    """Return the estimate with the CPU and GPU seconds of the phase's workers and vLLM engines.

    ``units`` has the measured timings of the sample's units of work. They give a time per row and
    a startup time per worker, which are extrapolated to the estimated number of rows.
    """
    pool = phase.pool
    rows = np.zeros(len(units))
    seconds = np.zeros(len(units))
    for index, unit in enumerate(units):
        rows[index] = count_computed(unit)
        batches_s = sum(batch["load_s"] + batch["operators_s"] for batch in unit["batches"])
        seconds[index] = unit["write_s"] + batches_s

    # A worker's first unit includes its startup, such as loading a model. The time per row is
    # therefore measured on the later units, if there are any.
    is_first = np.array([unit["is_first"] for unit in units])
    is_measured = is_first if is_first.all() else ~is_first
    unit_weights = bootstrap_counts(int(is_measured.sum()))  # [1 + replicates, units]
    # Seconds per row: element 0 is the point estimate, followed by its bootstrap replicates.
    row_s = (unit_weights @ seconds[is_measured]) / (unit_weights @ rows[is_measured])
    startup_s = max(0.0, float(np.mean(seconds[is_first] - row_s[0] * rows[is_first])))
    busy_s = estimate.rows * row_s + startup_s * (pool.workers or 1)
    cpu_s = busy_s * pool.num_cpus
    gpu_s = busy_s * (pool.num_gpus or 0)

    network_s = np.array([unit["used"]["network_s"] for unit in units])
    if network_s.any() and not pool.num_gpus:
        host_s = (seconds - network_s)[is_measured]
        host_row_s = (unit_weights @ host_s) / (unit_weights @ rows[is_measured])
        estimate = replace(estimate, host_s=estimate.rows * host_row_s)

    # If the time on the device was measured, it replaces the workers' time as the GPU time.
    device_s = np.array([unit["device_s"] for unit in units])
    if device_s.any():
        # The median ignores the first units, which include loading the model.
        device_row_s = float(np.median(device_s / np.maximum(rows, 1)))
        # Padding is left out, because the sample's small batches have far more than a real run.
        device_row_s *= 1 - float(np.median([padded_fraction(unit["used"]) for unit in units]))
        gpu_s = estimate.rows * device_row_s * (pool.num_gpus or 0)

    for operator in phase.operators:
        if isinstance(operator, RequestParameters) and operator.engine == "vllm":
            # Requests overlap, so their summed latency (`answer_s`) is divided by the concurrency.
            concurrency = min(VLLM_SLOTS, max(1, rows.sum() / operator.engines))
            engine_s = estimate.answer_s / concurrency
            cpu_s = cpu_s + engine_s
            gpu_s = gpu_s + engine_s * operator.gpus_per_engine
    return replace(estimate, cpu_s=cpu_s, gpu_s=gpu_s)


ROW_COUNTS = ("rows", "kept", "failed")  # These fields have no meaningful sum over phases.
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
    """Yield the lines of a text table with the estimates, and then the total price and the notes.

    Columns with only zeros are left out. ``prices`` maps fields of `PhaseEstimate`, such as
    ``cpu_s``, to their price per unit.
    """
    columns = [["phase", *(phase.table for phase in phases), "total"]]
    for heading, (name, units) in COLUMNS.items():
        totals = [getattr(phase, name) for phase in phases]
        cells = [format_range(total, units) for total in totals]
        cells.append("" if name in ROW_COUNTS else format_range(sum(totals, ZERO), units))
        if any(total.any() for total in totals):
            columns.append([heading, *cells])

    padded = []
    for column in columns:
        width = max(len(cell) for cell in column)
        padded.append([cell.ljust(width) for cell in column])
    for row in zip(*padded, strict=True):
        yield "  ".join(row).rstrip()

    price = sum_prices(phases, prices)
    if price.any():
        yield f"price: {format_range(price, NO_UNIT)}"
    for note in notes:
        yield f"note: {note}"


def sum_prices(phases: Sequence[PhaseEstimate], prices: Mapping[str, float]) -> Floats:
    """Return the price of all phases. ``prices`` is the result of `unit_prices`."""
    amounts = (getattr(phase, name) * price for phase in phases for name, price in prices.items())
    return sum(amounts, ZERO)


def value_range(total: Floats) -> tuple[float, float, float]:
    """Return (estimate, low, high), where the range contains the truth at least 9 times out of 10.

    ``total`` contains the point estimate, followed by its bootstrap replicates.
    """
    # With few groups, bootstrap ranges are slightly too narrow, so take 95% of the replicates.
    low, high = np.quantile(total[1:], [0.025, 0.975])
    return float(total[0]), float(min(low, total[0])), float(max(high, total[0]))


def format_range(total: Floats, units: Units) -> str:
    """Return text such as ``40 h (30 to 55)``, or only the estimate if it is exact.

    ``total`` has the point estimate, followed by its bootstrap replicates. ``units`` has (size,
    suffix) pairs, the largest first. The first unit that the range's upper end reaches is used.
    """
    value, low, high = value_range(total)
    fitting_units = [(size, suffix) for size, suffix in units if high >= size]
    size, suffix = fitting_units[0] if fitting_units else units[-1]

    text = _round(value / size) + suffix
    low_text = _round(low / size)
    high_text = _round(high / size)
    return text if low_text == high_text else f"{text} ({low_text} to {high_text})"


def _round(number: float) -> str:
    """Format whole and large numbers without decimals, and others with two significant digits."""
    return f"{number:,.0f}" if number >= 10 or number == round(number) else f"{number:.2g}"
