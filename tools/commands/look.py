"""The commands that show a dataset, and do not change its tables."""

import pkgutil
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Annotated, Literal

from nextscale.infra.errors import ConfigError
from nextscale.infra.global_settings import without_garbage_collection
from nextscale.infra.messages import echo
from nextscale.infra.standard_streams import has_lost_reader
from nextscale.pipelines.recipes.kinds import check_kind
from nextscale.tools.commands.options import (
    TOKENIZER_HELP,
    Overrides,
    RecipeFile,
    Workspace,
    argument,
    load,
    load_mixture,
    option,
    output,
    print_lines,
    print_next,
)

COMPARE_TOKENIZERS = "nextscale.lab.evaluate.compare_tokenizers:compare_tokenizers"
CLEAR_SCREEN = "\x1b[H\x1b[2J"  # These terminal controls are from ECMA-48.

RowFormat = Literal["table", "csv", "json", "markdown", "parquet"]
Exact = Annotated[
    bool,
    option(
        "Read all rows of a large dataset, instead of estimating from a random subset.", "--exact"
    ),
]
Full = Annotated[bool, option("Show everything, instead of what fits on a screen.", "--full")]


def stats(
    recipe: RecipeFile,
    overrides: Overrides = None,
    what_if: Annotated[
        list[str] | None,
        option(
            "Preview how a rule change would affect the kept samples. 'NAME: condition' replaces "
            "the rule NAME, and 'NAME:' removes it. 'clarity > 0.5' or 'top 0.3 by clarity' adds "
            "a rule. Can be repeated.",
            metavar="RULE",
        ),
    ] = None,
    exact: Exact = False,
    full: Full = False,
    since: Annotated[
        str | None,
        option("Show the samples, tokens and settings that differ from a tag.", metavar="TAG"),
    ] = None,
) -> None:
    """Show what each rule rejects, and the distributions of scores.

    For a mixture, show the tokens of each component in its packs, and what its datasets keep.
    """
    kind = check_kind(recipe, "dataset", "mixture")
    if since:
        from nextscale.tools.reports.changes import change_lines

        if what_if:
            raise ConfigError("--since and --what-if are both set: remove one")
        print_lines(change_lines(recipe, overrides or (), since))
    elif kind == "mixture":
        from nextscale.tools.reports.mixture import mixture_stats_lines

        if what_if:
            raise ConfigError(
                f"--what-if changes the rules of one dataset, but {recipe} is a mixture: name the "
                "recipe of one of its components"
            )
        print_lines(mixture_stats_lines(*load_mixture(recipe, overrides), exact, full=full))
    else:
        from nextscale.tools.reports.stats import dataset_stats

        echo(dataset_stats(load(recipe, overrides), what_if or (), exact, full=full))
    print_next("report", recipe, overrides=overrides)


def report(
    recipe: RecipeFile,
    overrides: Overrides = None,
    output: Annotated[
        str | None, output("The HTML file to write (default: in the workspace).")
    ] = None,
    exact: Exact = False,
    codes: Annotated[
        bool,
        option(
            "Only show how the tokenizer reconstructs images, scale by scale, with statistics of "
            "the codes.",
            "--codes",
        ),
    ] = False,
    id: Annotated[
        list[str] | None,
        option(
            "Reconstruct the document or sample whose id starts with this text. Can be repeated."
        ),
    ] = None,
    images: Annotated[
        int | None,
        option(
            "Number of images to reconstruct, from 1 to 200 (default: 2, or 12 with --compare)."
        ),
    ] = None,
    seed: Annotated[int, option("Seed for choosing the images to reconstruct.")] = 0,
    noise_variant: Annotated[
        int,
        option(
            "If the images were tokenized several times with different noise, the number of the "
            "variant to reconstruct."
        ),
    ] = 0,
    decoder: Annotated[
        str | None,
        option(
            "Also show the reconstructions by the trained diffusion decoder in this folder.",
            metavar="FOLDER",
        ),
    ] = None,
    compare: Annotated[
        list[str] | None,
        option(
            f"Compare the recipe's tokenizer with another one: {TOKENIZER_HELP}. Can be repeated.",
            metavar="TOKENIZER",
        ),
    ] = None,
) -> None:
    """Write an HTML page with funnel, thresholds and examples.

    The funnel shows how many samples each rule rejects. All options that are listed after --codes
    imply --codes. For a mixture, the page shows its shares, and one pack with its documents.
    """
    shows_codes = codes or id or images is not None or seed or noise_variant or decoder
    if not (shows_codes or compare) and check_kind(recipe, "dataset", "mixture") == "mixture":
        _print_page(_report_mixture(recipe, overrides or (), output))
        return

    dataset = load(recipe, overrides)
    # --codes decodes an image twice after each scale, which takes a minute on a CPU.
    default_images = 12 if compare else 2
    num_images = default_images if images is None else images
    if compare:
        from nextscale.tokenize_offline.protocol import parse_tokenizer
        from nextscale.tools.reports.inspect.codes import check_options

        others = [parse_tokenizer(value, "--compare") for value in compare]
        if decoder:
            raise ConfigError("--decoder and --compare are both set: remove one")
        page = check_options(dataset, num_images, output)
        compare_tokenizers = pkgutil.resolve_name(COMPARE_TOKENIZERS)
        print_lines(compare_tokenizers(dataset, others, id or (), num_images, seed, page))
    elif shows_codes:
        from nextscale.tools.reports.inspect.codes import inspect_codes

        print_lines(
            inspect_codes(dataset, id or (), num_images, seed, noise_variant, output, decoder or "")
        )
    else:
        from nextscale.tools.reports.report import write_report

        _print_page(write_report(dataset, output, exact))
        print_next("explore", recipe, overrides=overrides)


def _report_mixture(name: str, overrides: Sequence[str], output: str | None) -> str:
    """Write the report of a mixture, and return its path."""
    from nextscale.tools.reports.inspect.pack import write_mixture_report

    mixture, _ = load_mixture(name, overrides)
    return write_mixture_report(mixture, output)


def _print_page(path: str) -> None:
    echo(path)
    if "://" in path:
        echo("To open it, download it, or write a local file with -o", file=sys.stderr)


def explore(
    recipe: RecipeFile,
    overrides: Overrides = None,
    where: Annotated[
        str | None,
        option("SQL condition that filters the samples when the page opens.", metavar="SQL"),
    ] = None,
    order: Annotated[
        str | None,
        option(
            "SQL expression by which samples are sorted, which may end with DESC (default: random "
            "order).",
            metavar="SQL",
        ),
    ] = None,
    mark: Annotated[str, option("Name of the label that you give to samples on the page.")] = "bad",
    unmarked: Annotated[
        bool,
        option(
            "Hide the samples that have already been labelled under the name given by --mark.",
            "--unmarked",
        ),
    ] = False,
    port: Annotated[
        int, option("Port of the local web server. With 0, a free port is chosen.")
    ] = 0,
    exact: Exact = False,
) -> None:
    """Filter, search and label samples on a local web page."""
    from nextscale.tools.reports.explore.server import serve_dataset

    serve_dataset(
        lambda: load(recipe, overrides), where or "", order or "", mark, unmarked, port, exact
    )


def search(
    recipe: RecipeFile,
    query: Annotated[
        str, argument("A description of the images to find, or an image file with --image.")
    ],
    overrides: Overrides = None,
    image: Annotated[
        bool,
        option("Treat the query as the path of an image, and find similar samples.", "--image"),
    ] = False,
    where: Annotated[
        str | None,
        option("SQL condition that results must meet, such as `status = 'kept'`.", metavar="SQL"),
    ] = None,
    limit: Annotated[int, option("Maximum number of search results.")] = 20,
    exact: Annotated[
        bool,
        option(
            "Compare the query with all embeddings, instead of using an approximate index.",
            "--exact",
        ),
    ] = False,
) -> None:
    """Find samples by a text or an image."""
    from nextscale.tools.reports.search.search import match_lines, search

    if not query:
        raise ConfigError('search for either a text or an image: "a red bus", or --image FILE')
    dataset = load(recipe, overrides)
    matches = search(dataset, Path(query) if image else query, where or "", limit, exact)
    print_lines(match_lines(matches))
    if len(matches):
        print_next("explain", recipe, matches["sample_id"][0].as_py()[:8], overrides=overrides)


def sql(
    recipe: RecipeFile,
    query: Annotated[
        str, argument("The SQL query, such as `SELECT status, count(*) FROM results GROUP BY 1`.")
    ],
    workspace: Workspace = None,
    as_of: Annotated[
        str | None,
        option(
            "Query the tables as they were at a local time such as 2026-12-20T08:00, at the start "
            "of a date, or 1d or 12h ago. The recipe's `keep_versions_days` limits how far back "
            "this works.",
            metavar="TIME",
        ),
    ] = None,
    table: Annotated[
        list[str] | None,
        option(
            "Make your own CSV, JSON, Parquet or text file available to the query as a table. Can "
            "be repeated.",
            metavar="[NAME=]FILE",
        ),
    ] = None,
    output: Annotated[
        str | None, output("Write the query's result to this file instead of printing it.")
    ] = None,
    format: Annotated[
        RowFormat | None,
        option(
            "Format of the result, where json means one object per line (default: from the "
            "extension of --output, or else table). In csv, a text that starts like a formula gets "
            "an apostrophe."
        ),
    ] = None,
) -> None:
    """Run a DuckDB query over the tables of a recipe.

    With -w, it sees all recipes of a workspace.
    """
    from nextscale.pipelines.recipes.locate import open_workspace
    from nextscale.tools.recipe_tables import find_scope
    from nextscale.tools.reports.sql import run_query

    storage = open_workspace(recipe, workspace)
    scope = None if workspace else find_scope(recipe)
    run_query(storage, query, output, format, as_of, table or (), scope)
    if output:
        echo(f"The rows are in {output}", file=sys.stderr)


def explain(
    recipe: RecipeFile,
    sample: Annotated[
        str, argument("The sample to show: its sample_id, a prefix of the id, or its file name.")
    ],
    workspace: Workspace = None,
    full: Full = False,
) -> None:
    """Show one sample in all tables that it passes through."""
    from nextscale.pipelines.recipes.locate import open_workspace
    from nextscale.tools.reports.explain import explain

    print_lines(list(explain(open_workspace(recipe, workspace), sample, full=full)))


def status(
    recipe: RecipeFile,
    overrides: Overrides = None,
    watch: Annotated[
        bool,
        option(
            "Draw the job again every 10 seconds, with the rate, failures and remaining time of "
            "its running table. The run may be on another machine.",
            "--watch",
        ),
    ] = False,
) -> None:
    """Draw the job, and show what a run would redo and lose."""
    with without_garbage_collection():  # Imports take most of this command's time.
        from nextscale.tools.workspace import status as views

        dataset = None
        if check_kind(recipe, "dataset", "mixture") == "dataset":
            dataset = load(recipe, overrides)
            storage = dataset.storage
            survey = partial(views.survey_dataset, dataset)
        else:
            mixture, folder = load_mixture(recipe, overrides)
            storage = mixture.storage
            survey = partial(views.survey_mixture, mixture, folder)
    storage.require_current()
    for snapshot in views.snapshots(storage, survey, watch):
        if watch:
            sys.stdout.write(f"{CLEAR_SCREEN}\n" if sys.stdout.isatty() else "\n")
        print_lines(snapshot.lines)
        if watch and has_lost_reader(sys.stdout.buffer):
            return
    unfinished = [state.table for state in snapshot.states if state.state != "done"]
    if unfinished and snapshot.is_running:  # A run may also be between two tables.
        print_next("status", recipe, "--watch", overrides=overrides)
        return

    # Suggest the command that computes the first unfinished table.
    if unfinished and dataset is None:
        next_command = "train" if unfinished[0].startswith("train/") else "pack"
    elif unfinished and dataset is not None:
        kind = unfinished[0].partition("/")[0]
        command_by_kind = {
            "features": "pack" if dataset.pack else "run",
            "tokens": "pack" if dataset.pack else "run",
            "packs": "pack",
            "train": "train",
        }
        next_command = command_by_kind.get(kind, "curate")
    else:
        next_command = "report"
    print_next(next_command, recipe, overrides=overrides)


COMMANDS = (stats, report, explore, search, sql, explain, status)
