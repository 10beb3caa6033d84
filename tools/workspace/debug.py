"""``nextscale workspace debug RECIPE TABLE PART:START``: run one unit of a phase in this process.

The message of a failed unit contains the command that reproduces it. Breakpoints work, and --pdb
starts the debugger where an exception is raised.
"""

import pdb

from nextscale.infra.errors import ConfigError, PluginError
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine.job import make_job
from nextscale.pipelines.engine.one_pass import choose_followers
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.reuse import split_part
from nextscale.pipelines.engine.unit_types import new_unit
from nextscale.pipelines.engine.workers import UnitWorker
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import compare_recipe


def debug_unit(recipe: Recipe, table: str, unit: str, use_pdb: bool = False) -> int:
    """Compute one unit of work in this process, and return how many of its rows failed.

    Exceptions of the operators are passed on.

    Args:
        recipe: The recipe whose run has failed.
        table: The name of the table to which the unit belongs.
        unit: The part number and the first row, such as ``0:256``.
        use_pdb: Whether to start the debugger where an exception is raised.

    Raises:
        ConfigError: The table has no such unit to compute.
    """
    part, _, start = unit.partition(":")
    if not (part.isdigit() and start.isdigit()):
        raise ConfigError(f"unit is {unit}: use PART:START, such as 0:256")
    phase = find_phase(recipe, table)

    try:
        return run_unit(recipe.storage, phase, int(part), int(start))
    except Exception as error:
        # A PluginError only wraps the exception of custom code, whose traceback is the useful one.
        original = error.__cause__ if isinstance(error, PluginError) else None
        if use_pdb:
            pdb.post_mortem((original or error).__traceback__)
        if original is not None:
            raise original from original.__cause__
        raise


def run_unit(storage: Storage, phase: PhaseSpec, part: int, start: int) -> int:
    """Compute one unit of work in this process, discard its results, and count its failed rows.

    A unit is a range of rows that one worker processes. This one begins at row ``start`` of the
    table's file number ``part``. Raises ConfigError if the phase has no such unit to compute.
    """
    phase = choose_followers(storage, phase)
    job = make_job(storage, phase)
    if part >= phase.num_parts or start >= len(split_part(job, part).rows):
        raise ConfigError(
            f"{phase.table} does not have to compute a unit {part}:{start}: copy the unit from the "
            "error message, and use the same recipe"
        )

    pool = phase.pool
    work = UnitWorker(job).compute(new_unit(part, start, pool.max_unit_rows, pool.batch_rows))
    tables = [rows for rows in (*work.reused, *work.computed) if "error" in rows.column_names]
    return sum(len(rows) - rows["error"].null_count for rows in tables)


def find_phase(recipe: Recipe, table: str) -> PhaseSpec:
    """Return the phase that computes a table. Raises ConfigError if earlier tables are missing."""
    # Each comparison has a planned `table`, its stored `record`, and its outdated inputs
    # (`waits_for`). Inputs come before the tables that read them.
    for comparison in compare_recipe(recipe):
        if comparison.table.table == table and isinstance(comparison.table, PhaseSpec):
            if comparison.waits_for:
                raise ConfigError(
                    f"{comparison.waits_for[0]} is not up to date: run `nextscale run` first"
                )
            return comparison.table
        if comparison.record is None:
            raise ConfigError(f"{comparison.table.table} does not exist: run `nextscale run` first")
    raise ConfigError(
        f"`{table}` is not a table that workers of this recipe compute: see `nextscale status`"
    )
