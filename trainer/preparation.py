"""Everything between the configuration of a run and its next step: checks, model, checkpoint."""

import hashlib
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.layout import Text, Vocabulary, layout
from nextscale.infra.training.checkpoint import list_checkpoints, read_state
from nextscale.infra.training.distributed import Ranks
from nextscale.infra.training.log import truncate_log
from nextscale.packing.packs import Pack, PackMetadata, Packs, open_packs, read_pack
from nextscale.trainer.batch import PackTensors, kept_vocabulary, pack_tensors
from nextscale.trainer.checkpoint import convert_partitions, load_engine
from nextscale.trainer.config import TrainConfig
from nextscale.trainer.engine import build_engine
from nextscale.trainer.intact import check_packs, check_shards, find_text_ids
from nextscale.trainer.model import Decoder
from nextscale.trainer.pretrained import initialise

PrintLine = Callable[[str], None]


@dataclass(eq=False)
class Run:
    """A training run between two steps."""

    config: TrainConfig
    packs: Packs
    validation_packs: Packs | None
    ranks: Ranks
    engine: Any  # DeepSpeed's, around the decoder
    to_tensors: Callable[[Any], PackTensors]  # of a Pack
    steps: int  # of the whole run
    # As in a checkpoint: step, packs_consumed, packs_per_step, epoch, epoch_start, settings,
    # text_ids, shards.
    state: dict[str, Any]


def prepare_run(
    config: TrainConfig,
    packs: Packs,
    codebook: Tensor | None,
    ranks: Ranks,
    print_line: PrintLine | None = None,
) -> Run:
    """Return a run that starts, or resumes from the newest checkpoint. All ranks must call this.

    Raises ConfigError if packs, model and checkpoint do not match or do not fit into memory, and
    PackError for damaged packs.
    """
    metadata, output = packs.metadata, Path(config.output)
    validation_packs = _open_validation_packs(config, metadata)
    newest = next(reversed(list_checkpoints(output / "checkpoints")), None)
    code_dim = config.code_dim if codebook is None else codebook.shape[1]
    state = _load_state(config, packs, ranks, newest, code_dim)
    steps, per_step = _num_steps(config, packs, ranks, state), ranks.size * config.micro_batches
    if ranks.is_first and print_line:
        for note in _notes(config, packs, state, steps, per_step):
            print_line(note)
        if codebook is None and config.initialise_from is None and not newest:
            print_line("no codebook and no initial model: visual embeddings start at random")
    state["packs_per_step"] = per_step

    vocabulary, kept_ids = metadata.vocabulary, None
    if state["text_ids"] is not None:
        kept_ids = kept_vocabulary(vocabulary, state["text_ids"])
        vocabulary = Vocabulary(metadata.num_codes, len(state["text_ids"]))
    torch.manual_seed(config.seed)
    model = Decoder(config.model, vocabulary, code_dim)
    model.recompute = config.recompute
    if codebook is not None:
        model.load_codebook(codebook)
    if config.initialise_from is not None and not newest:
        initialise(model, config, metadata)
    # This may take hours for large packs, so it comes after all fast checks.
    if config.verify_packs and state["step"] < steps:
        consumed = state["packs_consumed"] - state["epoch_start"]
        check_packs(packs, ranks, config.micro_batches, consumed, steps - state["step"])
        if validation_packs:
            find_text_ids(validation_packs, ranks)  # checks every pack
    universal = newest is not None and convert_partitions(newest, state, ranks)
    if config.compile:
        model.compile_layers()
    engine = build_engine(model, config, ranks.device, universal)
    if newest:
        load_engine(newest, engine)
    if ranks.is_first:
        truncate_log(output / "log.jsonl", lambda entry: entry["step"] <= state["step"])
    to_tensors = partial(_to_tensors, metadata.vocabulary, config, kept_ids)
    run = Run(config, packs, validation_packs, ranks, engine, to_tensors, steps, state)
    if state["step"] < steps:
        _check_memory(run)
    return run


def _load_state(
    config: TrainConfig, packs: Packs, ranks: Ranks, newest: Path | None, code_dim: int
) -> dict[str, Any]:
    """Return the state of the newest checkpoint, or of a new run.

    Raises ConfigError if the checkpoint belongs to other packs or settings.
    """
    settings, shards = _settings(config, packs, code_dim), _shard_checksums(packs)
    if newest is None:
        text_ids = find_text_ids(packs, ranks) if config.restrict_text_vocabulary else None
        counts = "step", "packs_consumed", "packs_per_step", "epoch", "epoch_start"
        others = {"settings": settings, "text_ids": text_ids, "shards": shards}
        return dict.fromkeys(counts, 0) | others
    state = read_state(newest, settings)
    if any(shards.get(name) not in (old, "") for name, old in state["shards"].items()):
        raise ConfigError(
            f"checkpoint {newest} was trained on other packs than {config.packs}: restore them, or "
            "choose another output"
        )
    known_ids, has_grown = state["text_ids"], len(shards) > len(state["shards"])
    if known_ids and has_grown and not {*find_text_ids(packs, ranks)} <= {*known_ids}:
        raise ConfigError(
            f"the new packs contain text ids that checkpoint {newest} does not have: set "
            "restrict_text_vocabulary to false, and train again"
        )
    return {**state, "shards": shards}


def _open_validation_packs(config: TrainConfig, expected: PackMetadata) -> Packs | None:
    if config.validation_packs is None:
        return None
    packs = open_packs(config.validation_packs)
    check_shards(packs)
    for name in ("tokenizer_id", "vocabulary_id"):
        ours, theirs = getattr(packs.metadata, name), getattr(expected, name)
        if ours != theirs:
            raise ConfigError(f"{config.validation_packs} has {name} {ours}, the packs {theirs}")
    return packs


def _to_tensors(
    vocabulary: Vocabulary, config: TrainConfig, kept_ids: Tensor | None, pack: Pack
) -> PackTensors:
    labels = ((record.task, record.source) for record in pack.records)
    # `nextscale forget` may have removed all documents, but models need a position.
    placeholder = (Text(np.zeros(1, np.int32), loss=False),)
    sequence = layout(pack.segments or [placeholder], vocabulary)
    tensors = pack_tensors(sequence, config.model, config.scale_alpha, labels)
    return tensors if kept_ids is None else tensors.renumber(kept_ids)


def _settings(config: TrainConfig, packs: Packs, code_dim: int) -> dict[str, Any]:
    """Return the settings that a run must share with the checkpoint from which it resumes."""
    return {
        "tokenizer": packs.metadata.tokenizer_id,
        "vocabulary": packs.metadata.vocabulary_id,
        "text_vocab_size": packs.metadata.text_vocab_size,
        "model": asdict(config.model) | {"code_dim": code_dim},
        "restrict_text_vocabulary": config.restrict_text_vocabulary,
        "zero_stage": config.zero_stage,
        "trainable": config.trainable,
    }


def _shard_checksums(packs: Packs) -> dict[str, str]:
    """Return a checksum of each shard, or "" if `nextscale forget` has written it again.

    A run may resume if new packs were appended, or documents were removed from its packs.
    """
    checksums: dict[str, Any] = {}
    columns = (packs.index[name].to_pylist() for name in ("shard", "checksum"))
    for path, checksum in zip(*columns, strict=True):
        name = path.rpartition("/")[2].removesuffix(".tar")
        checksums.setdefault(name, hashlib.blake2b(digest_size=8)).update(checksum.encode())
    names = {name: name.split("-") for name in checksums}  # shard, number, and the version
    return {
        parts[1]: "" if len(parts) > 2 else checksums[name].hexdigest()
        for name, parts in names.items()
    }


def _num_steps(config: TrainConfig, packs: Packs, ranks: Ranks, state: dict[str, Any]) -> int:
    """Return the steps of the whole run. Earlier epochs may have had fewer packs."""
    per_step = ranks.size * config.micro_batches
    if packs.num_packs < per_step:
        raise ConfigError(
            f"{config.packs} has {packs.num_packs} packs, but a step of {ranks.size} ranks with "
            f"micro_batches {config.micro_batches} needs {per_step}: use fewer of them"
        )
    consumed = state["packs_consumed"] - state["epoch_start"]
    in_epoch = state["step"] + (packs.num_packs - consumed) // per_step
    later_epochs = config.epochs - state["epoch"] - 1
    steps = min(config.steps, in_epoch + later_epochs * (packs.num_packs // per_step))
    if config.warmup_steps >= steps:
        raise ConfigError(
            f"warmup_steps is {config.warmup_steps}, but {config.epochs} epochs of "
            f"{packs.num_packs} packs are only {steps} steps: lower it, or raise epochs"
        )
    return steps


def _notes(
    config: TrainConfig, packs: Packs, state: dict[str, Any], steps: int, per_step: int
) -> Iterator[str]:
    """Yield what users may not expect of a run. ``per_step`` is its number of packs per step."""
    if state["text_ids"] is not None and state["step"] < steps:
        yield (
            f"restrict_text_vocabulary: the model has only the {len(state['text_ids']):,} of "
            f"{packs.metadata.text_vocab_size:,} text ids that occur in the packs"
        )
    if state["step"]:
        if state["packs_per_step"] != per_step:
            yield (
                f"micro_batches: from step {state['step'] + 1} on, the number of packs per step is "
                f"{per_step:,} instead of {state['packs_per_step']:,}"
            )
        return
    num_dropped = packs.num_packs % per_step
    if num_dropped > packs.num_packs / 100:
        yield (
            f"micro_batches: the last {num_dropped:,} of {packs.num_packs:,} packs do not fill a "
            f"step of {per_step:,}, and are never read"
        )
    if steps < config.steps:
        yield (
            f"epochs: {config.epochs} of these packs are {steps:,} steps, fewer than the "
            f"{config.steps:,} of `steps`"
        )


def _check_memory(run: Run) -> None:
    """Run a forward and backward pass on the longest pack. Raises ConfigError if out of memory.

    The gradients are discarded and do not change any step. Unlike in a step of ZeRO-2 or 3, all of
    them are in memory at the same time, so the check errs on the safe side.
    """
    longest = int(np.argmax(run.packs.index["num_tokens"].to_numpy()))
    pack = run.to_tensors(read_pack(run.packs, longest)).to(run.ranks.device)
    parameters = [p for p in run.engine.parameters() if p.requires_grad]
    try:
        torch.autograd.grad(run.engine.module(pack).loss, parameters)
    except torch.OutOfMemoryError:
        raise ConfigError(
            f"the longest pack, {longest} with {pack.num_tokens:,} tokens, does not fit into the "
            "memory of the device: set `recompute`, raise zero_stage, or lower tokens_per_pack"
        ) from None
