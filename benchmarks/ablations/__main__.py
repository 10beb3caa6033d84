"""Do self-correction and topic resampling help a small model?

    python -m benchmarks.ablations [EXPERIMENT ...] [key=value ...] [--data FOLDER]

Each experiment is a YAML file of `nextscale compare` in this folder. All results are stored in
workspace/ablations, so the same command resumes. Delete that folder after changing the images, the
codes or the judge. The benchmark needs Debian's package dataset-fashion-mnist, or its files in
FOLDER. ``key=value`` changes all experiments.

The plan:

- No model reads an image twice. Samples use the default guidance.
- The primary measure is the fraction of samples that show their prompt. The others are distances to
  real images: `frechet` in the judge's features, and the product's `mmd`. The held-out loss is not
  a measure, because it prefers the noise with which it is computed.
- A method helps if the 95% interval of its gain in the primary measure is above 0, and harms if it
  is below 0. The number of seeds is fixed, and the distances decide nothing.
"""

import argparse
import sys
from pathlib import Path

import nextscale
from benchmarks.ablations import fashion, report, sources
from nextscale.tools.commands.cli import show_messages

EXPERIMENTS = ("self_correction", "resampling", "mild_resampling")
FIGURE = fashion.FOLDER / "ablations.png"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("arguments", nargs="*", metavar="EXPERIMENT or key=value")
    parser.add_argument("--data", type=Path, default=fashion.FILES)
    options = parser.parse_args()
    overrides = [argument for argument in options.arguments if "=" in argument]
    names = [argument for argument in options.arguments if "=" not in argument]
    for name in set(names).difference(EXPERIMENTS):
        sys.exit(f"unknown experiment `{name}`: choose from {', '.join(EXPERIMENTS)}")

    sources.write_garments(options.data)
    fashion.write_judge(options.data)

    experiments = {}
    for name in names or EXPERIMENTS:
        results = nextscale.compare(Path(__file__).with_name(f"{name}.yaml"), overrides)
        for arm in results.arms:
            # Noise would act as augmentation if a model read an image twice.
            assert results.epochs(arm.name) <= 1, f"{arm.name} repeats images: lower `tokens`"
            assert not results.divergences(arm.name), f"{arm.name} has diverged"
        experiments[name] = results

    print(*report.table_lines(experiments), sep="\n")
    report.write_figure(experiments, FIGURE)
    print(f"The figure is {FIGURE}")


if __name__ == "__main__":
    show_messages()
    main()
