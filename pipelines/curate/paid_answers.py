"""Ask before a changed prompt or model replaces captions or generated images, which cost money."""

import sys

from nextscale.infra.errors import ConfigError
from nextscale.infra.tables.records import describe, load_record, run_of
from nextscale.pipelines.recipes.recipe import Recipe

MAX_ANSWERS = 100  # replaced without a question, because it costs little


def confirm_replacement(recipe: Recipe, yes: bool = False) -> None:
    """Ask the user whether to request captions or images again, if their parameters have changed.

    Without a terminal, raises ConfigError unless ``yes`` is set.
    """
    num_answers = count_replaced(recipe)
    if yes or num_answers <= MAX_ANSWERS:
        return
    problem = (
        f"the parameters of a model have changed: {num_answers:,} of its answers would be "
        "requested again"
    )
    if not sys.stdin.isatty():
        raise ConfigError(
            f"{problem}. Run `nextscale curate --yes` for it, or restore the parameters"
        )
    if input(f"{problem}. Continue? [y/N] ").strip().lower() not in ("y", "yes"):
        raise ConfigError("stopped: nothing was changed")


def count_replaced(recipe: Recipe) -> int:
    """Return the number of captions and images by a model whose parameters are not the recipe's."""
    generated = recipe.sources if recipe.generate else ()
    tables = [f"captions/{recipe.dataset}", *(f"samples/{source.name}" for source in generated)]
    return sum(_count_replaced(recipe, table) for table in tables)


def _count_replaced(recipe: Recipe, table: str) -> int:
    record = load_record(recipe.storage, table)
    run = None if record is None else run_of(recipe.storage, record)
    if record is None or run is None:
        return 0
    stored = {operator["class"]: operator for operator in run["config"]["operators"]}
    changed = [
        old
        for endpoint in recipe.endpoints
        if (old := stored.get(type(endpoint).__name__)) not in (None, describe(endpoint))
    ]
    is_paid = any(old.get("engine", "openai") in ("openai", "vllm") for old in changed)
    return record.num_rows if is_paid else 0
