"""docs/reference/pack-format.md suffices to read packs.

`numpy_reader` was written from that page alone. If a change needs another reader, change the page
first, and consider a new `FORMAT_VERSION`.
"""

import json
import re
from pathlib import Path

import numpy as np
import pytest
import torch

import nextscale
from nextscale.infra.networks.latent_codebook import LatentCodebook
from nextscale.infra.sequence.segments import Vocabulary
from nextscale.packing.packs import FORMAT_VERSION, METADATA
from tests.packing import numpy_reader
from tests.packing.random_packs import NUM_CODES, write_random_packs

SPECIFICATION = (Path(__file__).parents[2] / "docs/reference/pack-format.md").read_text("utf-8")


def assert_same_sequence(expected: numpy_reader.Sequence, pack: nextscale.PackTensors) -> None:
    """Compare the specification's sequence with our tensors."""
    text_index = np.flatnonzero(expected.token_ids >= 0)
    assert np.array_equal(pack.text_index, text_index)
    assert np.array_equal(pack.text_ids, expected.token_ids[text_index])
    assert np.array_equal(pack.vision_index, np.flatnonzero(expected.token_ids < 0))

    predicts_text = np.flatnonzero(expected.text_targets >= 0)
    assert np.array_equal(pack.loss_index[pack.text_target_index], predicts_text)
    assert np.array_equal(pack.text_targets, expected.text_targets[predicts_text])
    predicts_code = np.flatnonzero(expected.has_code_target)
    assert np.array_equal(pack.loss_index[pack.code_target_index], predicts_code)
    codes = pack.target_codes.numpy().view(np.uint64)
    assert np.array_equal(codes, expected.code_targets[predicts_code])

    assert np.array_equal(pack.key_start, expected.key_start)
    assert np.array_equal(pack.key_end, expected.key_end)
    np.testing.assert_allclose(pack.weights, expected.weights[pack.loss_index.numpy()], rtol=1e-6)
    np.testing.assert_allclose(pack.positions, expected.positions, rtol=1e-6)


def assert_same_packs(path: str | Path) -> None:
    """Compare all sequences of packs, and the vectors that their cells read."""
    packs = nextscale.open_packs(path)
    vocabulary = packs.metadata.vocabulary
    codebook = nextscale.load_codebook(packs)
    latents = codebook if isinstance(codebook, LatentCodebook) else None
    embedding = nextscale.InputEmbedding(
        vocabulary, 2, codebook.vectors.shape[1], latents=latents, freeze_codebook=True
    )
    embedding.codebook.copy_(codebook.vectors)

    arrays = numpy_reader.read_codebook(path)
    for number, expected in zip(range(len(packs)), numpy_reader.read_packs(path), strict=True):
        pack = nextscale.pack_tensors(packs[number], vocabulary, scale_alpha=0.9)
        assert_same_sequence(expected, pack)
        inputs = torch.from_numpy(numpy_reader.cell_inputs(expected, arrays))
        torch.testing.assert_close(embedding.upsample(pack), inputs, atol=1e-4, rtol=1e-4)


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
