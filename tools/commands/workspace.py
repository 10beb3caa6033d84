"""The ``nextscale workspace`` commands for maintenance, and ``nextscale forget`` for takedowns."""

import shlex
import sys
from typing import Annotated

from nextscale.infra.messages import echo
from nextscale.pipelines.recipes.kinds import check_kind
from nextscale.tools.commands.options import (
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
    load_mixture,
    option,
    print_lines,
    print_next,
    run_confirmed,
)

HELP = "Maintain tables: retry, debug, compact, gc, audit."


def forget(
    recipe: RecipeFile,
    overrides: Overrides = None,
    where: Annotated[
        str | None,
        option(
            "SQL condition that selects the samples to remove. It can use the columns of "
            "`samples` and `scores`, and also tests their earlier values.",
            metavar="SQL",
        ),
    ] = None,
    ids: Annotated[
        str | None,
        option(
            "A text file that lists the samples to remove, with one sample_id or key per line.",
            metavar="FILE",
        ),
    ] = None,
    with_copies: Annotated[
        bool,
        option(
            "Also remove all copies and near-duplicates, and the samples that share a file.",
            "--with-copies",
        ),
    ] = False,
    keep_copies: Annotated[
        bool,
        option(
            "Keep the near-duplicates and the samples that only share a file, now and later.",
            "--keep-copies",
        ),
    ] = False,
    yes: Annotated[
        bool,
        option(
            "Do not ask for confirmation before exact duplicates of the samples are removed too.",
            "--yes",
        ),
    ] = False,
    dry_run: DryRun = False,
    verify: Annotated[
        bool,
        option(
            "After the takedown, search every file in the workspace for traces of the samples.",
            "--verify",
        ),
    ] = False,
    ray: Ray = None,
    num_cpus: NumCpus = None,
) -> int:
    """Remove samples from all tables and packs, for a takedown request.

    The recipe may be a mixture. The samples also stay out of later runs, but the source files are
    not changed. Without --where and --ids, an interrupted takedown resumes. The exit status is 1 if
    --where cannot test some stored samples, or if --verify finds one of the samples in a file.
    """
    from nextscale.tools.forget.datasets import Datasets
    from nextscale.tools.forget.forget import Request, forget_samples

    request = Request(
        where, ids, with_copies=with_copies, dry_run=dry_run, verify=verify, keep_copies=keep_copies
    )
    if check_kind(recipe, "dataset", "mixture") == "mixture":
        from nextscale.pipelines.mixtures.recipe import load_all_datasets

        mixture, folder = load_mixture(recipe, overrides)
        datasets = Datasets(mixture.storage, tuple(load_all_datasets(mixture, folder)))
    else:
        dataset = load(recipe, overrides)
        datasets = Datasets(dataset.storage, (dataset,))
    is_gone = run_confirmed(
        lambda yes: forget_samples(datasets, request._replace(yes=yes), ray, num_cpus), yes
    )
    if dry_run:
        echo("nothing was removed, because of --dry-run", file=sys.stderr)
    elif is_gone:
        print_next("status", recipe, overrides=overrides)
    return 0 if is_gone else 1


def retry(
    recipe: RecipeFile,
    overrides: Overrides = None,
    stage: Annotated[
        str | None, option("Only retry rows that failed at this stage, such as `caption`.")
    ] = None,
    type: Annotated[
        str | None, option("Only retry rows with this type of error, such as `missing`.")
    ] = None,
    ray: Ray = None,
    num_cpus: NumCpus = None,
    allow_empty: AllowEmpty = False,
) -> int:
    """Recompute failed rows and answers that fail a check, and update the later tables."""
    from nextscale.pipelines.engine.pool import Retry
    from nextscale.tools.workspace.retry import retry_failed

    dataset = load(recipe, overrides)
    outcomes = retry_failed(dataset, Retry(stage, type), ray, num_cpus, recipe)
    print_lines(outcomes or ["no failed rows found"])
    print_next("stats", recipe, overrides=overrides)
    return exit_status(dataset, allow_empty)


def debug(
    recipe: RecipeFile,
    table: Annotated[
        str, argument("The table whose operators to run, such as scores/photos/models.")
    ],
    unit: Annotated[
        str,
        argument(
            "The unit of rows to run, as PART:FIRST_ROW from the error message, such as 0:256."
        ),
    ],
    overrides: Overrides = None,
    pdb: Annotated[
        bool, option("Start the Python debugger if an exception is raised.", "--pdb")
    ] = False,
) -> None:
    """Rerun one unit of rows in this process, to debug an operator."""
    from nextscale.tools.workspace.debug import debug_unit

    num_failed = debug_unit(load(recipe, overrides), table, unit, pdb)
    echo(f"unit {unit} of {table}: {num_failed} rows failed, no exception")
    print_next("run", recipe, overrides=overrides)


def compact(
    recipe: RecipeFile, overrides: Overrides = None, ray: Ray = None, num_cpus: NumCpus = None
) -> None:
    """Merge the small files of incremental updates, and drop JPEGs that the sources replace."""
    from nextscale.tools.workspace.compact import compact_dataset

    result = compact_dataset(load(recipe, overrides), ray, num_cpus, recipe)
    echo(f"The tables are in {result.workspace}")
    print_next("workspace gc", "-w", result.workspace, "--dry-run")


def gc(
    recipe: RecipeFile,
    workspace: Workspace = None,
    days: Annotated[
        float | None,
        option(
            "Keep the table versions that were replaced within this many days (default: the "
            "longest `keep_versions_days` among the workspace's datasets). Only this option also "
            "removes the unfinished work of runs that have stopped before that time."
        ),
    ] = None,
    release: Annotated[
        list[str] | None,
        option(
            "Delete a tag, or allow deleting the old packs that are kept for a training run, given "
            "its output folder. Can be repeated.",
            metavar="TAG_OR_RUN",
        ),
    ] = None,
    dry_run: DryRun = False,
) -> None:
    """Remove earlier versions of tables, and report their sizes."""
    from nextscale.tools.workspace.gc import collect_garbage

    print_lines(collect_garbage(workspace or recipe, days, dry_run, release or ()))
    if dry_run:
        options = [] if days is None else ["--days", str(days)]
        for run in release or ():
            options += ["--release", run]
        print_next("workspace gc", workspace or recipe, *options)


def audit(
    recipe: RecipeFile,
    overrides: Overrides = None,
    by: Annotated[
        str,
        option("SQL expression that divides the samples into the subsets to audit.", metavar="SQL"),
    ] = "source",
    bad: Annotated[
        str | None,
        option(
            "SQL condition that identifies bad samples, such as `edit_followed < 3` (default: the "
            "labels `bad` from `nextscale explore`).",
            metavar="SQL",
        ),
    ] = None,
    kept: Annotated[
        bool, option("Only audit the samples that the dataset keeps.", "--kept")
    ] = False,
    samples: Annotated[int, option("Number of random samples to check in each subset.")] = 100,
) -> None:
    """Find subsets with too many bad samples."""
    from nextscale.tools.reports.audit import audit_dataset

    explore = shlex.join(["nextscale", "explore", recipe, *(overrides or ())])
    print_lines(audit_dataset(load(recipe, overrides), by, bad, kept, samples, explore))


COMMANDS = (retry, debug, compact, gc, audit)
