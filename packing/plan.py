"""Plan which document goes into which pack, and in which order.

Documents arrive in a seeded order (`packing.order`) and are packed window by window. Only one
window is in memory. The order of packs does not depend on ranks or steps.
"""

from collections.abc import Iterable, Iterator

import numpy as np
import pyarrow as pa

from nextscale.infra.schema import column, make_schema
from nextscale.packing.order import mix_bits
from nextscale.packing.strategies import Int64, Packing, assign_window

_COLUMNS = [
    column("component", pa.int16(), "", "index of the mixture component; 0 without a mixture"),
    column("epoch", pa.int32(), "", "number of earlier passes over the component"),
    column(
        "key", pa.uint64(), "", "sort key (`nextscale.packing.order`); ties are sorted by doc_id"
    ),
    column("doc_id", pa.string(), "", "the document"),
    column("repeat", pa.int32(), "", "repeat of the document, from 0, counted over all epochs"),
    column("piece", pa.int32(), "", "piece of a document that is cut at its images, from 0"),
    column("part", pa.int32(), "", "part of the component's tokens table"),
    column("token_row", pa.int32(), "", "row in this part"),
    column("first_segment", pa.int32(), "", "index of the first packed segment"),
    column("num_segments", pa.int32(), "count", "number of packed segments"),
    column("without_text", pa.bool_(), "", "whether instructions are empty, for guidance"),
    column("num_tokens", pa.int64(), "positions", "T of the packed segments"),
    column("num_loss", pa.int64(), "positions", "positions with a target"),
    column("num_pairs", pa.int64(), "count", "attended query-key pairs"),
    column("cost", pa.float64(), "the cost model's", "cost of the packed segments"),
    column("reason", pa.string(), "", "over_token_cap, over_budget, cannot_be_cut; null if packed"),
]

MANIFEST = pa.schema(_COLUMNS)
"""One row for each slice of a document to pack, which is a contiguous range of its segments."""

PLAN = make_schema(
    column("row", pa.int64(), "", "index in the plan: by pack and position, rejected rows last"),
    *(field for field in _COLUMNS if field.name != "key"),
    column("pack", pa.int64(), "", "the pack; null if rejected"),
    column("position", pa.int32(), "", "index in the pack; null if rejected"),
)


def plan_windows(
    batches: Iterable[pa.Table], packing: Packing, budget: float
) -> Iterator[pa.Table]:
    """Pack the rows of a `MANIFEST` in windows.

    Yields the rows with the additional columns ``pack`` and ``position``, in pack order. No pack is
    split between tables. Additional columns are kept. Packs do not depend on how the rows are split
    into batches.

    Documents are packed in their order, and packs are ordered by their first documents. Any few
    packs therefore resemble the input in lengths, sources and shares of a mixture. Raises
    ValueError for a row that does not fit into a pack by itself, or that has an invalid cost.
    """
    packer = _WindowPacker(packing, budget)
    pending: list[pa.Table] = []
    num_pending = 0
    for batch in batches:
        _check_sizes(batch, packing, budget)
        pending.append(batch)
        num_pending += len(batch)
        if num_pending > packing.window:  # keeps rows back, because the last window differs
            rows = pa.concat_tables(pending)
            while len(rows) > packing.window:
                yield from packer.pack(rows.slice(0, packing.window), is_last=False)
                rows = rows.slice(packing.window)
            pending, num_pending = [rows], len(rows)
    if pending:
        yield from packer.pack(pa.concat_tables(pending), is_last=True)


class _WindowPacker:
    """Packs windows, and moves rows that do not fill a pack to the next window."""

    def __init__(self, packing: Packing, budget: float) -> None:
        self._packing, self._budget = packing, budget
        self._carried: pa.Table | None = None
        self._num_carries = np.zeros(0, np.int8)  # how often each of these rows has been moved
        self._num_packs = 0

    def pack(self, window: pa.Table, is_last: bool) -> Iterator[pa.Table]:
        rows = window if self._carried is None else pa.concat_tables([self._carried, window])
        num_carries = np.append(self._num_carries, np.zeros(len(window), np.int8))
        tokens, costs = rows["num_tokens"].to_numpy(), rows["cost"].to_numpy()
        packs = assign_window(tokens, costs, self._packing, self._budget, num_carries, is_last)
        carried = np.flatnonzero(packs < 0)
        self._carried = rows.take(pa.array(carried))
        self._num_carries = num_carries[carried] + np.int8(1)
        if len(carried) < len(rows):
            yield _packed_rows(rows, packs, self._num_packs)
            self._num_packs += int(packs.max()) + 1


def _check_sizes(rows: pa.Table, packing: Packing, budget: float) -> None:
    tokens, costs = rows["num_tokens"].to_numpy(), rows["cost"].to_numpy()
    fits = (tokens > 0) & (tokens <= packing.token_cap) & (costs > 0) & (costs <= budget)
    if not fits.all():
        i = int(np.argmin(fits))
        raise ValueError(
            f"document {rows['doc_id'][i]} has {tokens[i]} tokens and cost {costs[i]}: use more "
            f"than 0, and at most {packing.token_cap} tokens and cost {budget}"
        )


def _packed_rows(rows: pa.Table, packs: Int64, first_pack: int) -> pa.Table:
    """Return the packed rows by pack, and in a random order within each pack."""
    # In the input order, packs would end with the short documents that fill their gaps.
    keys = mix_bits(np.arange(len(packs), dtype=np.uint64))
    order = np.lexsort((keys, packs))[np.count_nonzero(packs < 0) :]
    packs = packs[order]
    starts = np.flatnonzero(np.diff(packs, prepend=-1))
    sizes = np.diff(starts, append=len(packs))
    positions = (np.arange(len(packs)) - np.repeat(starts, sizes)).astype(np.int32)
    rows = rows.take(pa.array(order))
    rows = rows.append_column("pack", pa.array(packs + first_pack))
    return rows.append_column("position", pa.array(positions))
