"""Checkpoints of the decoder: DeepSpeed's files in the folders of `infra.training.checkpoint`.

``engine/`` contains parameters and optimizer state, partitioned for a number of ranks.
Before a run with another number of ranks resumes, they are converted once into ``universal/``.
With an output in a store, each machine converts a temporary copy.
``state.json`` contains the learning rates and checksums of all weights, which a resume verifies.
"""

import gc
import logging
import pickle
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.utils.serialization import config as serialization_config

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.folders import Location, download_files, is_url, locate
from nextscale.infra.store.storage import Storage
from nextscale.infra.training.checkpoint import (
    checksum,
    damaged_checkpoint,
    save_checkpoint,
    verify_checksums,
    watch_sigterm,
)
from nextscale.infra.training.distributed import TIMEOUT, Ranks
from nextscale.infra.training.log import TrainingLog
from nextscale.infra.training.remote import machine_folder, upload_checkpoint
from nextscale.infra.training.trackers import Sample
from nextscale.packing.packs import CODEBOOK
from nextscale.trainer import codebook
from nextscale.trainer.config import LoopConfig
from nextscale.trainer.engine import build_engine
from nextscale.trainer.export import stored_weights
from nextscale.trainer.model import Decoder
from nextscale.trainer.partitions import read_master, read_weight, write_weight

logger = logging.getLogger(__name__)

_TAG, _UNIVERSAL = "engine", "universal"


@contextmanager
def finish_steps(
    config: LoopConfig,
    steps: int,
    engine: Any,
    state: Mapping[str, Any],
    ranks: Ranks,
    log: TrainingLog,
    on_step: Callable[[Any, int], None] | None,
) -> Iterator[tuple[Callable[[], bool], Callable[[Any, bool], None]]]:
    """Yield the function of `watch_sigterm`, and one that logs a step and writes due checkpoints.

    The latter also writes a checkpoint if the run stops, on which all ranks must agree.
    """
    log.start(state["step"])
    with watch_sigterm() as has_signal:

        def finish(entry: Any, stops: bool) -> None:
            log.write(asdict(entry), entry.curves())
            if on_step and ranks.is_first:
                on_step(entry, steps)
            if stops or entry.step % config.checkpoint_every == 0 or entry.step == steps:
                save_engine(config, engine, state, ranks, log)

        yield has_signal, finish
    ranks.watch(None)


def log_samples(
    log: TrainingLog, step: int, ranks: Ranks, draw: Callable[[], Mapping[str, Sample]]
) -> None:
    """Log the samples that the first rank draws, or warn. All ranks must call this."""
    ranks.watch(None)
    if ranks.is_first:
        try:
            log.track(step, draw())
        except Exception as error:  # noqa: BLE001 - samples are not worth the end of a long run
            reason = " ".join(f"{type(error).__name__}: {error}".split())[:200]
            logger.warning(f"warning: step {step} has no samples ({reason}). Training continues")
        gc.collect()  # the next step may need the memory of the sampled model
        torch.cuda.empty_cache()
    ranks.barrier()


def save_engine(
    config: LoopConfig, engine: Any, state: Mapping[str, Any], ranks: Ranks, log: TrainingLog
) -> None:
    """Write a checkpoint of ``engine`` and remove the oldest. All ranks must call this."""
    ranks.watch("a checkpoint")
    latents = engine.module.vision.latents

    def write_files(temporary: Path) -> None:
        engine.save_checkpoint(str(temporary), _TAG, save_latest=False)
        if latents is not None and ranks.is_first:
            codebook.write(temporary / CODEBOOK, latents, state["settings"]["tokenizer"])

    state = {**state, "ranks": ranks.size, "checksums": _checksums(engine)}
    state["has_calibration"] = latents is not None
    folder, keep = locate(config.output, "checkpoints"), config.keep_checkpoints
    if isinstance(folder, Path):
        save_checkpoint(folder, state["step"], state, write_files, ranks, keep)
    else:
        upload_checkpoint(folder, state["step"], state, write_files, ranks, keep, log)


def _checksums(engine: Any) -> dict[str, list[int]]:
    """Return the checksums of each tensor's master weights, and of the values in the model."""
    return {
        name: [checksum(read_master(tensor)), checksum(read_weight(tensor))]
        for name, tensor in engine.module.state_dict(keep_vars=True).items()
    }


def keep_schedule(config: LoopConfig, steps: int, state: dict[str, Any]) -> None:
    """Store the learning rates of a run of ``steps`` in its state.

    Raises ConfigError if it resumes with other rates, unless ``reschedule_at`` allows that.
    """
    ours = config.rate_schedule(steps)
    stored = state.get("rate_schedule", ours)
    if stored != ours and config.reschedule_at != state["step"]:
        name = next(name for name in ours if ours[name] != stored.get(name))
        change = f"{name} is {ours[name]} instead of {stored[name]}"
        remedy = f"set {name} to {stored[name]}"
        if name == "steps":
            change = f"the decay ends at step {steps} instead of {stored[name]}"
            remedy += "" if steps > stored[name] else " with enough epochs"
        raise ConfigError(
            f"the run in {config.output} would resume with other learning rates, because {change}: "
            f"{remedy} to keep them, or reschedule_at to {state['step']} to change them"
        )
    state["rate_schedule"] = ours


def start_engine(
    model: Decoder,
    config: LoopConfig,
    ranks: Ranks,
    checkpoint: Location | None,
    state: Mapping[str, Any],
) -> Any:
    """Return the engine, with the weights and the optimizer of ``checkpoint`` if there is one.

    All ranks must call this. Raises ConfigError if any restored tensor has another checksum.
    """
    if checkpoint is None:
        return _build_together(model, config, ranks)
    # Without ZeRO, every rank has the same state, and any number of them can load it.
    universal = state["ranks"] != ranks.size and state["settings"]["zero_stage"] > 0
    with _open_files(checkpoint, universal, ranks) as folder:
        engine = _build_together(model, config, ranks, universal)
        try:
            _load_engine(folder, engine)
            if universal:
                _load_frozen(folder, engine)
        except (OSError, RuntimeError, EOFError, pickle.UnpicklingError) as error:
            raise damaged_checkpoint(checkpoint, error) from None
    restored = _checksums(engine)
    with ranks.raise_on_all_ranks():
        verify_checksums(checkpoint, state["checksums"], restored)
    return engine


def _build_together(
    model: Decoder, config: LoopConfig, ranks: Ranks, universal: bool = False
) -> Any:
    """Return the engine. DeepSpeed's own process group would time out after ten minutes."""
    ranks.barrier()  # some may still download weights
    engine = build_engine(model, config, ranks.device, universal)
    if ranks.size > 1:
        torch.distributed.set_timeout(TIMEOUT, engine.data_parallel_group)
    return engine


@contextmanager
def _open_files(checkpoint: Location, universal: bool, ranks: Ranks) -> Iterator[Path]:
    """Yield a local folder with the checkpoint, converted for any number of ranks if ``universal``.

    All ranks must call this. Raises ConfigError for a damaged checkpoint.
    """
    if is_url(checkpoint):
        with machine_folder(ranks, partial(_download, str(checkpoint), universal)) as folder:
            yield folder
        return
    with ranks.raise_on_all_ranks():
        if universal and ranks.is_first and not Path(checkpoint, _UNIVERSAL).exists():
            _convert_partitions(Path(checkpoint), checkpoint)
    yield Path(checkpoint)


def _download(checkpoint: str, universal: bool, folder: Path, ranks: list[int]) -> None:
    """Download what these ranks load. Of other partitions, DeepSpeed only needs the names."""

    def is_needed(name: str) -> bool:
        partition = re.search(r"zero_pp_rank_(\d+)_", name)
        return universal or partition is None or int(partition[1]) in ranks

    download_files(Storage(checkpoint), folder, is_needed)
    if universal:
        _convert_partitions(folder, checkpoint)


def _convert_partitions(folder: Path, checkpoint: Location) -> None:
    """Write ``universal/`` into the local ``folder`` of a checkpoint."""
    # A new folder, because the conversion of a killed run may still be writing to its own.
    writing = Path(tempfile.mkdtemp(prefix=f".{_UNIVERSAL}.", dir=folder))
    # The conversion starts processes, which must not inherit this process group.
    run = [sys.executable, "-m", "deepspeed.checkpoint.ds_to_universal"]
    folders = ["--input_folder", str(folder / _TAG), "--output_folder", str(writing)]
    done = subprocess.run(
        [*run, *folders, "--inject_missing_state"], check=False, capture_output=True, text=True
    )
    if done.returncode:
        raise damaged_checkpoint(checkpoint, done.stderr[-500:])
    writing.rename(folder / _UNIVERSAL)
    for unfinished in folder.glob(f".{_UNIVERSAL}.*"):
        shutil.rmtree(unfinished, ignore_errors=True)


def _load_engine(folder: Path, engine: Any) -> None:
    """Restore parameters and optimizer state."""
    groups = engine.optimizer.param_groups
    names = ("weight_decay", "betas", "is_muon")
    settings = [{name: group[name] for name in names} for group in groups]
    universal = engine.load_universal_checkpoint()
    tag = _UNIVERSAL if universal else _TAG
    # Every rank reads all weights. Mapped files are in the host's memory once, and only as a cache.
    is_mapped = engine.device.type != "cpu"
    with serialization_config.patch("load.mmap", is_mapped):  # type: ignore[attr-defined]
        path, _ = engine.load_checkpoint(str(folder), tag=tag)
    if path is None:
        raise FileNotFoundError("files are missing")
    # The settings of this run apply, not those of the checkpoint. (From a converted checkpoint,
    # DeepSpeed 0.19 also gives all groups the settings of the first.)
    for group, ours in zip(engine.optimizer.param_groups, settings, strict=True):
        group.update(ours)
    if universal:
        # DeepSpeed shares one step counter between all parameters, and each would increment it.
        for moments in engine.optimizer.optimizer.state.values():
            moments["step"] = moments["step"].clone()


def _load_frozen(folder: Path, engine: Any) -> None:
    """Restore frozen parameters and buffers, which a converted checkpoint does not contain."""
    tensors = engine.module.state_dict(keep_vars=True)
    if frozen := [name for name, tensor in tensors.items() if not tensor.requires_grad]:
        stored = stored_weights(folder / _TAG, engine.zero_optimization_stage())
        for name in frozen:
            write_weight(tensors[name], stored[name].contiguous())
