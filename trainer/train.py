"""The training loop of the decoder, over packs in the order of `packing.epochs`.

A run resumes from the newest checkpoint in its output folder. On the CPU, a resumed run computes
the same weights as an uninterrupted run, bit for bit.
"""

import logging
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from nextscale.infra.errors import ConfigError, PackError
from nextscale.infra.networks.codebook import Codebook
from nextscale.infra.networks.latent_codebook import LatentCodebook
from nextscale.infra.sequence.layout import Text, Vocabulary, layout
from nextscale.infra.store.folders import Location, locate
from nextscale.infra.training.checkpoint import checkpoint_name, newest_checkpoint, read_state
from nextscale.infra.training.distributed import Ranks
from nextscale.infra.training.log import LOG, TrainingLog
from nextscale.infra.training.remote import open_output
from nextscale.infra.training.trackers import Sample
from nextscale.packing.cost import cost, flop_coefficients
from nextscale.packing.packs import Pack, PackMetadata, Packs, open_packs, read_pack
from nextscale.trainer import codebook
from nextscale.trainer.batch import Label, PackTensors, pack_tensors
from nextscale.trainer.checkpoint import finish_steps, keep_schedule, log_samples, start_engine
from nextscale.trainer.config import TrainConfig
from nextscale.trainer.engine import (
    finish_pass,
    for_device,
    prepare_model,
    process_group,
    set_learning_rate,
)
from nextscale.trainer.export import OF_PACKS
from nextscale.trainer.intact import check_packs, check_shards, find_text_ids, identify_shards
from nextscale.trainer.loader import open_stream, read_batches
from nextscale.trainer.log import StepLog, StepTotals
from nextscale.trainer.memory import layers_to_recompute
from nextscale.trainer.model import Decoder
from nextscale.trainer.pinned_packs import list_versions, pin_or_warn, refuse_replaced_packs
from nextscale.trainer.pretrained import initial_weights, with_initial_shape

logger = logging.getLogger(__name__)

OnStep = Callable[[StepLog, int], None]
"""Called on the first rank after every step, with the number of steps of the whole run."""
OnCheckpoint = Callable[[Location], Mapping[str, Sample]]
"""Called on the first rank with the folder of each new checkpoint. Returns samples for the log."""
PrintLine = Callable[[str], None]


@dataclass(eq=False)
class TrainingRun:
    """A training run between two steps."""

    config: TrainConfig
    packs: Packs
    validation_packs: Packs | None
    ranks: Ranks
    engine: Any  # DeepSpeed's, around the decoder
    to_tensors: Callable[[Any], PackTensors]  # of a Pack
    steps: int  # of the whole run
    # As in a checkpoint: step, packs_consumed, packs_per_step, epoch, epoch_start, epoch_size,
    # settings, rate_schedule, text_ids, shards, num_packs, pack_versions, and `OF_PACKS`.
    state: dict[str, Any]
    labels: list[Label] = field(default_factory=list)  # see `StepTotals`


class TrainResult(NamedTuple):
    """The state of a run after `train`. ``steps`` and ``packs_consumed`` count from its start."""

    steps: int
    packs_consumed: int
    resumed_from: int  # step of the checkpoint; 0: a new run
    last: StepLog | None  # None if the run was complete before
    checkpoint: Location
    log: Location


def train(
    config: TrainConfig,
    on_step: OnStep | None = None,
    print_line: PrintLine | None = None,
    on_checkpoint: OnCheckpoint | None = None,
    pins_packs: bool = True,
) -> TrainResult:
    """Start or resume a run. All checks come before the first step.

    With ``pins_packs``, the workspace keeps the packs for the checkpoints (`infra.tables.pins`).
    ``print_line`` receives notes for the user. Raises ConfigError if packs, codebook and checkpoint
    do not match, PackError for damaged packs, and FloatingPointError if the loss is not finite.
    """
    packs = open_packs(config.packs)
    stored = None
    if path := config.codebook or codebook.of_packs(packs):
        stored = codebook.load_codebook(packs, path)
    elif packs.metadata.tokenizer_id.startswith("latent-"):
        raise ConfigError(
            f"{config.packs} has no codebook, which the tokenizer `latent` needs: set `tokenizer` "
            "in the mixture and pack it again, or set `codebook` to that of its datasets' packs"
        )
    elif config.model.head == "codebook":
        raise ConfigError(f"model.head is `codebook`, but {config.packs} has none: set `codebook`")
    if config.num_threads:
        torch.set_num_threads(config.num_threads)
    with process_group() as ranks:
        check_shards(packs, ranks)
        with open_output(config.output, config, ranks) as log:
            run = prepare_run(config, packs, stored, ranks, print_line)
            if pins_packs and ranks.is_first:
                pin_or_warn(packs, config.output)
            resumed_from = run.state["step"]
            last = _run_steps(run, log, on_step, on_checkpoint)
            run.engine.destroy()
    return TrainResult(
        steps=run.state["step"],
        packs_consumed=run.state["packs_consumed"],
        resumed_from=resumed_from,
        last=last,
        checkpoint=_last_checkpoint(run),
        log=locate(config.output, LOG),
    )


def _last_checkpoint(run: TrainingRun) -> Location:
    """Return the checkpoint of the run's current step."""
    return locate(run.config.output, "checkpoints", checkpoint_name(run.state["step"]))


def _run_steps(
    run: TrainingRun, log: TrainingLog, on_step: OnStep | None, on_checkpoint: OnCheckpoint | None
) -> StepLog | None:
    """Take the remaining steps, with logs and checkpoints, and return the last log entry."""
    config, state, entry = run.config, run.state, None
    peak_flops = run.ranks.size * (config.peak_tflops or 0) * 1e12
    batches = read_batches(config, run.packs, run.ranks, state, run.to_tensors)
    steps = finish_steps(config, run.steps, run.engine, state, run.ranks, log, on_step)
    with steps as (has_signal, finish_step):
        if state["step"] < run.steps:
            following = next(batches)
            _require_packs(run, following.error)
        while state["step"] < run.steps:
            run.ranks.watch("a step")
            start, batch = time.perf_counter(), following
            state |= batch.position | {"step": state["step"] + 1}
            rate = config.learning_rate_at(state["step"], run.steps)
            totals, own_norm = _step(run, batch.packs, rate)
            # Now, while the device is busy, and so that all ranks learn of a failed read in time.
            reading = time.perf_counter()
            following = next(batches) if state["step"] < run.steps else batch
            data_s = time.perf_counter() - reading
            norm, flops, num_signals, num_lacking = totals.reduce(
                run.ranks,
                own_norm if run.ranks.is_first else 0,
                _count_flops(run, batch.packs),
                has_signal(),
                bool(following.error),
            )
            duration_s = time.perf_counter() - start
            is_saved = state["step"] % config.checkpoint_every == 0 or state["step"] == run.steps
            entry = totals.log(
                step=state["step"],
                packs_consumed=state["packs_consumed"],
                duration_s=duration_s,
                data_s=data_s,
                gradient_norm=norm,
                learning_rate=rate,
                mfu=flops / (peak_flops * duration_s) if flops else None,
                validation=_validate(run) if run.validation_packs and is_saved else None,
            )
            if not math.isfinite(entry.loss + norm):  # before a checkpoint stores it
                raise FloatingPointError(
                    f"step {entry.step} has loss {entry.loss} and gradient norm {norm}: resume "
                    "from the last checkpoint with a lower learning_rate, and its step as "
                    "reschedule_at"
                )
            finish_step(entry, num_signals + num_lacking > 0)
            if num_signals:
                raise KeyboardInterrupt
            if num_lacking:
                _require_packs(run, following.error)
            if is_saved and on_checkpoint:
                log_samples(
                    log, entry.step, run.ranks, lambda: on_checkpoint(_last_checkpoint(run))
                )
    return entry


def _require_packs(run: TrainingRun, error: str) -> None:
    """Raise PackError on all ranks if any of them has an ``error``. All ranks must call this."""
    with run.ranks.raise_on_all_ranks(PackError):
        if error:
            saved = f". Step {run.state['step']} has a checkpoint" if run.state["step"] else ""
            raise PackError(f"{error}{saved}: restore the packs, and run the same command again")


def _step(
    run: TrainingRun, batch: Sequence[PackTensors], rate: float
) -> tuple[StepTotals, Tensor | float]:
    """Take an optimizer step on the packs of this rank; return its totals and the gradient norm."""
    engine, ranks = run.engine, run.ranks
    set_learning_rate(engine, rate)
    batch = [pack.to(ranks.device) for pack in batch]
    # Every position has the same influence, so divide by the weight of the whole step. DeepSpeed
    # averages over ranks and micro-batches, which this factor reverts.
    weight = ranks.all_reduce_sum(torch.stack([pack.weights.sum() for pack in batch]).sum())
    factor = ranks.size * len(batch) / weight.clamp_min(1.0)
    totals = StepTotals(ranks.device, run.labels)
    for pack in batch:
        result = engine(pack)
        engine.backward(result.loss * factor)
        totals.add(pack, result)
        norm = finish_pass(engine)
    return totals, norm


@torch.no_grad()
def _validate(run: TrainingRun) -> dict[str, Any] | None:
    """Return the losses of all validation packs, or warn if one is unreadable.

    It does not raise, because the checkpoint of this step is not written yet.
    """
    packs, ranks = run.validation_packs, run.ranks
    totals, error = StepTotals(ranks.device, run.labels), ""
    assert packs is not None
    ranks.watch("validation")
    for number in range(ranks.rank, packs.num_packs + -packs.num_packs % ranks.size, ranks.size):
        # ZeRO-3 needs all ranks in every call, so some read the last pack again, or use no pack.
        try:
            read = Pack(number) if error else read_pack(packs, min(number, packs.num_packs - 1))
        except PackError as problem:
            read, error = Pack(number), f"{packs.storage.root}: {problem}"
        pack = run.to_tensors(read).to(ranks.device)
        result = run.engine(pack)
        if number < packs.num_packs:
            totals.add(pack, result)
    # ZeRO-3 has begun to gather weights for a backward pass, which a checkpoint could not read.
    run.engine.empty_partition_cache()
    (num_errors,) = totals.reduce(ranks, bool(error))
    if error:
        logger.warning(f"warning: step {run.state['step']} has no validation ({error})")
    return None if num_errors else totals.losses()


def _count_flops(run: TrainingRun, batch: Sequence[PackTensors]) -> float:
    """Return the model FLOPs of packs on the host, or 0 if the run does not report MFU."""
    if run.config.peak_tflops is None or run.config.trainable != "all":
        return 0.0  # frozen layers skip a part of the work
    counts = [(p.num_tokens, len(p.targets), int((p.key_end - p.key_start).sum())) for p in batch]
    shape = run.config.model.shape(run.engine.module.rows)
    # The cost of packs includes the scores that the backward pass of attention computes again.
    per_pair = 3.0 * shape.num_layers * shape.layer_flops_per_pair
    tokens, loss, pairs = np.array(counts).T
    return float(
        cost(tokens, loss, pairs, replace(flop_coefficients(shape), per_pair=per_pair)).sum()
    )


def prepare_run(
    config: TrainConfig,
    packs: Packs,
    codebook: Codebook | None,
    ranks: Ranks,
    print_line: PrintLine | None = None,
) -> TrainingRun:
    """Return a run that starts, or resumes from the newest checkpoint. All ranks must call this.

    Raises ConfigError if packs, model and checkpoint do not match or do not fit into memory, and
    PackError for damaged packs.
    """
    metadata = packs.metadata
    if validation_packs := _open_validation_packs(config, metadata):
        check_shards(validation_packs, ranks)
    newest = newest_checkpoint(config.output)
    config = for_device(with_initial_shape(config, newest), ranks.device)
    vectors = None
    if codebook is not None:
        vectors = codebook.vectors if codebook.embeddings is None else codebook.embeddings
    code_dim = config.code_dim if vectors is None else vectors.shape[1]
    state = _load_state(config, packs, ranks, newest, code_dim)
    steps, per_step = _num_steps(config, packs, ranks, state), ranks.size * config.micro_batches
    keep_schedule(config, steps, state)
    if ranks.is_first and print_line:
        for note in _notes(config, packs, state, steps, per_step):
            print_line(note)
        if codebook is None and config.initialise_from is None and not newest:
            print_line("no codebook and no initial model: visual embeddings start at random")
    state["packs_per_step"] = per_step

    torch.manual_seed(config.seed)
    latents = codebook if isinstance(codebook, LatentCodebook) else None
    with torch.device("meta"):
        model = Decoder(config.model, metadata.vocabulary, code_dim, state["text_ids"], latents)
    weights = {} if vectors is None else {**model.codebook_weights(vectors)}
    if newest:  # the checkpoint replaces them, and drawing those of a large model takes minutes
        weights = {
            name: partial(torch.zeros(1).expand, x.shape) for name, x in model.state_dict().items()
        }
    elif config.initialise_from is not None:
        weights |= initial_weights(model, config, metadata)
    # This may take hours for large packs, so it comes after all fast checks.
    if config.verify_packs and not newest:
        check_packs(open_stream(config, packs, ranks, state), ranks, steps)
        if validation_packs:
            find_text_ids(validation_packs, ranks)  # checks every pack
    prepare_model(model, weights, config, ranks.device)
    engine = start_engine(model, config, ranks, newest, state)
    to_tensors = partial(_to_tensors, metadata.vocabulary, config)
    run = TrainingRun(config, packs, validation_packs, ranks, engine, to_tensors, steps, state)
    if state["step"] < steps:
        _fit_into_memory(run, print_line)
    return run


def _load_state(
    config: TrainConfig, packs: Packs, ranks: Ranks, newest: Location | None, code_dim: int
) -> dict[str, Any]:
    """Return the state of the newest checkpoint, or of a new run.

    Raises ConfigError if the checkpoint belongs to other packs or settings.
    """
    settings, shards = _settings(config, packs, code_dim), identify_shards(packs)
    of_packs = {
        "shards": shards,
        "num_packs": packs.num_packs,
        "pack_versions": list_versions(packs),
    }
    if newest is None:
        text_ids = find_text_ids(packs, ranks) if config.restrict_text_vocabulary else None
        counts = "step", "packs_consumed", "packs_per_step", "epoch", "epoch_start"
        others = {"settings": settings, "text_ids": text_ids, **of_packs}
        images = {name: getattr(packs.metadata, name) for name in OF_PACKS}
        return dict.fromkeys(counts, 0) | {"epoch_size": packs.num_packs} | others | images
    refuse_replaced_packs(packs, shards, newest)
    state = read_state(newest, settings)
    if any(shards.get(name) not in (old, "") for name, old in state["shards"].items()):
        raise ConfigError(
            f"checkpoint {newest} was trained on other packs than {config.packs}: restore them, or "
            "choose another output"
        )
    known_ids, has_grown = state["text_ids"], len(shards) > len(state["shards"])
    num_old = state.get("num_packs", 0)  # older checkpoints do not have it
    if known_ids and has_grown and {*find_text_ids(packs, ranks, num_old)} - {*known_ids}:
        raise ConfigError(
            f"the new packs contain text ids that checkpoint {newest} does not have: set "
            "restrict_text_vocabulary to false, and train again"
        )
    return state | of_packs


def _open_validation_packs(config: TrainConfig, expected: PackMetadata) -> Packs | None:
    if config.validation_packs is None:
        return None
    packs = open_packs(config.validation_packs)
    for name in ("tokenizer_id", "vocabulary_id"):
        ours, theirs = getattr(packs.metadata, name), getattr(expected, name)
        if ours != theirs:
            raise ConfigError(f"{config.validation_packs} has {name} {ours}, the packs {theirs}")
    return packs


def _to_tensors(vocabulary: Vocabulary, config: TrainConfig, pack: Pack) -> PackTensors:
    labels = ((record.task, record.source) for record in pack.records)
    # `nextscale forget` may have removed all documents, but models need a position.
    placeholder = (Text(np.zeros(1, np.int32), loss=False),)
    sequence = layout(pack.segments or [placeholder], vocabulary)
    return pack_tensors(sequence, config.model, config.scale_alpha, labels, config.answer_weight)


def _settings(config: TrainConfig, packs: Packs, code_dim: int) -> dict[str, Any]:
    """Return the settings that a run must share with the checkpoint from which it resumes."""
    return {
        "tokenizer": packs.metadata.tokenizer_id,
        "vocabulary": packs.metadata.vocabulary_id,
        "text_vocab_size": packs.metadata.text_vocab_size,
        "model": asdict(config.model) | {"code_dim": code_dim},
        "restrict_text_vocabulary": config.restrict_text_vocabulary,
        "precision": config.precision,
        "zero_stage": config.zero_stage,
        "seed": config.seed,
        "trainable": config.trainable,
        "optimizer": config.optimizer,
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
    if num_dropped > packs.num_packs / 100 and steps * per_step <= packs.num_packs:
        yield (
            f"micro_batches: the last {num_dropped:,} of {packs.num_packs:,} packs do not fill a "
            f"step of {per_step:,}, and are never read"
        )
    if steps < config.steps:
        yield (
            f"epochs: {config.epochs} of these packs are {steps:,} steps, fewer than the "
            f"{config.steps:,} of `steps`"
        )


def _fit_into_memory(run: TrainingRun, print_line: PrintLine | None) -> None:
    """Try the longest pack, and recompute only as many layers as it requires.

    All ranks must call this. Raises ConfigError if the pack does not fit into memory.
    """
    config, ranks, model = run.config, run.ranks, run.engine.module
    longest = run.packs.longest()[0]
    pack = run.to_tensors(read_pack(run.packs, longest)).to(ranks.device)
    try:
        needed = layers_to_recompute(run.engine, pack, has_moments=run.state["step"] > 0)
    except torch.OutOfMemoryError:
        remedy = "raise zero_stage" if model.num_recomputed else "set `recompute`"
        raise ConfigError(
            f"the longest pack, {longest} with {pack.num_tokens:,} tokens, does not fit into the "
            f"memory of the device: {remedy}, or lower tokens_per_pack"
        ) from None
    if config.recompute == "auto":
        # The same on all ranks, because ZeRO-3 gathers the weights of a recomputed layer again.
        model.num_recomputed = ranks.all_reduce_max(needed)
        if model.num_recomputed and ranks.is_first and print_line:
            print_line(f"recompute: {model.num_recomputed} of {len(model.layers)} layers")
