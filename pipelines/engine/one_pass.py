"""One pass over the media: a phase also computes the rows of later phases, its *followers*.

    load ─► decode ─┬─► operators of the phase ───────────► its unit's file
                    └─► gate ─► operators of a follower ──► the follower's precomputed rows

Afterwards, each follower runs like any other phase. It takes the precomputed rows that it needs
(`reuse.split_part`), and computes the rest itself. Precomputed rows are thus only a cache, and
decide nothing about the content of a table. Retries and units that have crashed run without
followers, so that a row only fails in the table whose operator crashes.

Each table is charged for its own operators. Reading and decoding count for the first phase.

On GPUs, a pass also computes the units of the same phase for *other sources*, so that the models
are loaded once. Each of these phases then finds its units, as after an interruption.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cached_property

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.store.part_files import SUFFIX, encode
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.leases import is_held
from nextscale.pipelines.engine.failed_rows import have_nearly_all_failed, list_expected_columns
from nextscale.pipelines.engine.job import Job, make_job, reusable_record
from nextscale.pipelines.engine.phase_spec import Follower, PhaseSpec
from nextscale.pipelines.engine.pool import Pool, Retry, RunCosts
from nextscale.pipelines.engine.row_inputs import CONTENT_DIGEST, content_digests
from nextscale.pipelines.engine.stages import split_stages


def choose_followers[PhaseT: PhaseSpec](
    storage: Storage, phase: PhaseT, retry: Retry | None = None
) -> PhaseT:
    """Return the phase with only the followers that can join its pass, and with a pool for all."""
    if retry is not None or not phase.followers or _needs_own_pass(phase):
        return replace(phase, followers=())

    has_new_operators = reusable_record(storage, phase) is None
    chosen: list[Follower] = []
    pool = phase.pool
    for follower in phase.followers:
        has_same_decoder = follower.phase.operators[:1] == split_stages(phase.operators).before[:1]
        if not has_same_decoder or _needs_own_pass(follower.phase):
            continue
        if has_new_operators and reusable_record(storage, follower.phase) is not None:
            continue  # The follower has most of its rows, and its GPUs would be idle.
        shared_pool = _share_pool([phase, *(other.phase for other in chosen), follower.phase])
        if shared_pool is not None:
            chosen.append(follower)
            pool = shared_pool
    return replace(phase, followers=tuple(chosen), pool=pool)


def join_other_sources(job: Job, phases: Sequence[PhaseSpec]) -> Iterator[Job]:
    """Yield the jobs of those phases for other sources that can use the workers of ``job``."""
    if job.retry is not None or _needs_own_pass(job.phase):
        return
    for phase in phases:
        if is_held(job.storage, phase.table):  # Another run is computing this table.
            continue
        with_followers = choose_followers(job.storage, phase)
        if with_followers.all_operators == job.phase.all_operators:
            yield make_job(job.storage, replace(with_followers, pool=job.phase.pool))


def share_workers[PhaseT: PhaseSpec](phases: Sequence[PhaseT]) -> list[PhaseT]:
    """Return the phases of several sources, each with the later ones as `other_sources`."""
    return [
        replace(phase, other_sources=tuple(phases[number + 1 :]))
        for number, phase in enumerate(phases)
    ]


def _needs_own_pass(phase: PhaseSpec) -> bool:
    """Return whether a phase has stored answers, or a limit on its requests or its failed rows."""
    return phase.pool.max_failed is not None or any(
        operator.asks_model or operator.sends_requests for operator in phase.operators
    )


def _share_pool(phases: Sequence[PhaseSpec]) -> Pool | None:
    """Return a pool that suits all phases, or None if they ask for different workers."""
    # A phase without models and without settings runs in any pool.
    pools = [
        phase.pool
        for phase in phases
        if phase.pool != Pool() or split_stages(phase.operators).device
    ]
    if not pools:
        return Pool()
    if len(pools) > 1 and any(pool.memory_gb for pool in pools):
        return None  # A stated amount of memory only covers the models of its own phase.
    batch_rows = min(pool.batch_rows for pool in pools)
    unit_rows = min((pool.unit_rows for pool in pools if pool.unit_rows), default=None)
    distinct = {replace(pool, batch_rows=batch_rows, unit_rows=unit_rows) for pool in pools}
    return distinct.pop() if len(distinct) == 1 else None


def charge_followers(storage: Storage, phase: PhaseSpec, costs: RunCosts) -> None:
    """Move the costs of the followers' operators from a finished pass to their own tables.

    A table's GPU time decides whether a run asks before it recomputes the table.
    """
    for account in sorted({account for account, _ in costs.times.seconds} - {phase.account}):
        # A repeated call replaces the file, because its name only depends on the phase.
        path = f"{account}{phase.fingerprint[:12]}.json"
        storage.write_json(path, costs.take_account(account).to_saved())


class FollowerWorker:
    """Selects and writes the rows of a follower, for the `UnitWorker` of an earlier phase."""

    def __init__(self, follower: Follower, job: Job) -> None:
        self.gate = follower.gate
        self.job = job
        # The first operator is the decoder, which has already run.
        self.stages = split_stages(follower.phase.operators[1:], follower.phase.account)
        self.schema = job.precomputed_schema
        self._stored: tuple[int, pa.Table] | None = None  # The latest part's number and digests.

    @cached_property
    def _expected_columns(self) -> list[list[str]]:
        return list_expected_columns(self.job)

    def select_rows(
        self, part: int, loaded: pa.Table, decoded: pa.Table, scored: pa.Table
    ) -> pa.Table:
        """Return the rows of ``decoded`` that pass the gate and have no valid stored result.

        Args:
            part: The number of the batch's part.
            loaded: The batch with its media.
            decoded: The same rows after the decoder.
            scored: The same rows after the first stage of the earlier phase.
        """
        job = self.job
        key = job.phase.key
        if self._stored is None or self._stored[0] != part:
            self._stored = part, job.old_rows({*job.old_parts(part), *job.further_parts(part)})
        _, stored = self._stored

        digests = content_digests(loaded, job.read_columns(loaded))
        stored = stored.filter(pc.is_in(stored[key], loaded[key].combine_chunks()))
        results = set(zip(stored[key].to_pylist(), stored[CONTENT_DIGEST].to_pylist(), strict=True))
        inputs = zip(loaded[key].to_pylist(), digests.to_pylist(), strict=True)
        is_outdated = pa.array([row not in results for row in inputs], pa.bool_())
        is_selected = pc.and_(is_outdated, pc.is_null(scored["error"]))
        if self.gate is not None:
            is_selected = pc.and_(is_selected, self.gate(scored))
        rows = decoded.drop_columns(CONTENT_DIGEST).append_column(CONTENT_DIGEST, digests)
        # A filter copies all pixels, even if it removes no row.
        return rows if pc.all(is_selected, skip_nulls=False).as_py() else rows.filter(is_selected)

    def write(self, part_fingerprint: str, start: int, tables: Sequence[pa.Table]) -> None:
        """Store the results for the unit at row ``start`` of a part of the earlier phase."""
        if not tables:
            return
        rows = pa.concat_tables(tables)
        # If a run stops for these failures, they must not wait for a later run to store them.
        if not have_nearly_all_failed(rows, self._expected_columns):
            folder = self.job.precomputed_folder(part_fingerprint)
            self.job.storage.write(f"{folder}/{start:09d}{SUFFIX}", encode(rows))
