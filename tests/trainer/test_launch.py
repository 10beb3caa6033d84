"""Several ranks: started by Slurm, with one that hangs, and with one that is only slow."""

import re
from dataclasses import replace

import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.training.watchdog import TIMEOUT_VARIABLE, Watchdog
from tests.processes import run_code

AS_TASK_OF_SRUN = """
import os, sys
from nextscale.tools.commands import cli

del os.environ["MASTER_ADDR"]
names = {"RANK": "PROCID", "LOCAL_RANK": "LOCALID", "WORLD_SIZE": "STEP_NUM_TASKS"}
os.environ |= {f"SLURM_{theirs}": os.environ.pop(ours) for ours, theirs in names.items()}
os.environ |= {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0", "SLURM_STEP_NODELIST": "127.0.0.[1-2]"}
os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
sys.exit(cli.main())
"""


@pytest.mark.integration
def test_the_tasks_of_srun_train_together(config, write_recipe, log_of, tmp_path):
    recipe = write_recipe(replace(config, micro_batches=1, steps=2), tmp_path / "run.yaml")
    # The script replaces the variables of torchrun with those of Slurm, and then runs the command.
    output = run_code(AS_TASK_OF_SRUN, "train", recipe, num_ranks=2)
    # In each step, each of the two ranks reads one pack.
    assert [entry["packs_consumed"] for entry in log_of(config)] == [2, 4]
    # Only one rank prints the next command.
    assert output.count("model export") == 1


SLOW_THEN_HANGING = """
import sys, threading, time
from pathlib import Path
from nextscale.infra.config import load
from nextscale.infra.training import watchdog
from nextscale.trainer.config import TrainConfig
from nextscale.trainer.train import train

watchdog._TIMEOUT_S, watchdog._FIRST_TIME_FACTOR = 3, 100
marker = Path(sys.argv[1]).with_name("clock runs")

class PausedTimer(threading.Timer):
    # The timers of both ranks only run while the marker exists, so normal steps may be slow.
    def run(self):
        elapsed_s = 0
        while not self.finished.wait(0.05):
            elapsed_s += 0.05 * marker.exists()
            if elapsed_s > self.interval:
                self.function(*self.args)

threading.Timer = PausedTimer

def draw_slowly(checkpoint):
    marker.touch()
    time.sleep(8)
    marker.unlink()
    return {}

def hang(entry, steps):
    if entry.step == 5:
        marker.touch()
        threading.Event().wait()

train(load(TrainConfig, sys.argv[1]), hang, on_checkpoint=draw_slowly)
"""


@pytest.mark.integration
def test_a_rank_that_hangs_ends_the_run_but_slow_samples_do_not(
    config, write_recipe, log_of, tmp_path
):
    config = replace(config, micro_batches=1, steps=9, checkpoint_every=4)
    recipe = write_recipe(config, tmp_path / "run.yaml")
    # The script sets a timeout of 3 s, draws samples for 8 s, and blocks forever after step 5.
    output = run_code(SLOW_THEN_HANGING, recipe, num_ranks=2, exit_code=1)
    assert re.search(f"hangs.* step .*{TIMEOUT_VARIABLE}", output)
    # The run survives the slow samples of step 4, and hangs after step 5.
    assert len(log_of(config)) == 5


@pytest.mark.parametrize("text", ["0", "10m", "nan"])
def test_an_invalid_timeout_is_reported(monkeypatch, text):
    monkeypatch.setenv(TIMEOUT_VARIABLE, text)
    with pytest.raises(ConfigError, match=f"{TIMEOUT_VARIABLE} is '{text}': use seconds"):
        Watchdog(0)
