"""Write the plan of a set of packs: which document is in which pack, in the order of the packs.

    <packs>/plan/part-000000.parquet …  rows of `packing.plan.PLAN`, rejected rows last
    <packs>/_plan/                      selection and manifest, until the packs are complete

Tasks select, slice and sort the documents, and write the files. The driver only assigns the packs,
one window after another, and its memory does not grow with the documents. The bytes of the plan
depend only on the tokens and the settings.
"""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.packing.blend import blend, quotas
from nextscale.packing.plan import PLAN, plan_windows
from nextscale.packing.strategies import TRIAL_DOCUMENTS, CostRange, Packing, choose_budget
from nextscale.packing.summary import PlanSummary
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.stages.pack import selection
from nextscale.pipelines.stages.pack.blocks import split_blocks
from nextscale.pipelines.stages.pack.manifest import Epoch, Limits, Manifest, take_tokens
from nextscale.pipelines.stages.pack.noise_variants import check_metadata
from nextscale.pipelines.stages.pack.packed_versions import find_new
from nextscale.pipelines.stages.pack.prefixes import (
    ShortPrefixError,
    as_limits,
    estimate_quotas,
    require_enough,
)
from nextscale.pipelines.stages.pack.spec import PackPhase
from nextscale.pipelines.stages.pack.used_documents import find_unused

PLAN_PART_ROWS = 1 << 18  # A plan file ends at a pack boundary after at least this many rows.


def plan_packs(storage: Storage, phase: PackPhase) -> dict[str, Any]:
    """Write the plan if it does not exist, and return its metadata.

    Raises:
        ConfigError: There is nothing to pack, the tables are incompatible, or the mixture's weights
            cannot be met.
        ShortPrefixError: A component needs more documents than have been tokenized for it.
    """
    metadata_path = f"{phase.folder}/_plan/plan.json"
    if not storage.exists(metadata_path):
        for component in phase.components:
            # A noise variant is the same tokens table with other noise, so its metadata must match.
            for variant in component.noise_variants:
                check_metadata(storage, variant, component.tokens)
        try:
            storage.write_json(metadata_path, _write_plan(storage, phase))
        except ShortPrefixError:
            storage.remove(phase.folder)  # A longer prefix has another folder.
            raise
    metadata: dict[str, Any] = storage.read_json(metadata_path)
    return metadata


def selected_folder(phase: PackPhase, component: int) -> str:
    """Return the temporary folder that lists a component's selected documents."""
    return f"{phase.folder}/_plan/component-{component:02d}/selected"


def _write_plan(storage: Storage, phase: PackPhase) -> dict[str, Any]:
    """Select, shuffle and blend the documents, assign them to packs, and return the metadata.

    When appending to earlier packs, only new repeats are planned, so the plan may be empty.
    """
    packing = phase.packing
    components = phase.components
    earlier = phase.earlier  # The packs to append to, or None when packing from scratch.

    # Select each component's documents. Their totals determine the cost budget of a pack.
    selected = []  # For each component, a list of (block, number of document repeats).
    totals = []
    for number, component in enumerate(components):
        # A block has the documents of one source part. None selects all documents of the block.
        candidates: selection.Candidates = ((block, None) for block in split_blocks(component))
        if earlier is not None:
            candidates = find_new(storage, earlier, component)
        elif phase.exclude:
            candidates = find_unused(storage, phase.exclude, component)
        folder = selected_folder(phase, number)
        blocks = selection.select_documents(storage, folder, candidates, packing)
        selected.append(
            [(block, total.num_repeats) for block, total in blocks if total.num_repeats]
        )
        if earlier is not None and not selected[-1]:
            return {"plan": [], "num_packs": 0}
        if component.fraction < 1 and not selected[-1]:
            raise ShortPrefixError({component.name: math.inf})
        block_totals = [total for _, total in blocks]
        totals.append(selection.add_up(component, block_totals, has_exclude=bool(phase.exclude)))

    if earlier is None:  # Otherwise, the earlier packs have passed this check.
        _check_repeats(phase, totals)
    budgets = selection.mixture_budget_range(components, totals, packing, phase.coefficients)
    document_costs = budgets
    if earlier is not None and earlier.metadata["budget"] is not None:
        # New packs keep the earlier budget if it suits them. A few new documents have no reliable
        # mean, so none of them is rejected for its cost.
        lowest = earlier.metadata["budget"]
        budgets = CostRange(lowest, max(lowest, budgets.highest))
        document_costs = CostRange(lowest, math.inf)
    limits = Limits(phase.slicing, packing, phase.coefficients, document_costs)

    def write_epoch(number: int, epoch: int) -> Epoch:
        folder = selected_folder(phase, number)
        name = phase.components[number].name
        manifest = Manifest(storage, folder.rpartition("/")[0], folder, number, limits, name)
        return manifest.write_epoch(epoch, selected[number])

    # The size of a component's first epoch shows how many epochs it needs.
    first_epochs = [write_epoch(number, 0) for number in range(len(components))]
    found = [epoch.num_tokens for epoch in first_epochs]
    require_enough(phase, found, estimate_quotas(phase, found))
    # When appending, it is not an error if none of the new documents fits into a pack.
    if earlier is not None and not first_epochs[0].num_rows:
        reasons = Counter[str]()
        for path in first_epochs[0].rejected:
            reasons.update(storage.read_table(path, ["reason"])["reason"].to_pylist())
        return {"plan": [], "num_packs": 0, "rejected": reasons}

    epochs = []  # For each component, a list of its epochs.
    for number, num_epochs in enumerate(_count_epochs(phase, first_epochs)):
        later_epochs = [write_epoch(number, epoch) for epoch in range(1, num_epochs)]
        epochs.append([first_epochs[number], *later_epochs])

    # Later epochs drop different prompts than the first, so they may have slightly fewer tokens.
    available = [sum(epoch.num_tokens for epoch in component_epochs) for component_epochs in epochs]
    num_tokens = _count_tokens(phase, as_limits(phase, available))
    require_enough(phase, found, num_tokens)
    fractions = [count / sum(num_tokens) for count in num_tokens]

    def blend_components() -> Iterator[pa.Table]:
        streams = [
            take_tokens(_read_epochs(storage, component_epochs), count)
            for component_epochs, count in zip(epochs, num_tokens, strict=True)
        ]
        return blend(streams, fractions)

    budget = _try_budgets(blend_components(), packing, budgets)
    writer = _PlanWriter(f"{phase.folder}/plan", PlanSummary(packing, budget, fractions))
    if earlier is not None:
        writer.first_pack = earlier.metadata["num_packs"]
        writer.num_rows = earlier.metadata["num_rows"]
    expected_rows = sum(
        round(epoch.num_rows * count / epoch.num_tokens)
        for epoch, count in zip(first_epochs, num_tokens, strict=True)
    )
    # A document has a position for each of its repeats and pieces.
    progress = Progress(f"order of {phase.table}", expected_rows, "positions")

    # Blend the components, assign their rows to packs, and write the plan as it streams.
    packed = plan_windows(blend_components(), packing, budget)
    rejected = _read_rejected(storage, chain.from_iterable(epochs))
    parts = writer.split_parts(chain(packed, rejected))
    tasks = ((storage, path, rows) for path, rows in parts)
    for count in parallel_map(_write_part, tasks):
        progress.add(count)
    progress.close()
    return _metadata(phase, writer, first_epochs, fractions)


def _try_budgets(manifest: Iterable[pa.Table], packing: Packing, budgets: CostRange) -> float:
    """Return the budget of a pack that balances the first documents of a manifest best."""
    tables = []
    for table in manifest:
        tables.append(table.select(["num_tokens", "cost"]))
        if sum(map(len, tables)) >= TRIAL_DOCUMENTS:
            break
    sample = pa.concat_tables(tables)
    return choose_budget(
        sample["num_tokens"].to_numpy(), sample["cost"].to_numpy(), packing, budgets
    )


def _read_epochs(storage: Storage, epochs: Iterable[Epoch]) -> Iterator[pa.Table]:
    """Yield the manifest rows that fit into a pack, one file at a time."""
    for epoch in epochs:
        for path in epoch.files:
            yield storage.read_table(path)


def _read_rejected(storage: Storage, epochs: Iterable[Epoch]) -> Iterator[pa.Table]:
    """Yield the manifest rows that do not fit into a pack, with null as their pack and position."""
    for epoch in epochs:
        for path in epoch.rejected:
            rows = storage.read_table(path)
            rows = rows.append_column("pack", pa.nulls(len(rows), pa.int64()))
            yield rows.append_column("position", pa.nulls(len(rows), pa.int32()))


def _write_part(storage: Storage, path: str, rows: pa.Table) -> int:
    """Write one file of the plan, and return its number of rows."""
    storage.write_part(path, rows, PLAN, "row")
    return len(rows)


def _check_repeats(phase: PackPhase, totals: Sequence[selection.Totals]) -> None:
    """Raise ConfigError if no document is repeated often enough to use every noise variant.

    A noise variant is the same tokens table with different noise. The repeats of a document use the
    variants (``component.tables``) in turn.
    """
    for component, total in zip(phase.components, totals, strict=True):
        max_repeats = total.max_repeats * component.max_epochs
        # A short prefix may not have the repeated documents yet.
        if max_repeats < len(component.tables) and component.fraction == 1:
            raise ConfigError(
                f"{component.tokens.table}: noise_variants is {len(component.tables)}, but no "
                f"document is packed more than {max_repeats} times: lower noise_variants, or raise "
                "`repeats` or `max_epochs`"
            )


def _count_epochs(phase: PackPhase, first_epochs: Sequence[Epoch]) -> list[int]:
    """Return the number of epochs that each component needs to fill its quota of the mixture.

    Raises ConfigError if a component's first epoch is empty, or its ``max_epochs`` is too low.
    """
    for component, epoch in zip(phase.components, first_epochs, strict=True):
        if not epoch.num_tokens:
            raise ConfigError(
                f"component {component.name} has no document that fits into a pack: raise "
                "packing.tokens_per_pack, or remove the component"
            )

    available = [
        component.max_epochs * epoch.num_tokens
        for component, epoch in zip(phase.components, first_epochs, strict=True)
    ]
    weights = [component.share for component in phase.components]
    num_tokens = quotas(weights, as_limits(phase, available), phase.num_tokens)
    require_enough(phase, [epoch.num_tokens for epoch in first_epochs], num_tokens)
    for component, count, limit in zip(phase.components, num_tokens, available, strict=True):
        if count > limit:
            raise ConfigError(
                f"component {component.name}: its share is {count:,} tokens, but max_epochs "
                f"{component.max_epochs} allows only {limit:,}. Raise max_epochs, or lower the "
                "share or num_tokens"
            )
    return [
        max(1, ceil_div(count, epoch.num_tokens))
        for count, epoch in zip(num_tokens, first_epochs, strict=True)
    ]


def _count_tokens(phase: PackPhase, available: Sequence[int]) -> list[int]:
    """Return the number of tokens to pack from each component, at most ``available``."""
    # Validation uses every held-out document, regardless of the weights.
    if phase.components[0].is_validation:
        return list(available)
    # Take as much as the scarcest component allows at these weights, up to the requested total.
    weights = [component.share for component in phase.components]
    num_tokens = quotas(weights, available, num_tokens=None)
    if phase.num_tokens is not None and sum(num_tokens) > phase.num_tokens:
        num_tokens = quotas(weights, available, phase.num_tokens)

    for component, count in zip(phase.components, num_tokens, strict=True):
        if not count:
            raise ConfigError(
                f"component {component.name}: its share is less than 1 token. Raise its share or "
                "num_tokens, or remove the component"
            )
    return num_tokens


@dataclass
class _PlanWriter:
    """Numbers the rows of a plan, divides them into files, and counts what they contain."""

    folder: str
    summary: PlanSummary
    files: list[str] = field(default_factory=list)
    num_rows: int = 0
    first_pack: int = 0  # When appending, this is the number of earlier packs.
    num_dropped_captions: int = 0
    num_cut: int = 0  # Number of repeats that are cut into several pieces.

    def split_parts(self, tables: Iterable[pa.Table]) -> Iterator[tuple[str, pa.Table]]:
        """Yield the path and the rows of each part, given all tables of the plan in their order."""
        pending: list[pa.Table] = []
        for table in tables:
            pending.append(self._add(table))
            if sum(len(rows) for rows in pending) >= PLAN_PART_ROWS:
                yield self._next_path(), pa.concat_tables(pending)
                pending = []
        if pending:
            yield self._next_path(), pa.concat_tables(pending)

    def _next_path(self) -> str:
        """Add the plan's next file to ``files``, and return its path."""
        self.files.append(f"{self.folder}/part-{len(self.files):06d}.parquet")
        return self.files[-1]

    def _add(self, table: pa.Table) -> pa.Table:
        """Add planned rows to the statistics, and return them with global row and pack numbers."""
        row_numbers = pa.array(np.arange(self.num_rows, self.num_rows + len(table)))
        pack_numbers = pc.add(table["pack"], self.first_pack)
        numbered = table.set_column(table.column_names.index("pack"), "pack", pack_numbers)
        self.num_rows += len(table)
        self.summary.add(table)

        # Each row is a piece of a document, numbered from 0. An uncut document only has piece 0.
        piece = table["piece"].to_numpy()
        first_segment = table["first_segment"].to_numpy()
        loses_text = (first_segment > 0) | table["without_text"].to_numpy()
        is_packed = table["pack"].is_valid().to_numpy()
        # If the first piece skips segments or text, the document's caption was dropped.
        self.num_dropped_captions += int((is_packed & (piece == 0) & loses_text).sum())
        # Each document that was cut has exactly one piece 1.
        self.num_cut += int((is_packed & (piece == 1)).sum())
        return numbered.append_column("row", row_numbers).select(PLAN.names)


def _metadata(
    phase: PackPhase,
    writer: _PlanWriter,
    first_epochs: Sequence[Epoch],
    target_fractions: Sequence[float],
) -> dict[str, Any]:
    """Return the plan's files and statistics, which the pack table stores in its record."""
    summary = writer.summary
    fractions = summary.mixture.tolist()
    deviations = summary.deviation.tolist()
    components = []
    for number, (component, epoch) in enumerate(zip(phase.components, first_epochs, strict=True)):
        num_tokens = int(summary.tokens[number])
        num_documents = int(summary.num_documents[number])
        # These are estimates if only a prefix of the documents has tokens.
        all_tokens = round(epoch.num_tokens / component.coverage)
        all_documents = round(epoch.num_rows / component.coverage)
        components.append(
            {
                "name": component.name,
                "dataset": component.dataset,
                "tables": [record.table for record in component.tables],
                "versions": [record.version for record in component.tables],
                "tasks": list(component.tasks),
                "quota": target_fractions[number],  # The requested fraction of the tokens.
                "share": fractions[number],  # The actual fraction.
                "deviation": deviations[number],  # See `PlanSummary.deviation`.
                "num_tokens": num_tokens,
                "epochs": num_tokens / all_tokens,
                "left_out_tokens": max(all_tokens - num_tokens, 0),
                "left_out_documents": max(all_documents - num_documents, 0),
                "prefix": component.prefix and component.fraction,
            }
        )
    return {
        "plan": writer.files,
        "num_rows": writer.num_rows,
        "num_packs": summary.num_packs,
        "rejected": summary.rejected,
        "lower_bound": summary.lower_bound,
        "imbalance": summary.imbalance,
        "token_fill": summary.token_fill,
        "budget": None if math.isinf(summary.budget) else summary.budget,
        "dropped_captions": writer.num_dropped_captions,
        "cut": writer.num_cut,  # The repeats of documents that were cut into several pieces.
        "components": components,
    }
