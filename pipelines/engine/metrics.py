"""Prometheus metrics of running phases, through Ray's exporter (see infra/deploy/monitoring)."""

from collections.abc import Mapping, Sequence
from types import TracebackType

from ray.util.metrics import Counter, Gauge

from nextscale.infra.tables.accounting import current_account
from nextscale.pipelines.engine.progress import Progress, repeat

LABELS = ("dataset", "phase")
# Ray adds the prefix `ray_`, and the suffix `_total` to counters. Keys match `RunCosts.amounts`.
COUNTERS = {
    amount: Counter(f"nextscale_{name}", description, LABELS)
    for amount, name, description in (
        ("rows_computed", "rows", "Rows that operators have computed"),
        ("images", "images", "Images that operators have read"),
        ("tokens", "tokens", "Tokens of documents, for training"),
        ("vlm_tokens", "vlm_tokens", "Tokens that a vision-language model has read or written"),
        ("smaller_batches", "smaller_batches", "How often workers have run out of memory"),
        ("reserved_cpu_s", "cpu_seconds", "Seconds of reserved CPUs"),
        ("gpu_s", "gpu_seconds", "Seconds of reserved GPUs"),
        ("load_s", "load_seconds", "Seconds that workers have read their input"),
        ("operators_s", "operators_seconds", "Seconds of operators before the GPU stage"),
        ("device_s", "device_seconds", "Seconds that the GPU stage was busy"),
        ("waited_s", "device_wait_seconds", "Seconds that the GPU stage has waited for input"),
        ("write_s", "write_seconds", "Seconds that workers have finished and written rows"),
        ("cost", "cost", "Cost by the recipe's prices"),
    )
}
FAILED_ROWS = Counter("nextscale_failed_rows", "Failed rows by stage and type", (*LABELS, "reason"))
ROWS_LEFT = Gauge("nextscale_rows_left", "Rows that a running phase has not finished", LABELS)
MAX_REASONS = 20  # Limits a phase's labels, because custom operators may write any error type.
# Ray 2.60 drops a gauge that was not set for 20 s.
REFRESH_S = 5.0


class PhaseMetrics:
    """Exports a phase's progress, costs and failures while it is open as a context manager."""

    def __init__(self, progress: Progress) -> None:
        self.progress = progress
        self.account = current_account()
        self.labels = {"dataset": self.account.dataset, "phase": progress.label}
        self.reasons: set[str] = set()
        self._refreshing = repeat(self._refresh, REFRESH_S)

    def __enter__(self) -> "PhaseMetrics":
        self._refreshing.__enter__()
        return self

    def __exit__(
        self, type_: type | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._refreshing.__exit__(None, None, None)
        ROWS_LEFT.set(0, self.labels)

    def add(self, amounts: Mapping[str, float], errors: Sequence[Mapping[str, str]] = ()) -> None:
        """Increase the counters by a unit's resource usage, and count its failed rows by reason."""
        amounts = {**amounts, "cost": self.account.prices.cost(amounts)}
        for name, counter in COUNTERS.items():
            if amounts[name]:  # Ray's counters reject an increment of 0.
                counter.inc(amounts[name], self.labels)
        for error in errors:
            reason = f"{error['stage']}:{error['type']}"
            # Limit the number of metric labels: all reasons after the first few count as "other".
            if len(self.reasons) < MAX_REASONS:
                self.reasons.add(reason)
            reason = reason if reason in self.reasons else "other"
            FAILED_ROWS.inc(1, {**self.labels, "reason": reason})

    def _refresh(self) -> None:
        """Set the gauge again, because Ray drops a gauge that is not set regularly."""
        ROWS_LEFT.set(self.progress.total - self.progress.done, self.labels)
