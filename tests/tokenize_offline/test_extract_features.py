"""All noise variants come from one encoding, and equal the variants of separate encodings."""

from dataclasses import replace
from pathlib import Path

import pytest

from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.run import curate, run
from nextscale.pipelines.stages.extract_codes.token_tables import token_phases, update_tokens
from nextscale.tokenize_offline.model.tokenizer import Tokenizer
from nextscale.tools.commands.cli import main
from nextscale.tools.workspace.status import status
from nextscale.tools.workspace.verify import verify_packs
from tests.pipelines.modality_files import MODALITIES, add_image, write_recipe


@pytest.fixture(autouse=True)
def encoded(tmp_path, monkeypatch):
    """The images that the encoder has received, in a test with an empty folder `data`."""
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    images = []
    encode = Tokenizer.encode

    def record(self, pixels):
        images.extend(pixels)
        return encode(self, pixels)

    monkeypatch.setattr(Tokenizer, "encode", record)
    return images


def check_against_separate_encodings(recipe):
    tables = update_tokens(recipe, curate(recipe))
    separate = replace(recipe, workspace="separate")
    phases = token_phases(separate, curate(separate))
    contents = set()
    for table, phase in zip(tables, phases, strict=True):
        expected = materialize(separate.storage, phase)
        assert table.fingerprint == expected.fingerprint
        content = b"".join(map(recipe.storage.read, table.paths()))
        assert content == b"".join(map(separate.storage.read, expected.paths()))
        contents.add(content)
    assert len(contents) == len(tables)


@pytest.mark.integration
@pytest.mark.usefixtures("in_stages")
@pytest.mark.parametrize("modality", ["image", "pair", "web"])
def test_variants_equal_separate_encodings(modality):
    # The source gets the two samples "a" and "b".
    add_sample, *_ = MODALITIES[modality]
    for name in "ab":
        add_sample(name, None)
    recipe = write_recipe(modality, tokenize={"noise_variants": 2}, pack=None)
    # Each variant's files must equal those of a workspace that encodes each variant separately.
    check_against_separate_encodings(recipe)


def test_each_image_is_encoded_once(encoded):
    def pack(num_variants, *noise):
        """Return the number of encoded images."""
        encoded.clear()
        overrides = [f"{key}={num_variants}" for key in ("tokenize.noise_variants", "pack.repeats")]
        recipe = load_recipe("d.yaml", [*overrides, *noise, "pack.mode=rebuild"])
        run(recipe, num_cpus=1)
        assert {state.state for state in status(recipe)} == {"done"}
        assert verify_packs(recipe.tokens_name, recipe.workspace) == 0
        return len(encoded)

    for name in "ab":
        add_image(name, None)
    write_recipe("image")
    # The two images are encoded once for two variants, and not again for a third variant.
    assert pack(2) == 2
    assert pack(3) == 0
    add_image("c", None)
    # Only the new image is encoded.
    assert pack(3) == 1
    # Neither removing an image nor changing the noise encodes anything.
    assert main(["forget", "d.yaml", "--where", "key = 'a.png'"]) == 0
    assert pack(4, "tokenize.operator.rate=0.3") == 0
