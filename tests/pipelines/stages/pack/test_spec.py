"""The fingerprint of packs and the number of text ids."""

import dataclasses

import numpy as np
import pytest

from nextscale.infra.sequence.segments import Image, Text
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.packing.cost import Coefficients
from nextscale.packing.slices import Slicing
from nextscale.packing.strategies import Packing
from nextscale.pipelines.stages.pack.spec import (
    PackComponent,
    PackPhase,
    UsedDocuments,
    count_text_ids,
)
from tests.schedules import first_scales

TOKENS = TableRecord("tokens/a-256", "f" * 32, "r" * 32, "doc_id", (Part("v/0", 9),))
COMPONENT = PackComponent("a", TOKENS)
PHASE = PackPhase("p", (COMPONENT,), Packing(), Coefficients(1.0, 1.0, 1.0))


@pytest.mark.parametrize(
    "change",
    [
        {"packing": Packing(seed=1)},
        {"coefficients": Coefficients(1.0, 1.0, 2.0)},
        {"slicing": Slicing(drop_captions=0.2)},
        {"slicing": Slicing(split_at_images=True)},
        {"num_tokens": 100},
        {"exclude": (UsedDocuments("packs/first", "v"),)},
        *(
            {"components": (dataclasses.replace(COMPONENT, **setting),)}
            for setting in (
                {"repeats": 2},
                {"tasks": ("t2i",)},
                {"max_epochs": 2},
                {"share": 2.0},
                {"tokens": dataclasses.replace(TOKENS, parts=(Part("v/0", 9, version="e"),))},
                {"noise_variants": (dataclasses.replace(TOKENS, table="tokens/a-256-r1"),)},
                {"decisions": (dataclasses.replace(TOKENS, table="decisions/a"),)},
            )
        ),
    ],
)
def test_every_setting_except_the_name_changes_the_fingerprint(change):
    assert dataclasses.replace(PHASE, **change).fingerprint != PHASE.fingerprint
    assert dataclasses.replace(PHASE, name="q").fingerprint == PHASE.fingerprint


def test_different_text_ids_are_counted(tmp_path, token_table):
    storage = Storage(str(tmp_path))
    code = np.zeros(1, np.int32)
    documents = {
        "a": ("t2i", [Text(np.array([3, 5, 3])), Image(first_scales(0, 1), code, code)]),
        "b": ("text", [Text(np.array([5, 99])), Text(np.array([0]))]),
        "c": ("text", [Text(np.array([7]))]),
    }
    # The different ids are 0, 3, 5, 7 and 99.
    assert count_text_ids(storage, token_table(storage, "a-256", documents, part_rows=2)) == 5
    # The count is at least 1, even for a table without text.
    image_only = {"a": ("i2t", [Image(first_scales(0, 1), code, code)])}
    assert count_text_ids(storage, token_table(storage, "b-256", image_only)) == 1
