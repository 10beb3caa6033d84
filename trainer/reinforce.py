"""Reinforcement learning of the decoder: GRPO with prefix tuning (paper section 3.2.5).

A step samples a group of images for each prompt, asks for their rewards, and trains the codes of
the first scales. The initial model samples the later scales, so that their distributions never
change. A run resumes from its newest checkpoint, with the same images and weights.
"""

import copy
import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from nextscale.infra.errors import ConfigError
from nextscale.infra.recipe_paths import as_written
from nextscale.infra.schema import digest
from nextscale.infra.sequence.schedules import Schedule
from nextscale.infra.store.folders import Location, locate
from nextscale.infra.store.storage import Storage
from nextscale.infra.training.checkpoint import (
    checkpoint_name,
    checksum,
    newest_checkpoint,
    read_state,
)
from nextscale.infra.training.distributed import Ranks
from nextscale.infra.training.log import Curves, TrainingLog
from nextscale.infra.training.remote import open_output
from nextscale.infra.training.trackers import Sample
from nextscale.trainer.batch import PackTensors, pack_tensors
from nextscale.trainer.checkpoint import finish_steps, keep_schedule, log_samples, start_engine
from nextscale.trainer.config import ReinforceConfig
from nextscale.trainer.engine import (
    finish_pass,
    for_device,
    prepare_model,
    process_group,
    set_learning_rate,
)
from nextscale.trainer.export import (
    CONFIG,
    OF_PACKS,
    export,
    load_for_sampling,
    local_model,
    open_model,
    read_model_metadata,
)
from nextscale.trainer.model import Decoder
from nextscale.trainer.policy import CodeLoss, cross_entropy_weights, normalise_rewards
from nextscale.trainer.sampling import Prompt, Sampling, image_documents, sample_images

MAX_LOST_STEPS = 10  # in a row, without the rewards of any group
LOGGED_PROMPTS, LOGGED_IMAGES = 4, 8  # the first prompts, and the images of each


class Condition(NamedTuple):
    """What the images of a group are sampled for."""

    segments: Prompt  # texts and input images, without loss
    schedule: Schedule | None = None  # of the images; None: that of the run


class Conditions(Protocol):
    """A list of conditions, which may be tokenized when they are used."""

    def __len__(self) -> int: ...

    def __getitem__(self, number: int, /) -> Condition: ...


class ImageGroup(NamedTuple):
    """Images for one prompt."""

    prompt: int  # index of the prompt
    codes: NDArray[np.int64]  # [G, N]
    segments: Prompt
    schedule: Schedule


Rewards = Mapping[str, NDArray[np.float64]]
"""The rewards [G] of a group's images by name. Values that are missing are not finite.

A reward that does not apply to the prompt is left out.
"""

GetRewards = Callable[[Sequence[ImageGroup]], Sequence[Rewards]]
ToSamples = Callable[[ImageGroup], Mapping[str, Sample]]


@dataclass(frozen=True)
class ReinforceLog:
    """A step over all ranks. Values are means over the images; None means no image has a value."""

    step: int  # 1-based
    reward: float | None  # weighted sum of all rewards
    rewards: dict[str, float | None]
    divergence: float | None  # KL from the reference, per code of the loss in nats
    clipped: float | None  # share of these codes whose ratio was clipped in the last update
    lost_groups: int  # without the rewards of all images: not trained
    gradient_norm: float
    learning_rate: float
    duration_s: float
    rewards_s: float  # part of duration_s that the first rank waited for rewards

    def curves(self) -> Curves:
        """Return the values in the groups of TensorBoard."""
        return {
            "reward": {"weighted_sum": self.reward, "lost_groups": self.lost_groups},
            "reward_by_name": self.rewards,
            "policy": {"kl_divergence": self.divergence, "clipped_fraction": self.clipped},
            "optimizer": {"learning_rate": self.learning_rate, "gradient_norm": self.gradient_norm},
            "throughput": {"duration_s": self.duration_s, "rewards_s": self.rewards_s},
        }


@dataclass(eq=False)
class _ReinforceRun:
    config: ReinforceConfig
    ranks: Ranks
    engine: Any  # DeepSpeed's, around the decoder
    reference: Decoder
    later: Decoder  # samples the scales that are not trained
    prompts: Conditions
    schedule: Schedule
    weights: Mapping[str, float]
    get_rewards: GetRewards
    state: dict[str, Any]


def reinforce(
    config: ReinforceConfig,
    prompts: Conditions,
    schedule: Schedule,
    weights: Mapping[str, float],
    get_rewards: GetRewards,
    on_step: Callable[[ReinforceLog, int], None] | None = None,
    to_samples: ToSamples | None = None,
) -> Location:
    """Start or resume a run, and return the folder of the exported model.

    ``prompts`` are used in turn. ``weights`` are those of the rewards by name. ``to_samples``
    decodes images of the first prompts for the log, before the first step and at every checkpoint.
    Groups without the rewards of all images are not trained. Raises ConfigError if the model or the
    checkpoint does not fit or if the rewards train nothing, and FloatingPointError if the gradient
    is not finite.
    """
    if config.trained_scales > schedule.num_scales:
        raise ConfigError(
            f"trained_scales is {config.trained_scales}: the images have 1 to "
            f"{schedule.num_scales} scales at this level"
        )
    if config.num_threads:
        torch.set_num_threads(config.num_threads)
    with process_group() as ranks, open_output(config.output, config, ranks) as log:
        config = for_device(config, ranks.device)
        engine, reference, later, state = _prepare(config, schedule, ranks)
        run = _ReinforceRun(
            *(config, ranks, engine, reference, later),
            *(prompts, schedule, weights, get_rewards, state),
        )
        steps = finish_steps(config, config.steps, engine, state, ranks, log, on_step)
        with steps as (has_signal, finish_step):
            if to_samples and not state["step"]:
                _log_samples(run, log, to_samples)
            while state["step"] < config.steps:
                entry, stops = _take_step(run, has_signal)
                if not math.isfinite(entry.gradient_norm):  # before a checkpoint stores it
                    raise FloatingPointError(
                        f"step {entry.step} has gradient norm {entry.gradient_norm}: resume from "
                        "the last checkpoint with a lower learning_rate, and its step as "
                        "reschedule_at"
                    )
                _check_progress(run, entry)
                is_saved = entry.step % config.checkpoint_every == 0 or entry.step == config.steps
                if to_samples and is_saved:
                    _log_samples(run, log, to_samples)
                finish_step(entry, stops)
                if stops:
                    raise KeyboardInterrupt
        engine.destroy()
        exported = locate(config.output, f"model-{state['step']:08d}")
        if ranks.is_first and not Storage(str(exported)).exists(CONFIG):
            export(locate(config.output, "checkpoints", checkpoint_name(state["step"])), exported)
        ranks.barrier()
    return exported


def _log_samples(run: _ReinforceRun, log: TrainingLog, to_samples: ToSamples) -> None:
    """Log images of the first prompts, always with the same seeds. All ranks must call this."""
    model = _whole_model(run)

    def draw() -> dict[str, Sample]:
        prompts = range(min(LOGGED_PROMPTS, len(run.prompts)))
        groups = (_sample_group(run, model, prompt, LOGGED_IMAGES) for prompt in prompts)
        return {tag: sample for group in groups for tag, sample in to_samples(group).items()}

    log_samples(log, run.state["step"], run.ranks, draw)


def _check_progress(run: _ReinforceRun, entry: ReinforceLog) -> None:
    """Raise ConfigError if the rewards keep failing, or if the model would stay unchanged."""
    state, num_groups = run.state, run.ranks.size * run.config.micro_batches
    state["lost_steps"] = state["lost_steps"] + 1 if entry.lost_groups == num_groups else 0
    state["is_trained"] |= entry.gradient_norm > 0
    is_unchanged = entry.step == run.config.steps and not state["is_trained"]
    if state["lost_steps"] >= MAX_LOST_STEPS or (is_unchanged and state["lost_steps"]):
        raise ConfigError(
            f"rewards: no group of the last {state['lost_steps']} steps has received all of them: "
            "repair the server or function, and run the same command again"
        )
    if is_unchanged:
        raise ConfigError(
            "rewards: all images of a group always had the same reward, so that nothing was "
            "trained: use rewards that differ between images, or a larger group_size"
        )


def _prepare(
    config: ReinforceConfig, schedule: Schedule, ranks: Ranks
) -> tuple[Any, Decoder, Decoder, dict[str, Any]]:
    """Return the engine, the reference, the model of later scales, and the state."""
    folder = local_model(config.model)
    metadata = read_model_metadata(folder)
    if metadata.trained_scales not in (0, config.trained_scales):
        raise ConfigError(
            f"trained_scales is {config.trained_scales}, but {config.model} was trained with "
            f"{metadata.trained_scales}: use the same number"
        )
    model, weights = open_model(folder)
    settings = {
        "tokenizer": metadata.tokenizer_id,
        "vocabulary": metadata.vocabulary_id,
        "text_vocab_size": metadata.text_vocab_size,
        "model": asdict(metadata.model) | {"code_dim": metadata.code_dim},
        "precision": config.precision,
        "zero_stage": config.zero_stage,
        "trainable": config.trainable,
        "reference": as_written(config.model),
        "reference checksum": digest(*(str(checksum(read())) for read in weights.values())),
        "micro_batches x ranks": ranks.size * config.micro_batches,
        "schedule": str(schedule),
        **{
            name: getattr(config, name)
            for name in ("group_size", "trained_scales", "seed", "optimizer")
        },
    }
    newest = newest_checkpoint(config.output)
    state: dict[str, Any] = {"step": 0, "settings": settings}
    state |= {key: getattr(metadata, key) for key in ("text_ids", *OF_PACKS)}
    if newest:
        state = read_state(newest, settings)
    state = {"is_trained": False} | state | {"lost_steps": 0}
    if state["step"] > config.steps:
        raise ConfigError(f"steps is {config.steps}, but {newest} has more: choose another output")
    keep_schedule(config, config.steps, state)
    prepare_model(model, weights, config, ranks.device)
    engine = start_engine(model, config, ranks, newest, state)
    reference, later = load_for_sampling(folder, ranks.device)
    reference.requires_grad_(False)
    return engine, reference, later.get(config.trained_scales, reference), state


def _take_step(run: _ReinforceRun, has_signal: Callable[[], bool]) -> tuple[ReinforceLog, bool]:
    """Return the log of a step, and whether any rank has received a signal."""
    config, ranks, state = run.config, run.ranks, run.state
    ranks.watch("sampling")
    start = time.perf_counter()
    first = (state["step"] * ranks.size + ranks.rank) * config.micro_batches
    model = _whole_model(run)
    numbers = range(first, first + config.micro_batches)
    groups = [_sample_group(run, model, number, config.group_size) for number in numbers]
    del model
    ranks.barrier()
    ranks.watch(None)  # a server may be busy for any time
    sampled = time.perf_counter()
    rewards = run.get_rewards(groups)
    rewarded = time.perf_counter()
    ranks.barrier()
    ranks.watch("a step")
    totals = [
        sum(w * rated[name] for name, w in run.weights.items() if name in rated)
        for rated in rewards
    ]
    state["step"] += 1
    rate = config.learning_rate_at(state["step"], config.steps)
    set_learning_rate(run.engine, rate)
    norm, losses = _update(run, groups, [torch.from_numpy(total) for total in totals])
    values: dict[str, list[Any]] = {
        "reward": totals,
        "divergence": [loss.divergence.mean().cpu() for loss in losses],
        "clipped": [loss.is_clipped.double().mean().cpu() for loss in losses],
        **{f"rewards.{name}": [rated.get(name, ()) for rated in rewards] for name in run.weights},
    }
    num_lost = sum(not np.isfinite(total).all() for total in totals)
    own = [(num_lost, has_signal()), *map(_sum_and_count, values.values())]
    summed = ranks.all_reduce_sum(torch.tensor(own, dtype=torch.float64, device=ranks.device))
    (num_lost, num_signals), *sums = summed.tolist()
    means = {
        name: total / count if count else None
        for name, (total, count) in zip(values, sums, strict=True)
    }
    entry = ReinforceLog(
        step=state["step"],
        rewards={name: means.pop(f"rewards.{name}") for name in run.weights},
        lost_groups=int(num_lost),
        gradient_norm=norm,
        learning_rate=rate,
        duration_s=time.perf_counter() - start,
        rewards_s=rewarded - sampled,
        **means,
    )
    return entry, num_signals > 0


def _update(
    run: _ReinforceRun, groups: Sequence[ImageGroup], rewards: Sequence[Tensor]
) -> tuple[float, list[CodeLoss]]:
    """Train on the groups with complete rewards; return the gradient norm and the last losses."""
    config, ranks, engine = run.config, run.ranks, run.engine
    is_complete = [bool(reward.isfinite().all()) for reward in rewards]
    num_complete = int(ranks.all_reduce_sum(torch.tensor(sum(is_complete), device=ranks.device)))
    if not num_complete:
        return 0.0, []
    # DeepSpeed averages over all groups of the step, which this factor reverts.
    factor = ranks.size * len(groups) / num_complete

    @torch.no_grad()
    def log_probabilities(model: Any, pack: PackTensors) -> Tensor:
        return -model(pack, only_codes=True).cross_entropy.view(config.group_size, -1)

    packs = [_trained_codes(run, group) for group in groups]
    reference = [log_probabilities(run.reference, pack) for pack in packs]
    old = [log_probabilities(engine, pack) for pack in packs]
    advantages = [
        (normalise_rewards(reward.nan_to_num(0, 0, 0)) * complete).to(old[0])[:, None]
        for reward, complete in zip(rewards, is_complete, strict=True)
    ]
    losses: list[CodeLoss] = []
    for update in range(config.updates):
        losses = []
        for i, pack in enumerate(packs):
            weights, loss = cross_entropy_weights(
                log_probabilities(engine, pack) if update else old[i],
                old[i],
                reference[i],
                advantages[i],
                pack.weights.view_as(old[i]),
                config.clip,
                config.kl_weight,
            )
            losses.append(loss)
            weights = weights.flatten() * factor * is_complete[i]
            engine.backward(engine(replace(pack, weights=weights), only_codes=True).loss)
            norm = finish_pass(engine)
    return float(norm), losses


@torch.no_grad()
def _whole_model(run: _ReinforceRun) -> Decoder:
    """Return the decoder with all weights, of which ZeRO-3 has only a part on each rank."""
    model: Decoder = run.engine.module
    if run.config.zero_stage < 3:
        return model
    import deepspeed

    whole = copy.deepcopy(run.reference)
    for target, parameter in zip(whole.parameters(), model.parameters(), strict=True):
        with deepspeed.zero.GatheredParameters([parameter]):
            target.copy_(parameter)
    return whole


def _sample_group(run: _ReinforceRun, model: Decoder, number: int, size: int) -> ImageGroup:
    """Return the group with this number since the start of the run, always with the same seeds."""
    config, prompt = run.config, number % len(run.prompts)
    # A hash, because PyTorch's generator reads only the lowest 32 bits of a seed.
    seed = int(digest(str(config.seed), str(number))[:8], 16)
    # The loss needs probabilities without guidance.
    guidance = (1.0,) * config.trained_scales + (config.guidance,)
    sampling = Sampling(seed=seed, guidance=guidance, temperature=1.0)
    segments, own_schedule = run.prompts[prompt]
    schedule, later = own_schedule or run.schedule, {config.trained_scales: run.later}
    codes = sample_images(model, [segments] * size, schedule, sampling, later)
    return ImageGroup(prompt, codes, segments, schedule)


def _trained_codes(run: _ReinforceRun, group: ImageGroup) -> PackTensors:
    """Return the images up to the last scale of the loss, in which only the codes have targets."""
    config, model = run.config, run.engine.module
    # Other aspect ratios may have fewer scales than the run's schedule.
    end = group.schedule.code_ends[: config.trained_scales][-1]
    sequence = image_documents(
        [group.segments] * len(group.codes),
        group.schedule,
        group.codes[:, :end],
        model.vocabulary,
    )
    pack = pack_tensors(sequence, model.config, config.scale_alpha)
    is_code = pack.target_scale > 0  # the prompt predicts <boi>
    names = ("loss_index", "targets", "weights", "target_scale", "loss_document")
    return replace(pack, **{name: getattr(pack, name)[is_code] for name in names}).to(
        run.ranks.device
    )


def _sum_and_count(values: Iterable[Any]) -> tuple[float, int]:
    """Return the sum and the number of all finite values."""
    flat = np.concatenate([np.zeros(0), *(np.ravel(value) for value in values)])
    finite = flat[np.isfinite(flat)]
    return float(finite.sum()), finite.size
