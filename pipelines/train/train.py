"""``nextscale train RECIPE``: train the decoder on a dataset, a mixture or any packs.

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
from nextscale.infra.tables.pins import list_pins
from nextscale.infra.tables.records import TableRecord, load_record, load_versions
from nextscale.infra.training.launcher import is_first_rank
from nextscale.infra.training.log import LOG, read_log
from nextscale.infra.waiting import announce_if_slow
from nextscale.pipelines.engine.progress import Progress, latest_line
from nextscale.pipelines.engine.status import State
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.recipes.kinds import KINDS, check_kind
from nextscale.pipelines.recipes.training import (
    Trainable,
    first_folder,
    load_pinned_packs,
    runs_folder,
    train_config,
)

if TYPE_CHECKING:
    # Most commands import this module, but only a few need the trainer's settings, and training on
    # given packs does not need the packages of recipes.
    from nextscale.pipelines.recipes.recipe import Recipe
    from nextscale.tokenize_offline.extract_codes import ExtractCodes
    from nextscale.trainer.config import TrainConfig

logger = logging.getLogger(__name__)

PREPARE_SAMPLES = "nextscale.lab.sampling.checkpoint_samples:prepare_samples"


def train_decoder(name: str, overrides: Overrides = ()) -> str:
    """Train the decoder, and return the folder of the run. Raises ConfigError.

    ``name`` is a packed dataset or mixture, or of the kind ``decoder_training``.
    """
    from nextscale.trainer.config import TrainConfig

    kind = check_kind(name, "dataset", "mixture", "decoder_training")
    if kind == "decoder_training":
        config = load(TrainConfig, recipe_path(name), overrides)
        _train(config, f"train {config.packs}")
        return config.output
    if KINDS[kind].train_decoder:
        return pkgutil.resolve_name(KINDS[kind].train_decoder)(name, overrides)

    from nextscale.pipelines.recipes.load import load_recipe  # This needs the extra `query`.

    recipe = load_recipe(name, overrides)
    recipe.require_section("tokenize")
    recipe.require_section("train")
    return train_packs(recipe, load_packs(recipe, name))


def load_packs(recipe: Trainable, name: str) -> TableRecord:
    """Return the record of a recipe's packs. ``name`` is its file, for the error message."""
    advice = f"run `nextscale pack {name}` first, or name another workspace with workspace=PATH"
    if recipe.as_of and load_record(recipe.storage, recipe.packs_table) is None:
        raise ConfigError(f"the tag {recipe.as_of} has no {recipe.packs_table}: tag a `pack` run")
    return load_existing(recipe.storage, recipe.packs_table, advice)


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
    assert recipe.tokenize is not None
    operator = recipe.tokenize.operator
    selected = load_pinned_packs(recipe) or packs
    for name, value in operator.metadata.items():
        if selected.metadata.get(name, value) != value:
            raise ConfigError(
                f"{selected.table} has {name} {selected.metadata[name]}, the recipe's tokenizer "
                f"has {value}: use the tokenizer of the packs, or run `nextscale pack` again"
            )
    return train_with_lease(recipe, packs, operator)


def train_with_lease(recipe: Trainable, packs: TableRecord, operator: "ExtractCodes | None") -> str:
    """Run a recipe's section ``train``, and return its folder. ``operator`` decodes samples."""
    config = train_config(recipe, packs)
    assert config is not None
    forgotten.require_finished(recipe.storage)  # An unfinished takedown blocks training.

    packs = load_pinned_packs(recipe) or packs
    if is_first_rank():
        _log_earlier_runs(recipe.storage, packs)

    # The random key lets several runs hold a lease on the same packs, without waiting.
    lease_name = leases.trainers_of(packs.table)
    lease_key = uuid.uuid4().hex
    with leases.hold(
        recipe.storage, lease_name, lease_key, wait=lambda _: None, progress=latest_line
    ):
        _train(config, lease_name, operator)
    return config.output


def _train(config: "TrainConfig", name: str, operator: "ExtractCodes | None" = None) -> None:
    """Run the trainer with a progress line titled ``name``.

    The tokenizers of ``operator`` are only used to generate samples from checkpoints. Damaged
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
            tokenizers = (operator.tokenizer, operator.vocabulary) if operator else (None, "")
            generate_samples = prepare_samples(config, *tokenizers)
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


def train_state(recipe: Trainable, packs: TableRecord) -> State:
    """Return whether the run on these packs is missing, partial or done, according to its log."""
    config = train_config(recipe, packs)
    assert config is not None
    packs = load_pinned_packs(recipe) or packs  # The recipe may select older packs.
    name = runs_folder(recipe)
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
