"""How well the unchanged starters decide on public files that are model-labelled.

    python -m benchmarks.quality CHECKOUTS WORK [--split tune|test] [--only NAME]

CHECKOUTS has a git clone at OWNER/NAME for each repository that the labels name. WORK is a folder
for copies of the files, the recipes and their workspaces. The labels were written without seeing
any score. Thresholds are chosen on the split `tune`, and results are reported on `test`.
"""

import argparse
import sys
from pathlib import Path

from benchmarks.quality import (
    cameras,
    crawls,
    edits,
    events,
    images,
    neighbours,
    tones,
    veils,
    videos,
)
from nextscale.infra.errors import ConfigError


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("checkouts", type=Path)
    parser.add_argument("work", type=Path)
    parser.add_argument("--split", choices=("tune", "test"), default="test")
    names = "images tones veils crawls videos events cameras neighbours edits".split()
    parser.add_argument("--only", choices=names)
    parser.add_argument("--no-captions", action="store_true", help="Do not caption the clips.")
    options = parser.parse_args()

    work = options.work.resolve() / options.split
    captions = False if options.no_captions else None
    results = []
    try:
        if options.only in (None, "images"):
            results += images.measure(options.checkouts, work, options.split)
        if options.only in (None, "tones"):
            results += tones.measure(options.checkouts, work, options.split)
        if options.only in (None, "veils"):
            results += veils.measure(options.checkouts, work, options.split)
        if options.only in (None, "crawls"):
            results += crawls.measure(options.checkouts, work, options.split)
        if options.only in (None, "videos"):
            results += videos.measure(options.checkouts, work, options.split, captions=captions)
        if options.only in (None, "events"):
            results += events.measure(options.checkouts, work, options.split, captions=captions)
        if options.only in (None, "cameras"):
            results += cameras.measure(options.checkouts, work, options.split)
        if options.only in (None, "neighbours"):
            results += neighbours.measure(options.checkouts, work, options.split)
        if options.only in (None, "edits"):
            results += edits.measure(options.checkouts, work, options.split)
    except ConfigError as error:
        sys.exit(str(error))

    print("| | count | fraction | 95% interval | target |\n|---|---|---|---|---|")
    for result in results:
        print(result.table_row())


if __name__ == "__main__":
    main()
