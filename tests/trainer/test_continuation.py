"""`continue_from` trains on other packs with the optimizer state and schedule of another run."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest
import torch

from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.segments import Text
from nextscale.packing.cost import Coefficients
from nextscale.packing.members import Document
from nextscale.packing.packs import open_packs, read_pack
from nextscale.packing.shards import shard_name, write_shard
from nextscale.trainer.config import TrainConfig
from nextscale.trainer.export import export
from nextscale.trainer.train import train
from tests.processes import run_code
from tests.trainer.conftest import TEXT_SIZE, _write_packs
from tests.trainer.killed_training import KILLED_TRAINING, assert_equal_checkpoints

RESULTS = ("step", "packs_consumed", "num_tokens", "loss", "gradient_norm", "learning_rate")


def checkpoint_of(config: TrainConfig, step: int) -> Path:
    return Path(config.output, "checkpoints", f"step-{step:08d}")


def read_documents(folder: str) -> list:
    """Return the documents of each pack."""
    packs = open_packs(folder)
    return [read_pack(packs, number).documents for number in range(packs.num_packs)]


def write_documents(folder: Path, documents_by_pack: list) -> str:
    """Write packs with these documents, and the metadata of `_write_packs`."""
    with (_write_packs(folder) / shard_name(0)).open("wb") as file:
        packs = enumerate(documents_by_pack)
        index = write_shard(file, shard_name(0), packs, Coefficients(1.0, 0.0, 0.0))
    pq.write_table(index, folder / "index.parquet")
    return str(folder)


def follow(first: TrainConfig, folder: Path, step: int = 3) -> TrainConfig:
    """Return the settings that continue ``first`` from ``step`` to step 7, on 8 other packs."""
    return replace(
        first,
        packs=str(_write_packs(folder / "later-packs", num_packs=8, seed=1)),
        output=str(folder / "second"),
        continue_from=str(checkpoint_of(first, step)),
        steps=7,
    )


@pytest.fixture(scope="module")
def first(run_config, tmp_path_factory) -> TrainConfig:
    """A run that has read its 6 packs in the first 3 steps of a schedule of 7 steps."""
    schedule = {"warmup_steps": 2, "decay": "cosine", "decay_steps": 7}
    config = run_config(tmp_path_factory.mktemp("first"), steps=3, epochs=1, **schedule)
    train(config)
    return config


@pytest.fixture
def second(first, tmp_path) -> TrainConfig:
    return follow(first, tmp_path)


@pytest.fixture(scope="module")
def whole(first, tmp_path_factory) -> TrainConfig:
    """One run of 7 steps on the packs of both runs, without `continue_from` and `decay_steps`."""
    folder = tmp_path_factory.mktemp("whole")
    documents = read_documents(first.packs) + read_documents(follow(first, folder).packs)
    packs = write_documents(folder / "packs", documents)
    config = replace(first, packs=packs, output=str(folder / "run"), steps=7, decay_steps=None)
    train(config)
    return config


@pytest.fixture
def results_of(log_of):
    """The values in a run's log that do not depend on how its packs are divided into folders."""
    return lambda config: [[entry[name] for name in RESULTS] for entry in log_of(config)]


def test_two_runs_equal_one_run_on_all_their_packs_bit_for_bit(first, second, whole, results_of):
    result = train(second)
    assert (result.resumed_from, result.steps, result.packs_consumed) == (3, 7, 6 + 8)
    assert results_of(first) + results_of(second) == results_of(whole)
    assert_equal_checkpoints(result.checkpoint, checkpoint_of(whole, 7))


def test_a_fresh_optimizer_takes_another_step(second, whole, log_of, tmp_path):
    export(Path(second.continue_from), tmp_path / "model", torch.float32)
    step_4, step_5 = log_of(whole)[3:5]
    fresh = replace(second, continue_from=None, initialise_from=str(tmp_path / "model"))
    fresh = replace(fresh, learning_rate=step_4["learning_rate"], warmup_steps=0, decay="constant")
    train(replace(fresh, steps=2))

    # The weights, packs and learning rate are equal, so only the moments change the update.
    before_update, after_update = log_of(fresh)
    assert before_update["loss"] == step_4["loss"]
    assert abs(after_update["loss"] - step_5["loss"]) > 0.01


def test_a_checkpoint_inside_an_epoch_continues_with_the_first_new_pack(first, tmp_path, log_of):
    second = follow(first, tmp_path, step=2)
    lines = []
    result = train(replace(second, micro_batches=3), print_line=lines.append)
    assert (result.steps, result.packs_consumed) == (2 + 2, 4 + 6)
    lengths = open_packs(second.packs).index["num_tokens"].to_pylist()
    assert [entry["num_tokens"] for entry in log_of(second)] == [
        sum(lengths[:3]),
        sum(lengths[3:6]),
    ]
    assert lines == [
        "micro_batches: from step 3 on, the number of packs per step is 3 instead of 2",
        "micro_batches: the last 2 of 8 packs do not fill a step of 3, and are never read",
        "epochs: 1 of these packs end the run at step 4, before the 7 of `steps`",
    ]


@pytest.mark.integration
def test_a_killed_continuation_resumes_without_the_earlier_checkpoint(
    second, whole, results_of, write_recipe, tmp_path
):
    earlier = shutil.copytree(second.continue_from, tmp_path / "earlier")
    second = replace(second, continue_from=str(earlier))
    recipe = write_recipe(second, tmp_path / "second.yaml")
    run_code(KILLED_TRAINING, recipe, "after a step", exit_code=-9)  # The kill comes after step 5.
    shutil.rmtree(earlier)

    result = train(second)
    assert result.resumed_from == 4
    assert results_of(second) == results_of(whole)[3:]
    assert_equal_checkpoints(result.checkpoint, checkpoint_of(whole, 7))
    assert len(read_trainings(result.checkpoint)) == 2


@pytest.mark.nightly
def test_a_run_continues_on_another_number_of_ranks(
    second, whole, results_of, write_recipe, tmp_path
):
    # The conversion writes into the checkpoint, which other tests also use.
    earlier = shutil.copytree(second.continue_from, tmp_path / "earlier")
    second = replace(second, continue_from=str(earlier), micro_batches=1)
    run_code(KILLED_TRAINING, write_recipe(second, tmp_path / "second.yaml"), "never", num_ranks=2)
    np.testing.assert_allclose(results_of(second), results_of(whole)[3:], rtol=1e-5)


def read_trainings(folder: Path) -> list[dict]:
    return json.loads((folder / "provenance.json").read_text())["trainings"]


def test_the_model_card_lists_both_trainings(second, tmp_path):
    export(train(second).checkpoint, tmp_path / "model", torch.float32)
    earlier, later = read_trainings(tmp_path / "model")
    assert [earlier] == read_trainings(Path(second.continue_from))
    assert later["run_id"] != earlier["run_id"]
    assert (earlier["settings"]["steps"], later["settings"]["steps"]) == (3, 7)
    assert later["settings"]["initial weights"] == "step-00000003"

    card = (tmp_path / "model/README.md").read_text()
    assert card.index(earlier["run_id"]) < card.index(later["run_id"])
    assert card.count("whose steps and packs read are included") == 1
    assert str(tmp_path.parent) not in card


def test_a_folder_that_is_not_a_checkpoint_is_rejected(first, second, tmp_path):
    export(Path(second.continue_from), tmp_path / "model", torch.float32)
    for name in ("missing", "model", "model/README.md"):
        with pytest.raises(ConfigError, match="is not a checkpoint: use a folder step-"):
            train(replace(second, continue_from=str(tmp_path / name)))

    # For the output of a run, the message names its newest checkpoint.
    with pytest.raises(ConfigError, match="is not a checkpoint: use ") as raised:
        train(replace(second, continue_from=first.output))
    suggestion = str(raised.value).rpartition("use ")[2]
    assert train(replace(second, continue_from=suggestion, steps=4)).resumed_from == 3


def test_steps_count_from_the_start_of_the_earlier_run(second):
    with pytest.raises(ConfigError, match=r"steps is 3, but .* already at step 3: add the new"):
        train(replace(second, steps=3))
    with pytest.raises(ConfigError, match=r"skip_steps contains 2, .* remove it"):
        train(replace(second, skip_steps=(2, 5)))
    assert train(replace(second, steps=3 + 3, skip_steps=(5,))).last.step == 6


@pytest.mark.parametrize(
    ("change", "message", "fix"),
    [
        ({"learning_rate": 0.5}, "set learning_rate to 0.01 to keep", {"learning_rate": 0.01}),
        ({"decay": "constant"}, "set decay to cosine to keep", {"decay": "cosine"}),
        ({"decay_steps": None, "steps": 5}, "set decay_steps to 7 to keep", {"decay_steps": 7}),
        ({"decay_steps": 9, "steps": 5}, "set decay_steps to 7 to keep", {"decay_steps": 7}),
        (
            {"decay_steps": 9, "steps": 9},
            "set decay_steps to 7 and steps to at most 7 to keep",
            {"decay_steps": 7, "steps": 5},
        ),
    ],
)
def test_another_schedule_is_rejected(second, whole, results_of, change, message, fix):
    with pytest.raises(ConfigError, match=f"{message} them, or reschedule_at to 3 to change"):
        train(replace(second, **change))
    result = train(replace(second, **change | fix))
    assert results_of(second) == results_of(whole)[3 : result.steps]


def test_a_finished_decay_only_continues_with_a_new_schedule(config, tmp_path, log_of):
    first = replace(config, steps=3, decay="cosine")
    train(first)
    second = follow(first, tmp_path)
    with pytest.raises(ConfigError, match="step 7 instead of 3: set reschedule_at to 3 to change"):
        train(second)
    train(replace(second, reschedule_at=3))
    expected = config.learning_rate * (1 + np.cos(np.pi * np.arange(4, 8) / 8)) / 2
    assert [entry["learning_rate"] for entry in log_of(second)] == pytest.approx(expected)


def test_packs_of_another_tokenizer_are_rejected(second):
    metadata = Path(second.packs, "packs.json")
    metadata.write_text(metadata.read_text().replace("tokenizer-a", "tokenizer-b"))
    with pytest.raises(ConfigError, match=r"this run has tokenizer-b: .* or remove continue_from"):
        train(second)
    assert train(replace(second, continue_from=None, steps=3)).resumed_from == 0


def test_a_restricted_vocabulary_only_continues_on_known_text_ids(config, tmp_path):
    first = replace(config, steps=3, restrict_text_vocabulary=True)
    train(first)
    second = replace(follow(first, tmp_path), steps=4)
    assert train(second).last.step == 4

    # The earlier packs use only the first third of the text ids.
    document = Document("new", 0, "text", "a", (Text(np.array([0, TEXT_SIZE - 1])),))
    packs = write_documents(tmp_path / "new-ids", [[document], [document]])
    third = replace(second, packs=packs, output=str(tmp_path / "third"))
    with pytest.raises(ConfigError, match="to false, and train again from step 1 in another"):
        train(third)

    first = replace(first, restrict_text_vocabulary=False, output=str(tmp_path / "again"))
    earlier = str(train(first).checkpoint)
    assert train(replace(third, restrict_text_vocabulary=False, continue_from=earlier)).steps == 4


def test_the_output_of_the_earlier_run_is_rejected(first, second):
    # With the same packs, the earlier run would resume from its newest checkpoint.
    for packs in (first.packs, second.packs):
        with pytest.raises(ConfigError, match=r"run's own output .*: choose another output"):
            train(replace(second, packs=packs, output=first.output))

    # Without `continue_from`, the message names this setting.
    with pytest.raises(ConfigError, match="another output, and set continue_from to this check"):
        train(replace(second, output=first.output, continue_from=None))
    assert train(replace(second, output=f"{first.output}-2", steps=4)).resumed_from == 3


def test_a_resumed_run_refuses_another_start(first, second):
    train(replace(second, steps=4))
    with pytest.raises(ConfigError, match="did not start there"):
        train(replace(second, continue_from=str(checkpoint_of(first, 2))))
    with pytest.raises(ConfigError, match="did not start there"):
        train(replace(first, continue_from=str(checkpoint_of(second, 4))))
    assert train(replace(second, continue_from=None)).resumed_from == 4
