"""The lines of a plan, and the consent that they need."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from nextscale.infra.errors import ConfirmationError, RefusalError
from nextscale.infra.wording import count_of
from nextscale.pipelines.engine.progress import clock
from nextscale.pipelines.recipes.recipe import MAX_LOST

# Work up to these limits is repeated without asking.
MAX_GPU_S = 300.0
MAX_REQUESTS = 100  # This applies to answers and to downloads.
ANSWERS = "answers"  # The unit of a change that repeats requests.
REMOVE = "pack.outdated=remove"
MIN_SAMPLES = 5  # Fewer samples are never a large part of anything.


@dataclass(frozen=True)
class Change:
    """What a run would do to the content of a table, of packs or of an export."""

    name: str
    num_stored: int
    unit: str = "rows"  # What is counted.
    num_redone: int = 0
    num_lost: int = 0
    cause: str = ""
    # This is all that the run asks and encodes for it, also for new rows.
    num_requests: int = 0
    num_images: int = 0
    # This is what the redone rows cost.
    num_downloads: int = 0
    gpu_s: float = 0.0
    # It is "about" for an estimate, and "up to" if the numbers depend on outdated tables.
    precision: str = ""
    max_lost: float = 1.0  # The fraction that it may lose.
    # Whether its dataset has packs or exports. Replacing much then needs `--yes`, even if cheap.
    is_in_use: bool = False
    further_override: str = ""  # A run also needs this setting to make the change.

    def __str__(self) -> str:
        effects = {"redo": self.num_redone, "lose": self.num_lost}
        amounts = [f"{verb} {self._format(count)}" for verb, count in effects.items() if count]
        costs = [count_of(self.num_requests, "requests")] if self.num_requests else []
        costs += [f"{count_of(self.num_images, 'images')} to encode"] if self.num_images else []
        if not amounts:
            return " ".join(filter(None, (self.name, "would take", self.precision, *costs)))
        costs += [count_of(self.num_downloads, "downloads")] if self.num_downloads else []
        costs += [f"{clock(self.gpu_s)} hours of GPU time"] if self.gpu_s else []
        effect = f"would {' and '.join(amounts)}"
        bound = ""
        if self.precision == "up to" and self.num_redone == self.num_stored and not self.num_lost:
            effect = "would redo some or all"  # "Up to all" reads like all.
            bound = "at most "
        text = f"{self.name} {effect} of its {self.num_stored:,} {self.unit}"
        text += f" ({bound}{', '.join(costs)})" if costs else ""
        return f"{text}, because {self.cause}" if self.cause else text

    def _format(self, count: int) -> str:
        return f"{self.precision} {count:,}".strip()

    def is_above(self, count: int, fraction: float) -> bool:
        """Return whether ``count`` is certainly more than a fraction of what is stored."""
        is_known = self.precision != "up to"  # A run checks again once it knows the number.
        return is_known and count >= MIN_SAMPLES and count > fraction * self.num_stored

    @property
    def loses_too_much(self) -> bool:
        return self.is_above(self.num_lost, self.max_lost)


def name_override(changes: Sequence[Change]) -> str:
    """Return the settings that accept the losses of a plan, or "" if it needs none."""
    losses = [change for change in changes if change.loses_too_much]
    if not losses:
        return ""
    fraction = max(change.num_lost / change.num_stored for change in losses)
    # Rounding up leaves room for the packs, whose samples may differ from those of the dataset.
    amount = math.ceil(round(20 * fraction, 6)) / 20
    further = dict.fromkeys(change.further_override for change in losses)
    return " ".join(filter(None, (f"max_lost={amount:g}", *further)))


def needs_yes(changes: Sequence[Change]) -> bool:
    """Return whether a plan repeats so much work that the user must confirm it."""
    known = (change for change in changes if change.precision != "up to")
    num_requests = sum(change.num_redone for change in known if change.unit == ANSWERS)
    return (
        sum(change.gpu_s for change in changes) > MAX_GPU_S
        or sum(change.num_downloads for change in changes) > MAX_REQUESTS
        or num_requests > MAX_REQUESTS
        or any(item.is_in_use and item.is_above(item.num_redone, MAX_LOST) for item in changes)
    )


def approve(changes: Sequence[Change], *, yes: bool) -> None:
    """Stop a run unless the user has accepted a plan.

    Raises:
        RefusalError: More than `max_lost` would be lost, whatever ``yes`` is.
        ConfirmationError: Expensive work would be repeated, and ``yes`` is not set.
    """
    lacks_yes = not yes and needs_yes(changes)
    named = (item for item in changes if item.loses_too_much or (lacks_yes and item.num_redone))
    plan = "; ".join(map(str, named))
    override = name_override(changes)
    if override:
        also = ", and --yes for the repeated work" if lacks_yes else ""
        raise RefusalError(f"{plan}. Remove the cause, or add {override} to accept the loss{also}")
    if lacks_yes:
        raise ConfirmationError(plan)
