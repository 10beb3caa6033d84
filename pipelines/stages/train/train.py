"""``nextscale train RECIPE``: train the decoder on the packs of a dataset, or on any packs.

Each version of a dataset's packs has its own run folder. Before its first step, the trainer *pins*
its packs: it copies their record to the folder ``_pins``, so that this version never expires.
After the dataset is packed again, ``train.packs`` can name the pin to resume the earlier run.
"""

import logging
import pkgutil
import uuid
from contextlib import suppress
from importlib.util import find_spec
from typing import TYPE_CHECKING

from nextscale.infra.config import Overrides, load
from nextscale.infra.errors import ConfigError, PackError
from nextscale.infra.store.storage import Storage, client_errors
from nextscale.infra.tables import forgotten, leases
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.pins import list_pins
from nextscale.infra.tables.records import TableRecord, load_versions
from nextscale.infra.training.launcher import is_first_rank
from nextscale.infra.training.log import LOG, read_log
from nextscale.infra.waiting import announce_if_slow
from nextscale.pipelines.engine.progress import Progress, latest_line
from nextscale.pipelines.engine.status import State
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.recipes.kinds import check_kind
from nextscale.pipelines.recipes.training import first_folder, load_pinned_packs, train_config

if TYPE_CHECKING:
    # Most commands import this module, but only a few need the trainer's settings, and training on
    # given packs does not need the packages of recipes.
    from nextscale.pipelines.recipes.recipe import Recipe
    from nextscale.tokenize_offline.protocol import VisualTokenizer
    from nextscale.trainer.config import TrainConfig

logger = logging.getLogger(__name__)

PREPARE_SAMPLES = "nextscale.lab.sampling.checkpoint_samples:prepare_samples"


def train_decoder(name: str, overrides: Overrides = ()) -> str:
    """Train the decoder, and return the folder of the run. Raises ConfigError.

    ``name`` is the recipe of a packed dataset, or a recipe of the kind ``decoder_training``.
    """
    from nextscale.trainer.config import TrainConfig

    if check_kind(name, "dataset", "decoder_training") == "decoder_training":
        config = load(TrainConfig, recipe_path(name), overrides)
        _train(config, f"train {config.packs}")
        return config.output

    from nextscale.pipelines.recipes.load import load_recipe  # This needs the extra `query`.

    recipe = load_recipe(name, overrides)
    recipe.require_section("tokenize")
    recipe.require_section("train")

    advice = f"run `nextscale pack {name}` first, or name another workspace with workspace=PATH"
    packs = load_existing(recipe.storage, Tables.PACKS.of(recipe.tokens_name), advice)
    return train_packs(recipe, packs)


def _log_earlier_runs(storage: Storage, packs: TableRecord) -> None:
    """Log how to resume the runs of a recipe whose packs were since replaced.

    Each run leaves a pin: a file that preserves its version of the packs. Setting ``train.packs``
    to the pin's path selects this version again.
    """
    run_by_pin = list_pins(storage, packs.table)
    records = load_versions(storage, packs.table)

    # A run that has resumed on appended packs has several pins. The one with most packs is newest.
    paths_by_size = sorted(run_by_pin, key=lambda path: records[path].num_rows)
    latest_pin_of_run = {run_by_pin[path]: path for path in paths_by_size}
    for run, path in latest_pin_of_run.items():
        version = first_folder(records[path])
        is_recipe_run = run.endswith(version)  # A recipe names each run's folder after the version.
        if is_recipe_run and not packs.parts[0].file.startswith(version):
            # The current packs are in another folder, so they have replaced this run's packs.
            logger.warning(
                f"  note: these packs have their own run. To resume {run} instead, add "
                f"train.packs={storage.path(path)}"
            )


def train_packs(recipe: "Recipe", packs: TableRecord) -> str:
    """Start or resume training on the recipe's packs, and return the folder of the run.

    Raises ConfigError if the packs have other codes or text ids than the recipe's tokenizer.
    """
    config = train_config(recipe, packs)
    assert config is not None
    assert recipe.tokenize is not None
    forgotten.require_finished(recipe.storage)  # An unfinished takedown blocks training.

    packs = load_pinned_packs(recipe) or packs
    for name, value in recipe.tokenize.operator.metadata.items():
        if packs.metadata.get(name, value) != value:
            raise ConfigError(
                f"{packs.table} has {name} {packs.metadata[name]}, the recipe's tokenizer has "
                f"{value}: use the tokenizer of the packs, or run `nextscale pack` again"
            )
    if is_first_rank():
        _log_earlier_runs(recipe.storage, packs)

    # The random key lets several runs hold a lease on the same packs, without waiting.
    lease_name = leases.trainers_of(packs.table)
    lease_key = uuid.uuid4().hex
    with leases.hold(
        recipe.storage, lease_name, lease_key, wait=lambda _: None, progress=latest_line
    ):
        operator = recipe.tokenize.operator
        _train(config, lease_name, operator.tokenizer, operator.vocabulary)
    return config.output


def _train(
    config: "TrainConfig",
    name: str,
    tokenizer: "VisualTokenizer | None" = None,
    vocabulary: str = "",
) -> None:
    """Run the trainer with a progress line titled ``name``.

    ``tokenizer`` and ``vocabulary`` are only used to generate samples from checkpoints. Damaged
    packs and values that are not finite are reported as ConfigError.
    """
    with announce_if_slow("loading the trainer"):
        from nextscale.trainer.log import StepLog
        from nextscale.trainer.train import train

    progress = Progress(name, config.steps, "steps")

    def show_progress(entry: StepLog, steps: int) -> None:
        if not progress.done:
            _add_run_to_catalog(config)
        progress.total = steps
        progress.note = f"  loss {entry.loss:.4f}"
        progress.add(entry.step - progress.done)

    try:
        generate_samples = None
        if config.prompts or config.text_prompts:  # Only samples need the tokenizers' packages.
            prepare_samples = pkgutil.resolve_name(PREPARE_SAMPLES)
            generate_samples = prepare_samples(config, tokenizer, vocabulary)
        result = train(config, show_progress, logger.info, generate_samples)
    except (PackError, FloatingPointError) as error:
        raise ConfigError(str(error)) from None

    if not is_first_rank():  # Only the first rank prints.
        return
    if result.last is None:  # No step was left to train.
        progress.close("up to date")
    else:
        progress.close(f"{result.last.tokens_per_s:,.0f} tokens/s at the end")
    logger.info(f"  the checkpoints and logs are in {config.output}")


def _add_run_to_catalog(config: "TrainConfig") -> None:
    """Update ``catalog.sql`` in the workspace of the packs, if DuckDB is installed."""
    from nextscale.packing.packs import open_packs
    from nextscale.trainer.pinned_packs import find_workspace

    storage = find_workspace(open_packs(config.packs))
    if storage and find_spec("duckdb"):
        from nextscale.infra.sql.catalog_file import write_catalog

        # The trainer has already warned about a read-only workspace.
        with suppress(*client_errors(storage.root)):
            write_catalog(storage)


def train_state(recipe: "Recipe", packs: TableRecord) -> State:
    """Return whether the run on these packs is missing, partial or done, according to its log."""
    config = train_config(recipe, packs)
    assert config is not None
    packs = load_pinned_packs(recipe) or packs  # The recipe may select older packs.
    name = f"train/{recipe.tokens_name}"
    output = Storage(config.output)
    if not output.exists(LOG):
        return State(name, "missing", "never run")

    steps = read_log(output.path(LOG))
    last_step = steps[-1]["step"] if steps else 0  # Skipped steps have no entries.
    packs_per_step = (
        steps[0]["packs_consumed"] // steps[0]["step"] if steps else config.micro_batches
    )
    earlier_steps = 0
    if config.continue_from and steps:
        packs_per_step = steps[0]["packs_per_step"]
        earlier_steps = steps[0]["step"] - 1
    steps_per_epoch = packs.num_rows // packs_per_step
    total = min(config.steps, earlier_steps + config.epochs * steps_per_epoch)
    progress = f"{last_step:,} of {total:,} steps"
    return State(name, "done" if last_step >= total else "partial", progress)
