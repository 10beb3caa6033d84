"""Checkpoints and models that store keys which have since become constants."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from nextscale.infra.errors import ConfigError
from nextscale.trainer.export import export, load_model
from nextscale.trainer.train import train

EARLIER_DEFAULTS = {"spatial_range": 64, "image_positions": "absolute", "text_after_image": "next"}


def add_model_keys(path: Path, keys: dict[str, object]) -> None:
    tree = json.loads(path.read_text())
    tree.get("settings", tree)["model"].update(keys)
    path.write_text(json.dumps(tree))


def test_weights_with_the_earlier_defaults_load_and_others_are_refused(config, tmp_path):
    checkpoint = train(replace(config, steps=1)).checkpoint
    add_model_keys(checkpoint / "state.json", EARLIER_DEFAULTS)
    export(checkpoint, tmp_path / "model")
    assert train(replace(config, steps=2)).resumed_from == 1

    add_model_keys(tmp_path / "model/config.json", EARLIER_DEFAULTS)
    assert load_model(tmp_path / "model").config == config.model

    # These weights expect other positions, so they would give wrong images.
    add_model_keys(tmp_path / "model/config.json", {"image_positions": "follow_text"})
    with pytest.raises(ConfigError, match="model was trained with image_positions follow_text"):
        load_model(tmp_path / "model")
