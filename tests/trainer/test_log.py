"""The log entry of a step: losses by modality, scale, task and source."""

import numpy as np
import pytest
import torch

from nextscale.infra.sequence.layout import Image, Text, Vocabulary, layout
from nextscale.infra.training.distributed import Ranks
from nextscale.packing.loss import TokenLoss
from nextscale.packing.tensors import sequence_tensors
from nextscale.trainer import log
from tests.processes import run_code
from tests.schedules import first_scales
from tests.simulated_gpu import simulate_gpu
from tests.trainer.labelled_totals import labelled_totals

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


def test_the_log_and_the_signals_of_a_step_are_one_small_copy_to_the_host():
    # There are ten sources, named "a", "aa" and so on.
    labels = [("t2i", "a" * length) for length in range(1, 11)]
    with simulate_gpu() as transfers:
        totals = labelled_totals(labels * 5, list(labels), "cuda")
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


@pytest.mark.integration
def test_ranks_with_different_labels_use_one_all_reduce():
    # `log_on_two_ranks` asserts one all-reduce per step, and an all-gather only for a new label.
    run_code(
        "from tests.trainer.labelled_totals import log_on_two_ranks as run; run()", num_ranks=2
    )
