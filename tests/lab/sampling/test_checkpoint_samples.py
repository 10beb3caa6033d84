"""A training logs the images and texts of its prompts."""

from pathlib import Path

import pytest

from nextscale.tools.commands.cli import main
from tests.event_files import image_steps, read_texts


@pytest.mark.nightly
def test_prompts_are_sampled_at_a_checkpoint(workspace: Path, tmp_path: Path, capsys) -> None:
    prompts = ["prompts=[A red fox.]", "text_prompts=[Once upon a time]"]
    assert main(["train", str(workspace / "train.yaml"), f"output={tmp_path}", *prompts]) == 0
    assert f"tensorboard --logdir {tmp_path}" in capsys.readouterr().err
    # The recipe of `workspace` has 2 steps, and writes a checkpoint after the last.
    assert image_steps(tmp_path) == {"samples/01_A_red_fox": [2]}
    [(step, text)] = read_texts(tmp_path)["texts/01_Once_upon_a_time"]
    assert step == 2
    assert text.strip()
