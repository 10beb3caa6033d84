"""What each stage of the paper's pipeline did in the demo, and the page that shows it."""

import logging
import os
from collections.abc import Iterator
from typing import Any, NamedTuple

from nextscale.infra.sql import catalog
from nextscale.infra.tables.names import Tables
from nextscale.infra.training.log import LOG, read_log
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.mixtures.recipe import Mixture
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.tools.pages.html import report_path
from nextscale.tools.reports.inspect.pack import write_mixture_report
from nextscale.tools.reports.report import write_report

logger = logging.getLogger(__name__)


class Stage(NamedTuple):
    """A line of the demo's summary."""

    name: str
    result: str
    page: str = ""  # The path of a page, possibly with the anchor of a section.


def write_reports(images: Recipe, clips: Recipe, mixture: Mixture, *, has_changed: bool) -> None:
    """Write the demo's pages. They decode codes, so they stay unless a table ``has_changed``."""
    if os.path.exists(report_path(mixture.storage, mixture.name)) and not has_changed:
        return
    logger.info("writing the reports")
    write_report(images, decodes=True)
    write_report(clips)
    write_mixture_report(mixture)


def describe_stages(
    images: Recipe, clips: Recipe, mixture: Mixture, training: str
) -> Iterator[Stage]:
    """Yield the stages in the paper's order. ``training`` is the folder of the trainer's run."""
    yield describe_filtering(images)
    yield describe_resampling(images)
    yield describe_frames(clips)
    yield describe_captions(images)
    yield describe_codes(images)
    yield describe_packs(mixture)
    yield describe_training(training)


def describe_filtering(recipe: Recipe) -> Stage:
    seen, passed, failed = _query(
        recipe,
        "SELECT count(*), count(*) FILTER (status = 'kept' OR reason LIKE 'balance:%'), "
        "count(*) FILTER (status = 'failed') FROM results WHERE dataset = $dataset",
    )
    result = f"{passed} of {seen} images pass the rules, and {failed} files are damaged"
    return Stage("filtering", result, _link(recipe, "funnel"))


def describe_resampling(recipe: Recipe) -> Stage:
    topic, before, after, total = _query(
        recipe,
        "SELECT topic, count(*) AS before, count(*) FILTER (status = 'kept') AS after, "
        "sum(after) OVER () FROM results "
        "WHERE dataset = $dataset AND (status = 'kept' OR reason LIKE 'balance:%') "
        "GROUP BY topic ORDER BY before DESC, topic LIMIT 1",
    )
    result = f"{total} images remain: the largest topic, {topic}, goes from {before} to {after}"
    return Stage("topic resampling", result, _link(recipe, "topics"))


def describe_frames(recipe: Recipe) -> Stage:
    clips, candidates, kept, only_camera = _query(
        recipe,
        "SELECT count(*), sum(candidates), sum(kept), count(*) FILTER (is_camera) FROM ("
        "SELECT count(*) AS candidates, count(*) FILTER (kept) AS kept, "
        "bool_and(class = 'camera') AS is_camera "
        "FROM candidates WHERE dataset = $dataset GROUP BY sample_id)",
    )
    result = (
        f"RAFT keeps {kept} of {candidates} frames of {clips} clips, and only the camera moves in "
        f"{only_camera} of them"
    )
    return Stage("frame selection", result, _link(recipe, "documents"))


def describe_captions(recipe: Recipe) -> Stage:
    count, model = _query(
        recipe,
        "SELECT count(caption_model), max(caption_model) FROM captions "
        "WHERE dataset = $dataset AND error IS NULL",
    )
    if not count:
        return Stage("recaptioning", "all images keep their captions")
    result = f"{model} rewrites the captions that do not describe their image: {count}"
    return Stage("recaptioning", result, _link(recipe, "recaptioning"))


def describe_codes(recipe: Recipe) -> Stage:
    documents, tokens = _query(
        recipe,
        "SELECT count(*), sum(num_tokens) FROM tokens WHERE dataset = $dataset AND error IS NULL",
    )
    result = f"{tokens:,} tokens of {documents} images, with self-correction targets"
    return Stage("multi-scale codes", result, _link(recipe, "reconstructions"))


def describe_packs(mixture: Mixture) -> Stage:
    packs = load_existing(mixture.storage, Tables.PACKS.of(mixture.name))
    shares = ", ".join(
        f"{component['share']:.0%} {component['name']}"
        for component in packs.metadata["components"]
    )
    imbalance = packs.metadata["imbalance"]
    result = f"{packs.num_rows} packs of {shares}, at most {imbalance:.2f} times the mean cost"
    return Stage("balanced packing", result, report_path(mixture.storage, mixture.name))


def describe_training(folder: str) -> Stage:
    steps = read_log(f"{folder}/{LOG}")
    first = steps[0]
    last = steps[-1]
    progress = f"{last['step']} steps, {last['tokens_per_s']:,.0f} tokens/s"
    # The total loss would mostly show how much text a step has.
    losses = (
        f"{kind} loss {first[f'{kind}_loss']:.2f} -> {last[f'{kind}_loss']:.2f}"
        for kind in ("vision", "text")
    )
    return Stage("training", ", ".join([progress, *losses]))


def _link(recipe: Recipe, section: str) -> str:
    """Return the path of a dataset's report, with the anchor of a section."""
    return f"{report_path(recipe.storage, recipe.dataset)}#{section}"


def _query(recipe: Recipe, query: str) -> tuple[Any, ...]:
    """Return the only row of a query over a recipe's workspace, which may use ``$dataset``."""
    with catalog.connect(recipe.storage, query=query) as connection:
        [row] = connection.execute(query, {"dataset": recipe.dataset}).fetchall()
    return row
