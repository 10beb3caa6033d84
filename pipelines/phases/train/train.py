"""``nextscale train RECIPE``: train the decoder on the packs of a dataset, or on any packs."""

import logging
import os
import uuid
from typing import TYPE_CHECKING

from nextscale.infra.config import Overrides, build, load
from nextscale.infra.errors import ConfigError, PackError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten, leases
from nextscale.infra.tables.names import PINS, Tables
from nextscale.infra.tables.pins import list_pins
from nextscale.infra.tables.records import TableRecord, load_versions
from nextscale.infra.training.log import LOG, read_log
from nextscale.pipelines.engine.progress import Progress, latest_line
from nextscale.pipelines.engine.status import State
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.recipes.kinds import check_kind

if TYPE_CHECKING:
    # Most commands import this module, but only few need the trainer's settings, and training on
    # given packs does not need the packages of recipes.
    from nextscale.pipelines.recipes.recipe import Recipe
    from nextscale.tokenize_offline.protocol import VisualTokenizer
    from nextscale.trainer.config import TrainConfig

logger = logging.getLogger(__name__)


def train_decoder(name: str, overrides: Overrides = ()) -> str:
    """Train the decoder, and return the folder of the run. Raises ConfigError.

    The recipe ``name`` is that of a packed dataset, or has the kind ``decoder_training``.
    """
    from nextscale.trainer.config import TrainConfig

    if check_kind(name, "dataset", "decoder_training") == "decoder_training":
        config = load(TrainConfig, recipe_path(name), overrides)
        _train(config, f"train {config.packs}")
        return config.output
    from nextscale.pipelines.recipes.load import load_recipe  # needs the extra `query`

    recipe = load_recipe(name, overrides)
    for section in ("tokenize", "train"):
        if getattr(recipe, section) is None:
            raise ConfigError(f"recipe {name} does not have a `{section}` section: add it")
    advice = f"run `nextscale pack {name}` first"
    return train_packs(
        recipe, load_existing(recipe.storage, Tables.PACKS.of(recipe.tokens_name), advice)
    )


def train_config(recipe: "Recipe", packs: TableRecord | None = None) -> "TrainConfig | None":
    """Return the trainer's settings, or None if the recipe has no ``train`` section.

    Each version of the packs has its own output folder. Without ``packs``, only the section is
    checked. Raises ConfigError.
    """
    if recipe.train is None:
        return None
    from nextscale.trainer.config import TrainConfig

    tree = dict(recipe.train)
    if "codebook" in tree:
        raise ConfigError(
            "train.codebook is set by the recipe's own packs and tokenizer: remove it"
        )
    packs = _load_pinned(recipe) or packs
    version = packs.parts[0].file.partition("/")[0] if packs else "v"
    output = tree.pop("output", None) or recipe.storage.path(f"train/{recipe.tokens_name}")
    # The table instead of its first folder, because later folders contain appended packs.
    table = recipe.storage.path(Tables.PACKS.of(recipe.tokens_name))
    tree |= {"output": f"{output}/{version}", "packs": tree.get("packs", table)}
    if recipe.hold_out:
        tree.setdefault(
            "validation_packs", recipe.storage.path(Tables.PACKS.of(recipe.validation_name))
        )
    return build(TrainConfig, tree, "train")


def _load_pinned(recipe: "Recipe") -> TableRecord | None:
    """Return the earlier packs that ``train.packs`` names. Raises ConfigError for other packs."""
    if recipe.train is None or "packs" not in recipe.train:
        return None
    storage = recipe.storage
    table = Tables.PACKS.of(recipe.tokens_name)
    given = recipe.train["packs"]
    for path in list_pins(storage, table):
        if storage.path(path) == given:
            return load_versions(storage, table)[path]
    raise ConfigError(
        f"train.packs is set by the recipe's own packs and tokenizer: remove `{given}`, or resume "
        f"on earlier packs with the full path of a file in {storage.path(table)}/{PINS}"
    )


def _note_earlier_runs(storage: Storage, packs: TableRecord) -> None:
    """Log how to resume the runs of a recipe whose packs were since replaced."""
    runs = list_pins(storage, packs.table)
    records = load_versions(storage, packs.table)
    # A run that has resumed on appended packs has several pins, of which the largest is the last.
    latest = {runs[path]: path for path in sorted(runs, key=lambda path: records[path].num_rows)}
    for run, path in latest.items():
        version = records[path].parts[0].file.partition("/")[0]
        if run.endswith(version) and not packs.parts[0].file.startswith(version):
            logger.warning(
                f"  note: these packs have their own run. To resume {run} instead, add "
                f"train.packs={storage.path(path)}"
            )


def train_packs(recipe: "Recipe", packs: TableRecord) -> str:
    """Train on the packs of the recipe or resume, and return the folder of the run.

    Raises ConfigError if the packs have other codes or text ids than the recipe's tokenizer.
    """
    config = train_config(recipe, packs)
    assert config is not None
    assert recipe.tokenize is not None
    forgotten.require_finished(recipe.storage)
    packs = _load_pinned(recipe) or packs
    for name, value in recipe.tokenize.operator.metadata.items():
        if packs.metadata.get(name, value) != value:
            raise ConfigError(
                f"{packs.table} has {name} {packs.metadata[name]}, the recipe's tokenizer has "
                f"{value}: use the tokenizer of the packs, or run `nextscale pack` again"
            )
    if os.environ.get("RANK", "0") == "0":
        _note_earlier_runs(recipe.storage, packs)
    name, own = leases.trainers_of(packs.table), uuid.uuid4().hex
    with leases.hold(recipe.storage, name, own, lambda _: None, latest_line):
        operator = recipe.tokenize.operator
        _train(config, name, operator.tokenizer, operator.vocabulary)
    return config.output


def _train(
    config: "TrainConfig",
    name: str,
    tokenizer: "VisualTokenizer | None" = None,
    vocabulary: str = "",
) -> None:
    from nextscale.trainer.log import StepLog
    from nextscale.trainer.train import train

    progress = Progress(name, config.steps, "steps")

    def show(entry: StepLog, steps: int) -> None:
        progress.total, progress.note = steps, f"  loss {entry.loss:.4f}"
        progress.add(entry.step - progress.done)

    try:
        draw = None
        if config.prompts or config.text_prompts:  # only these need the tokenizers' packages
            from nextscale.pipelines.phases.train.checkpoint_samples import prepare_samples

            draw = prepare_samples(config, tokenizer, vocabulary)
        result = train(config, show, logger.info, draw)
    except (PackError, FloatingPointError) as error:
        raise ConfigError(str(error)) from None
    if os.environ.get("RANK", "0") != "0":  # only the first rank of a launcher prints and writes
        return
    if result.last is None:
        progress.close("up to date")
    else:
        progress.close(f"{result.last.tokens_per_s:,.0f} tokens/s at the end")
    logger.info(f"  the checkpoints and logs are in {config.output}")


def train_state(recipe: "Recipe", packs: TableRecord) -> State:
    """Return how many steps the run on these packs has taken."""
    config = train_config(recipe, packs)
    assert config is not None
    packs = _load_pinned(recipe) or packs
    name = f"train/{recipe.tokens_name}"
    output = Storage(config.output)
    if not output.exists(LOG):
        return State(name, "missing", "never run")
    steps = read_log(output.path(LOG))
    packs_per_step = steps[0]["packs_consumed"] if steps else config.micro_batches
    total = min(config.steps, config.epochs * (packs.num_rows // packs_per_step))
    progress = f"{len(steps):,} of {total:,} steps"
    return State(name, "done" if len(steps) >= total else "partial", progress)


def losses(recipe: "Recipe", packs: TableRecord) -> list[str]:
    """Return lines that compare the first and the last step of the run on these packs."""
    config = train_config(recipe, packs)
    steps = read_log(f"{config.output}/{LOG}") if config else []
    if not steps:
        return []
    first, last = steps[0], steps[-1]
    pairs = {"loss": (first["loss"], last["loss"])}
    pairs[" text"] = first["text_loss"], last["text_loss"]
    scales = zip(first["scale_losses"], last["scale_losses"], strict=True)
    pairs |= {f" scale {scale}": pair for scale, pair in enumerate(scales, start=1)}
    return [
        f"trained   {last['step']} steps, {last['tokens_per_s']:,.0f} tokens/s",
        *(f"{name:<10}{a:.3f} -> {b:.3f}" for name, (a, b) in pairs.items() if None not in (a, b)),
    ]
