"""What each stage of the paper's pipeline did in the demo, and the page that shows it."""

from collections.abc import Iterator
from typing import Any, NamedTuple

from nextscale.infra.sql import catalog
from nextscale.infra.tables.names import Tables
from nextscale.infra.training.log import LOG, read_log
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.stages.train.train import train_config
from nextscale.pipelines.tools.reports.simulate.scenario import Scenario
from nextscale.pipelines.tools.reports.simulate.simulate import simulate_packing

RANKS = 4


class Stage(NamedTuple):
    """A line of the demo's summary."""

    name: str
    result: str
    page: str = ""  # The path of a page, possibly with the anchor of a section.


def describe_stages(images: Recipe, clips: Recipe) -> Iterator[Stage]:
    """Yield the stages in the paper's order."""
    yield describe_filtering(images)
    yield describe_resampling(images)
    yield describe_frames(clips)
    yield describe_captions(images)
    yield describe_codes(images)
    yield describe_packs(images)
    yield describe_training(images)


def describe_filtering(recipe: Recipe) -> Stage:
    seen, passed, failed = _query(
        recipe,
        "SELECT count(*), count(*) FILTER (status = 'kept' OR reason LIKE 'balance:%'), "
        "count(*) FILTER (status = 'failed') FROM results",
    )
    result = f"{passed} of {seen} images pass the rules, and {failed} files are damaged"
    return Stage("filtering", result, recipe.storage.path("report.html#funnel"))


def describe_resampling(recipe: Recipe) -> Stage:
    topic, before, after, total = _query(
        recipe,
        "SELECT topic, count(*) AS before, count(*) FILTER (status = 'kept') AS after, "
        "sum(after) OVER () FROM results WHERE status = 'kept' OR reason LIKE 'balance:%' "
        "GROUP BY topic ORDER BY before DESC, topic LIMIT 1",
    )
    result = f"{total} images remain: the largest topic, {topic}, goes from {before} to {after}"
    return Stage("topic resampling", result, recipe.storage.path("report.html#topics"))


def describe_frames(recipe: Recipe) -> Stage:
    clips, candidates, kept = _query(
        recipe, "SELECT count(DISTINCT sample_id), count(*), count(*) FILTER (kept) FROM candidates"
    )
    result = f"{kept} of {candidates} frames of {clips} clips are kept for their motion"
    return Stage("frame selection", result, recipe.storage.path("report-filmstrip.html"))


def describe_captions(recipe: Recipe) -> Stage:
    count, model = _query(
        recipe, "SELECT count(caption_model), max(caption_model) FROM captions WHERE error IS NULL"
    )
    if not count:
        return Stage("recaptioning", "all images keep their captions")
    result = f"{model} rewrites {count} captions that do not describe their image"
    return Stage("recaptioning", result, recipe.storage.path("report.html#recaptioning"))


def describe_codes(recipe: Recipe) -> Stage:
    documents, tokens = _query(
        recipe, "SELECT count(*), sum(num_tokens) FROM tokens WHERE error IS NULL"
    )
    result = f"{tokens:,} tokens in {documents} documents, with self-correction targets"
    return Stage("multi-scale codes", result, recipe.storage.path("report.html#reconstructions"))


def describe_packs(recipe: Recipe) -> Stage:
    """Also write the page that draws the load of ranks with and without balancing."""
    scenario = Scenario(ranks=(RANKS,), token_cap_ratios=())
    _, page = simulate_packing(recipe.tokens_name, recipe.storage.root, scenario)
    packs = load_existing(recipe.storage, Tables.PACKS.of(recipe.tokens_name))
    imbalance = packs.metadata["imbalance"]
    result = f"{packs.num_rows} packs, whose highest cost is {imbalance:.2f} times the mean"
    return Stage("balanced packing", result, page)


def describe_training(recipe: Recipe) -> Stage:
    packs = load_existing(recipe.storage, Tables.PACKS.of(recipe.tokens_name))
    config = train_config(recipe, packs)
    assert config is not None
    steps = read_log(f"{config.output}/{LOG}")
    first = steps[0]
    last = steps[-1]
    progress = f"{last['step']} steps, {last['tokens_per_s']:,.0f} tokens/s"
    return Stage("training", f"{progress}, loss {first['loss']:.3f} -> {last['loss']:.3f}")


def _query(recipe: Recipe, query: str) -> tuple[Any, ...]:
    """Return the only row of a query over a recipe's workspace."""
    with catalog.connect(recipe.storage, query=query) as connection:
        [row] = connection.sql(query).fetchall()
    return row
