"""How many seconds of a dataset's videos were kept, were rejected or failed, and why."""

from dataclasses import dataclass
from typing import NamedTuple

from nextscale.infra.sql import catalog
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.summary.counts import REASON
from nextscale.pipelines.summary.subset import Subset


class LostFootage(NamedTuple):
    """The footage that was rejected or failed for one reason."""

    status: str
    reason: str
    duration_s: float


@dataclass(frozen=True)
class Footage:
    """The totals of the view `footage` for one dataset."""

    kept_s: float
    losses: tuple[LostFootage, ...]  # The largest loss comes first.
    num_unknown: int  # The failed videos whose length is unknown, and not part of any total.

    @property
    def total_s(self) -> float:
        """The duration of all videos whose length is known."""
        return self.kept_s + sum(loss.duration_s for loss in self.losses)

    @property
    def steps(self) -> list[tuple[str, float]]:
        """The (step, seconds) pairs from "seen" to "kept", named like the steps of the funnel."""
        losses = [(f"{loss.status} {loss.reason}", loss.duration_s) for loss in self.losses]
        return [("seen", self.total_s), *losses, ("kept", self.kept_s)]


def sum_footage(recipe: Recipe, subset: Subset) -> Footage | None:
    """Return a dataset's seconds by outcome, or None if it has no video of known length.

    The numbers of a large dataset are extrapolated from its random subset.
    """
    if recipe.modality.example != "clip":
        return None
    with catalog.connect(subset.storage, query="footage") as con:
        if ("footage",) not in con.execute("SHOW TABLES").fetchall():
            return None
        rows = con.execute(
            f"SELECT status, rtrim({REASON}, ':') AS why, coalesce(sum(duration_s), 0) AS seconds, "
            "count(*) FILTER (duration_s IS NULL AND status = 'failed') "
            "FROM footage WHERE dataset = ? GROUP BY ALL ORDER BY seconds DESC, why",
            [recipe.dataset],
        ).fetchall()

    kept_s = 0.0
    losses = []
    num_unknown = 0
    for status, reason, subset_s, num_without_length in rows:
        duration_s = subset_s / subset.fraction
        num_unknown += num_without_length
        if status == "kept":
            kept_s += duration_s
        elif duration_s:
            losses.append(LostFootage(status, reason, duration_s))
    footage = Footage(kept_s, tuple(losses), subset.estimate(num_unknown))
    return footage if footage.total_s else None
