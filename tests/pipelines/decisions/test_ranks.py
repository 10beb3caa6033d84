"""The selection by sampling finds the same rows as sorting, and collects few of them."""

from collections import Counter

import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.sql.queries import connect_in_memory
from nextscale.pipelines.decisions import ranks


def search(rows, wanted, *, is_descending=False):
    """Return each topic's id at its rank, and the number of passes and of collected rows."""
    work = Counter()
    with connect_in_memory() as con:

        def scan(query, tables):
            work["passes"] += 1
            for start in range(0, len(rows), len(rows) // 3 + 1):
                with connect_in_memory() as task:
                    for name, table in {
                        "ranked": rows[start:][: len(rows) // 3 + 1],
                        **tables,
                    }.items():
                        task.register(name, table)
                    result = task.sql(query).to_arrow_table()
                work["rows"] += sum(len(sample or ()) for sample in result["sampled"].to_pylist())
                yield result

        found = ranks.find_ranked_rows(
            con, scan, len(rows), lambda _: wanted, is_descending=is_descending
        )
    return dict(zip(found["topic"].to_pylist(), found["sample_id"].to_pylist(), strict=True)), work


def random_rows(count, num_values):
    rng = np.random.default_rng(0)
    topics = rng.choice(["large", "o'small", "unwanted"], count, p=[0.8, 0.01, 0.19])
    ids = [f"{number:x}" for number in rng.permutation(count)]
    return pa.table(
        {"topic": topics, "value": rng.integers(num_values, size=count), "sample_id": ids}
    )


def sorted_ids(rows, topic, *, is_descending=False):
    sign = -1 if is_descending else 1
    pairs = [
        (sign * row["value"], row["sample_id"]) for row in rows.to_pylist() if row["topic"] == topic
    ]
    return [sample_id for _, sample_id in sorted(pairs)]


@pytest.mark.parametrize("is_descending", [False, True])
@pytest.mark.parametrize("num_values", [2, 10**9])
# With a tiny margin, most ranges miss their row.
@pytest.mark.parametrize("deviations", [ranks.MARGIN_DEVIATIONS, 0.05])
def test_the_rows_are_those_of_a_sort(is_descending, num_values, deviations, monkeypatch):
    monkeypatch.setattr(ranks, "MAX_SAMPLED_ROWS", 150)
    monkeypatch.setattr(ranks, "MARGIN_DEVIATIONS", deviations)
    rows = random_rows(3000, num_values)
    ids = {
        topic: sorted_ids(rows, topic, is_descending=is_descending)
        for topic in ("large", "o'small")
    }
    for fraction in (0, 0.37, 1):
        wanted = {topic: max(1, int(fraction * len(ids[topic]))) for topic in ids}
        found, work = search(rows, wanted, is_descending=is_descending)
        assert found == {topic: ids[topic][rank - 1] for topic, rank in wanted.items()}
        assert work["passes"] > 1


def test_only_a_small_fraction_of_many_rows_is_collected(monkeypatch):
    monkeypatch.setattr(ranks, "MAX_SAMPLED_ROWS", 2000)
    rows = random_rows(100_000, 10**9)
    found, work = search(rows, {"large": 30_000})
    assert found == {"large": sorted_ids(rows, "large")[29_999]}
    assert work["passes"] <= 3
    assert work["rows"] < 8000


def test_few_rows_need_one_pass():
    _, work = search(random_rows(100, 5), {"large": 3})
    assert work["passes"] == 1
