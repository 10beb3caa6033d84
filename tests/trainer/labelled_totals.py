"""Step totals with known labels, and a check of their reduction that runs on two ranks."""

from collections import Counter
from dataclasses import replace
from unittest.mock import patch

import numpy as np
import torch
from torch import distributed

from nextscale.infra.sequence.layout import Text, Vocabulary, layout
from nextscale.infra.tables.traces import TracedDocument
from nextscale.infra.training.distributed import join_ranks
from nextscale.packing.loss import TokenLoss
from nextscale.packing.tensors import sequence_tensors
from nextscale.trainer import log


def labelled_totals(labels, shared_labels, device="cpu"):
    """Return the totals of a document for each label, whose loss is the length of its source."""
    documents = [[Text(np.arange(3))] for _ in labels]
    pack = sequence_tensors(layout(documents, Vocabulary(9, 9)), 1.0, labels=labels)
    pack = replace(pack, documents=(TracedDocument("id", 0, False),) * len(labels))
    cost = torch.tensor([float(len(source)) for _, source in labels])[pack.loss_document]
    totals = log.StepTotals(torch.device(device), shared_labels)
    cost = cost.to(device)
    totals.add(pack.to(torch.device(device)), TokenLoss(cost.sum(), cost, cost > 1))
    return totals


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
            totals = labelled_totals([("t2i", s) for s in sources[ranks.rank]], shared_labels)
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
