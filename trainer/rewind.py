"""Resume from before a loss spike (``rewind_to``), and leave out its packs (``skip_steps``).

As with Megatron-LM's ``--iterations-to-skip``, a skipped step uses up its number and its packs.
Unlike there, it also uses up its learning rate. All other steps keep their packs and rates.

Both settings may stay in a recipe that a scheduler restarts, because checkpoints record them.
"""

from collections.abc import Mapping
from typing import Any

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.folders import Location
from nextscale.infra.store.storage import Storage
from nextscale.infra.training.checkpoint import checkpoints_by_step, read_state
from nextscale.infra.training.log import LOG, read_log
from nextscale.packing.packs import open_packs
from nextscale.trainer.config import TrainConfig
from nextscale.trainer.pinned_packs import find_pin


def choose_checkpoint(config: TrainConfig) -> Location | None:
    """Return the checkpoint from which the run resumes, or None for a new run.

    Raises ConfigError if ``rewind_to`` has no checkpoint, or if the chosen checkpoint was already
    trained on one of ``skip_steps``.
    """
    checkpoints = checkpoints_by_step(config.output)
    step = max(checkpoints, default=None)
    if config.rewind_to is not None and not _has_rewound(config, checkpoints):
        step = config.rewind_to
        if step not in checkpoints:
            choices = f", or use one of {list(checkpoints)}" if checkpoints else ""
            raise ConfigError(
                f"rewind_to is {step}, but {config.output} has no checkpoint of this step: remove "
                f"it{choices}"
            )
    if step is None:
        return None

    trained = _first_missed_skip(config, read_state(checkpoints[step]))
    if trained is None:
        return checkpoints[step]

    earlier = max((other for other in checkpoints if other < trained), default=None)
    if earlier is None:
        remedy = "no earlier checkpoint exists, so remove the step, or choose another output"
    elif earlier == config.rewind_to:  # This is another attempt, which skips more steps.
        return checkpoints[earlier]
    else:
        remedy = f"set rewind_to to {earlier}, which deletes the later checkpoints"
    raise ConfigError(
        f"skip_steps contains {trained}, but {checkpoints[step]} was trained on this step: {remedy}"
    )


def _has_rewound(config: TrainConfig, checkpoints: Mapping[int, Location]) -> bool:
    """Return whether the newest checkpoint was written after the requested rewind."""
    if not checkpoints:
        return False
    state = read_state(checkpoints[max(checkpoints)])
    if state.get("rewind_to") != config.rewind_to:
        return False

    # Other learning rates from the same checkpoint on are another attempt.
    stored = state["rate_schedule"]
    has_same_rates = stored == config.rate_schedule(stored.get("steps", config.steps))
    return has_same_rates or config.reschedule_at != config.rewind_to


def _first_missed_skip(config: TrainConfig, state: Mapping[str, Any]) -> int | None:
    """Return the first of ``skip_steps`` on which a checkpoint was trained, if there is one."""
    remaining = config.skipped_steps().difference(state.get("skipped_steps", ()))
    return min((step for step in remaining if step <= state["step"]), default=None)


def store_rewind(config: TrainConfig, state: dict[str, Any]) -> None:
    """Add the rewind and the past and coming skipped steps to the state of later checkpoints."""
    if config.rewind_to is not None:
        state["rewind_to"] = config.rewind_to
    past = (step for step in state.get("skipped_steps", ()) if step <= state["step"])
    state["skipped_steps"] = sorted(config.skipped_steps().union(past))


def check_skipped_steps(
    config: TrainConfig,
    checkpoint: Location | None,
    state: Mapping[str, Any],
    steps: int,
    packs_per_step: int,
) -> None:
    """Raise ConfigError if the coming ``skip_steps`` would have other packs than they had before.

    Args:
        config: The settings of the run.
        checkpoint: The checkpoint from which the run resumes, or None for a new run.
        state: The state of the run, with the current number of packs.
        steps: The number of steps in the whole run.
        packs_per_step: The size of the coming steps, over all ranks.
    """
    last_skipped = max(config.skipped_steps(), default=0)
    if last_skipped <= state["step"]:
        return
    if last_skipped >= steps:
        raise ConfigError(
            f"skip_steps contains {last_skipped}, but the run ends at step {steps}: only skip "
            "earlier steps, or raise epochs"
        )
    if checkpoint is None:
        return

    # The run may have changed after the checkpoint, so its log takes precedence.
    stored = read_state(checkpoint)
    output = Storage(config.output)
    log = read_log(output.path(LOG)) if output.exists(LOG) else []
    repeated = [entry for entry in log if state["step"] < entry["step"] <= last_skipped]
    sizes = {(stored | entry)["packs_per_step"] for entry in repeated or [stored]}
    pack_counts = {(stored | entry)["num_packs"] for entry in repeated or [stored]}
    position = state["packs_consumed"] - state["epoch_start"]
    end_position = position + (last_skipped - state["step"]) * packs_per_step
    # Appended packs only change the order from the end of the current epoch on.
    has_other_order = pack_counts != {state["num_packs"]} and end_position > min(pack_counts)

    problem = f"skip_steps contains {last_skipped}, which would now have other packs, because"
    if len(sizes) > 1 or (has_other_order and len(pack_counts) > 1):
        raise ConfigError(
            f"{problem} the packs or the size of a step have changed after {checkpoint}: set "
            "rewind_to to a later checkpoint"
        )
    if sizes != {packs_per_step}:
        raise ConfigError(
            f"{problem} {config.output} had {min(sizes)} packs per step instead of "
            f"{packs_per_step}: choose ranks and micro_batches whose product is {min(sizes)}"
        )
    if has_other_order:
        earlier_packs = find_pin(open_packs(config.packs), min(pack_counts)) or "the earlier packs"
        raise ConfigError(
            f"{problem} packs were appended to {config.packs}: until a checkpoint is past this "
            f"step, set `packs` of the training to {earlier_packs}"
        )
