"""Cost accounting: count the resources that a run uses, and charge them to its recipe."""

import threading
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

from nextscale.infra.config import check_range

USED: defaultdict[str, float] = defaultdict(float)
"""The resource counters of this process since the last `take_used`. `USES` explains the keys."""

USES = {
    "images": "images that operators have read",
    "tokens": "tokens of documents",
    "vlm_tokens": "tokens that a vision-language model has read or written",
    "generated_images": "images that an endpoint has generated",
    "smaller_batches": "how often memory has run out, so that later batches are smaller",
    "network_rows": "images or texts that networks have computed, with the padding",
    "padded_rows": "rows of zeros that have filled the batches of networks",
    "network_s": "seconds in which workers have run networks or launched them on a GPU",
    "cpu_s": "CPU time in seconds",
    "reserved_cpu_s": "seconds of CPUs, besides those of a pool's workers",
    "gpu_s": "seconds of GPUs, besides those of a pool's workers",
}
_padding_lock = threading.Lock()  # The batches of a network may run in several threads.


def take_used() -> dict[str, float]:
    """Return the resource counters of this process, and reset them."""
    return {name: USED.pop(name, 0.0) for name in USES}


def record_padding(num_rows: int, batch_rows: int) -> None:
    """Count the computed rows and the padding when ``num_rows`` inputs fill fixed-size batches."""
    padding = -num_rows % batch_rows
    with _padding_lock:
        USED["network_rows"] += num_rows + padding
        USED["padded_rows"] += padding


def padded_fraction(used: Mapping[str, float]) -> float:
    """Return the fraction of the networks' input rows that were padding, or 0 without any rows."""
    return used.get("padded_rows", 0) / (used.get("network_rows") or 1)


@dataclass(frozen=True, kw_only=True)
class Prices:
    """The prices from which the cost of a run is computed, in any currency."""

    cpu_hour: float = 0.0  # Price of one CPU that workers reserve for an hour.
    gpu_hour: float = 0.0  # Price of one GPU that workers reserve for an hour.
    # Price of a million tokens that a captioning endpoint reads or writes.
    million_tokens: float = 0.0
    thousand_images: float = 0.0  # Price of a thousand images that an endpoint generates.

    def __post_init__(self) -> None:
        check_range(self, ("cpu_hour", "gpu_hour", "million_tokens", "thousand_images"), 0)

    def cost(self, used: Mapping[str, float]) -> float:
        """Return the total price of the resource counters in ``used`` (see `USES`)."""
        worker_cost = (
            used["reserved_cpu_s"] * self.cpu_hour + used["gpu_s"] * self.gpu_hour
        ) / 3600
        token_cost = used["vlm_tokens"] * self.million_tokens / 1e6
        image_cost = used["generated_images"] * self.thousand_images / 1e3
        return worker_cost + token_cost + image_cost


@dataclass(frozen=True)
class Account:
    """The recipe and dataset to which a run's records, metrics and costs are attributed."""

    recipe: str = ""  # The recipe's file, or the name of a built-in recipe.
    dataset: str = ""
    prices: Prices = field(default_factory=Prices)


_accounts = [Account()]


def current_account() -> Account:
    """Return the account that work is charged to, as set by the innermost `charge_to` block."""
    return _accounts[-1]


@contextmanager
def charge_to(account: Account) -> Iterator[None]:
    """Charge all tables that are computed inside the ``with`` block to an account."""
    # Reset the process's usage counters, so that earlier direct calls of operators are not charged.
    USED.clear()
    _accounts.append(account)
    try:
        yield
    finally:
        _accounts.pop()
