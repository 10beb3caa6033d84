"""Time the networks, the paper's jobs, the trainer and the sampler on this machine's first GPU.

    python -m benchmarks.gpu [PART ...] [--tiny] [--scale N] [--set KEY=VALUE ...]

The models have their real architectures and random weights, so nothing is downloaded. The output
is a Markdown table. README.md in this folder has the method and our results.
"""

import argparse
import os
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.gpu.parts import PARTS, run_part
from benchmarks.local_traffic import keep_traffic_local


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("parts", nargs="*", choices=list(PARTS), help="Default: all.")
    parser.add_argument("--tiny", action="store_true", help="Use sizes that suit a CPU.")
    parser.add_argument("--scale", type=int, default=1, help="Multiply the jobs' numbers of rows.")
    parser.add_argument(
        "--set", action="append", default=[], metavar="KEY=VALUE", help="Change the jobs' recipes."
    )
    arguments = parser.parse_args()

    keep_traffic_local()
    started_s = time.monotonic()
    failed_parts = []
    with tempfile.TemporaryDirectory() as folder:
        # The random weights must never reach the user's own cache of models.
        os.environ["HF_HOME"] = f"{folder}/huggingface"
        os.environ["HF_HUB_CACHE"] = f"{folder}/huggingface/hub"
        os.environ["HF_ASSETS_CACHE"] = f"{folder}/huggingface/assets"
        os.environ["HF_HUB_OFFLINE"] = "1"
        setup_arguments = Path(folder), arguments.tiny, arguments.scale, tuple(arguments.set)
        if not run_part("setup:prepare", *setup_arguments):
            sys.exit(1)
        for part in arguments.parts or PARTS:
            if not run_part(PARTS[part], *setup_arguments):
                failed_parts.append(part)

    print(f"\nThe benchmark took {time.monotonic() - started_s:.0f} s.")
    if failed_parts:
        sys.exit(f"these parts have failed: {', '.join(failed_parts)}")


if __name__ == "__main__":
    main()
