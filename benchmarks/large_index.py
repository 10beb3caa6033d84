"""Open packs of the paper's size, and read as one of 1,024 ranks.

    python -m benchmarks.large_index

The folder has the list of all shards, but only those shards and indexes that the rank reads.
"""

import io
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterable

import numpy as np
import pyarrow as pa

from nextscale.infra.sequence.layout import Text
from nextscale.infra.store.storage import Storage
from nextscale.packing.cost import Coefficients
from nextscale.packing.index import SHARD_LIST, SUMS, write_first_level, write_second_level
from nextscale.packing.members import Document
from nextscale.packing.packs import METADATA, PackMetadata
from nextscale.packing.shards import PACKS_PER_SHARD, shard_name, write_shard

NUM_PACKS, TOKENS_PER_PACK = 160_000_000, 20_480
OPEN_AND_READ = """
import json, re, sys, time
import torch
from nextscale.packing.packs import open_packs
from nextscale.packing.reader import PackStream
from nextscale.packing.packs import identify_shards

def memory(name):
    return 1024 * int(re.findall(name + r":\\s*(\\d+)", open("/proc/self/status").read())[0])

open("/proc/self/clear_refs", "w").write("5")  # resets the peak
before, start = memory("VmRSS"), time.process_time()
packs = open_packs(sys.argv[1])
identify_shards(packs), packs.longest()
next(iter(PackStream(packs, rank=1000, num_ranks=1024)))
print(json.dumps([time.process_time() - start, memory("VmHWM") - before]))
"""


def write_large_folder(storage: Storage, folder: str = ".") -> None:
    """Write the metadata and the list of shards of `NUM_PACKS` packs."""
    first = np.arange(0, NUM_PACKS, PACKS_PER_SHARD)
    rng = np.random.default_rng(0)
    columns = {name: rng.integers(5_000_000, 5_242_880, len(first)) for name in ("size", *SUMS)}
    columns |= {
        "shard": [shard_name(number) for number in range(len(first))],
        "pack": first,
        "num_packs": np.full(len(first), PACKS_PER_SHARD),
        "identity": [f"{value:016x}" for value in rng.integers(0, 2**63, len(first)).tolist()],
        "longest_pack": first,
        "max_tokens": np.full(len(first), TOKENS_PER_PACK),
    }
    write_first_level(storage, folder, pa.table(columns).select(SHARD_LIST.names))
    metadata = PackMetadata("tokenizer", "text", 64, 100, 256, "fixed_compute", TOKENS_PER_PACK, 0)
    storage.write(f"{folder}/{METADATA}", metadata.to_json())


def write_shards_of(storage: Storage, packs: Iterable[int], folder: str = ".") -> None:
    """Write the shards that contain these packs. Each document is named after its pack."""
    text = (Text(np.arange(3, dtype=np.int32)),)
    for number in {pack // PACKS_PER_SHARD for pack in packs}:
        numbers = range(number * PACKS_PER_SHARD, (number + 1) * PACKS_PER_SHARD)
        documents = ((pack, [Document(str(pack), 0, "text", "a", text)]) for pack in numbers)
        file, name = io.BytesIO(), shard_name(number)
        index = write_shard(file, name, documents, Coefficients(1.0, 0.0, 0.0))
        storage.write(f"{folder}/{name}", file.getvalue())
        write_second_level(storage, folder, NUM_PACKS, index)


def measure(folder: str) -> tuple[float, int]:
    """Return the CPU seconds and the bytes that a new process needs for its first pack (Linux)."""
    command = [sys.executable, "-c", OPEN_AND_READ, folder]
    seconds, size = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)
    return seconds, size


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        write_large_folder(Storage(folder))
        write_shards_of(Storage(folder), [1000])
        seconds, size = measure(folder)
    print(f"{NUM_PACKS * TOKENS_PER_PACK / 1e12:.1f}T tokens: {seconds:.1f} s, {size / 1e6:.0f} MB")


if __name__ == "__main__":
    main()
