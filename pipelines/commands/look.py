"""The commands that show a dataset, and do not change its tables."""

import sys
from pathlib import Path
from typing import Annotated, Literal

from nextscale.infra.errors import ConfigError
from nextscale.pipelines.commands.options import (
    TOKENIZER_HELP,
    Overrides,
    RecipeFile,
    Workspace,
    argument,
    load,
    option,
    output,
    print_lines,
    print_next,
)

RowFormat = Literal["table", "csv", "json", "markdown", "parquet"]
Exact = Annotated[bool, option("read all rows of a large dataset, not a subset", "--exact")]


def stats(
    recipe: RecipeFile,
    overrides: Overrides = None,
    what_if: Annotated[
        list[str] | None,
        option(
            "show the funnel with another rule: 'NAME: condition' replaces the rule NAME, 'NAME:' "
            "removes it, 'clarity > 0.5' or 'top 0.3 by clarity' adds a rule; may be repeated",
            metavar="RULE",
        ),
    ] = None,
    exact: Exact = False,
) -> None:
    """Show the funnel and the distributions of a dataset."""
    from nextscale.pipelines.reports.stats import dataset_stats

    print(dataset_stats(load(recipe, overrides), what_if or (), exact))
    print_next("report", recipe, overrides=overrides)


def report(
    recipe: RecipeFile,
    overrides: Overrides = None,
    output: Annotated[str | None, output("the page (default: in the workspace)")] = None,
    exact: Exact = False,
    codes: Annotated[
        bool, option("write only reconstructions, with each scale and statistics", "--codes")
    ] = False,
    id: Annotated[
        list[str] | None,
        option("start of the id of a document or sample to reconstruct; may be repeated"),
    ] = None,
    images: Annotated[int | None, option("to reconstruct, 1 to 200 (default: 12)")] = None,
    seed: Annotated[int, option("of the choice of these images")] = 0,
    noise_variant: Annotated[int, option("the table of tokens to reconstruct from")] = 0,
    decoder: Annotated[
        str | None, option("add the images of this diffusion decoder", metavar="FOLDER")
    ] = None,
    compare: Annotated[
        list[str] | None,
        option(
            f"show the recipe's tokenizer next to this one: {TOKENIZER_HELP}; may be repeated",
            metavar="TOKENIZER",
        ),
    ] = None,
) -> None:
    """Write an HTML page with funnel, thresholds and reconstructions.

    All options after --codes imply it.
    """
    dataset, num_images = load(recipe, overrides), 12 if images is None else images
    if compare:
        from nextscale.pipelines.experiments.compare_tokenizers import compare_tokenizers
        from nextscale.pipelines.reports.inspect.codes import check_options
        from nextscale.tokenize_offline.protocol import parse_tokenizer

        others = [parse_tokenizer(value, "--compare") for value in compare]
        if decoder:
            raise ConfigError("--decoder and --compare are both set: remove one")
        page = check_options(dataset, num_images, output)
        print_lines(compare_tokenizers(dataset, others, id or (), num_images, seed, page))
    elif codes or id or images is not None or seed or noise_variant or decoder:
        from nextscale.pipelines.reports.inspect.codes import inspect_codes

        choice = id or (), num_images, seed, noise_variant
        print_lines(inspect_codes(dataset, *choice, output, decoder or ""))
    else:
        from nextscale.pipelines.reports.report import write_report

        print(write_report(dataset, output, exact))
        print_next("explore", recipe, overrides=overrides)


def explore(
    recipe: RecipeFile,
    overrides: Overrides = None,
    where: Annotated[str | None, option("the first condition", metavar="SQL")] = None,
    order: Annotated[str | None, option("ascending (default: random)", metavar="SQL")] = None,
    mark: Annotated[str, option("name of the marks")] = "bad",
    unmarked: Annotated[bool, option("hide samples with such a mark", "--unmarked")] = False,
    port: Annotated[int, option("0: any that is free")] = 0,
    exact: Exact = False,
) -> None:
    """Filter, search and mark samples on a local page."""
    from nextscale.pipelines.reports.explore.server import serve_dataset

    serve_dataset(load(recipe, overrides), where or "", order or "", mark, unmarked, port, exact)


def search(
    recipe: RecipeFile,
    query: Annotated[str, argument("what the images show")],
    overrides: Overrides = None,
    image: Annotated[bool, option("the query is the file of an image", "--image")] = False,
    where: Annotated[str | None, option("such as \"status = 'kept'\"", metavar="SQL")] = None,
    limit: Annotated[int, option("results")] = 20,
    exact: Annotated[bool, option("scan all embeddings, without an index", "--exact")] = False,
) -> None:
    """Find samples by a text or an image."""
    from nextscale.pipelines.reports.search.search import match_lines, search

    if not query:
        raise ConfigError('search for either a text or an image: "a red bus", or --image FILE')
    dataset = load(recipe, overrides)
    matches = search(dataset, Path(query) if image else query, where or "", limit, exact)
    print_lines(match_lines(matches))
    if len(matches):
        print_next("explain", recipe, matches["sample_id"][0].as_py()[:8])


def sql(
    recipe: RecipeFile,
    query: Annotated[str, argument("such as: SELECT status, count(*) FROM results GROUP BY 1")],
    workspace: Workspace = None,
    as_of: Annotated[
        str | None,
        option(
            "read all tables as they were at a time such as 2026-12-20T08:00 (local time; a date "
            "is its start), or 1d or 12h ago; limited by `keep_versions_days`",
            metavar="TIME",
        ),
    ] = None,
    table: Annotated[
        list[str] | None,
        option(
            "add a CSV, JSON or Parquet file of yours as a table; may be repeated",
            metavar="[NAME=]FILE",
        ),
    ] = None,
    output: Annotated[str | None, output("write the rows to this file")] = None,
    format: Annotated[
        RowFormat | None,
        option("default: from the name of the file, or else a table; json is an object per line"),
    ] = None,
) -> None:
    """Run a DuckDB query over all tables of a workspace."""
    from nextscale.pipelines.recipes.locate import open_workspace
    from nextscale.pipelines.reports.sql import run_query

    run_query(open_workspace(workspace or recipe), query, output, format, as_of, table or ())
    if output:
        print(f"The rows are in {output}", file=sys.stderr)


def explain(
    recipe: RecipeFile,
    sample: Annotated[str, argument("a sample_id or its beginning, or its file")],
    workspace: Workspace = None,
) -> None:
    """Show one sample in all tables that it passes through."""
    from nextscale.pipelines.recipes.locate import open_workspace
    from nextscale.pipelines.reports.explain import explain

    print_lines(list(explain(open_workspace(workspace or recipe), sample)))


def status(
    recipe: RecipeFile,
    overrides: Overrides = None,
    watch: Annotated[
        bool, option("show the progress of a run, from any machine", "--watch")
    ] = False,
    runs: Annotated[
        bool, option("list who computed the tables, and what they cost", "--runs")
    ] = False,
) -> None:
    """Show which tables are done, stale or missing, and why."""
    from nextscale.pipelines.workspace.status import activity_lines, run_lines, status

    dataset = load(recipe, overrides)
    if runs:
        print_lines(run_lines(dataset.storage, dataset.dataset))
        return
    print_lines(activity_lines(dataset.storage, watch))
    states = status(dataset)
    print_lines(f"{state.state:<8} {state.table:<28} {state.reason}" for state in states)
    first = next((state.table for state in states if state.state != "done"), "").partition("/")[0]
    later = {"": "report", "tokens": "pack" if dataset.pack else "run", "packs": "pack"}
    print_next((later | {"train": "train"}).get(first, "curate"), recipe, overrides=overrides)


COMMANDS = (stats, report, explore, search, sql, explain, status)
