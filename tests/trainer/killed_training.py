"""A script that kills its training, and an exact comparison of checkpoints."""

from pathlib import Path

import torch

KILLED_TRAINING = """
import io, os, signal, subprocess, sys, time
from pathlib import Path
import torch
from nextscale.infra.config import load
from nextscale.trainer.config import TrainConfig
from nextscale.trainer.train import train

recipe, moment = sys.argv[1:]

def die(*_):
    os.kill(os.getpid(), signal.SIGKILL)

def after_step_5(entry, steps):
    if moment == "after a step" and entry.step == 5:
        die()

def half_of_the_last(state, path, *given, **options):
    if "step-00000004" in str(path) and "optim_states" in str(path):
        buffer = io.BytesIO()
        save(state, buffer)
        Path(path).write_bytes(buffer.getvalue()[: buffer.tell() // 2])
        die()
    return save(state, path, *given, **options)

def half_converted(command, cwd, **_):
    # The conversion starts other processes. Kill all of them after the first file.
    conversion = subprocess.Popen(command, cwd=cwd, start_new_session=True)
    [folder] = [cwd / word for word in command if word.startswith(".universal.")]
    while not list(folder.rglob("fp32.pt")):
        assert conversion.poll() is None
        time.sleep(0.002)
    os.killpg(conversion.pid, signal.SIGKILL)
    die()

save = torch.save
if moment == "in a file of DeepSpeed's":
    torch.save = half_of_the_last
elif moment == "in a conversion":
    subprocess.run = half_converted
train(load(TrainConfig, recipe), after_step_5)
"""


def assert_equal_checkpoints(ours: Path, theirs: Path) -> None:
    """Compare parameters, optimizer states and random states, bit for bit."""
    names = sorted(path.name for path in (ours / "engine").glob("*.pt"))
    assert names == sorted(path.name for path in (theirs / "engine").glob("*.pt"))
    for name in names:
        our_tensors, their_tensors = (
            list(tensors(torch.load(folder / "engine" / name, weights_only=False)))
            for folder in (ours, theirs)
        )
        assert len(our_tensors) == len(their_tensors) > 0
        assert all(map(torch.equal, our_tensors, their_tensors, strict=True))


def tensors(tree):
    if isinstance(tree, torch.Tensor):
        yield tree
    elif isinstance(tree, dict | list | tuple):
        for value in tree.values() if isinstance(tree, dict) else tree:
            yield from tensors(value)
