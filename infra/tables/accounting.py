"""Which recipe a run belongs to, what its processes use, and what that costs."""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError

USED: defaultdict[str, float] = defaultdict(float)
"""What this process has used since `take_used`, by the names in `USES`."""

USES = {
    "images": "images that operators have read",
    "tokens": "tokens of documents",
    "vlm_tokens": "tokens that a vision-language model has read or written",
    "generated_images": "images that an endpoint has generated",
    "smaller_batches": "how often memory has run out, so that later batches are smaller",
    "network_rows": "images or texts that networks have computed, with the padding",
    "padded_rows": "rows of zeros that have filled the batches of networks",
    "cpu_s": "CPU time in seconds",
    "reserved_cpu_s": "seconds of CPUs, besides those of a pool's workers",
    "gpu_s": "seconds of GPUs, besides those of a pool's workers",
}


def take_used() -> dict[str, float]:
    """Return what this process has used since the last call."""
    return {name: USED.pop(name, 0.0) for name in USES}


def count_padding(num_rows: int, batch_rows: int) -> None:
    """Add the rows that a network computes for ``num_rows`` inputs, in batches of a fixed size."""
    padding = -num_rows % batch_rows
    USED["network_rows"] += num_rows + padding
    USED["padded_rows"] += padding


def padded_fraction(used: Mapping[str, float]) -> float:
    """Return the share of padding in what networks have computed. Old runs have no counts."""
    return used.get("padded_rows", 0) / (used.get("network_rows") or 1)


@dataclass(frozen=True, kw_only=True)
class Prices:
    """What a run costs, in any currency."""

    cpu_hour: float = 0.0  # of a CPU that workers reserve
    gpu_hour: float = 0.0  # of a GPU that workers reserve
    million_tokens: float = 0.0  # that an endpoint reads or writes for captions
    thousand_images: float = 0.0  # that an endpoint generates
    budget: float | None = None  # at which a run stops, with its interrupted attempts

    def __post_init__(self) -> None:
        check_range(self, ("cpu_hour", "gpu_hour", "million_tokens", "thousand_images"), 0)
        if self.budget is not None and not self.budget > 0:
            raise ConfigError(f"budget is {self.budget}: use more than 0")

    def cost(self, used: Mapping[str, float]) -> float:
        """Return the price of reserved CPUs and GPUs, answers and generated images."""
        hours = used["reserved_cpu_s"] * self.cpu_hour + used["gpu_s"] * self.gpu_hour
        answers = used["vlm_tokens"] * self.million_tokens / 1e6
        return hours / 3600 + answers + used["generated_images"] * self.thousand_images / 1e3


@dataclass(frozen=True)
class Account:
    """What records and metrics of a run are grouped by."""

    recipe: str = ""  # its file or name
    dataset: str = ""
    prices: Prices = field(default_factory=Prices)


_accounts = [Account()]


def current_account() -> Account:
    """Return the account of the innermost `charge_to`."""
    return _accounts[-1]


@contextmanager
def charge_to(account: Account) -> Iterator[None]:
    """Assign all tables that the block computes to a recipe."""
    USED.clear()  # the program may have called operators itself, which the recipe must not pay for
    _accounts.append(account)
    try:
        yield
    finally:
        _accounts.pop()
