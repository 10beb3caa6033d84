"""Balancing: how often each topic occurs among the rows that pass all rules (paper, 5.2 and 5.4).

    rows (topic, sample_id)  ->  table quota: one row per topic  ->  repeats of every row

A row's *repeats* are how often it is used, and 0 repeats reject it. Random choices use u, a uniform
number in [0, 1) that is a hash of the seed and the row's id.

The quota is computed from counts and ranks over all rows. Afterwards, each part is balanced
independently, and the result does not depend on the parts.
"""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from fractions import Fraction
from typing import ClassVar, NamedTuple

import duckdb
import pyarrow as pa

from nextscale.infra.config import check_range
from nextscale.infra.draws import Purpose, uniform_sql
from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.pipelines.decisions.ranks import Scan, find_ranked_rows

VERSION = 2  # Raise this if the same counts give other quotas.
# These constants define `cap_for_skew`.
_TAIL = 0.4  # The cap follows the topics of this fraction of the rows.
_EVEN = 0.8  # A source stays complete if topics of equal size can hold this fraction of its rows.
_MIN_KEPT = 0.5
_WANTED = pa.schema(
    {
        "topic": pa.string(),
        "repeats": pa.int32(),
        "rate": pa.float64(),
        "num_rows": pa.int64(),
        "num_uses": pa.float64(),
    }
)

UNUSABLE = "\x01"
"""The prefix with which a scan marks the topics of rows that cannot become documents."""


@dataclass(frozen=True, kw_only=True)
class Balance:
    """How often topics occur among the kept rows. Rows without a topic are not balanced.

    By default, all topics get a cap that follows their skew (see `cap_for_skew`). Three methods
    replace it. ``keep_rates``, ``temperature`` and ``cap`` remove rows, in this order. ``share``
    keeps a fraction of all rows, by removing rows from the largest topics. ``target`` sets the
    distribution, and the result is as large as ``max_repeats`` allows. Rows are selected by a hash
    of the seed and their id. Raises ConfigError for invalid values.
    """

    not_in_output: ClassVar[tuple[str, ...]] = ("level",)  # `Decision.usable` covers it.

    by: str = "topic"  # SQL expression that gives a row's topic, as text.
    # Fraction of rows to keep for each named topic. The rate of other topics is 1.
    keep_rates: dict[str, float] = field(default_factory=dict)
    # Temperature T that flattens the distribution: topic sizes become proportional to count^(1/T).
    # A value of 1 changes nothing.
    temperature: float | None = None
    cap: int | None = None  # Maximum number of rows per topic.
    # Fraction of the result for each named topic. Other topics divide the rest in proportion to
    # their counts. If a named topic has no rows, the other fractions grow in proportion.
    target: dict[str, float] = field(default_factory=dict)
    max_repeats: int = 1  # How often a row may be used to reach the `target` distribution.
    total: int | None = None  # Maximum number of rows in the result, with repeats. Needs `target`.
    seed: int = 0  # Seed for the random selection of rows within each topic.
    # Fraction of all rows to keep, by giving all topics the same cap.
    share: float | None = None
    # Only images and clips that are large enough for this resolution are counted, so that the packs
    # get the wanted topics. The default is the recipe's `documents.level`, also in mixtures.
    level: int | None = None

    def __post_init__(self) -> None:
        for name in ("keep_rates", "target"):
            for topic, fraction in getattr(self, name).items():
                if not 0 <= fraction <= 1:
                    raise ConfigError(
                        f"{name}: {topic} is {fraction}, use a fraction between 0 and 1"
                    )
        check_range(self, ("temperature", "cap", "max_repeats", "total"), 1)
        check_range(self, ("share",), 0, 1)
        if self.level is not None:
            PAPER.sizes(self.level)  # This refuses an unknown level.
        if self.share is not None:
            for name in ("keep_rates", "temperature", "cap", "target"):
                if getattr(self, name):
                    raise ConfigError(f"share and {name} exclude each other: remove one")
        if self.target:
            self._check_target()
        elif self.max_repeats > 1 or self.total is not None:
            name = "total" if self.total is not None else "max_repeats"
            raise ConfigError(f"{name} is {getattr(self, name)} without a `target`: add one")

    def _check_target(self) -> None:
        """Raise ConfigError if ``target`` sums to more than 1, or another method is also set."""
        total_fraction = sum(map(_as_decimal, self.target.values()))
        if total_fraction > 1:
            raise ConfigError(
                f"target: the sum of the fractions is {float(total_fraction):g}: use at most 1"
            )
        for name in ("keep_rates", "temperature", "cap"):
            if getattr(self, name):
                raise ConfigError(f"target and {name} exclude each other: remove one")

    @property
    def named_topics(self) -> list[str]:
        """The topics that ``keep_rates`` or ``target`` mention, sorted."""
        return sorted({*self.keep_rates, *self.target})

    @property
    def depends_on_counts(self) -> bool:
        """Whether a row's repeats depend on the other rows. Only plain ``keep_rates`` do not."""
        return not self.keep_rates or bool(self.temperature or self.cap)

    @property
    def u(self) -> str:
        """The SQL expression for a row's reproducible random number, uniform in [0, 1)."""
        return uniform_sql(Purpose.RESAMPLING, "sample_id", self.seed)


class Quota(NamedTuple):
    """How many repeats the rows of a topic get."""

    repeats: int  # Every row is used at least this often.
    rate: float  # Rows whose random number u is below this rate get one more repeat.
    # At most this many rows get the extra repeat, in the order of (u, sample_id).
    num_more: int | None = None

    def count_uses(self, num_rows: int) -> float:
        """Return the expected number of uses for a topic with this many rows."""
        return num_rows * self.repeats + min(num_rows * self.rate, self.num_more or math.inf)


def check_topics(balance: Balance | None, known: Collection[str]) -> None:
    """Raise ConfigError if balancing names a topic that the column ``topic`` never contains."""
    if balance is None or balance.by.strip() != "topic":
        return
    unknown = [topic for topic in balance.named_topics if topic not in known]
    if unknown:
        raise ConfigError(
            f"decide.balance: unknown topic `{unknown[0]}`: choose one of "
            f"{', '.join(sorted(known))}"
        )


def quotas(balance: Balance, counts: Mapping[str, int]) -> dict[str, Quota]:
    """Return how often each topic's rows are used, given each topic's row count (at least 1)."""
    if balance.share is not None:
        num_kept = math.ceil(_as_decimal(balance.share) * sum(counts.values()))
        return _exact_quotas(divide(num_kept, counts), counts)
    if balance.target:
        return _exact_quotas(target_repeats(balance, counts), counts)
    if not (balance.keep_rates or balance.temperature or balance.cap):
        cap = cap_for_skew(counts.values())
        return {topic: Quota(repeats=0, rate=1.0, num_more=cap) for topic in counts}

    # Otherwise, each row is kept once with its topic's rate as the probability, up to the cap.
    rates = {topic: balance.keep_rates.get(topic, 1.0) for topic in counts}
    if balance.temperature is not None:
        # Topic sizes become proportional to size ** (1 / temperature).
        factors = {}
        for topic, count in counts.items():
            if rates[topic] > 0:
                remaining = count * rates[topic]
                factors[topic] = remaining ** (1 / balance.temperature) / remaining
        # Rows are only removed, so the smallest topic keeps all of its remaining rows.
        max_factor = max(factors.values(), default=1.0)
        for topic, factor in factors.items():
            rates[topic] = rates[topic] * factor / max_factor
    # With `repeats=0`, a row is only used if it is selected for the one extra repeat.
    return {
        topic: Quota(repeats=0, rate=rate, num_more=balance.cap) for topic, rate in rates.items()
    }


def cap_for_skew(counts: Collection[int]) -> int:
    """Return the default limit for the rows of a topic, given the row counts of all topics.

    As in MetaCLIP, all topics get one cap, which follows from the fraction of rows in the smallest
    topics (H. Xu et al., arXiv:2309.16671, section 3.4). There, the cap is the topic size at one
    quantile of the rows, which jumps if there are few topics. We take the mean size below it.

    The cap is raised if it would cost many rows for little evenness. At least half of the rows
    stay, and 3% more rows shrink the result by less than 10%. NextFlow (5.2) states no method.
    """
    total = sum(counts)
    if not total:
        return 0

    tail_rows = remaining = _TAIL * total
    size_sum = 0.0
    for count in sorted(counts):
        taken = min(count, remaining)
        size_sum += taken * count
        remaining -= taken
    tail_size = round(size_sum / tail_rows)

    # The largest even subset has the k largest topics, each cut to the size of the k-th.
    even_rows = max(rank * count for rank, count in enumerate(sorted(counts, reverse=True), 1))
    # Each row by which it misses `_EVEN` allows dropping 2.5 rows, which is half at a share of 60%.
    min_rows = max(_MIN_KEPT * total, total - 2.5 * (_EVEN * total - even_rows))
    by_number = {str(number): count for number, count in enumerate(counts)}
    return max(tail_size, *divide(round(min_rows), by_number).values())


def _exact_quotas(totals: Mapping[str, int], counts: Mapping[str, int]) -> dict[str, Quota]:
    """Spread each topic's total number of uses as evenly as possible over its rows.

    ``totals`` has the wanted uses, and ``counts`` the available rows. For 7 uses of 3 rows, each
    row is used twice, and one random row a third time.
    """
    quota_by_topic = {}
    for topic, count in counts.items():
        repeats, remainder = divmod(totals[topic], count)
        # With the rate 1, any row may get an extra repeat, and exactly `remainder` rows get it.
        quota_by_topic[topic] = Quota(repeats, rate=float(remainder > 0), num_more=remainder)
    return quota_by_topic


def divide(total: int, counts: Mapping[str, int]) -> dict[str, int]:
    """Divide ``total`` rows as evenly as possible among topics, and return each topic's number.

    ``counts`` has the available rows of each topic. All topics have the same cap, which is as high
    as ``total`` allows (H. V. Vo et al., arXiv:2405.15613, section 3.3).
    """
    # Small topics come first, so that larger ones get what they cannot use.
    by_size = sorted(counts, key=lambda topic: (counts[topic], topic))
    rows = {}
    for number, topic in enumerate(by_size):
        topics_left = len(by_size) - number
        rows[topic] = min(counts[topic], total // topics_left)
        total -= rows[topic]
    return rows


def target_repeats(balance: Balance, counts: Mapping[str, int]) -> dict[str, int]:
    """Return the total number of row uses for each topic that gives the ``target`` distribution.

    ``counts`` has the available rows of each topic. The result is as large as ``max_repeats`` and
    ``total`` allow, and is rounded by the largest remainder method.
    """
    unnamed_fraction = 1 - sum(map(_as_decimal, balance.target.values()))
    unnamed_rows = sum(count for topic, count in counts.items() if topic not in balance.target)
    weights: dict[str, Fraction | float] = {}
    for topic, count in counts.items():
        if topic in balance.target:
            weights[topic] = _as_decimal(balance.target[topic])
        else:
            weights[topic] = unnamed_fraction * count / unnamed_rows

    # The weights sum to less than 1 if some topics have no rows.
    total_weight = sum(weights.values())
    if not total_weight:
        return dict.fromkeys(counts, 0)
    fractions = {topic: weight / total_weight for topic, weight in weights.items()}

    # The topic that runs out of rows first limits the size of the result.
    limits = [
        balance.max_repeats * counts[topic] / fraction
        for topic, fraction in fractions.items()
        if fraction
    ]
    total = int(min(limits))
    if balance.total is not None:
        total = min(total, balance.total)

    repeats = {topic: int(fraction * total) for topic, fraction in fractions.items()}
    remainders = {topic: fractions[topic] * total - repeats[topic] for topic in fractions}
    by_remainder = sorted(remainders, key=lambda topic: (-remainders[topic], topic))
    num_missing = total - sum(repeats.values())
    for topic in by_remainder[:num_missing]:
        repeats[topic] += 1
    return repeats


def prepare_quota(
    con: duckdb.DuckDBPyConnection, scan: Scan, max_rows: int, balance: Balance
) -> None:
    """Create the temporary table ``quota``, with one row per topic, which `repeats_sql` reads.

    ``scan`` covers the rows that have passed the rules, of which there are at most ``max_rows``.
    Their ``value`` is the random number `Balance.u`. The columns ``num_rows`` and ``num_uses`` have
    each topic's size before resampling, and its expected size afterwards.

    Rows with the prefix `UNUSABLE` are not counted, and are resampled at the rate of their topic.
    A topic that only has such rows still gets a quota, because exports may use them.
    """
    rows: list[dict[str, str | float]] = []

    def choose_ranks(all_counts: Mapping[str, int]) -> dict[str, int]:
        """Return the rank of the last row that may get an extra repeat, if a topic has a limit."""
        counts = {
            key: count
            for key, count in all_counts.items()
            if not (key.startswith(UNUSABLE) and key[1:] in all_counts)
        }
        usable = {key: count for key, count in counts.items() if not key.startswith(UNUSABLE)}
        by_topic = quotas(balance, {key.removeprefix(UNUSABLE): counts[key] for key in counts})
        by_topic |= quotas(balance, usable)

        rows.clear()
        ranks = {}
        for key, count in counts.items():
            quota = by_topic[key.removeprefix(UNUSABLE)]
            sizes = {"num_rows": count, "num_uses": quota.count_uses(count)}
            rows.append({"topic": key, "repeats": quota.repeats, "rate": quota.rate, **sizes})
            if quota.num_more and quota.num_more <= count:
                ranks[key] = quota.num_more
        return ranks

    con.register("last_rows", find_ranked_rows(con, scan, max_rows, choose_ranks))
    con.register("wanted", pa.Table.from_pylist(rows, _WANTED))
    con.execute(f"""
        CREATE OR REPLACE TEMP TABLE quota AS
        SELECT ltrim(topic, '{UNUSABLE}') AS topic, repeats, rate, value AS last_u,
            sample_id AS last_id, num_rows, num_uses,
            NOT starts_with(wanted.topic, '{UNUSABLE}') AS is_usable
        FROM wanted LEFT JOIN last_rows USING (topic)
    """)
    con.unregister("last_rows")
    con.unregister("wanted")


def repeats_sql(balance: Balance) -> str:
    """Return SQL for how often a row is used, after a join with its topic's row of ``quota``.

    All rows get the topic's base repeats, and a random selection gets one more. A row without a
    topic is used once.
    """
    # `balance.u` is the row's random number in [0, 1). In the order of (u, sample_id), rows up to
    # (last_u, last_id) are within the topic's limit. If last_u is NULL, all rows are.
    within_limit = f"{balance.u} < last_u OR ({balance.u} = last_u AND sample_id <= last_id)"
    extra_repeat = f"({balance.u} < rate AND (last_u IS NULL OR {within_limit}))::INTEGER"
    return f"coalesce(repeats + {extra_repeat}, 1)"


def absent_topics(con: duckdb.DuckDBPyConnection, balance: Balance) -> list[str]:
    """Return the topics that balancing names, but no passed row has. Needs the table ``quota``."""
    existing = {topic for (topic,) in con.execute("SELECT topic FROM quota").fetchall()}
    return [topic for topic in balance.named_topics if topic not in existing]


def _as_decimal(value: float) -> Fraction:
    """Return a float's decimal value, because 0.1, 0.2 and 0.7 do not sum to 1 in binary."""
    return Fraction(str(value))
