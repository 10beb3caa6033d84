"""Balancing: how often each topic occurs among the rows that pass all rules (paper, 5.2 and 5.4).

    rows (topic, sample_id)  ->  table quota: one row per topic  ->  repeats of every row

The quota is computed from counts and ranks over all rows. Afterwards, each part is balanced
independently, and the result does not depend on the parts.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from fractions import Fraction
from typing import NamedTuple

import duckdb

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import uniform_sql
from nextscale.operators.embeddings.clusters import ancestor


@dataclass(frozen=True, kw_only=True)
class Balance:
    """How often topics occur among the kept rows. Rows without a topic are not balanced.

    There are three methods. ``keep_rates``, ``temperature`` and ``cap`` remove rows, in this order.
    ``share`` keeps this share of the rows, and takes the others from the largest topics.
    ``target`` sets the distribution: the result is as large as possible if no row is used more than
    ``max_repeats`` times. Rows are selected by u, their uniform number (see `infra.schema.uniform`).
    Raises ConfigError for invalid values.
    """

    by: str = "topic"  # SQL expression of a row's topic
    keep_rates: dict[str, float] = field(default_factory=dict)  # topic -> share of its rows to keep
    temperature: float | None = None  # T: shares are proportional to count^(1/T); 1 changes nothing
    cap: int | None = None  # maximum number of rows per topic
    # Topic -> share of the result. Other topics divide the rest in proportion to their counts. If a
    # topic does not have rows, the other shares grow in proportion.
    target: dict[str, float] = field(default_factory=dict)
    max_repeats: int = 1  # with `target`: how often a row may be used
    total: int | None = None  # with `target`: maximum size of the result
    seed: int = 0
    # Share of the rows to keep, with equal caps. Topics such as `3.12` are paths in a tree, in
    # which each node divides its rows among its children, from the top down.
    share: float | None = None

    def __post_init__(self) -> None:
        for name in ("keep_rates", "target"):
            for topic, share in getattr(self, name).items():
                if not 0 <= share <= 1:
                    raise ConfigError(f"{name}: {topic} is {share}, use a share between 0 and 1")
        check_range(self, ("temperature", "cap", "max_repeats", "total"), 1)
        check_range(self, ("share",), 0, 1)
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
        shares = sum(map(_exact, self.target.values()))
        if shares > 1:
            raise ConfigError(f"target: the sum of the shares is {float(shares):g}: use at most 1")
        for name in ("keep_rates", "temperature", "cap"):
            if getattr(self, name):
                raise ConfigError(f"target and {name} exclude each other: remove one")

    @property
    def named_topics(self) -> list[str]:
        return sorted({*self.keep_rates, *self.target})

    @property
    def u(self) -> str:
        """SQL expression of the row's uniform number."""
        return uniform_sql("sample_id", self.seed)


class Quota(NamedTuple):
    """How many repeats the rows of a topic get."""

    repeats: int  # of every row
    rate: float  # rows with u < rate get one more repeat
    num_more: int | None = None  # maximum number of rows with one more repeat, by (u, sample_id)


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
    """Return the quota of every topic, given the number of its rows (at least 1)."""
    if balance.target or balance.share is not None:
        if balance.share is None:
            repeats = target_repeats(balance, counts)
        else:
            repeats = divide(math.ceil(_exact(balance.share) * sum(counts.values())), counts)
        return {
            topic: Quota(repeats[topic] // n, float(repeats[topic] % n > 0), repeats[topic] % n)
            for topic, n in counts.items()
        }
    rates = {topic: balance.keep_rates.get(topic, 1.0) for topic in counts}
    if balance.temperature is not None:
        remaining = {topic: n * rates[topic] for topic, n in counts.items() if rates[topic] > 0}
        share = {topic: n ** (1 / balance.temperature) / n for topic, n in remaining.items()}
        largest = max(share.values(), default=1.0)
        rates |= {topic: rates[topic] * share[topic] / largest for topic in share}
    return {topic: Quota(0, rate, balance.cap) for topic, rate in rates.items()}


def divide(total: int, counts: Mapping[str, int], depth: int = 1) -> dict[str, int]:
    """Return how many of ``total`` rows each topic gets. Topics are paths such as ``3.12``.

    All children of a node have the same cap, which is as high as the node's rows allow (H. V. Vo et
    al., arXiv:2405.15613, section 3.3).
    """
    if len(counts) == 1:
        return dict.fromkeys(counts, total)
    children: dict[str, dict[str, int]] = defaultdict(dict)
    for topic, count in counts.items():
        children[ancestor(topic, depth)][topic] = count
    by_size = sorted((sum(child.values()), name) for name, child in children.items())
    rows: dict[str, int] = {}
    for number, (size, name) in enumerate(by_size):  # small ones leave their rest to larger ones
        own = min(size, total // (len(by_size) - number))
        rows |= divide(own, children[name], depth + 1)
        total -= own
    return rows


def target_repeats(balance: Balance, counts: Mapping[str, int]) -> dict[str, int]:
    """Return the total repeats of each topic: the target's shares, rounded by largest remainder."""
    rest = 1 - sum(map(_exact, balance.target.values()))
    others = sum(n for topic, n in counts.items() if topic not in balance.target)
    shares = {
        topic: _exact(balance.target[topic]) if topic in balance.target else rest * n / others
        for topic, n in counts.items()
    }
    sum_of_shares = sum(shares.values())
    if not sum_of_shares:
        return dict.fromkeys(counts, 0)
    shares = {topic: share / sum_of_shares for topic, share in shares.items()}
    limits = [balance.max_repeats * counts[topic] / s for topic, s in shares.items() if s]
    total = int(min(limits)) if balance.total is None else min(int(min(limits)), balance.total)
    repeats = {topic: int(share * total) for topic, share in shares.items()}
    by_remainder = sorted(shares, key=lambda topic: (repeats[topic] - shares[topic] * total, topic))
    for topic in by_remainder[: total - sum(repeats.values())]:
        repeats[topic] += 1
    return repeats


def prepare_quota(con: duckdb.DuckDBPyConnection, rows: str, balance: Balance) -> None:
    """Create the table ``quota``. ``rows`` is a query for (topic, sample_id) of all passed rows."""
    rows = f"SELECT topic, sample_id FROM ({rows}) WHERE topic IS NOT NULL"
    counts = con.execute(f"SELECT topic, count(*) FROM ({rows}) GROUP BY topic").fetchall()
    con.execute(
        "CREATE OR REPLACE TEMP TABLE wanted "
        "(topic VARCHAR, repeats INTEGER, rate DOUBLE, num_more BIGINT)"
    )
    if values := [
        (topic, *quota) for topic, quota in sorted(quotas(balance, dict(counts)).items())
    ]:
        con.executemany("INSERT INTO wanted VALUES (?, ?, ?, ?)", values)
    # (last_u, last_id) is the last row with one more repeat. It is NULL if the topic has fewer rows.
    con.execute(
        "CREATE OR REPLACE TEMP TABLE quota AS "
        "SELECT w.topic, w.repeats, w.rate, r.u AS last_u, r.sample_id AS last_id "
        "FROM wanted AS w LEFT JOIN ("
        f"SELECT topic, {balance.u} AS u, sample_id FROM ({rows}) "
        "JOIN wanted USING (topic) WHERE num_more > 0 "
        "QUALIFY row_number() OVER (PARTITION BY topic ORDER BY u, sample_id) = num_more"
        ") AS r USING (topic)"
    )


def repeats_sql(balance: Balance) -> str:
    """Return the SQL expression of a row's repeats, given its columns and its topic's ``quota``."""
    upto_last = f"{balance.u} < last_u OR ({balance.u} = last_u AND sample_id <= last_id)"
    more = f"({balance.u} < rate AND (last_u IS NULL OR {upto_last}))::INTEGER"
    return f"coalesce(repeats + {more}, 1)"


def absent_topics(con: duckdb.DuckDBPyConnection, balance: Balance) -> list[str]:
    """Return the topics that balancing names, but no passed row has. Needs the table ``quota``."""
    existing = {topic for (topic,) in con.execute("SELECT topic FROM quota").fetchall()}
    return [topic for topic in balance.named_topics if topic not in existing]


def _exact(share: float) -> Fraction:
    # The decimal value, because the binary values of 0.1, 0.2 and 0.7 do not sum to 1.
    return Fraction(str(share))
