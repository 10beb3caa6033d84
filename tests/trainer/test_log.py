"""The log entry of a step: losses by modality, scale, task and source."""

from collections import Counter
from dataclasses import replace
from unittest.mock import patch

import numpy as np
import pytest
import torch
from torch import distributed

from nextscale.infra.sequence.layout import Image, Text, Vocabulary, layout
from nextscale.infra.tables.traces import TracedDocument
from nextscale.infra.training.distributed import Ranks, join_ranks
from nextscale.packing.loss import TokenLoss
from nextscale.packing.tensors import sequence_tensors
from nextscale.trainer import log
from tests.processes import run_code
from tests.schedules import first_scales
from tests.simulated_gpu import simulate_gpu

ALONE = Ranks(0, 1, torch.device("cpu"))


def _entry():
    codes = np.zeros(first_scales(0, 2).num_codes, np.int32)
    sequence = layout(
        [[Text(np.arange(3)), Image(first_scales(0, 2), codes, codes)]], Vocabulary(9, 9)
    )
    pack = sequence_tensors(sequence, 1.0, labels=[("t2i", "photos")])
    scale = pack.target_scale
    # Text has loss 1 and is predicted correctly. Scale 1 has loss 2 and is predicted wrongly.
    # Scale 2 has loss 4, and half of its codes are predicted correctly.
    cost = torch.tensor([1.0, 2.0, 4.0])[scale]
    correct = (scale == 0) | ((scale == 2) & (torch.arange(len(scale)) % 2 == 0))
    totals = log.StepTotals(ALONE.device, [])
    for _ in range(2):
        totals.add(pack, TokenLoss((pack.weights * cost).sum(), cost, correct))
    return _log(totals)


def _log(totals, ranks=ALONE):
    totals.reduce(ranks)
    return totals.log(
        step=1,
        packs_consumed=2,
        packs_per_step=2,
        num_packs=6,
        duration_s=0.5,
        data_s=0.1,
        gradient_norm=1.5,
        learning_rate=1e-3,
        mfu=None,
    )


def test_the_log_has_the_losses_of_each_modality_and_scale():
    # In this entry, text has the loss 1 and is always correct. Scale 1 has the loss 2 and is never
    # correct, and scale 2 has the loss 4 and is half correct. The other 16 scales are absent.
    entry = _entry()
    assert entry.text_loss == 1.0
    assert entry.text_accuracy == 1.0
    assert entry.scale_losses == [2.0, 4.0] + [None] * 16
    assert entry.scale_accuracies[:2] == [0.0, 0.5]
    # With alpha 1, both scales have the same total weight, so the vision loss is (2 + 4) / 2.
    assert entry.vision_loss == pytest.approx(3.0)
    # A pack has 3 text targets and 5 codes.
    assert entry.loss == pytest.approx((3 * 1.0 + 5 * 3.0) / 8)
    # The step takes 0.5 s for two packs, each with 3 text ids, <boi>, 4 cells and <eoi>.
    assert entry.num_tokens == 2 * 9
    assert entry.tokens_per_s == 36.0


def test_losses_per_task_and_source_add_up_to_the_whole():
    def document(length, seed):
        return [Text(np.random.default_rng(seed).integers(0, 9, length))]

    labels = [("text", "web"), ("t2i", "web"), ("text", "books"), ("i2t", "empty")]
    documents = [document(4, 0), document(6, 1), document(3, 2), document(1, 3)]
    pack = sequence_tensors(layout(documents, Vocabulary(9, 9)), 1.0, labels=labels)
    cost = torch.tensor([1.0, 2.0, 3.0])[pack.loss_document]
    totals = log.StepTotals(ALONE.device, [])
    for _ in range(2):
        # Only the targets of document 1 are predicted correctly.
        totals.add(pack, TokenLoss(cost.sum(), cost, pack.loss_document == 1))
    entry = _log(totals)
    # The documents have 3, 5, 2 and 0 targets with losses 1, 2 and 3, and are added twice.
    # `GroupMetrics` contains the number of targets, the mean loss and the accuracy.
    assert entry.tasks == {
        "text": log.GroupMetrics(2 * (3 + 2), pytest.approx((3 * 1 + 2 * 3) / 5), 0.0),
        "t2i": log.GroupMetrics(2 * 5, 2.0, 1.0),
    }
    assert entry.sources == {
        "web": log.GroupMetrics(2 * (3 + 5), pytest.approx((3 * 1 + 5 * 2) / 8), 5 / 8),
        "books": log.GroupMetrics(2 * 2, 3.0, 0.0),
    }
    task_metrics = entry.tasks.values()
    loss_sum = sum(metrics.loss * metrics.num_targets for metrics in task_metrics)
    assert entry.loss == pytest.approx(
        loss_sum / sum(metrics.num_targets for metrics in task_metrics)
    )


def test_a_modality_that_is_absent_has_no_loss():
    # The pack contains only text, with two targets.
    pack = sequence_tensors(layout([[Text(np.arange(3))]], Vocabulary(9, 9)), 1.0)
    totals = log.StepTotals(ALONE.device, [])
    totals.add(pack, TokenLoss(torch.tensor(2.0), torch.ones(2), torch.ones(2, dtype=torch.bool)))
    assert _log(totals).vision_loss is None


def _labelled_totals(labels, shared_labels, device="cpu"):
    """Return the totals of a document for each label, whose loss is the length of its source."""
    documents = [[Text(np.arange(3))] for _ in labels]
    pack = sequence_tensors(layout(documents, Vocabulary(9, 9)), 1.0, labels=labels)
    pack = replace(pack, documents=(TracedDocument("id", 0, False),) * len(labels))
    cost = torch.tensor([float(len(source)) for _, source in labels])[pack.loss_document]
    totals = log.StepTotals(torch.device(device), shared_labels)
    cost = cost.to(device)
    totals.add(pack.to(torch.device(device)), TokenLoss(cost.sum(), cost, cost > 1))
    return totals


def test_the_log_and_the_signals_of_a_step_are_one_small_copy_to_the_host():
    # There are ten sources, named "a", "aa" and so on.
    labels = [("t2i", "a" * length) for length in range(1, 11)]
    with simulate_gpu() as transfers:
        totals = _labelled_totals(labels * 5, list(labels), "cuda")
        norm = torch.full((), 1.5, device="cuda")
        assert transfers.num_waits == 0
        # The gradient norm and a flag are summed in the same transfer, and returned as numbers.
        assert totals.reduce(Ranks(0, 1, torch.device("cuda")), norm, True) == [1.5, 1]
        # Each source has 5 documents with 2 targets, whose loss is the length of its name.
        assert totals.losses()["sources"]["aaa"] == log.GroupMetrics(10, 3.0, 1.0)
        # Each document has its total weight and its weighted loss.
        assert totals.by_document[0].tolist() == [[2, 2 * len(name)] for _, name in labels * 5]
    assert transfers.num_waits == 1
    assert transfers.bytes_to_host < 2000


def log_on_two_ranks():
    """Both ranks know other labels at first. Only steps with a new label may gather objects."""
    # Each step lists the sources of both ranks, and whether any of them is new.
    steps = [
        (["bb", "a"], ["ccc", "bb"], True),
        (["ccc"], ["a", "a"], False),
        (["a"], ["dddd", "bb"], True),
        (["dddd"], ["dddd"], False),
    ]
    shared_labels = []
    with join_ranks("cpu") as ranks:
        for *sources, has_new_label in steps:
            totals = _labelled_totals([("t2i", s) for s in sources[ranks.rank]], shared_labels)
            with (
                patch("torch.distributed.all_reduce", wraps=distributed.all_reduce) as reduce,
                patch(
                    "torch.distributed.all_gather_object", wraps=distributed.all_gather_object
                ) as gather,
            ):
                assert totals.reduce(ranks, ranks.rank == 1) == [1]
            assert (reduce.call_count, gather.call_count) == (1, has_new_label)
            counts = Counter(sources[0] + sources[1])
            assert totals.losses()["sources"] == {
                name: log.GroupMetrics(2 * count, len(name), len(name) > 1)
                for name, count in counts.items()
            }


@pytest.mark.integration
def test_ranks_with_different_labels_use_one_all_reduce():
    # `log_on_two_ranks` asserts one all-reduce per step, and an all-gather only for a new label.
    run_code("from tests.trainer.test_log import log_on_two_ranks as run; run()", num_ranks=2)
