"""Classify 256 cases of known motion by both motion rules, with each method of optical flow.

    python -m benchmarks.motion [--methods raft_small dis] [--seeds NUMBER]

The cases are the half ``report`` of tests/motion_cases.py. Thresholds were chosen on the other
half, with other seeds and photographs. The confusion matrices are computed from both pairs of
frames, and from only the pair that is 2 s apart. Times are CPU times of one core.
"""

import argparse
import os
from collections.abc import Sequence
from time import process_time

os.environ.setdefault("OMP_NUM_THREADS", "1")

import cv2
import numpy as np
import torch

from nextscale.operators.video.flow.motion_classes import CLASSES, MotionRule
from nextscale.operators.video.flow.motion_statistics import Pair, Statistics, measure
from nextscale.operators.video.flow.optical_flow import Flow
from tests.motion_cases import ACROSS_S, HALVES, KINDS, SHORT_S, Case, cases

Pairs = tuple[Pair | None, Pair | None]


def pairs_of(case: Case, flow: Flow) -> Pairs:
    short, across = flow.flow([(case.now, case.after), (case.before, case.now)])
    assert short is not None
    assert across is not None
    return Pair(case.now, case.after, short, SHORT_S), Pair(case.before, case.now, across, ACROSS_S)


def confusion(truths: Sequence[str], found: Sequence[Statistics], rule: MotionRule) -> str:
    """Accuracy, the worst class's recall, and the matrix (rows: truth)."""
    matrix = np.zeros((len(CLASSES), len(CLASSES)), int)
    for truth, statistics in zip(truths, found, strict=True):
        said = rule.decide(statistics).class_
        matrix[CLASSES.index(truth), CLASSES.index(said)] += 1
    recall = matrix.diagonal() / matrix.sum(1)
    rows = "\n".join(
        f"    {name:8}" + "".join(f"{count:6}" for count in row)
        for name, row in zip(CLASSES, matrix, strict=True)
    )
    head = f"accuracy {matrix.trace() / matrix.sum():.3f}, worst class {recall.min():.3f}"
    return f"{head}\n    {'':8}{''.join(f'{name:>7}' for name in CLASSES)}\n{rows}"


def of_cases(made: Sequence[Case], flow: Flow) -> None:
    """Both rules, from both pairs and from one."""
    flow.flow([(made[0].now, made[0].after)])  # loads
    start = process_time()
    pairs = [pairs_of(case, flow) for case in made]
    flow_s = (process_time() - start) / (2 * len(made))
    start = process_time()
    both = [measure(*pair) for pair in pairs]
    rule_s = (process_time() - start) / len(made)
    alone = [measure(None, across) for _, across in pairs]
    truths = [case.truth for case in made]
    title = f"{flow.method}, {len(made)} cases"
    print(f"\n{title}: {1e3 * flow_s:.0f} ms per pair, statistics {1e3 * rule_s:.0f} ms per case")
    for name in ("residual", "paper"):
        rule = MotionRule(rule=name)
        print(f"  {name}, short and across: {confusion(truths, both, rule)}")
        print(f"  {name}, across alone: {confusion(truths, alone, rule)}")
    for case, statistics in zip(made, both, strict=True):
        verdict = MotionRule().decide(statistics)
        if verdict.class_ != case.truth:
            print(f"  {case.kind} {case.seed} is called {verdict.class_}: {verdict.evidence}")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--methods", nargs="+", default=["raft_small", "dis"])
    parser.add_argument("--seeds", type=int, help="Number of cases per kind. [default: all]")
    options = parser.parse_args()

    torch.set_num_threads(1)
    cv2.setNumThreads(1)
    _, seeds = HALVES["report"]
    rendered = cases("report", seeds=seeds[: options.seeds])
    print(f"{len(rendered)} cases of {len(KINDS)} kinds")
    for method in options.methods:
        of_cases(rendered, Flow(method=method))


if __name__ == "__main__":
    main()
