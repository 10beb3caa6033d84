"""``nextscale workspace …`` and ``nextscale forget``."""

import shlex
import time
from typing import Annotated

from nextscale.pipelines.commands.options import (
    AllowEmpty,
    DryRun,
    NumCpus,
    Overrides,
    Ray,
    RecipeFile,
    Workspace,
    argument,
    exit_status,
    load,
    option,
    print_lines,
    print_next,
    run_confirmed,
)
from nextscale.pipelines.commands.recipe_argument import find_packs

HELP = "Maintain tables: retry, debug, compact, gc, diff, audit, verify."


def forget(
    recipe: RecipeFile,
    overrides: Overrides = None,
    where: Annotated[
        str | None, option("a condition over the columns of `samples` and `scores`", metavar="SQL")
    ] = None,
    ids: Annotated[
        str | None, option("a text file with a sample_id or key per line", metavar="FILE")
    ] = None,
    with_copies: Annotated[
        bool, option("also remove identical copies and near-duplicates", "--with-copies")
    ] = False,
    keep_copies: Annotated[bool, option("keep the near-duplicates", "--keep-copies")] = False,
    yes: Annotated[bool, option("do not ask before identical copies are removed", "--yes")] = False,
    dry_run: DryRun = False,
    verify: Annotated[
        bool, option("then search all bytes of the workspace for the samples", "--verify")
    ] = False,
    ray: Ray = None,
    num_cpus: NumCpus = None,
) -> int:
    """Remove samples on request from all tables and packs.

    With --verify, the exit status is 1 if a file still contains one of them.
    """
    from nextscale.pipelines.workspace.forget.forget import Request, forget_samples

    request = Request(where, ids, with_copies, dry_run, verify, keep_copies)
    loaded = load(recipe, overrides)
    is_gone = run_confirmed(
        lambda yes: forget_samples(loaded, request._replace(yes=yes), ray, num_cpus), yes
    )
    if is_gone and not dry_run:
        print_next("status", recipe, overrides=overrides)
    return 0 if is_gone else 1


def retry(
    recipe: RecipeFile,
    overrides: Overrides = None,
    stage: Annotated[str | None, option("only rows that failed at this stage: caption")] = None,
    type: Annotated[str | None, option("only rows with this type of error: missing")] = None,
    ray: Ray = None,
    num_cpus: NumCpus = None,
    allow_empty: AllowEmpty = False,
) -> int:
    """Compute failed rows again, and the tables after them."""
    from nextscale.pipelines.engine.pool import Retry
    from nextscale.pipelines.workspace.retry import retry_failed

    dataset = load(recipe, overrides)
    outcomes = retry_failed(dataset, Retry(stage, type), ray, num_cpus, recipe)
    print_lines(outcomes or ["no failed rows found"])
    print_next("stats", recipe, overrides=overrides)
    return exit_status(dataset, allow_empty)


def debug(
    recipe: RecipeFile,
    table: Annotated[str, argument("for example: scores/photos/models")],
    unit: Annotated[str, argument("part and first row, for example: 0:256")],
    overrides: Overrides = None,
    pdb: Annotated[bool, option("start the debugger at an exception", "--pdb")] = False,
) -> None:
    """Run one unit of a phase in this process, under a debugger."""
    from nextscale.pipelines.workspace.debug import debug_unit

    num_failed = debug_unit(load(recipe, overrides), table, unit, pdb)
    print(f"unit {unit} of {table}: {num_failed} rows failed, no exception")
    print_next("run", recipe, overrides=overrides)


def compact(
    recipe: RecipeFile, overrides: Overrides = None, ray: Ray = None, num_cpus: NumCpus = None
) -> None:
    """Merge the small parts of a dataset that has grown."""
    from nextscale.pipelines.workspace.compact import compact_dataset

    result = compact_dataset(load(recipe, overrides), ray, num_cpus, recipe)
    print(f"The tables are in {result.workspace}")
    print_next("workspace gc", "-w", result.workspace, "--dry-run")


def gc(
    recipe: RecipeFile,
    workspace: Workspace = None,
    days: Annotated[
        float | None,
        option(
            "keep versions that were replaced in these last days (default: the longest "
            "`keep_versions_days` of the datasets in the workspace)"
        ),
    ] = None,
    release: Annotated[
        list[str] | None,
        option(
            "stop keeping the packs of the training run with this output folder; may be repeated",
            metavar="RUN",
        ),
    ] = None,
    dry_run: DryRun = False,
) -> None:
    """Remove earlier versions of tables, and report their sizes."""
    from nextscale.pipelines.workspace.gc import collect_garbage

    print_lines(collect_garbage(workspace or recipe, days, dry_run, release or ()))
    if dry_run:
        options = [] if days is None else ["--days", str(days)]
        for run in release or ():
            options += ["--release", run]
        print_next("workspace gc", workspace or recipe, *options)


def diff(
    recipe: RecipeFile,
    workspace: Workspace = None,
    since: Annotated[
        str,
        option(
            "a time such as 2026-12-01T08:00, or a number of days or hours such as 7d or 12h; "
            "limited by `keep_versions_days`",
            metavar="TIME",
        ),
    ] = "1d",
) -> None:
    """Show which decisions and captions have changed since a time."""
    from nextscale.pipelines.recipes.locate import open_workspace
    from nextscale.pipelines.reports.diff import diff, parse_time

    print_lines(list(diff(open_workspace(workspace or recipe), parse_time(since, time.time()))))


def audit(
    recipe: RecipeFile,
    overrides: Overrides = None,
    by: Annotated[str, option("what names the subset", metavar="SQL")] = "source",
    bad: Annotated[
        str | None, option("a condition for bad samples: edit_followed < 3", metavar="SQL")
    ] = None,
    kept: Annotated[bool, option("only samples that the dataset keeps", "--kept")] = False,
    samples: Annotated[int, option("per subset")] = 100,
) -> None:
    """Find subsets with too many bad samples."""
    from nextscale.pipelines.reports.audit import audit_dataset

    explore = shlex.join(["nextscale", "explore", recipe, *(overrides or ())])
    print_lines(audit_dataset(load(recipe, overrides), by, bad, kept, samples, explore))


def verify(
    first: Annotated[str, argument("a table of the workspace, or the path of a table")],
    second: Annotated[str, argument("the table to compare it with")],
    workspace: Workspace = None,
) -> int:
    """Check that two tables have equal rows.

    The exit status is 1 if they differ.
    """
    from nextscale.pipelines.workspace.verify.compare_tables import verify_equal

    name, place = find_packs(first, workspace)
    return verify_equal(name, second, place)


COMMANDS = (retry, debug, compact, gc, diff, audit, verify)
