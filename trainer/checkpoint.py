"""Checkpoints of the decoder: DeepSpeed's files in the folders of `infra.training.checkpoint`.

``engine/`` contains the parameters and the optimizer state, partitioned for a number of ranks. To
resume with a different number of ranks, they are converted once into ``universal/``. ``state.json``
contains the learning-rate schedule and checksums of all weights, which a resumed run verifies.

DeepSpeed only sees local folders. If the output is on S3, `infra.training.remote` copies the files,
and each machine converts its own temporary copy.
"""

import gc
import logging
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.utils.serialization import config as serialization_config

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.memory import is_out_of_memory
from nextscale.infra.store.folders import Location, download_files, is_url, locate
from nextscale.infra.store.storage import Storage
from nextscale.infra.training.checkpoint import (
    checksum,
    save_checkpoint,
    unreadable_checkpoint,
    verify_checksums,
)
from nextscale.infra.training.distributed import TIMEOUT, Ranks
from nextscale.infra.training.log import TrainingLog
from nextscale.infra.training.remote import machine_folder, upload_checkpoint
from nextscale.infra.training.trackers import Sample
from nextscale.packing import codebook
from nextscale.packing.packs import CODEBOOK
from nextscale.trainer.config import LoopConfig
from nextscale.trainer.damage import LOAD_ERRORS, check_engine_files
from nextscale.trainer.engine import build_engine
from nextscale.trainer.export import stored_weights
from nextscale.trainer.model import Decoder
from nextscale.trainer.model_card import write_model_card
from nextscale.trainer.partitions import read_master, read_weight, write_weight

logger = logging.getLogger(__name__)

_TAG = "engine"
_UNIVERSAL = "universal"
_UNFINISHED_CONVERSIONS = f".{_UNIVERSAL}.*"
# Matches the line of a traceback that names the exception.
_EXCEPTION_LINE = re.compile(r"^[\w.]*(?:Error|Exception|BrokenProcessPool)\b.*", re.MULTILINE)


def log_samples(
    log: TrainingLog, step: int, ranks: Ranks, draw: Callable[[], Mapping[str, Sample]]
) -> None:
    """Generate samples on the first rank and log them. All ranks must call this.

    Args:
        log: The log that receives the samples.
        step: The step to which they belong.
        ranks: The process group, whose other ranks wait.
        draw: Generates the samples, by name. If it fails, training continues with a warning.
    """
    ranks.watch(None)  # Sampling may take any time, so the watchdog is turned off.
    if ranks.is_first:
        try:
            log.track(step, draw())
        except Exception as error:  # noqa: BLE001 - Failed samples must not end a long run.
            reason = " ".join(f"{type(error).__name__}: {error}".split())[:200]
            logger.warning(f"warning: step {step} has no samples ({reason}). Training continues")
        gc.collect()  # The next step may need the memory that sampling has used.
        torch.cuda.empty_cache()
    ranks.barrier()


def save_engine(
    config: LoopConfig, engine: Any, state: Mapping[str, Any], ranks: Ranks, log: TrainingLog
) -> None:
    """Write a checkpoint and remove the oldest ones. All ranks must call this.

    Args:
        config: The settings, with the output folder and the number of checkpoints to keep.
        engine: The DeepSpeed engine with the weights and the optimizer.
        state: The run's state, which is stored as ``state.json``.
        ranks: The process group.
        log: The log, which is uploaded with the checkpoint if the output is on S3.
    """
    ranks.watch("a checkpoint")  # Start the watchdog, which ends this process if saving hangs.
    # This is the codebook (calibration) of the tokenizer `latent`, or None if the model has none.
    latents = engine.module.vision.latents

    def write_files(temporary: Path) -> None:
        engine.save_checkpoint(str(temporary), _TAG, save_latest=False)
        if ranks.is_first:
            write_model_card(temporary, state)
        if latents is not None and ranks.is_first:
            codebook.write(temporary / CODEBOOK, latents, state["settings"]["tokenizer"])

    state = {**state, "ranks": ranks.size, "checksums": _checksums(engine)}
    state["has_calibration"] = latents is not None
    folder = locate(config.output, "checkpoints")
    keep = config.keep_checkpoints
    if isinstance(folder, Path):
        save_checkpoint(folder, state["step"], state, write_files, ranks, keep)
    else:
        upload_checkpoint(folder, state["step"], state, write_files, ranks, keep, log)


def _checksums(engine: Any) -> dict[str, list[int]]:
    """Return two checksums per tensor: for its fp32 master weights and for the model's copy."""
    return {
        name: [checksum(read_master(tensor)), checksum(read_weight(tensor))]
        for name, tensor in engine.module.state_dict(keep_vars=True).items()
    }


def store_and_check_schedule(config: LoopConfig, steps: int, state: dict[str, Any]) -> None:
    """Store the learning-rate schedule in ``state``, and check that a resumed run keeps it.

    ``steps`` is the length of the whole run. Raises ConfigError if the schedule differs from the
    stored one, unless ``reschedule_at`` names the current step.
    """
    schedule = config.rate_schedule(steps)
    stored = state.get("rate_schedule", schedule)  # A new run has no stored schedule.
    if stored != schedule and config.reschedule_at != state["step"]:
        name = next(name for name in schedule if schedule[name] != stored.get(name))
        change = f"{name} is {schedule[name]} instead of {stored[name]}"
        remedy = f"set {name} to {stored[name]} to keep them, or"
        # The run's length is not just a setting, because too few epochs also shorten it.
        if name == "steps":
            end = stored[name]
            change = f"the decay ends at step {schedule[name]} instead of {end}"
            if end <= state["step"]:  # The stored schedule has no rates for further steps.
                remedy = "set"
            elif config.decay_steps or config.steps < end:
                limit = f" and steps to at most {end}" if config.steps > end else ""
                remedy = f"set decay_steps to {end}{limit} to keep them, or"
            elif steps <= end:
                remedy = f"set steps to {end} with enough epochs to keep them, or"
        raise ConfigError(
            f"the run in {config.output} would resume with other learning rates, because {change}: "
            f"{remedy} reschedule_at to {state['step']} to change them"
        )
    state["rate_schedule"] = schedule


def start_engine(
    model: Decoder,
    config: LoopConfig,
    ranks: Ranks,
    checkpoint: Location | None,
    state: Mapping[str, Any],
) -> Any:
    """Create the DeepSpeed engine, and restore a checkpoint into it. All ranks must call this.

    Args:
        model: The decoder, after `prepare_model`.
        config: The settings of the optimizer and of ZeRO.
        ranks: The process group. Its size may differ from the one that wrote the checkpoint.
        checkpoint: The checkpoint to resume from, or None for a new run.
        state: The checkpoint's state, with the expected checksums.

    Raises:
        ConfigError: The checkpoint cannot be converted or loaded, or a restored tensor has a
            different checksum.
    """
    if checkpoint is None:
        return _build_together(model, config, ranks)

    from deepspeed.runtime.zero.utils import ZeRORuntimeException

    # ZeRO's partitions only load on another number of ranks in DeepSpeed's "universal" format.
    # Without ZeRO, every rank has the same state, and any number of them can load it.
    universal = state["ranks"] != ranks.size and state["settings"]["zero_stage"] > 0
    with _open_files(checkpoint, state, ranks, universal=universal) as folder:
        engine = _build_together(model, config, ranks, universal=universal)
        try:
            _load_engine(folder, engine)
            if universal:
                _load_frozen(folder, engine)
        except (*LOAD_ERRORS, ZeRORuntimeException) as error:
            if is_out_of_memory(error):
                raise  # The caller reports this error with its own remedies.
            if universal:  # The conversion has read the original files without an error.
                raise _unusable_conversion(checkpoint, state, error) from None
            check_engine_files(checkpoint, folder / _TAG, state, ranks.rank)
            remedy = "check the disk, the GPUs and the network, and run the command again"
            raise unreadable_checkpoint(checkpoint, error, remedy) from None

        restored = _checksums(engine)
        with ranks.raise_on_all_ranks():
            if not universal:
                verify_checksums(checkpoint, state["checksums"], restored)
            elif restored != state["checksums"]:
                # The converted copy may be wrong although the original files are intact.
                if ranks.is_first:
                    check_engine_files(checkpoint, folder / _TAG, state)
                raise _unusable_conversion(checkpoint, state, "wrong checksums after conversion")
    return engine


def _unusable_conversion(
    checkpoint: Location, state: Mapping[str, Any], reason: object
) -> ConfigError:
    """Return the error for a converted copy that cannot be restored."""
    retry = "run the command again"
    if not is_url(checkpoint):  # A local conversion is kept, and the next run would reuse it.
        retry = f"delete only its converted copy {Path(checkpoint, _UNIVERSAL)} and {retry}"
    return unreadable_checkpoint(checkpoint, reason, f"{retry}, or {_same_ranks_remedy(state)}")


def _same_ranks_remedy(state: Mapping[str, Any]) -> str:
    return f"resume with the previous number of ranks ({state['ranks']})"


def _build_together(
    model: Decoder, config: LoopConfig, ranks: Ranks, *, universal: bool = False
) -> Any:
    """Wait for all ranks, and then build the engine with our timeout for collectives.

    DeepSpeed's own process group would time out after ten minutes.
    """
    ranks.barrier()  # Some ranks may still be downloading weights.
    engine = build_engine(model, config, ranks.device, universal=universal)
    if ranks.size > 1:
        torch.distributed.set_timeout(TIMEOUT, engine.data_parallel_group)
    return engine


@contextmanager
def _open_files(
    checkpoint: Location, state: Mapping[str, Any], ranks: Ranks, *, universal: bool
) -> Iterator[Path]:
    """Yield a local folder with the checkpoint, converted for any number of ranks if ``universal``.

    All ranks must call this. Raises ConfigError if the conversion fails.
    """
    if is_url(checkpoint):
        download = partial(_download, str(checkpoint), state, universal=universal)
        with machine_folder(ranks, download) as folder:
            yield folder
        return

    with ranks.raise_on_all_ranks():
        if universal and ranks.is_first and not Path(checkpoint, _UNIVERSAL).exists():
            _convert_partitions(Path(checkpoint), checkpoint, state)
    yield Path(checkpoint)


def _download(
    checkpoint: str, state: Mapping[str, Any], folder: Path, ranks: list[int], *, universal: bool
) -> None:
    """Download the checkpoint files that one machine's ``ranks`` load.

    The ZeRO partitions of other ranks become empty files, because DeepSpeed only needs their names.
    With ``universal``, all partitions are downloaded and converted for any number of ranks.
    """

    def is_needed(name: str) -> bool:
        partition = re.search(r"zero_pp_rank_(\d+)_", name)
        return universal or partition is None or int(partition[1]) in ranks

    download_files(Storage(checkpoint), folder, is_needed)
    if universal:
        _convert_partitions(folder, checkpoint, state)


def _convert_partitions(folder: Path, checkpoint: Location, state: Mapping[str, Any]) -> None:
    """Convert the checkpoint in ``folder`` to DeepSpeed's format for any number of ranks.

    The result is the subfolder ``universal/``. ``checkpoint`` and ``state`` are only used to
    explain a failure, which raises ConfigError.
    """
    try:
        _run_converter(folder)
    except OSError as error:
        check_engine_files(checkpoint, folder / _TAG, state)
        place = "TMPDIR" if is_url(checkpoint) else "its folder"
        remedy = (
            f"check that {place} is writable and has free space for twice the checkpoint's size, "
            f"and that memory is free, or {_same_ranks_remedy(state)}"
        )
        # These folders are not deleted here, because another run may be converting right now.
        if any(folder.glob(_UNFINISHED_CONVERSIONS)):
            remedy += f". Unfinished conversions occupy space in {folder / _UNFINISHED_CONVERSIONS}"
        reason = f"its conversion for another number of ranks failed with {error}"
        raise unreadable_checkpoint(checkpoint, reason, remedy) from None

    for unfinished in folder.glob(_UNFINISHED_CONVERSIONS):
        shutil.rmtree(unfinished, ignore_errors=True)


def _run_converter(folder: Path) -> None:
    """Run DeepSpeed's converter in ``folder``. A failure raises OSError, and leaves no files."""
    # Use a new folder, because the conversion of a killed run may still be writing to its own.
    temporary = Path(tempfile.mkdtemp(prefix=f".{_UNIVERSAL}.", dir=folder))
    # The conversion starts processes, which must not inherit this process group.
    command = [sys.executable, "-m", "deepspeed.checkpoint.ds_to_universal"]
    # The paths are relative, because the converter uses them as regular expressions.
    command += ["--input_folder", _TAG, "--output_folder", temporary.name]
    command += ["--inject_missing_state"]
    try:
        result = subprocess.run(command, cwd=folder, check=False, capture_output=True, text=True)
        if result.returncode:
            # A converter that was killed for lack of memory has not printed an exception.
            exceptions = _EXCEPTION_LINE.findall(result.stderr)
            cause = exceptions[-1] if exceptions else f"exit code {result.returncode}"
            raise ChildProcessError(cause)
        temporary.rename(folder / _UNIVERSAL)
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


def _load_engine(folder: Path, engine: Any) -> None:
    """Restore parameters and optimizer state, but keep this run's optimizer settings."""
    settings = []
    for group in engine.optimizer.param_groups:
        settings.append({name: group[name] for name in ("weight_decay", "betas", "is_muon")})

    # This call loads nothing. It returns whether the checkpoint was converted to DeepSpeed's
    # "universal" format, for another number of ranks.
    universal = engine.load_universal_checkpoint()
    tag = _UNIVERSAL if universal else _TAG
    # Every rank reads all weights. With mmap, the host holds them only once, in the page cache.
    is_mapped = engine.device.type != "cpu"
    with serialization_config.patch("load.mmap", is_mapped):  # type: ignore[attr-defined]
        path, _ = engine.load_checkpoint(str(folder), tag=tag)
    if path is None:
        raise FileNotFoundError("files are missing")

    # Loading has overwritten the settings. From a converted checkpoint, DeepSpeed 0.19 even gives
    # every group the settings of the first group.
    for group, group_settings in zip(engine.optimizer.param_groups, settings, strict=True):
        group.update(group_settings)
    if universal:
        # DeepSpeed shares one step counter between all parameters, and each would increment it.
        for moments in engine.optimizer.optimizer.state.values():
            moments["step"] = moments["step"].clone()


def _load_frozen(folder: Path, engine: Any) -> None:
    """Restore frozen parameters and buffers, which a converted checkpoint does not contain."""
    tensors = engine.module.state_dict(keep_vars=True)
    frozen = [name for name, tensor in tensors.items() if not tensor.requires_grad]
    if frozen:
        stored = stored_weights(folder / _TAG, engine.zero_optimization_stage())
        for name in frozen:
            write_weight(tensors[name], stored[name].contiguous())
