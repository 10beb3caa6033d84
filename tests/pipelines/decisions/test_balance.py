"""Balancing validates its settings, and meets the shares of a target distribution exactly."""

import json
import re
from collections import Counter
from fractions import Fraction
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from nextscale.infra.errors import ConfigError
from nextscale.pipelines.decisions.balance import (
    Balance,
    cap_for_skew,
    check_topics,
    count_uses,
    divide,
    target_repeats,
)
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.run import curate
from nextscale.pipelines.summary.rejections import loss_lines
from tests.pipelines.small_tables import make_recipe, png, write_table
from tests.scenes import query

TOPICS = ("human", "landscape", "food", "o'hare")


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"keep_rates": {"a": 1.5}}, "keep_rates: a is 1.5"),
        ({"keep_rates": {"a": float("nan")}}, "keep_rates: a is nan"),
        ({"temperature": 0.5}, "temperature is 0.5"),
        ({"temperature": float("nan")}, "temperature is nan"),
        ({"cap": 0}, "cap is 0"),
        ({"share": 1.5}, "share is 1.5"),
        ({"share": 0.5, "cap": 5}, "share and cap exclude each other"),
        ({"target": {"a": -0.1}}, "target: a is -0.1"),
        ({"target": {"a": 0.8, "b": 0.3}}, "target: the sum of the fractions is 1.1"),
        ({"target": {"a": 0.8}, "max_repeats": 0}, "max_repeats is 0"),
        ({"target": {"a": 0.8}, "total": 0}, "total is 0"),
        ({"target": {"a": 0.8}, "cap": 5}, "target and cap exclude each other"),
        ({"target": {"a": 0.8}, "temperature": 2.0}, "target and temperature exclude each other"),
        ({"target": {"a": 0.8}, "keep_rates": {"b": 0.5}}, "target and keep_rates exclude"),
        ({"max_repeats": 2}, "max_repeats is 2 without a `target`"),
        ({"total": 10, "cap": 2}, "total is 10 without a `target`"),
    ],
)
def test_invalid_balance_settings_are_refused(values: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Balance(**values)


def test_shares_that_add_up_to_one_are_accepted_despite_rounding() -> None:
    """Decimal fractions are not exact as floats, which must not make their sum exceed 1."""
    Balance(target={"a": 0.1, "b": 0.2, "c": 0.7})
    Balance(target={"a": 0.3, "b": 0.3, "c": 0.4, "d": 0.0})


@given(
    counts=st.dictionaries(st.sampled_from(TOPICS), st.integers(20, 1000), min_size=1),
    target=st.dictionaries(st.sampled_from(TOPICS), st.integers(0, 25), min_size=1),
    max_repeats=st.integers(1, 5),
    total=st.none() | st.integers(1, 2000),
)
def test_each_topic_is_within_one_row_of_its_target_share(
    counts: dict[str, int], target: dict[str, int], max_repeats: int, total: int | None
) -> None:
    """`counts` has the available rows of each topic, and `target` its share in percent.

    No topic is a stray one, which has a test of its own.
    """
    shares = {topic: share / 100 for topic, share in target.items()}
    balance = Balance(target=shares, max_repeats=max_repeats, total=total)
    repeats = target_repeats(balance, counts)
    assert repeats.keys() == counts.keys()
    assert all(0 <= repeats[t] <= max_repeats * n for t, n in counts.items())
    num_rows = sum(repeats.values())
    assert total is None or num_rows <= total

    # Topics without a target divide the remaining share in proportion to their rows.
    weights = {t: Fraction(target[t], 100) for t in counts if t in target}
    other_counts = Counter({t: n for t, n in counts.items() if t not in target})
    remaining_share = 1 - Fraction(sum(target.values()), 100)
    weights |= {t: remaining_share * n / other_counts.total() for t, n in other_counts.items()}
    total_weight = sum(weights.values())
    if not total_weight:
        assert not num_rows
        return
    assert all(abs(repeats[t] - weights[t] / total_weight * num_rows) < 1 for t in counts)
    # One more row is impossible, because a topic is used up or `total` is reached.
    is_used_up = any(
        weights[t] / total_weight * (num_rows + 1) > max_repeats * n for t, n in counts.items()
    )
    assert is_used_up or num_rows == total


def test_the_scarcest_topic_limits_the_rows_of_all_other_topics() -> None:
    counts = {"human": 600, "landscape": 100, "food": 200, "o'hare": 100}
    half_landscape = Balance(target={"landscape": 0.5})
    # The named topic is the scarce one; the others share the other half as 6 : 2 : 1.
    assert target_repeats(half_landscape, counts) == {
        "human": 67,
        "landscape": 100,
        "food": 22,
        "o'hare": 11,
    }
    with_repeats = Balance(target={"landscape": 0.5}, max_repeats=2)
    assert target_repeats(with_repeats, counts)["landscape"] == 200
    # The named shares add up to 1, so the other topics get no rows.
    two_topics = Balance(target={"landscape": 0.75, "human": 0.25})
    assert target_repeats(two_topics, counts) == {
        "human": 33,
        "landscape": 100,
        "food": 0,
        "o'hare": 0,
    }
    # A topic without rows is ignored.
    with_absent_topic = Balance(target={"cars": 0.5, "landscape": 0.25, "human": 0.25})
    assert target_repeats(with_absent_topic, counts) == {
        "human": 100,
        "landscape": 100,
        "food": 0,
        "o'hare": 0,
    }


def test_a_temperature_flattens_the_topic_sizes_that_the_keep_rates_leave() -> None:
    counts = {"human": 3_600, "landscape": 100, "food": 400, "o'hare": 50}
    balance = Balance(keep_rates={"human": 0.25, "o'hare": 0.0}, temperature=2.0)
    sizes = count_uses(balance, counts)
    # The rates leave 900, 100 and 400 rows, whose square roots are in the ratio 3 : 1 : 2.
    assert sizes == {"human": 300, "landscape": 100, "food": 200, "o'hare": 0}


def test_the_cap_follows_the_keep_rates() -> None:
    balance = Balance(keep_rates={"food": 0.25}, cap=15)
    assert count_uses(balance, {"food": 40, "human": 40}) == {"food": 10, "human": 15}


def test_a_share_is_rounded_up_and_removes_rows_from_the_largest_topic() -> None:
    assert count_uses(Balance(share=0.5), {"food": 3, "human": 18}) == {"food": 3, "human": 8}


@pytest.mark.parametrize(
    "balance",
    [
        Balance(),
        Balance(share=0.5),
        Balance(cap=120),
        Balance(temperature=2),
        Balance(temperature=5, keep_rates={"food": 0.5}),
        Balance(target={"maps": 0.4, "people": 0.3, "food": 0.3}),
        Balance(target={"maps": 0.1, "people": 0.3}, max_repeats=3),
        Balance(target={"people": 0.4, "food": 0.3, "plants": 0.2}),
    ],
    ids=str,
)
@pytest.mark.parametrize("scale", [1, 1000])
def test_one_stray_image_decides_nothing(balance: Balance, scale: int) -> None:
    counts = {"people": 250 * scale, "food": 150 * scale, "plants": 100 * scale}
    without = count_uses(balance, counts)
    with_stray = count_uses(balance, counts | {"maps": 1})
    assert with_stray.pop("maps") <= balance.max_repeats
    assert with_stray == pytest.approx(without, rel=0.11)


def test_a_topic_is_banned_by_its_setting_and_not_by_its_quota() -> None:
    assert Balance(keep_rates={"cats": 0}, cap=1).bans("cats")
    assert not Balance(keep_rates={"cats": 0}, cap=1).bans("dogs")
    assert Balance(target={"cats": 0.3, "dogs": 0.7}).bans("mice")
    assert Balance(target={"cats": 0, "dogs": 0.7}).bans("cats")
    assert not Balance(target={"cats": 0, "dogs": 0.7}).bans("mice")


def test_a_balance_with_an_unknown_topic_is_refused() -> None:
    check_topics(None, TOPICS)
    check_topics(Balance(target={"food": 0.5}), TOPICS)
    # Values of other columns are not checked against the topics.
    check_topics(Balance(by="format", cap=1, keep_rates={"PNG": 0.5}), TOPICS)
    with pytest.raises(ConfigError, match="topic `foods`: choose one of food, human, "):
        check_topics(Balance(target={"foods": 0.5}), TOPICS)
    with pytest.raises(ConfigError, match="topic `person`"):
        check_topics(Balance(by="topic", keep_rates={"person": 0.5}), TOPICS)


def test_a_total_is_divided_evenly_among_the_topics_that_have_enough_rows():
    counts = {"a": 100, "a.b": 100, "c": 2, "d": 30}
    # Topic c has only 2 rows, so the other three share the remaining 53.
    assert divide(55, counts) == {"c": 2, "d": 17, "a": 18, "a.b": 18}
    assert all(sum(divide(total, counts).values()) == total for total in range(233))


@pytest.mark.parametrize("scale", [1, 1000, 10_000_000])
@pytest.mark.parametrize(
    "others",
    [(10, 10, 10, 10), (20, 10, 10), (20, 10, 5, 3, 2), (10, 8, 6, 5, 4, 3, 2, 1, 1), (2,) * 20],
)
def test_by_default_a_topic_with_60_percent_gets_at_most_30(others, scale) -> None:
    counts = [scale * count for count in (60, *others)]
    cap = cap_for_skew(counts)
    assert cap / sum(min(count, cap) for count in counts) <= 0.3


def with_tail(*largest: int) -> list[int]:
    """Return topics with these percentages, and a tail with sizes 1 / rank that makes 13."""
    tail = 1 / np.arange(1, 14 - len(largest))
    percentages = [*largest, *((100 - sum(largest)) * tail / tail.sum())]
    return [round(1000 * percentage) for percentage in percentages]


@pytest.mark.parametrize(
    ("counts", "min_kept", "max_share"),
    [
        ([7], 1, 1),
        ([1000] * 13, 1, 0.08),
        ([1000, 1050, 950, 1020, 900], 0.9, 0.21),
        ([20] * 6 + [1] * 5, 0.85, 0.17),  # A classifier has made five mistakes.
        ([10**6] * 5 + [20] * 12, 0.99, 0.2),
        ([990] + [1] * 10, 0.95, 1),  # This source has one subject.
        ([500] * 3 + [10] * 4, 0.9, 0.33),
        (with_tail(70), 0.25, 0.25),
        ([150] * 6 + [40, 25, 15, 10, 5, 5], 0.9, 0.17),
        (with_tail(40, 40), 0.25, 0.3),
        (with_tail(80), 0.25, 0.55),
    ],
)
def test_the_default_is_as_strong_as_the_skew(counts, min_kept, max_share) -> None:
    assert count_kept(counts) >= min_kept * sum(counts)
    assert cap_for_skew(counts) / count_kept(counts) <= max_share


def count_kept(counts: list[int]) -> int:
    cap = cap_for_skew(counts)
    return sum(min(count, cap) for count in counts)


def test_three_percent_more_rows_never_shrink_the_result_by_a_tenth() -> None:
    rng = np.random.default_rng(0)
    for _ in range(300):
        spread = rng.uniform(0, 3)
        counts = (1 + 1000 * rng.lognormal(0, spread, rng.integers(1, 30))).astype(int).tolist()
        counts += [1] * rng.choice([0, sum(counts) // 2000])
        num_new = int(0.03 * sum(counts))
        grown = [[*counts, num_new], counts + [num_new // 20] * 20]
        for shares in rng.dirichlet(np.full(len(counts), 0.05), 3):
            grown.append((counts + rng.multinomial(num_new, shares)).tolist())
        assert min(map(count_kept, grown)) >= 0.9 * count_kept(counts), counts


def test_the_papers_skew_keeps_two_thirds() -> None:
    """Section 5.4 has topics of 40% and 20%, and keeps 5.3 of 8 million clips."""
    assert 0.62 <= count_kept([3600, 1800] + [400] * 9) / 9000 <= 0.72


# The topics that SigLIP 2 has given to real images.
REAL_TOPICS = {
    "Open Images and COCO": [17, 16, 12, 12, 12, 8, 8, 7, 3, 3, 2],
    "four public caption datasets": [58, 44, 35, 21, 12, 4, 4, 4, 4, 4, 4],
    "ImageNet, one image for each class": [37, 26, 10, 8, 6, 3, 3, 3, 2, 1, 1],
    "ImageNet's detection classes": [40, 21, 11, 9, 7, 4, 3, 2, 2, 1],
    "LAION-Glyph, which has images with text": [58, 19, 7, 5, 4, 3, 2, 1, 1],
    "the photos of Magento's sample shop for sportswear": [57, 41, 1, 1],
    "the frames of one home video": [98, 2],
}


def test_most_of_an_ordinary_source_stays() -> None:
    ordinary = [counts for counts in REAL_TOPICS.values() if counts[0] <= 0.35 * sum(counts)]
    assert ordinary
    assert all(count_kept(counts) >= 0.65 * sum(counts) for counts in ordinary)


def test_the_benchmarks_show_what_the_default_does() -> None:
    rows = []
    for name, counts in REAL_TOPICS.items():
        kept = count_kept(counts)
        after = min(cap_for_skew(counts), max(counts)) / kept
        shares = (kept / sum(counts), max(counts) / sum(counts), after)
        cells = [name, ", ".join(map(str, counts[:5])), *(f"{share:.0%}" for share in shares)]
        rows.append(f"| {' | '.join(cells)} |")
    page = Path(__file__).parents[3] / "benchmarks/curation.md"
    assert "\n".join(rows) in page.read_text(), "\n".join(rows)


def curate_topics(topics: list[Any], **balance: Any) -> tuple[Counter[str], list[str]]:
    """Return the kept topics of new images in the current folder, and the summary."""
    if not Path("data").exists():
        Path("data").mkdir()
        rows = [{"image": png(n), "caption": "A pattern.", "t": t} for n, t in enumerate(topics)]
        write_table("a.parquet", rows)
    decide = {"balance": {"by": "metadata->>'t'"} | balance}
    recipe = make_recipe("image", {"kind": "parquet"}, decide=decide)
    curate(recipe)
    kept = query(recipe, "SELECT topic FROM results WHERE status = 'kept'")
    return Counter(topic for (topic,) in kept), loss_lines(recipe)


def test_the_summary_states_the_largest_share_before_and_after(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    topics = ["cat"] * 30 + ["dog", "bus", "sea", "pie"] * 5
    kept, lines = curate_topics(topics)
    assert kept == Counter(topics) - Counter(cat=25)
    line = "rejects 50.0% of the samples that pass the rules. The largest topic has 60.0% before "
    assert f"{line}(cat), and 20.0% after (cat)" in lines[0]
    assert "warning" not in "".join(lines)


@pytest.mark.parametrize("balance", [{}, {"temperature": 1.2}], ids=str)
def test_the_summary_names_a_setting_that_halves_a_dominant_topic(
    tmp_path, monkeypatch, balance
) -> None:
    monkeypatch.chdir(tmp_path)
    topics = ["cat"] * 29 + ["dog", "bus", "sea"]
    _, lines = curate_topics(topics, **balance)
    [(name, value)] = re.findall(
        r"warning: .* cat .* decide\.balance\.(\w+)=(\S+)", "\n".join(lines)
    )
    kept, lines = curate_topics(topics, **balance, **{name: json.loads(value)})
    assert kept == {"cat": 3, "dog": 1, "bus": 1, "sea": 1}
    assert "still has" not in "".join(lines)


def test_lists_of_labels_are_refused_with_an_expression_that_works(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    topics = [["person", "kite"], ["person", "cake"], ["person"], ["boat", "kite"]]
    with pytest.raises(ConfigError, match="lists of labels") as error:
        curate_topics(topics, cap=1)
    by = str(error.value).split("`")[-2]
    assert curate_topics(topics, by=by, cap=1)[0] == {"person": 1, "boat": 1}

    columns = pa.schema({"tags": pa.list_(pa.string())})
    with pytest.raises(ConfigError, match=r"as in `tags\[1\]`"):
        Decide(balance=Balance(by="tags")).check(columns)
    Decide(balance=Balance(by="tags[1]")).check(columns)
