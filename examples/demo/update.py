"""Run a recipe of the demo without repeating its training or its report."""

import logging

from nextscale.infra.sql import catalog
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import run
from nextscale.pipelines.stages.context import Step
from nextscale.pipelines.stages.train.train import train_packs, train_state
from nextscale.pipelines.tools.reports.report import write_report

logger = logging.getLogger(__name__)

REPORT = "report.html"


def run_and_report(recipe: Recipe, until: Step) -> str:
    """Update a recipe's tables, and return the path of its report.

    The report decodes codes with the tokenizer, so it is only rewritten if a table has changed.
    """
    storage = recipe.storage
    previous_tables = catalog.records(storage)
    run(recipe, until)
    if catalog.records(storage) == previous_tables and storage.exists(REPORT):
        return storage.path(REPORT)
    logger.info("writing the report")
    return write_report(recipe, storage.path(REPORT))


def finish_training(recipe: Recipe) -> None:
    """Train on a recipe's packs. If no step is left, the trainer is not even imported."""
    packs = load_record(recipe.storage, Tables.PACKS.of(recipe.tokens_name))
    if recipe.train is None or packs is None:
        return
    if train_state(recipe, packs).state != "done":
        train_packs(recipe, packs)
