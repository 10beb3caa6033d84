"""The training loop of the decoder, over packs in the order of `packing.epochs`.

A run resumes from the newest checkpoint in its output folder, or an earlier one (`trainer.rewind`).
On the CPU, a resumed run computes the same weights as an uninterrupted run, bit for bit.

These rules keep the ranks from hanging or waiting:

- An error that only some ranks can have is raised inside `Ranks.raise_on_all_ranks`.
- The loop names its work with `Ranks.watch`, and a watchdog ends the process if the work hangs.
  Work of unknown duration begins with ``watch(None)``, and ends with a collective.
- The forward and backward passes never read values from the device (see `trainer.log`).
"""

import logging
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.cards import public_name
from nextscale.infra.errors import ConfigError, PackError
from nextscale.infra.networks.codebook import Codebook
from nextscale.infra.networks.latent_codebook import LatentCodebook
from nextscale.infra.store.folders import Location, locate
from nextscale.infra.training.checkpoint import checkpoint_name, read_state
from nextscale.infra.training.distributed import Ranks
from nextscale.infra.training.log import LOG, TrainingLog
from nextscale.infra.training.remote import open_output, remove_later_checkpoints
from nextscale.infra.training.trackers import Sample
from nextscale.packing import codebook
from nextscale.packing.cost import cost, flop_coefficients
from nextscale.packing.packs import Pack, PackMetadata, Packs, open_packs, read_pack
from nextscale.packing.tensors import Label, PackTensors, pack_tensors
from nextscale.trainer.checkpoint import (
    finish_steps,
    log_samples,
    start_engine,
    store_and_check_schedule,
)
from nextscale.trainer.config import TrainConfig
from nextscale.trainer.engine import (
    finish_pass,
    for_device,
    prepare_model,
    process_group,
    set_learning_rate,
)
from nextscale.trainer.export import INHERITED_METADATA
from nextscale.trainer.intact import check_packs, check_shards, find_text_ids, identify_shards
from nextscale.trainer.loader import open_stream, read_batches
from nextscale.trainer.log import StepLog, StepTotals
from nextscale.trainer.memory import explain_out_of_memory, plan_memory
from nextscale.trainer.model import Decoder
from nextscale.trainer.model_card import record_training
from nextscale.trainer.pinned_packs import (
    choose_validation_packs,
    list_versions,
    refuse_replaced_packs,
)
from nextscale.trainer.pretrained import initial_trainings, initial_weights, with_initial_shape
from nextscale.trainer.rewind import check_skipped_steps, choose_checkpoint, store_rewind
from nextscale.trainer.trace import Tracer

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
    engine: Any  # The DeepSpeed engine that wraps the decoder.
    to_tensors: Callable[[Any], PackTensors]  # Converts a `Pack` to the model's inputs.
    steps: int  # Number of steps in the whole run.
    # The progress and settings that a checkpoint stores (see `_load_state` and
    # `store_and_check_schedule`).
    state: dict[str, Any]
    labels: list[Label] = field(default_factory=list)  # The tasks and sources seen so far.


class TrainResult(NamedTuple):
    """The state of a run after `train`. ``steps`` and ``packs_consumed`` count from its start."""

    steps: int
    packs_consumed: int
    resumed_from: int  # The step of the checkpoint that was loaded, or 0 for a new run.
    last: StepLog | None  # The last log entry, or None if the run was already complete.
    checkpoint: Location
    log: Location


def train(
    config: TrainConfig,
    on_step: OnStep | None = None,
    print_line: PrintLine | None = None,
    on_checkpoint: OnCheckpoint | None = None,
    pins_packs: bool = True,
) -> TrainResult:
    """Start or resume a training run. All checks come before the first step.

    Args:
        config: The settings of the run.
        on_step: Called on the first rank with each log entry and the total number of steps.
        print_line: Receives notes for the user.
        on_checkpoint: Called on the first rank with each regular checkpoint. It returns samples for
            the log.
        pins_packs: Whether the workspace must keep this version of the packs, so that the run can
            resume after they are replaced (`infra.tables.pins`). Only such a run has a trace.

    Raises:
        ConfigError: The packs, the codebook and the checkpoint do not match.
        PackError: The packs are damaged.
        FloatingPointError: The loss or the gradient is not finite.
    """
    packs = open_packs(config.packs)
    stored_codebook = None
    path = config.codebook or codebook.find_codebook(packs)
    if path:
        stored_codebook = codebook.load_codebook(packs, path)
    elif packs.metadata.tokenizer_id.startswith("latent-"):
        raise ConfigError(
            f"{config.packs} has no codebook, which the tokenizer `latent` needs: set `tokenizer` "
            "in the mixture and pack it again, or set `codebook` to the file in a dataset's packs"
        )
    elif config.model.head == "codebook":
        raise ConfigError(f"model.head is `codebook`, but {config.packs} has none: set `codebook`")

    if config.num_threads:
        torch.set_num_threads(config.num_threads)
    with process_group() as ranks:
        check_shards(packs, ranks)
        with open_output(config.output, config, ranks) as log, Tracer(ranks) as tracer:
            run = prepare_run(config, packs, stored_codebook, ranks, print_line)
            if config.rewind_to is not None:
                remove_later_checkpoints(config.output, run.state["step"], ranks, log)
            if pins_packs:
                tracer.start(packs, config.output, run.state)
            resumed_from = run.state["step"]
            _, max_tokens = packs.longest()
            with explain_out_of_memory(run.engine.module, run.config, ranks, max_tokens):
                last = _run_steps(run, log, tracer, on_step, on_checkpoint)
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
    """Return the location of the checkpoint for the run's current step."""
    return locate(run.config.output, "checkpoints", checkpoint_name(run.state["step"]))


def _run_steps(
    run: TrainingRun,
    log: TrainingLog,
    tracer: Tracer,
    on_step: OnStep | None,
    on_checkpoint: OnCheckpoint | None,
) -> StepLog | None:
    """Take the remaining steps, with logs and checkpoints, and return the last log entry."""
    config = run.config
    state = run.state
    entry = None
    peak_flops = run.ranks.size * (config.peak_tflops or 0) * 1e12
    batches = read_batches(config, run.packs, run.ranks, state, run.to_tensors)
    step_context = finish_steps(config, run.steps, run.engine, state, run.ranks, log, on_step)
    with step_context as (has_sigterm, log_and_checkpoint):
        if state["step"] < run.steps:
            next_batch = next(batches)
            _raise_if_read_failed(run, next_batch.error)

        while state["step"] < run.steps:
            run.ranks.watch("a step")
            start = time.perf_counter()
            batch = next_batch
            # If `due_step` is skipped, the next trained step writes its checkpoint.
            due_step = (state["step"] // config.checkpoint_every + 1) * config.checkpoint_every
            state.update(batch.position)
            rate = config.learning_rate_at(state["step"], run.steps)
            totals, local_norm = _step(run, batch.packs, rate)

            # Read ahead while the device is busy. All ranks then learn of a failed read in time to
            # save this step.
            read_start = time.perf_counter()
            next_batch = next(batches) if state["step"] < run.steps else batch
            data_s = time.perf_counter() - read_start
            # One all-reduce sums `totals` in place, and returns the sums of these four values.
            norm, flops, num_signals, num_failed_reads = totals.reduce(
                run.ranks,
                local_norm if run.ranks.is_first else 0,  # All ranks have the same norm.
                _count_flops(run, batch.packs),
                has_sigterm(),
                bool(next_batch.error),
            )

            duration_s = time.perf_counter() - start
            is_checkpoint_step = state["step"] >= min(due_step, run.steps)
            entry = totals.log(
                step=state["step"],
                packs_consumed=state["packs_consumed"],
                packs_per_step=state["packs_per_step"],
                num_packs=state["num_packs"],
                duration_s=duration_s,
                data_s=data_s,
                gradient_norm=norm,
                learning_rate=rate,
                mfu=flops / (peak_flops * duration_s) if flops else None,
                validation=_validate(run) if run.validation_packs and is_checkpoint_step else None,
            )
            tracer.record(entry, state["epoch"], batch.packs, totals)
            if not math.isfinite(entry.loss + norm):  # Stop before a checkpoint is written.
                raise FloatingPointError(
                    f"step {entry.step} has loss {entry.loss} and gradient norm {norm}: resume "
                    "from the last checkpoint with a lower learning_rate, and its step as "
                    f"reschedule_at, or add {entry.step} to skip_steps"
                )

            must_stop = num_signals > 0 or num_failed_reads > 0
            if must_stop or is_checkpoint_step:
                tracer.flush()  # A run that resumes from the checkpoint does not repeat this step.
            log_and_checkpoint(entry, must_stop or is_checkpoint_step)
            if num_signals:
                raise KeyboardInterrupt
            if num_failed_reads:
                _raise_if_read_failed(run, next_batch.error)
            if is_checkpoint_step and on_checkpoint:
                log_samples(
                    log, entry.step, run.ranks, lambda: on_checkpoint(_last_checkpoint(run))
                )
    return entry


def _raise_if_read_failed(run: TrainingRun, error: str) -> None:
    """Raise PackError on all ranks if any rank failed to read a pack. All ranks must call this."""
    with run.ranks.raise_on_all_ranks(PackError):
        if error:
            saved = f". Step {run.state['step']} has a checkpoint" if run.state["step"] else ""
            raise PackError(f"{error}{saved}: restore the packs, and run the same command again")


def _step(
    run: TrainingRun, batch: Sequence[PackTensors], rate: float
) -> tuple[StepTotals, Tensor | float]:
    """Take one optimizer step on this rank's packs, and return the loss sums and gradient norm."""
    engine = run.engine
    ranks = run.ranks
    set_learning_rate(engine, rate)
    batch = [pack.to(ranks.device) for pack in batch]

    # Divide by the weight of the whole step, so that a position's influence does not depend on its
    # pack. The factor also undoes DeepSpeed's averaging over ranks and micro-batches.
    local_weight = torch.stack([pack.weights.sum() for pack in batch]).sum()
    total_weight = ranks.all_reduce_sum(local_weight)
    factor = ranks.size * len(batch) / total_weight.clamp_min(1.0)

    totals = StepTotals(ranks.device, run.labels)
    for pack in batch:
        result = engine(pack)
        engine.backward(result.loss * factor)
        totals.add(pack, result)
        norm = finish_pass(engine)  # After the last pack, this updates the weights.
    return totals, norm


@torch.no_grad()
def _validate(run: TrainingRun) -> dict[str, Any] | None:
    """Return the losses over all validation packs. All ranks must call this.

    An unreadable pack gives a warning and None. Raising would lose this step's checkpoint, which is
    not written yet.
    """
    packs = run.validation_packs
    ranks = run.ranks
    totals = StepTotals(ranks.device, run.labels)
    error = ""
    assert packs is not None
    ranks.watch("validation")

    # With ZeRO-3, all ranks must run the model equally often. A rank that has run out of packs
    # reads the last one again, and a rank with a read error continues with empty packs.
    num_rounds = ceil_div(packs.num_packs, ranks.size)
    for number in range(ranks.rank, num_rounds * ranks.size, ranks.size):
        loaded = Pack(number)  # This pack is empty.
        if not error:
            try:
                loaded = read_pack(packs, min(number, packs.num_packs - 1))
            except PackError as problem:
                error = f"{packs.storage.root}: {problem}"
        pack = run.to_tensors(loaded).to(ranks.device)
        result = run.engine(pack)
        if number < packs.num_packs:
            totals.add(pack, result)

    # ZeRO-3 has begun to gather weights for a backward pass, which a checkpoint could not read.
    run.engine.empty_partition_cache()
    # Sum `totals` over all ranks in place, and count the ranks with a read error.
    (num_errors,) = totals.reduce(ranks, bool(error))
    if error:
        logger.warning(f"warning: step {run.state['step']} has no validation ({error})")
    return None if num_errors else totals.losses()


def _count_flops(run: TrainingRun, batch: Sequence[PackTensors]) -> float:
    """Return the model FLOPs for training on ``batch``, or 0 if the run does not report MFU.

    The packs must be on the CPU, so that counting does not wait for the device.
    """
    if run.config.peak_tflops is None or run.config.trainable != "all":
        return 0.0  # Frozen layers skip a part of the work, so the count would be wrong.

    num_tokens = [pack.num_tokens for pack in batch]
    num_targets = [len(pack.targets) for pack in batch]
    num_pairs = [int((pack.key_end - pack.key_start).sum()) for pack in batch]

    # Unlike the cost model, MFU excludes the scores that attention recomputes in the backward pass.
    shape = run.config.model.shape(run.engine.module.rows)
    # The factor 3 is the forward pass plus a backward pass of twice its cost.
    per_pair = 3.0 * shape.num_layers * shape.layer_flops_per_pair
    coefficients = replace(flop_coefficients(shape), per_pair=per_pair)
    return float(cost(num_tokens, num_targets, num_pairs, coefficients).sum())


def prepare_run(
    config: TrainConfig,
    packs: Packs,
    codebook: Codebook | None,
    ranks: Ranks,
    print_line: PrintLine | None = None,
) -> TrainingRun:
    """Set up the model and the engine for a new run, or from a checkpoint.

    All ranks must call this.

    Args:
        config: The settings of the run.
        packs: The training packs.
        codebook: The tokenizer's codebook, which initialises the visual embeddings, or None.
        ranks: The process group.
        print_line: Receives notes for the user, on the first rank.

    Raises:
        ConfigError: The packs, model and checkpoint do not match, or do not fit into memory.
        PackError: The packs are damaged.
    """
    metadata = packs.metadata
    validation_packs = _open_validation_packs(config, metadata)
    if validation_packs:
        check_shards(validation_packs, ranks)
    checkpoint = choose_checkpoint(config)
    config = for_device(with_initial_shape(config, checkpoint), ranks.device)

    # The visual embeddings start from these vectors. A codebook may have separate ones for this.
    vectors = None
    if codebook is not None:
        vectors = codebook.vectors if codebook.embeddings is None else codebook.embeddings
    code_dim = config.code_dim if vectors is None else vectors.shape[1]

    state = _load_state(config, packs, ranks, checkpoint, code_dim)
    steps = _num_steps(config, packs, ranks, state)
    packs_per_step = ranks.size * config.micro_batches
    with ranks.raise_on_all_ranks():
        if ranks.is_first:  # The log of a long run is too large for all ranks to read.
            check_skipped_steps(config, checkpoint, state, steps, packs_per_step)
    store_rewind(config, state)
    store_and_check_schedule(config, steps, state)
    if ranks.is_first and print_line:
        for note in _notes(config, packs, state, steps, packs_per_step):
            print_line(note)
        if codebook is None and config.initialise_from is None and not checkpoint:
            print_line("no codebook and no initial model: visual embeddings start at random")
    state["packs_per_step"] = packs_per_step

    torch.manual_seed(config.seed)
    latents = codebook if isinstance(codebook, LatentCodebook) else None
    with torch.device("meta"):
        model = Decoder(config.model, metadata.vocabulary, code_dim, state["text_ids"], latents)
    weights = {} if vectors is None else dict(model.codebook_weights(vectors))
    if checkpoint:
        # Start from zeros, which the checkpoint overwrites. Random values can take minutes to draw.
        weights = {
            name: partial(torch.zeros(1).expand, tensor.shape)
            for name, tensor in model.state_dict().items()
        }
    elif config.initialise_from is not None:
        weights |= initial_weights(model, config, metadata)
        state["earlier_trainings"] = initial_trainings(config.initialise_from)
    details = {"initial weights": public_name(config.initialise_from or "random")}
    record_training(state, "Training on packs", config, details, packs.read_provenance())

    # This may take hours for large packs, so it comes after all fast checks.
    if config.verify_packs and not checkpoint:
        check_packs(open_stream(config, packs, ranks, state), ranks, steps)
        if validation_packs:
            find_text_ids(validation_packs, ranks)  # This reads and checks every pack.

    to_tensors = partial(
        pack_tensors,
        vocabulary=metadata.vocabulary,
        scale_alpha=config.scale_alpha,
        image_inputs=config.model.image_inputs,
        answer_weight=config.answer_weight,
    )
    _, max_tokens = packs.longest()
    with explain_out_of_memory(model, config, ranks, max_tokens):
        prepare_model(model, weights, config, ranks.device)
        engine = start_engine(model, config, ranks, checkpoint, state)
        run = TrainingRun(config, packs, validation_packs, ranks, engine, to_tensors, steps, state)
        if state["step"] < steps:
            _fit_into_memory(run, print_line)
    return run


def _load_state(
    config: TrainConfig, packs: Packs, ranks: Ranks, checkpoint: Location | None, code_dim: int
) -> dict[str, Any]:
    """Return the state of a checkpoint, or of a new run.

    Raises ConfigError if the checkpoint belongs to other packs or settings.
    """
    settings = _settings(config, packs, code_dim)
    shards = identify_shards(packs)
    pack_state = {
        "shards": shards,
        "num_packs": packs.num_packs,
        "pack_versions": list_versions(packs),
    }
    if checkpoint is None:
        text_ids = find_text_ids(packs, ranks) if config.restrict_text_vocabulary else None
        inherited = {name: getattr(packs.metadata, name) for name in INHERITED_METADATA}
        return {
            "step": 0,
            "packs_consumed": 0,
            "packs_per_step": 0,
            "epoch": 0,
            "epoch_start": 0,
            "epoch_size": packs.num_packs,
            "settings": settings,
            "text_ids": text_ids,
            **pack_state,
            **inherited,
        }

    refuse_replaced_packs(packs, shards, checkpoint)
    state = read_state(checkpoint, settings)
    # A shard from which documents were removed has the hash "", and is accepted.
    if any(shards.get(name) not in (old_hash, "") for name, old_hash in state["shards"].items()):
        raise ConfigError(
            f"checkpoint {checkpoint} was trained on other packs than {config.packs}: restore "
            "them, or choose another output"
        )

    # A model with a restricted vocabulary has no rows for new text ids in appended packs.
    known_ids = state["text_ids"]
    has_grown = len(shards) > len(state["shards"])
    if known_ids and has_grown:
        appended_ids = find_text_ids(packs, ranks, first=state["num_packs"])
        if not set(appended_ids).issubset(known_ids):
            raise ConfigError(
                f"the new packs contain text ids that checkpoint {checkpoint} does not have: "
                "set restrict_text_vocabulary to false, and train again"
            )
    return state | pack_state


def _open_validation_packs(config: TrainConfig, expected: PackMetadata) -> Packs | None:
    """Open the validation packs, if any, and check that they use the training packs' tokenizers."""
    path = config.validation_packs and choose_validation_packs(
        config.packs, config.validation_packs
    )
    if not path:
        return None
    packs = open_packs(path)
    for name in ("tokenizer_id", "vocabulary_id"):
        validation_id = getattr(packs.metadata, name)
        training_id = getattr(expected, name)
        if validation_id != training_id:
            raise ConfigError(
                f"{config.validation_packs} has {name} {validation_id}, the packs {training_id}"
            )
    return packs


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
    """Return the run's total number of steps: ``config.steps``, or fewer if the epochs end first.

    This counts on from the current position, because earlier epochs may have had fewer packs.
    Raises ConfigError if the packs do not fill a step, or the run would end during its warm-up.
    """
    per_step = ranks.size * config.micro_batches
    if packs.num_packs < per_step:
        raise ConfigError(
            f"{config.packs} has {packs.num_packs} packs, but a step of {ranks.size} ranks with "
            f"micro_batches {config.micro_batches} needs {per_step}: use fewer of them"
        )

    consumed = state["packs_consumed"] - state["epoch_start"]
    step_at_epoch_end = state["step"] + (packs.num_packs - consumed) // per_step
    later_epochs = config.epochs - state["epoch"] - 1
    steps_per_epoch = packs.num_packs // per_step
    steps = min(config.steps, step_at_epoch_end + later_epochs * steps_per_epoch)
    if config.warmup_steps >= steps:
        raise ConfigError(
            f"warmup_steps is {config.warmup_steps}, but {config.epochs} epochs of "
            f"{packs.num_packs} packs are only {steps} steps: lower it, or raise epochs"
        )
    return steps


def _notes(
    config: TrainConfig, packs: Packs, state: dict[str, Any], steps: int, per_step: int
) -> Iterator[str]:
    """Yield notes about effects of the settings that may surprise the user.

    ``steps`` is the run's actual length, and ``per_step`` is its number of packs per step.
    """
    if state["text_ids"] is not None and state["step"] < steps:
        yield (
            f"restrict_text_vocabulary: the model has only the {len(state['text_ids']):,} of "
            f"{packs.metadata.text_vocab_size:,} text ids that occur in the packs"
        )
    if config.rewind_to not in (None, state["step"]):
        yield (
            f"rewind_to: the run has already gone back to step {config.rewind_to}, and resumes "
            f"from step {state['step']}. To go back again, delete the later checkpoints"
        )
    # A resumed run only reports a changed step size. The later notes are for new runs.
    if state["step"]:
        if state["packs_per_step"] != per_step:
            yield (
                f"micro_batches: from step {state['step'] + 1} on, the number of packs per step is "
                f"{per_step:,} instead of {state['packs_per_step']:,}"
            )
        return

    num_dropped = packs.num_packs % per_step
    is_single_epoch = steps * per_step <= packs.num_packs
    if num_dropped > packs.num_packs / 100 and is_single_epoch:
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
    """Try the longest pack, and limit automatic activation checkpointing to what it requires.

    All ranks must call this. Raises torch.OutOfMemoryError if the pack does not fit.
    """
    config = run.config
    ranks = run.ranks
    model = run.engine.module
    pack_number, _ = run.packs.longest()
    pack = run.to_tensors(read_pack(run.packs, pack_number)).to(ranks.device)
    will_compile = model.is_compiled or ranks.device.type == "cuda"
    if will_compile and ranks.is_first and print_line:
        print_line("compiling the model, which may take a few minutes the first time")
    plan = plan_memory(run.engine, pack, has_moments=run.state["step"] > 0)

    if config.recompute == "auto":
        # All ranks must agree, because ZeRO-3 gathers the weights of a recomputed layer again.
        model.num_recomputed = ranks.all_reduce_max(plan.num_recomputed)
        if model.num_recomputed and ranks.is_first and print_line:
            print_line(f"recompute: {model.num_recomputed} of {len(model.layers)} layers")
