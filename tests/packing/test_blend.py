"""Blending: quotas held after every document, the same for any cut, nothing lost."""

import math
import tracemalloc
from collections.abc import Iterator
from fractions import Fraction

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nextscale.packing.blend import blend, quotas

SHARES = st.floats(0.01, 10)
mixtures = st.lists(
    st.tuples(SHARES, st.lists(st.integers(1, 200), max_size=40)), min_size=1, max_size=5
)


def stream(component: int, tokens: list[int], cuts: list[int]) -> Iterator[pa.Table]:
    """Documents of these tokens in tables that end at ``cuts``; some are empty."""
    rows = pa.table(
        {
            "component": pa.array([component] * len(tokens), pa.int16()),
            "place": pa.array(range(len(tokens)), pa.int64()),
            "num_tokens": pa.array(tokens, pa.int64()),
        }
    )
    ends = sorted(min(cut, len(tokens)) for cut in cuts)
    for start, stop in zip([0, *ends], [*ends, len(tokens)], strict=True):
        yield rows.slice(start, stop - start)


def merged(
    parts: list[tuple[float, list[int]]], cuts: list[list[int]]
) -> list[tuple[int, int, int]]:
    streams = [stream(i, lengths, cuts[i]) for i, (_, lengths) in enumerate(parts)]
    tables = list(blend(streams, [share for share, _ in parts]))
    assert all(len(table) for table in tables)
    return [
        tuple(row.values())  # type: ignore[misc]
        for table in tables
        for row in table.to_pylist()
    ]


@pytest.mark.integration
@settings(max_examples=150, deadline=None)
@given(mixtures, st.data())
def test_quotas_hold_after_every_document(
    parts: list[tuple[float, list[int]]], data: st.DataObject
) -> None:
    """Each part is a stream's share and the token counts of its documents."""
    cuts = st.lists(st.integers(0, 40), max_size=6)
    rows = merged(parts, [data.draw(cuts) for _ in parts])

    # The result does not depend on how the streams are cut into tables.
    assert rows == merged(parts, [[]] * len(parts))

    # Every document appears once, as (stream, position in the stream, tokens).
    assert sorted(rows) == [
        (i, p, n) for i, (_, lengths) in enumerate(parts) for p, n in enumerate(lengths)
    ]

    # After each document, every stream is close to its share of the tokens so far.
    shares = [share / math.fsum(share for share, _ in parts) for share, _ in parts]
    longest = [max(lengths, default=0) for _, lengths in parts]
    taken = [0] * len(parts)
    next_places = [0] * len(parts)
    for component, place, tokens in rows:
        assert place == next_places[component]  # Each stream keeps its order.
        next_places[component] += 1
        taken[component] += tokens
        if any(next_places[i] == len(lengths) for i, (_, lengths) in enumerate(parts)):
            break  # A stream has ended, and the others continue without it.
        for i, share in enumerate(shares):
            # This is the bound that the docstring of `blend` promises.
            slack = longest[i] / 2 + share * sum(longest) / 2
            assert abs(taken[i] - share * sum(taken)) <= slack + 1e-6


def test_documents_are_merged_in_the_order_of_their_virtual_times() -> None:
    """A document's virtual time is its middle token's position, divided by its stream's share."""
    rng = np.random.default_rng(0)
    # Division by these shares is exact, so equal times are also equal in floating point.
    parts = [(share, rng.integers(1, 50, 300).tolist()) for share in (0.5, 0.25, 0.125)]
    times = []
    for i, (share, lengths) in enumerate(parts):
        ends = np.cumsum(lengths)
        times += [
            # `2 * end - n` is twice the position of the document's middle.
            (Fraction(int(2 * end - n)) / Fraction(share), i, place, n)
            for place, (end, n) in enumerate(zip(ends, lengths, strict=True))
        ]

    # The second argument cuts each stream into tables at arbitrary rows.
    assert merged(parts, [[7, 100], [150], [1, 2, 3]]) == [row[1:] for row in sorted(times)]


def test_memory_does_not_grow_with_the_streams() -> None:
    def endless(component: int, tables: int) -> Iterator[pa.Table]:
        rng = np.random.default_rng(component)
        for _ in range(tables):
            yield pa.table({"num_tokens": rng.integers(1, 5_000, 4_096)})

    def peak(tables: int) -> int:
        tracemalloc.start()
        before = pa.total_allocated_bytes()
        arrow_bytes = 0
        for _ in blend([endless(i, tables) for i in range(3)], [0.6, 0.39, 0.01]):
            arrow_bytes = max(arrow_bytes, pa.total_allocated_bytes() - before)
        _, python_bytes = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        return arrow_bytes + python_bytes

    # If tables were retained, four times as many would need about four times the memory.
    assert peak(80) < 1.5 * peak(20)


def test_quotas_are_shares_of_the_number_of_tokens() -> None:
    # The arguments are the weights, the available tokens and the total to take.
    assert quotas([3.0, 1.0], [900, 500], 400) == [300, 100]
    # Without a total, the first component that runs out determines the quotas.
    assert quotas([3.0, 1.0], [900, 500], None) == [900, 300]
    assert quotas([0.1], [70], None) == [70]


@settings(max_examples=200, deadline=None)
@given(st.lists(st.tuples(SHARES, st.integers(1, 10**15)), min_size=1, max_size=6))
def test_quotas_use_all_tokens_of_a_component(components: list[tuple[float, int]]) -> None:
    shares, available = zip(*components, strict=True)
    counts = quotas(shares, available, None)
    assert all(n <= limit for n, limit in zip(counts, available, strict=True))
    assert any(n == limit for n, limit in zip(counts, available, strict=True))

    # Each quota is rounded down, so it may miss its share by up to one token per component.
    for n, share in zip(counts, shares, strict=True):
        expected = share / math.fsum(shares) * sum(counts)
        assert abs(n - expected) <= len(shares) + 1e-9 * sum(counts)
