"""Blend the components of a mixture into one stream, with constant fractions of the tokens.

Each document gets a *virtual time*: the number of tokens in its component up to the document's
middle, divided by the component's weight. Merging the streams by virtual time interleaves them in
proportion to their weights, without randomness.
"""

from collections.abc import Iterator, Sequence
from fractions import Fraction

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray


def quotas(weights: Sequence[float], available: Sequence[int], num_tokens: int | None) -> list[int]:
    """Return the number of tokens to take from each component, rounded down.

    Args:
        weights: The relative weight of each component.
        available: The number of tokens that each component has.
        num_tokens: The total to take, even if a component does not have enough tokens. None takes
            the largest total for which no component runs out.
    """
    total_weight = sum(Fraction(weight) for weight in weights)
    fractions = [Fraction(weight) / total_weight for weight in weights]
    if num_tokens is None:
        total = min(count / fraction for count, fraction in zip(available, fractions, strict=True))
    else:
        total = Fraction(num_tokens)
    return [int(fraction * total) for fraction in fractions]


def blend(streams: Sequence[Iterator[pa.Table]], weights: Sequence[float]) -> Iterator[pa.Table]:
    """Merge streams of documents, so that tokens are in proportion to ``weights`` at every point.

    All streams need the same columns, including ``num_tokens``. The order within a stream is kept.
    When a stream ends, the others continue. Only one table per stream is in memory, and the result
    does not depend on how the streams are split into tables.

    After any document, a component's token count differs from its target by at most half of one of
    its own documents, plus its fraction of half a document from every component.
    """
    # Rows are merged by virtual time: their token position in their stream, divided by its weight.
    sources = [_Source(stream, weight) for stream, weight in zip(streams, weights, strict=True)]
    while True:
        for source in sources:
            source.fill()
        active = [i for i, source in enumerate(sources) if source.times.size]
        if not active:
            return

        # The horizon is the earliest time at which a current table ends. Later rows must wait,
        # because the next table of that stream may have rows that come before them.
        horizon, limiting_stream = min((sources[i].times[-1], i) for i in active)
        tables = []
        times = []
        for i in active:
            # Ties go to the earlier stream, so later streams hold back rows exactly at the horizon.
            rows, row_times = sources[i].take(horizon, inclusive=i <= limiting_stream)
            tables.append(rows)
            times.append(row_times)
        order = np.argsort(np.concatenate(times), kind="stable")  # The earlier stream wins a tie.
        yield pa.concat_tables(tables).take(pa.array(order))


class _Source:
    """The current table of a stream: its remaining rows and their virtual times."""

    def __init__(self, stream: Iterator[pa.Table], weight: float) -> None:
        self._stream = stream
        self._weight = weight
        self._num_tokens = 0
        self._rows: pa.Table | None = None
        self.times: NDArray[np.float64] = np.zeros(0)

    def fill(self) -> None:
        """Load the stream's next table if no rows remain, and compute their virtual times.

        A row's virtual time is the stream's token count up to the row's middle, divided by the
        stream's weight. Merging streams by this time mixes their tokens in proportion to the
        weights.
        """
        while not self.times.size:
            self._rows = next(self._stream, None)
            if self._rows is None:
                return
            tokens = self._rows["num_tokens"].to_numpy().astype(np.int64)
            ends = np.cumsum(tokens) + self._num_tokens
            self.times = (2 * ends - tokens) / (2 * self._weight)
            if len(ends):
                self._num_tokens = int(ends[-1])

    def take(self, horizon: float, *, inclusive: bool) -> tuple[pa.Table, NDArray[np.float64]]:
        """Remove and return the rows up to the virtual time ``horizon``, with their times."""
        assert self._rows is not None
        stop = int(np.searchsorted(self.times, horizon, side="right" if inclusive else "left"))
        rows = self._rows.slice(0, stop)
        times = self.times[:stop]
        self._rows = self._rows.slice(stop)
        self.times = self.times[stop:]
        return rows, times
