"""A recipe from sources to trained steps: ``nextscale run``, ``curate``, ``tokenize``, ``pack``.

    curate  ->  tokenize  ->  pack  ->  train

All Ray phases share one session. Training starts after it is closed, so that it can use all cores.
"""

import argparse
import importlib
import logging
import time
from collections.abc import Sequence
from types import ModuleType
from typing import Literal, get_args

from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.layout import Vocabulary
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.accounting import Account, charge_to
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.infra.tables.versions import remove_unused
from nextscale.packing.cost_model import TRAINED, cost_coefficients
from nextscale.pipelines.curate.paid_answers import confirm_replacement
from nextscale.pipelines.engine.pool import SPENT
from nextscale.pipelines.engine.table import Run, Table, materialize
from nextscale.pipelines.pack.spec import PackComponent, count_text_ids
from nextscale.pipelines.pack.write_packs import PackTable
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.index import Listings, list_sources
from nextscale.pipelines.tokenize.phases import token_phases
from nextscale.pipelines.train.train import train_config, train_packs

logger = logging.getLogger(__name__)

Step = Literal["curate", "tokenize", "pack", "train"]
STEPS: tuple[Step, ...] = get_args(Step)
PIPELINES = {"image": "images", "text": "texts", "video": "clips", "web": "web", "pair": "pairs"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    from nextscale.pipelines.arguments import add_allow_empty, add_recipe, add_session

    add_recipe(parser)
    add_session(parser)
    parser.add_argument(
        "--yes",
        action="store_true",
        help="do not ask before the captions of a model are replaced because it has changed",
    )
    add_allow_empty(parser)


def run_command(args: argparse.Namespace) -> int:
    last: Step = "train" if args.command == "run" else args.command
    strict = args.command != "run"
    recipe = run(args.recipe, args.overrides, args.ray, args.num_cpus, last, strict, args.yes)
    return print_losses(recipe, args.allow_empty)


def print_losses(recipe: Recipe, allow_empty: bool) -> int:
    """Print why most samples were lost, if they were. Returns the exit status of the command."""
    # `status` imports this module, but does not need the reports.
    from nextscale.pipelines.reports.losses import NOTHING_KEPT, count_kept, loss_lines

    for line in loss_lines(recipe):
        logger.warning(line)
    return 0 if allow_empty or count_kept(recipe) else NOTHING_KEPT


def run(
    name: str,
    overrides: Sequence[str] = (),
    address: str | None = None,
    num_cpus: int | None = None,
    last: Step = "train",
    strict: bool = True,
    yes: bool = False,
) -> Recipe:
    """Update all tables of a recipe up to the step ``last``. Raises ConfigError before any work.

    With ``strict``, the recipe must have a section for every step. For ``yes``, see
    `paid_answers.confirm_replacement`.
    """
    from nextscale.infra.cluster import session  # imports Ray

    recipe = load_recipe(name, overrides)
    for section in STEPS[1 : STEPS.index(last) + 1] if strict else ():
        if getattr(recipe, section) is None:
            raise ConfigError(f"recipe {name} does not have a `{section}` section: add it")
    listings = check(recipe)
    train_config(recipe)
    confirm_replacement(recipe, yes)
    tables = []

    def update(storage: Storage, table: Table) -> TableRecord:
        tables.append(table.table)
        return materialize(storage, table)

    account = Account(name, recipe.dataset, recipe.prices)
    earlier = load_record(recipe.storage, f"documents/{recipe.dataset}")
    joined = session(address, num_cpus, recipe.secrets, recipe.modules, recipe.cluster.wait_s)
    with charge_to(account), joined:
        require_pools(recipe, listings, curate_only=last == "curate")
        documents = curate(recipe, update, listings)
        if last != "curate" and documents != earlier:
            # Files may have changed while they were read, and packs are never corrected.
            current = list_sources(recipe.sources)
            documents = documents if current == listings else curate(recipe, update, current)
        if documents.num_failed == documents.num_rows:  # `print_losses` explains why
            last = "curate"
        packs = None
        if last != "curate" and recipe.tokenize is not None:
            tokens = [update(recipe.storage, phase) for phase in token_phases(recipe, documents)]
            if last != "tokenize" and recipe.pack is not None:
                packs = update(recipe.storage, pack_table(recipe, *tokens))
    remove_unused_tables(recipe)
    catalog.write_catalog(recipe.storage)  # first, because it names the files that are in use
    for table in tables:  # other recipes may keep their versions longer
        remove_unused(recipe.storage, table, recipe.keep_versions_days, time.time())
    if last == "train" and packs is not None and recipe.train is not None:
        train_packs(recipe, packs)
    return recipe


def pipeline_of(recipe: Recipe) -> ModuleType:
    """Return the module that curates the recipe's kind of media."""
    return importlib.import_module(f"nextscale.pipelines.curate.{PIPELINES[recipe.media]}")


def check(recipe: Recipe) -> Listings:
    """Check everything that can be known before work starts, and list the sources.

    Raises ConfigError.
    """
    listings: Listings = pipeline_of(recipe).check(recipe)
    return listings


def curate(recipe: Recipe, run: Run = materialize, listings: Listings | None = None) -> TableRecord:
    """Update all tables up to the documents, and return the record of the documents."""
    documents: TableRecord = pipeline_of(recipe).curate(recipe, run, listings)
    return documents


def require_pools(recipe: Recipe, listings: Listings, curate_only: bool = False) -> None:
    """Wait until a worker of each pool fits into the session, and vLLM if it is needed.

    Raises ConfigError if the nodes do not join in time.
    """
    from nextscale.infra.cluster import wait_for_workers  # imports Ray

    for place, pool in recipe.pools(curate_only).items():
        wait_for_workers(f"{place}.pool", pool.workers, pool.num_cpus, pool.num_gpus)
    if recipe.media == "image":
        pipeline_of(recipe).require_vllm_engines(recipe, listings)


def pack_table(recipe: Recipe, tokens: TableRecord, *noise_variants: TableRecord) -> PackTable:
    """Return the packs of a dataset, balanced for the recipe's cost model."""
    pack = recipe.pack
    assert pack is not None
    num_codes, text_size = tokens.metadata["num_codes"], tokens.metadata["text_vocab_size"]
    shape = None
    if pack.cost_model == TRAINED:
        settings = train_config(recipe)
        assert settings is not None  # the recipe was checked
        if settings.restrict_text_vocabulary:
            text_size = count_text_ids(recipe.storage, tokens)
        shape = settings.model.shape(Vocabulary(num_codes, text_size))
    coefficients = cost_coefficients(pack.cost_model, num_codes, pack.checkpointing, shape)
    tables = ["decisions", *(["caption_decisions"] if recipe.caption_rules else [])]
    records = (load_record(recipe.storage, f"{table}/{recipe.dataset}") for table in tables)
    decisions = tuple(record for record in records if record is not None)
    name = recipe.tokens_name
    component = PackComponent(name, tokens, noise_variants, decisions, pack.copies)
    tokenizer = recipe.tokenize.operator.checkpoint if recipe.tokenize else ""
    return PackTable(
        name,
        (component,),
        pack.packing,
        coefficients,
        pack.slicing,
        tokenizer=tokenizer,
        append=pack.mode == "append",
    )


def remove_unused_tables(recipe: Recipe) -> None:
    """Remove tables that an earlier version of the recipe needed and this one does not update."""
    storage = recipe.storage
    storage.remove(f"{SPENT}/{recipe.dataset}")  # the next run has the full budget
    unused = [] if recipe.caption_rules else [f"caption_decisions/{recipe.dataset}"]
    if recipe.tokenize is not None:
        for name in storage.names("tokens"):
            base, noise_variant = catalog.tokens_name(name)
            if base == recipe.tokens_name and noise_variant >= recipe.tokenize.noise_variants:
                unused.append(f"tokens/{name}")
    for table in unused:
        storage.remove(f"{table}/_table.json")  # first, so that the table never looks complete
        storage.remove(table)
