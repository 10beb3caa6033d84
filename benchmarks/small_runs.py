"""CPU seconds of the fixed costs that every small run pays.

    python -m benchmarks.small_runs FOLDER_OF_JPEGS [--images 6] [--repeats 5]

`curate` and `pack` take the images from a folder into a new workspace, with the scores that need no
model. They run in this process, after a first run has imported everything. `status` runs as a new
process, on the starter of `nextscale init images`. Each number is the smallest of all repeats.
"""

import argparse
import json
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import chdir, redirect_stderr, redirect_stdout
from io import StringIO
from pathlib import Path

from nextscale.tools.commands import cli

RECIPE = {
    "dataset": "small",
    "workspace": "small",
    "sources": [{"name": "photos", "kind": "folder", "path": "photos"}],
    "scores": [{"name": "heuristics", "operators": ["perceptual_hash", "clarity", "colour"]}],
    "duplicates": {},
    "decide": {
        "rules": [{"name": "copy", "keep": "NOT (exact_duplicate OR perceptual_duplicate)"}]
    },
    "tokenizer": "nextscale",
    "tokenize": {},
    "pack": {},
}


def run_here(*arguments: str) -> float:
    """Return the CPU seconds of a command in this process."""
    started_s = time.process_time()
    with redirect_stdout(StringIO()), redirect_stderr(StringIO()) as errors:
        status = cli.main(arguments)
    if status:
        raise RuntimeError(errors.getvalue())
    return time.process_time() - started_s


def first_run(command: str) -> float:
    """Return the CPU seconds of a command on an empty workspace."""
    shutil.rmtree(RECIPE["workspace"], ignore_errors=True)
    return run_here(command, "small.yaml", "--num-cpus", "1")


def run_as_process(*arguments: str) -> float:
    """Return the CPU seconds of a command in a new process, including its imports."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run([sys.executable, "-m", "nextscale", *arguments], check=True, capture_output=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--images", type=int, default=6)
    parser.add_argument("--repeats", type=int, default=5)
    options = parser.parse_args()
    images = sorted(options.folder.resolve().glob("*.jpg"))[: options.images]
    repeats = range(options.repeats)

    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        Path("photos").mkdir()
        for number, image in enumerate(images):
            shutil.copy(image, f"photos/{number}.jpg")
            Path(f"photos/{number}.txt").write_text("A photo of a thing.")
        Path("small.yaml").write_text(json.dumps(RECIPE))

        first_run("pack")
        for command in ("curate", "pack"):
            seconds = min(first_run(command) for _ in repeats)
            print(f"{command} of {len(images)} images: {seconds:.2f} s")

        run_here("init", "images", "photos")
        seconds = min(run_as_process("status", "images.yaml") for _ in repeats)
        print(f"status: {seconds:.2f} s")


if __name__ == "__main__":
    main()
