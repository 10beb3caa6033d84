"""Compare many random histories of a dataset with a plain Python model.

    python -m benchmarks.histories [--number 200] [--steps 20] [--seed 0]

The histories have consecutive seeds, so `--number 100` and `--number 100 --seed 100` divide the
default run between two processes. A failed history is printed as code for a test in
tests/pipelines/histories/, and the others still run. The exit status is 1 if any has failed.
"""

import argparse
import gc
import sys
import tempfile
import time
import traceback
from collections import Counter
from pathlib import Path

from tests.pipelines.histories.machine import draw_history
from tests.pipelines.histories.replay import replay


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--number", type=int, default=200, help="Number of histories.")
    parser.add_argument("--steps", type=int, default=20, help="Runs after a history's first run.")
    parser.add_argument("--seed", type=int, default=0, help="Seed of the first history.")
    options = parser.parse_args()

    gc.freeze()  # Otherwise, each full collection visits all objects of PyTorch.
    counts = Counter()
    failed_seeds = []
    for seed in range(options.seed, options.seed + options.number):
        start_s = time.process_time()
        history = draw_history(seed, options.steps)
        with tempfile.TemporaryDirectory() as folder:
            try:
                replay(history, Path(folder), counts)
            except Exception:  # noqa: BLE001
                failed_seeds.append(seed)
                traceback.print_exc(limit=-4, file=sys.stdout)
        outcome = "FAILED" if seed in failed_seeds else "passed"
        seconds = time.process_time() - start_s
        print(f"seed {seed} ({history.layout}): {outcome} in {seconds:.1f} CPU s", flush=True)

    for name, count in counts.most_common():
        print(f"{count:>7,} {name}")
    print(
        f"{options.number - len(failed_seeds)} of {options.number} histories of {options.steps} "
        f"steps passed in {time.process_time() / 60:.1f} CPU minutes. Failed seeds: {failed_seeds}"
    )
    return 1 if failed_seeds else 0


if __name__ == "__main__":
    sys.exit(main())
