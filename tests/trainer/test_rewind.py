"""A run goes back to an earlier checkpoint, and leaves out exactly the packs of named steps."""

from dataclasses import replace

import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.training import remote
from nextscale.infra.training.checkpoint import checkpoints_by_step
from nextscale.infra.training.log import read_log
from nextscale.trainer.model import Decoder
from nextscale.trainer.train import train


@pytest.fixture
def config(config):
    """Three epochs of three steps, with checkpoints at steps 2, 4, 6, 8 and 9."""
    return replace(config, steps=9, keep_checkpoints=9, decay="cosine", seed=3, zero_stage=0)


@pytest.fixture
def train_and_record(monkeypatch):
    """Trains, and returns each step's learning rate and the targets that the model received."""
    targets = []
    forward = Decoder.forward

    def record(model, pack):
        targets.append(pack.targets.tolist())
        return forward(model, pack)

    def run(config):
        received = {}

        def on_step(entry, _):
            received[entry.step] = entry.learning_rate, targets.copy()
            targets.clear()

        train(config, on_step)
        return received

    monkeypatch.setattr(Decoder, "forward", record)
    monkeypatch.setattr("nextscale.trainer.prepare._fit_into_memory", lambda *_: None)
    return run


@pytest.mark.parametrize("store", ["local", pytest.param("s3", marks=pytest.mark.integration)])
def test_skipping_steps_keeps_the_packs_and_learning_rates_of_the_others(
    config, train_and_record, store, request
):
    if store == "s3":
        config = replace(config, output=f"{request.getfixturevalue('s3')}/run")
    original_steps = train_and_record(config)

    # The run returns to step 2, and then skips the steps 3, 4 and 8.
    config = replace(config, rewind_to=2, skip_steps=("3-4", 8))
    assert train_and_record(config) == {step: original_steps[step] for step in (5, 6, 7, 9)}
    assert [entry["step"] for entry in read_log(f"{config.output}/log.jsonl")] == [1, 2, 5, 6, 7, 9]
    # The checkpoints that were due at the skipped steps 4 and 8 are written at steps 5 and 9.
    names = Storage(config.output).names("checkpoints")
    assert names == [f"step-0000000{step}" for step in (2, 5, 6, 9)]
    assert train_and_record(config) == {}  # A restart does not rewind again.

    # Changing the skipped steps or the learning rate rewinds once more.
    config = replace(config, skip_steps=("3-8",))
    assert train_and_record(config) == {9: original_steps[9]}
    config = replace(config, learning_rate=1e-3, reschedule_at=2)
    assert list(train_and_record(config)) == [9]
    assert train_and_record(config) == {}


def test_an_invalid_rewind_deletes_nothing_and_an_interrupted_rewind_resumes(config, monkeypatch):
    train(config)
    log = read_log(f"{config.output}/log.jsonl")
    # This damages the checkpoint of step 6.
    next(checkpoints_by_step(config.output)[6].rglob("*.pt")).write_bytes(b"")
    for settings, message in [
        ({"skip_steps": (6,)}, "skip_steps .*6, .*rewind_to .*4,"),
        ({"skip_steps": (4,), "rewind_to": 4}, "skip_steps .*4, .*rewind_to .*2,"),
        ({"skip_steps": (1,)}, "skip_steps .*1, .*no earlier"),
        ({"rewind_to": 3}, r"\[2, 4, 6, 8, 9\]"),
        ({"rewind_to": 2, "seed": 4}, "seed 3"),
        ({"rewind_to": 6}, "damaged"),
        ({"rewind_to": 2, "skip_steps": (5,), "micro_batches": 1}, "2 packs .*micro_batches"),
        ({"rewind_to": 2, "skip_steps": (9,), "steps": 20, "epochs": 3}, "ends .*step 9"),
    ]:
        with pytest.raises(ConfigError, match=message):
            train(replace(config, **settings))
    assert list(checkpoints_by_step(config.output)) == [2, 4, 6, 8, 9]
    assert read_log(f"{config.output}/log.jsonl") == log

    # The rewind is interrupted after it has removed one checkpoint.
    remove = remote.remove_checkpoint

    def remove_and_stop(checkpoint):
        remove(checkpoint)
        monkeypatch.undo()
        raise KeyboardInterrupt

    monkeypatch.setattr(remote, "remove_checkpoint", remove_and_stop)
    config = replace(config, rewind_to=4)
    with pytest.raises(KeyboardInterrupt):
        train(config)
    result = train(config)
    assert (result.resumed_from, result.last.loss) == (4, log[-1]["loss"])


@pytest.mark.parametrize("entry", [0, -1, 9, "5-3", "2-9", "2..4"])
def test_invalid_skip_steps_are_refused(config, entry):
    with pytest.raises(ValueError, match=f"contains {entry}: use steps from 1 to 8"):
        replace(config, skip_steps=(entry,))
