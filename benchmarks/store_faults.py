"""The time from sources to packs on S3 while a tenth of the requests fail, compared with none.

    python -m benchmarks.store_faults IMAGES REPEATS

The server is SeaweedFS. The faults are those of `PASSING`, in equal shares.
"""

import random
import statistics
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from nextscale.infra.store.storage import Storage
from tests.clusters.runs import Command, contents, write_recipe
from tests.clusters.store import PASSING, Proxy, new_bucket, seaweedfs

SHARE = 0.1
SETTINGS = {
    "scores": [{"name": "heuristics", "operators": ["perceptual_hash", "clarity"]}],
    "captions": {"operator": {"engine": "given"}},
    "tokenize": {"operator": {"level": 64}},
    "pack": {"packing": {"tokens_per_pack": 4096}, "cost_model": "qwen2.5-0.5b"},
}


def time_run(folder: Path, workspace: Storage, share: float, seed: int) -> float:
    """Return the seconds of a run in which this share of the requests fails."""
    errors = random.Random(seed)
    with Proxy() as proxy:
        proxy.rule = lambda *_: errors.choice(PASSING) if errors.random() < share else None
        start_s = time.monotonic()
        Command(folder, f"pack recipe.yaml workspace={workspace.root}", **proxy.variables).finish()
        seconds = time.monotonic() - start_s
    num_requests = proxy.counts.total()
    print(f"{seconds:6.1f} s, {num_requests - proxy.counts[None]:,} of {num_requests:,} failed")
    return seconds


def main(num_images: int, repeats: int) -> None:
    with TemporaryDirectory() as server, TemporaryDirectory() as name, seaweedfs(Path(server)):
        folder, bucket, ratios = Path(name), new_bucket(), []
        write_recipe(folder, bucket, num_images, **SETTINGS)
        for seed in range(repeats):
            calm, faulty = (Storage(bucket.path(f"{kind}{seed}")) for kind in ("calm", "faulty"))
            ratios.append(time_run(folder, faulty, SHARE, seed) / time_run(folder, calm, 0, seed))
            assert contents(faulty) == contents(calm)
    listed = ", ".join(f"{ratio:.2f}" for ratio in ratios)
    print(f"with faults: {statistics.median(ratios):.2f} times as long ({listed})")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
