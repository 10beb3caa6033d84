"""A model whose inputs are the latents of a calibration: checkpoints and exports."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.calibration import read_calibration
from nextscale.infra.networks.latent_codebook import LatentCodebook
from nextscale.infra.sequence.layout import layout
from nextscale.packing import codebook
from nextscale.packing.packs import CODEBOOK, open_packs
from nextscale.packing.tensors import sequence_tensors
from nextscale.tokenize_offline.tokenizers.latent import bundled_calibration
from nextscale.trainer.export import export, load_model
from nextscale.trainer.train import train

CALIBRATION = read_calibration(bundled_calibration(32))


@pytest.mark.integration
@pytest.mark.promise
def test_all_zero_stages_train_resume_and_export_the_same_model(config, write_packs, tmp_path):
    packs = write_packs(tmp_path / "bits", bitwise=True)
    # The bitwise packs have 16 codes, which are 4 bits.
    four_bits = {count: vectors[:, :4].copy() for count, vectors in CALIBRATION.vectors.items()}
    calibration = replace(CALIBRATION, vectors=four_bits)
    codebook.write(packs / CODEBOOK, LatentCodebook.from_calibration(calibration), "tokenizer-a")
    opened_packs = open_packs(packs)
    losses = []
    for stage in range(4):
        stage_config = replace(
            config, packs=str(packs), output=f"{tmp_path}/{stage}", zero_stage=stage, steps=3
        )
        checkpoint = train(stage_config).checkpoint
        if stage:
            # Without its last checkpoint (step 3), the run resumes from step 2.
            shutil.rmtree(checkpoint)
            assert train(stage_config).resumed_from == 2
        folder = Path(stage_config.output, "model")
        export(checkpoint, folder, torch.float32)
        assert read_calibration(folder / CODEBOOK).identity == calibration.identity
        model = load_model(folder)
        pack = sequence_tensors(layout(opened_packs[0].segments, model.vocabulary), 0.0)
        with torch.no_grad():
            losses.append(float(model(pack).loss))
    # The exports of all four stages have the same loss.
    assert losses == pytest.approx([losses[0]] * 4, rel=1e-3)

    # An exported model cannot be loaded without its calibration.
    (folder / CODEBOOK).unlink()
    with pytest.raises(ConfigError, match=r"codebook\.safetensors"):
        load_model(folder)
