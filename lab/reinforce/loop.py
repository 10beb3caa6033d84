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

from nextscale.infra.cards import public_name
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
    watch_sigterm,
)
from nextscale.infra.training.distributed import Ranks
from nextscale.infra.training.log import Curves, TrainingLog
from nextscale.infra.training.remote import open_output
from nextscale.infra.training.trackers import Sample
from nextscale.lab.reinforce.config import ReinforceConfig
from nextscale.lab.reinforce.policy import CodeLoss, cross_entropy_weights, normalise_rewards
from nextscale.lab.sampling.sampler import Prompt, Sampling, image_documents, sample_images
from nextscale.packing.tensors import PackTensors, sequence_tensors
from nextscale.trainer.checkpoint import (
    log_samples,
    save_engine,
    start_engine,
    store_and_check_schedule,
)
from nextscale.trainer.engine import (
    finish_pass,
    for_device,
    prepare_model,
    process_group,
    set_learning_rate,
)
from nextscale.trainer.export import (
    CONFIG,
    INHERITED_METADATA,
    export,
    load_for_sampling,
    local_model,
    open_model,
    read_model_metadata,
)
from nextscale.trainer.model import Decoder
from nextscale.trainer.model_card import read_trainings, record_training

MAX_LOST_STEPS = 10  # A run stops after this many steps in a row without a fully rated group.
LOGGED_PROMPTS = 4  # The log shows images for this many prompts.
LOGGED_IMAGES = 8  # Number of logged images per prompt.


class Condition(NamedTuple):
    """A prompt for which a group of images is sampled."""

    segments: Prompt  # Texts and input images, which have no loss.
    schedule: Schedule | None = None  # The grids of the images. None uses the run's schedule.


class Conditions(Protocol):
    """A list of conditions, which may be tokenized when they are used."""

    def __len__(self) -> int: ...

    def __getitem__(self, number: int, /) -> Condition: ...


class ImageGroup(NamedTuple):
    """The images that were sampled for one prompt."""

    prompt: int  # Index of the prompt.
    codes: NDArray[np.int64]  # The sampled codes, [images, codes].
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
    """The metrics of a step, as means over all ranks' images. None means that no image has one."""

    step: int  # Steps count from 1.
    reward: float | None  # The weighted sum of all rewards.
    rewards: dict[str, float | None]
    divergence: float | None  # KL divergence from the reference model, in nats per trained code.
    clipped: float | None  # Fraction of trained codes whose ratio was clipped in the last update.
    lost_groups: int  # Groups that were not trained, because an image lacked a reward.
    gradient_norm: float
    learning_rate: float
    duration_s: float
    rewards_s: float  # The part of `duration_s` that the first rank spent waiting for rewards.

    def curves(self) -> Curves:
        """Return the metrics, grouped into TensorBoard's sections."""
        return {
            "reward": {"weighted_sum": self.reward, "lost_groups": self.lost_groups},
            "reward_by_name": self.rewards,
            "policy": {"kl_divergence": self.divergence, "clipped_fraction": self.clipped},
            "optimizer": {"learning_rate": self.learning_rate, "gradient_norm": self.gradient_norm},
            "throughput": {"duration_s": self.duration_s, "rewards_s": self.rewards_s},
        }


@dataclass(eq=False)
class _ReinforceRun:
    """A reinforcement learning run between two steps."""

    config: ReinforceConfig
    ranks: Ranks
    engine: Any  # The DeepSpeed engine that wraps the decoder.
    reference: Decoder  # The frozen initial model, for the KL penalty.
    later: Decoder  # The frozen model that samples the scales which are not trained.
    prompts: Conditions
    schedule: Schedule
    weights: Mapping[str, float]  # The weight of each reward, by name.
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
    origins: Mapping[str, str] | None = None,
) -> Location:
    """Start or resume reinforcement learning, and return the folder of the exported model.

    Args:
        config: The settings of the run.
        prompts: The prompts, which are used in turn.
        schedule: The grids of the sampled images, unless a prompt has its own.
        weights: The weight of each reward, by name.
        get_rewards: Rates groups of images. A group in which any reward is missing is not trained.
        on_step: Called on the first rank with each log entry and the total number of steps.
        to_samples: Decodes a group's images for the log. It is called for the first prompts, before
            the first step and at every checkpoint.
        origins: Where the prompts and rewards come from, as rows for the model's card.

    Raises:
        ConfigError: The model or the checkpoint does not fit, or the rewards train nothing.
        FloatingPointError: The gradient is not finite.
    """
    if config.trained_scales > schedule.num_scales:
        raise ConfigError(
            f"trained_scales is {config.trained_scales}: the images have 1 to "
            f"{schedule.num_scales} scales at this resolution"
        )

    with (
        process_group(config.num_threads) as ranks,
        open_output(config.output, config, ranks) as log,
    ):
        config = for_device(config, ranks.device)
        engine, reference, untrained_scales_model, state = _prepare(config, schedule, ranks)
        details = {
            "initial weights": public_name(config.model),
            "prompts": len(prompts),
            "reward": " + ".join(f"{weight:g} x {name}" for name, weight in weights.items()),
            **(origins or {}),
            "images per prompt": config.group_size,
            "trained scales": f"the first {config.trained_scales}",
        }
        record_training(state, "Reinforcement learning (GRPO)", config, details)
        run = _ReinforceRun(
            config=config,
            ranks=ranks,
            engine=engine,
            reference=reference,
            later=untrained_scales_model,
            prompts=prompts,
            schedule=schedule,
            weights=weights,
            get_rewards=get_rewards,
            state=state,
        )

        log.start(state["step"])
        with watch_sigterm() as has_sigterm:
            if to_samples and not state["step"]:
                _log_samples(run, log, to_samples)
            while state["step"] < config.steps:
                entry, must_stop = _take_step(run, has_sigterm)
                if not math.isfinite(entry.gradient_norm):  # Stop before a checkpoint is written.
                    raise FloatingPointError(
                        f"step {entry.step} has gradient norm {entry.gradient_norm}: resume from "
                        "the last checkpoint with a lower learning_rate, and its step as "
                        "reschedule_at"
                    )
                _check_progress(run, entry)
                is_checkpoint_step = (
                    entry.step % config.checkpoint_every == 0 or entry.step == config.steps
                )
                if to_samples and is_checkpoint_step:
                    _log_samples(run, log, to_samples)
                log.write(asdict(entry), entry.curves())
                if on_step and ranks.is_first:
                    on_step(entry, config.steps)
                if must_stop or is_checkpoint_step:
                    save_engine(config, engine, state, ranks, log)
                if must_stop:
                    raise KeyboardInterrupt

        ranks.watch(None)  # Turn off the watchdog that detects hanging steps.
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
        samples: dict[str, Sample] = {}
        for prompt in range(min(LOGGED_PROMPTS, len(run.prompts))):
            group = _sample_group(run, model, prompt, LOGGED_IMAGES)
            samples.update(to_samples(group))
        return samples

    log_samples(log, run.state["step"], run.ranks, draw)


def _check_progress(run: _ReinforceRun, entry: ReinforceLog) -> None:
    """Raise ConfigError if the rewards keep failing, or if the model would stay unchanged.

    A group (the images for one prompt) is lost if any reward is missing. This counts the
    consecutive steps that lose all their groups, and remembers whether any step has had a gradient.
    """
    state = run.state
    num_groups = run.ranks.size * run.config.micro_batches
    if entry.lost_groups == num_groups:
        state["lost_steps"] += 1
    else:
        state["lost_steps"] = 0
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
    """Load the models for a new or resumed run. All ranks must call this.

    Returns:
        The DeepSpeed engine with the trained model, the frozen reference model, the frozen model
        that samples the untrained scales, and the run's state.
    """
    folder = local_model(config.model)
    metadata = read_model_metadata(folder)
    if metadata.trained_scales not in (0, config.trained_scales):
        raise ConfigError(
            f"trained_scales is {config.trained_scales}, but {config.model} was trained with "
            f"{metadata.trained_scales}: use the same number"
        )

    model, weights = open_model(folder)
    checksums = [str(checksum(read_tensor())) for read_tensor in weights.values()]
    # A resumed run must have the same settings as its checkpoint.
    settings = {
        "tokenizer": metadata.tokenizer_id,
        "vocabulary": metadata.vocabulary_id,
        "text_vocab_size": metadata.text_vocab_size,
        "model": asdict(metadata.model) | {"code_dim": metadata.code_dim},
        "precision": config.precision,
        "zero_stage": config.zero_stage,
        "trainable": config.trainable,
        "reference": as_written(config.model),
        "reference checksum": digest(*checksums),
        "micro_batches x ranks": ranks.size * config.micro_batches,
        "schedule": str(schedule),
        "group_size": config.group_size,
        "trained_scales": config.trained_scales,
        "seed": config.seed,
        "optimizer": config.optimizer,
    }

    checkpoint = newest_checkpoint(config.output)
    state: dict[str, Any] = {"is_trained": False, "step": 0, "settings": settings}
    state |= {key: getattr(metadata, key) for key in ("text_ids", *INHERITED_METADATA)}
    state["earlier_trainings"] = read_trainings(folder, config.model)
    if checkpoint:
        state = read_state(checkpoint, settings)
    state["lost_steps"] = 0  # This counts consecutive steps in which every group lacks a reward.
    if state["step"] > config.steps:
        raise ConfigError(
            f"steps is {config.steps}, but {checkpoint} has more: choose another output"
        )
    store_and_check_schedule(config, config.steps, state)

    prepare_model(model, weights, config, ranks.device)
    engine = start_engine(model, config, ranks, checkpoint, state)
    reference, models_by_first_scale = load_for_sampling(folder, ranks.device)
    reference.requires_grad_(False)
    # Only a model from earlier reinforcement learning has its own decoder for the untrained scales.
    untrained_scales_model = models_by_first_scale.get(config.trained_scales, reference)
    return engine, reference, untrained_scales_model, state


def _take_step(run: _ReinforceRun, has_signal: Callable[[], bool]) -> tuple[ReinforceLog, bool]:
    """Sample groups of images, rate them and train on them. All ranks must call this.

    Returns the step's log entry, and whether any rank has received SIGTERM.
    """
    config = run.config
    ranks = run.ranks
    state = run.state
    ranks.watch("sampling")
    start = time.perf_counter()
    first_group = (state["step"] * ranks.size + ranks.rank) * config.micro_batches
    model = _whole_model(run)
    group_numbers = range(first_group, first_group + config.micro_batches)
    groups = [_sample_group(run, model, number, config.group_size) for number in group_numbers]
    del model

    ranks.barrier()
    ranks.watch(None)  # A reward server may take any time, so the watchdog is turned off.
    rewards_start = time.perf_counter()
    rewards = run.get_rewards(groups)
    rewards_end = time.perf_counter()
    ranks.barrier()

    ranks.watch("a step")
    weighted_rewards = [
        sum(
            weight * group_rewards[name]
            for name, weight in run.weights.items()
            if name in group_rewards
        )
        for group_rewards in rewards
    ]
    state["step"] += 1
    rate = config.learning_rate_at(state["step"], config.steps)
    set_learning_rate(run.engine, rate)
    norm, losses = _update(run, groups, [torch.from_numpy(total) for total in weighted_rewards])

    metrics: dict[str, list[Any]] = {
        "reward": weighted_rewards,
        "divergence": [loss.divergence.mean().cpu() for loss in losses],
        "clipped": [loss.is_clipped.double().mean().cpu() for loss in losses],
    }
    for name in run.weights:
        metrics[f"rewards.{name}"] = [group_rewards.get(name, ()) for group_rewards in rewards]
    # A group is lost (not trained on) if any of its rewards is missing, which gives NaN.
    num_lost = sum(not np.isfinite(total).all() for total in weighted_rewards)

    # One all-reduce sums two counters, and then a sum and a count for each metric.
    local_rows: list[tuple[float, int]] = [(num_lost, has_signal())]
    local_rows += [_sum_and_count(metric) for metric in metrics.values()]
    local_sums = torch.tensor(local_rows, dtype=torch.float64, device=ranks.device)
    summed_rows = ranks.all_reduce_sum(local_sums).tolist()
    num_lost, num_signals = summed_rows[0]
    sums = summed_rows[1:]
    means = {
        name: total / count if count else None
        for name, (total, count) in zip(metrics, sums, strict=True)
    }

    entry = ReinforceLog(
        step=state["step"],
        reward=means["reward"],
        rewards={name: means[f"rewards.{name}"] for name in run.weights},
        divergence=means["divergence"],
        clipped=means["clipped"],
        lost_groups=int(num_lost),
        gradient_norm=norm,
        learning_rate=rate,
        duration_s=time.perf_counter() - start,
        rewards_s=rewards_end - rewards_start,
    )
    return entry, num_signals > 0


def _update(
    run: _ReinforceRun, groups: Sequence[ImageGroup], rewards: Sequence[Tensor]
) -> tuple[float, list[CodeLoss]]:
    """Take ``config.updates`` GRPO updates on sampled groups. All ranks must call this.

    ``rewards`` has a tensor with the images' rewards for each group. A group with a missing reward
    gets the weight 0. Returns the gradient norm and each group's loss from the last update.
    """
    config = run.config
    ranks = run.ranks
    engine = run.engine
    is_complete = [bool(reward.isfinite().all()) for reward in rewards]
    num_complete = int(ranks.all_reduce_sum(torch.tensor(sum(is_complete), device=ranks.device)))
    if not num_complete:
        return 0.0, []
    # DeepSpeed averages over all groups. This factor gives the mean over the complete groups.
    factor = ranks.size * len(groups) / num_complete

    @torch.no_grad()
    def log_probabilities(model: Any, pack: PackTensors) -> Tensor:
        return -model(pack, only_codes=True).cross_entropy.view(config.group_size, -1)

    packs = [_trained_codes(run, group) for group in groups]
    reference_log_probs = [log_probabilities(run.reference, pack) for pack in packs]
    old_log_probs = [log_probabilities(engine, pack) for pack in packs]
    advantages = []
    for reward, complete in zip(rewards, is_complete, strict=True):
        advantage = normalise_rewards(reward.nan_to_num(nan=0, posinf=0, neginf=0)) * complete
        advantages.append(advantage.to(old_log_probs[0])[:, None])

    losses: list[CodeLoss] = []
    for update in range(config.updates):
        losses = []
        for i, pack in enumerate(packs):
            # With these weights per code, the model's cross-entropy has the gradient of GRPO.
            weights, loss = cross_entropy_weights(
                # Before the first update, the policy is still the one that sampled the images.
                current=log_probabilities(engine, pack) if update else old_log_probs[i],
                old=old_log_probs[i],
                reference=reference_log_probs[i],
                advantages=advantages[i],
                code_weights=pack.weights.view_as(old_log_probs[i]),
                clip=config.clip,
                kl_weight=config.kl_weight,
            )
            losses.append(loss)
            weights = weights.flatten() * factor * is_complete[i]
            weighted_pack = replace(pack, weights=weights)
            engine.backward(engine(weighted_pack, only_codes=True).loss)
            norm = finish_pass(engine)
    return float(norm), losses


@torch.no_grad()
def _whole_model(run: _ReinforceRun) -> Decoder:
    """Return the trained decoder for sampling. With ZeRO-3, this gathers it into a full copy."""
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
    """Sample a group of ``size`` images for one prompt.

    ``number`` counts the groups since the start of the run. It determines the prompt and the seeds,
    so that a resumed run samples the same images.
    """
    config = run.config
    prompt_index = number % len(run.prompts)
    # Hash the two numbers, because PyTorch's generator reads only the lowest 32 bits of a seed.
    seed = int(digest(str(config.seed), str(number))[:8], 16)
    # The trained scales are sampled without guidance, because the loss uses unguided probabilities.
    guidance = (1.0,) * config.trained_scales + (config.guidance,)
    sampling = Sampling(seed=seed, guidance=guidance, temperature=1.0)

    segments, prompt_schedule = run.prompts[prompt_index]
    schedule = prompt_schedule or run.schedule
    # A frozen model (`run.later`) takes over after the trained scales.
    models_by_first_scale = {config.trained_scales: run.later}
    codes = sample_images(model, [segments] * size, schedule, sampling, models_by_first_scale)
    return ImageGroup(prompt_index, codes, segments, schedule)


def _trained_codes(run: _ReinforceRun, group: ImageGroup) -> PackTensors:
    """Pack a group's prompts and images for training, with only the trained scales as targets."""
    config = run.config
    model = run.engine.module
    # Other aspect ratios may have fewer scales than the run's schedule.
    num_trained_codes = group.schedule.code_ends[: config.trained_scales][-1]
    sequence = image_documents(
        [group.segments] * len(group.codes),
        group.schedule,
        group.codes[:, :num_trained_codes],
        model.vocabulary,
    )
    pack = sequence_tensors(sequence, config.scale_alpha)
    # The prompt and <boi> are not trained.
    return pack.without_text_targets().to(run.ranks.device)


def _sum_and_count(values: Iterable[Any]) -> tuple[float, int]:
    """Return the sum and the count of the finite numbers in a list of scalars or arrays."""
    arrays = [np.ravel(value) for value in values]
    flat = np.concatenate([np.zeros(0), *arrays])  # The first array allows an empty list.
    finite = flat[np.isfinite(flat)]
    return float(finite.sum()), finite.size
