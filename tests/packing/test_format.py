"""docs/reference/pack-format.md suffices to read packs.

`numpy_reader` was written from that page alone. If a change needs another reader, change the page
first, and consider a new `FORMAT_VERSION`.
"""

import json
import re
from pathlib import Path

import pytest

import nextscale
from nextscale.infra.sequence.segments import Vocabulary
from nextscale.packing.packs import FORMAT_VERSION, METADATA
from tests.packing.random_packs import NUM_CODES, write_random_packs
from tests.packing.written_packs import assert_same_packs

SPECIFICATION = (Path(__file__).parents[2] / "docs/reference/pack-format.md").read_text("utf-8")


@pytest.mark.parametrize("kind", NUM_CODES)
def test_the_specification_gives_our_sequences_for_every_task(tmp_path, kind):
    write_random_packs(tmp_path, kind)
    assert_same_packs(tmp_path)
    assert json.loads((tmp_path / METADATA).read_text())["format_version"] == FORMAT_VERSION


def test_the_worked_example_is_our_sequence():
    assert SPECIFICATION.startswith(f"# The pack format, version {FORMAT_VERSION}\n")
    [example] = re.findall(r"```json\n(.*?)```", SPECIFICATION, re.DOTALL)
    [document] = nextscale.decode_documents(json.loads(example))
    sequence = nextscale.layout([document.segments], Vocabulary(num_codes=16, text_size=10))
    pack = nextscale.sequence_tensors(sequence, scale_alpha=0.9)

    # The example's table is the only one whose rows start with a number.
    rows = [line.strip("| ").split(" | ") for line in re.findall(r"(?m)^\| \d.*", SPECIFICATION)]
    _, inputs, targets, weights, last_keys, coordinates = zip(*rows, strict=True)
    assert [int(value) for value in inputs if value.isdigit()] == pack.text_ids.tolist()
    assert [int(value) for value in targets[:-1]] == pack.targets.tolist()
    assert [float(value) for value in weights[:-1]] == pytest.approx(pack.weights, abs=5e-4)
    assert [int(value) + 1 for value in last_keys] == pack.key_end.tolist()
    assert [json.loads(f"[{value}]") for value in coordinates] == pack.positions.tolist()
