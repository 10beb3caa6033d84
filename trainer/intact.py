"""Read packs before the first step, to find damaged packs and the text ids that occur."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import chain, islice

import numpy as np
import torch
from numpy.typing import NDArray

from nextscale.infra.errors import PackError
from nextscale.infra.sequence.segments import is_in_range
from nextscale.infra.training.distributed import Ranks
from nextscale.packing.packs import Pack, Packs, read_pack
from nextscale.packing.read_ahead import read_ahead
from nextscale.packing.reader import PackStream

_REMOTE_FETCHES = 16  # Parallel reads from a remote store. For a local disk, one thread is fastest.


def check_shards(packs: Packs, ranks: Ranks) -> None:
    """Raise PackError for a missing or truncated shard. All ranks must call this."""
    with ranks.raise_on_all_ranks(PackError):
        if not ranks.is_first:  # One rank is enough to list the files.
            return
        files = (packs.storage.find(folder, is_deep=False) for folder in packs.folders)
        sizes = {path: size for path, size, _ in chain.from_iterable(files)}
        shards = packs.shards["shard"].to_pylist()
        required_sizes = packs.shards["size"].to_pylist()
        for shard, required in zip(shards, required_sizes, strict=True):
            size = sizes.get(shard, 0)
            if size < required:
                raise PackError(
                    f"shard {shard} of {packs.storage.root} has {size:,} bytes, but the index "
                    f"requires {required:,}: pack again"
                )


def check_packs(stream: PackStream, ranks: Ranks, steps: int) -> None:
    """Read the packs of the stream's next ``steps`` once, and check their checksums and ids.

    All ranks must call this. Raises PackError on all ranks if any rank finds a damaged pack, or ids
    outside the vocabulary of the packs.
    """
    packs = stream.packs
    limit = steps * stream.micro_steps
    numbers: Iterable[int] = islice(stream.iter_pack_numbers(), limit)
    if steps > stream.num_steps:  # Later epochs also read the packs that this one skips.
        numbers = range(ranks.rank, packs.num_packs, ranks.size)
    prefetch = 0 if packs.storage.is_local else _REMOTE_FETCHES
    with _report_damage(packs, ranks):
        for pack in read_ahead(packs, numbers, prefetch):
            _validate_and_read_text_ids(packs, pack)


def find_text_ids(packs: Packs, ranks: Ranks, first: int = 0) -> list[int]:
    """Return the sorted text ids that occur in the packs, starting at pack number ``first``.

    The ranks divide the packs among themselves, so all ranks must call this. Raises PackError for a
    damaged pack, or for ids outside the vocabulary.
    """
    occurs = torch.zeros(packs.metadata.text_vocab_size, device=ranks.device)
    with _report_damage(packs, ranks):
        for number in range(first + ranks.rank, packs.num_packs, ranks.size):
            pack_ids = _validate_and_read_text_ids(packs, read_pack(packs, number))
            occurs[pack_ids.astype(np.int64)] = 1

    ids = ranks.all_reduce_sum(occurs).nonzero().flatten().tolist()
    if not ids and first == 0:
        return [0]  # A vocabulary must not be empty.
    return ids


@contextmanager
def _report_damage(packs: Packs, ranks: Ranks) -> Iterator[None]:
    """Raise a PackError from any rank on all ranks, with the packs' location and a remedy."""
    with ranks.raise_on_all_ranks(PackError):
        try:
            yield
        except PackError as error:
            raise PackError(f"{packs.storage.root}: {error}: pack again") from None


def _validate_and_read_text_ids(packs: Packs, pack: Pack) -> NDArray[np.int32]:
    """Return all text ids of a pack. Raises PackError for codes or ids outside the vocabulary."""
    segments = pack.segments
    dropped = [text.ids for record in pack.records for text in record.dropped if text.ids]
    # Later epochs restore dropped prompts.
    text_ids = np.concatenate([segments.text_ids, *dropped])
    for name, ids, size in (
        ("codes", segments.input_codes, packs.metadata.num_codes),
        ("codes", segments.target_codes, packs.metadata.num_codes),
        ("text ids", text_ids, packs.metadata.text_vocab_size),
    ):
        if not is_in_range(ids, size):
            raise PackError(
                f"pack {pack.index} has {name} from {ids.min()} to {ids.max()}, but its vocabulary "
                f"is 0..{size - 1}"
            )
    return text_ids
