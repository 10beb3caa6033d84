"""``nextscale report RECIPE``: an HTML page with the funnel, thresholds and images of a dataset.

It contains sections for all tables that exist. For videos, a page with filmstrips is written next
to it. For a large dataset, charts and examples come from its subset.
"""

import os
import re
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import takewhile
from typing import Any, NamedTuple
from urllib.parse import quote

import duckdb

from nextscale.infra.errors import ConfigError, MissingExtraError
from nextscale.infra.schema import FORGOTTEN
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal, scan
from nextscale.infra.sql.results import is_rejection
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.infra.user_errors import explain_errors, require_extras
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.pages import html
from nextscale.pipelines.pages.templates import TEMPLATES
from nextscale.pipelines.phases.summary import funnel
from nextscale.pipelines.phases.summary.counts import REASON, frames_of, tokens_of
from nextscale.pipelines.phases.summary.subset import Subset, open_subset
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.reports import coverage, sections
from nextscale.pipelines.reports.contact_sheets import PICK_ORDER, Choice, Preview, previews
from nextscale.pipelines.reports.filmstrip import write_filmstrip
from nextscale.pipelines.reports.sections import RuleSection, Show, TokenSection

SHEET_PREVIEWS = 24
EDGE_PREVIEWS = 6  # on each side of a threshold
MAX_REASONS = 12
MAX_FAILURES = 100
FAILURES_PER_TYPE = 10
MAX_GROUPS = 6  # of duplicates of a kind
GROUP_PREVIEWS = 4
RECONSTRUCTIONS = 6
MAX_CROP_PARTS = 16  # of the documents of a large dataset


@dataclass(frozen=True)
class FunnelBar:
    """A step of the funnel. ``start`` and ``width`` are percentages of all samples."""

    kind: str
    name: str
    count: int
    start: float
    width: float


class Sheet(NamedTuple):
    """Some of the ``total`` samples with the same status and reason."""

    name: str
    total: int
    previews: list[Preview]


class DuplicateSection(NamedTuple):
    """DuplicateSection of a kind."""

    kind: str
    num_rows: int  # samples that were compared
    num_groups: int
    num_copies: int  # samples of the groups without their representatives
    num_skipped: int  # comparisons that were left out because too many samples are similar
    largest: list[tuple[int, list[Preview]]]  # size of a group, and some samples


def write_report(recipe: Recipe, path: str | None = None, exact: bool = False) -> str:
    """Write the page to ``path`` (default: report.html in the workspace) and return its path.

    With ``exact``, all rows of a large dataset are read. Raises ConfigError without decisions.
    """
    storage = recipe.storage
    decided = snapshot.decided(storage, recipe.dataset, recipe.sources, current=recipe.decide)
    path = path or storage.path("report.html")
    html.check_page(path)
    folder, name = os.path.split(path)
    filmstrip = f"{os.path.splitext(name)[0]}-filmstrip.html"
    has_frames = bool(frames_of(storage, recipe.dataset))
    with ExitStack() as block:
        subset = block.enter_context(open_subset(storage, recipe.dataset, exact))
        con = examples = block.enter_context(catalog.connect(subset.storage))
        if not subset.is_exact:
            examples = block.enter_context(catalog.connect(subset.examples))
        values = _sections(con, examples, subset, recipe, decided)
    link = quote(filmstrip) if has_frames else None
    page = html.render(TEMPLATES, "report.html", filmstrip=link, **values)
    if has_frames:
        write_filmstrip(recipe, os.path.join(folder, filmstrip))
    return html.write_page(path, page)


def _sections(
    con: duckdb.DuckDBPyConnection,
    examples: duckdb.DuckDBPyConnection,
    subset: Subset,
    recipe: Recipe,
    decided: Decided,
) -> dict[str, Any]:
    """Return the values of the template. The connections have the views of the ``subset``."""
    storage, dataset = recipe.storage, recipe.dataset
    steps = funnel.funnel(storage, dataset, con)
    captions = load_record(subset.storage, Tables.CAPTIONS.of(dataset))
    documents = load_record(storage, Tables.DOCUMENTS.of(dataset)) if recipe.level else None

    def show(choices: list[Choice]) -> list[Preview]:
        return previews(examples, recipe.sources, dataset, choices, recipe.blocklist)

    def show_any(choices: list[Choice]) -> list[Preview]:
        with catalog.connect(storage, query="samples captions scores") as all_rows:
            return previews(all_rows, recipe.sources, dataset, choices, recipe.blocklist)

    duplicates = {record.table: record for part in decided.parts for record in part.duplicates}
    with_examples, decided = subset.restrict(decided, with_examples=True), subset.restrict(decided)
    rules = [sections.rule_section(con, a, show, EDGE_PREVIEWS) for a in decided.arrivals(con)]
    tokens = [
        sections.token_section(con, subset.storage, r) for r in tokens_of(subset.storage, dataset)
    ]
    if not subset.is_exact:
        rules = _count_rules(rules, steps)
        tokens = [_count_tokens(storage, section, dict(steps)) for section in tokens]
    max_parts = 0 if subset.is_exact else MAX_CROP_PARTS
    clusters = coverage.cluster_coverage(con, decided)
    is_by_cluster = decided.config.balance is not None and decided.config.balance.by == "cluster"
    return {
        "dataset": dataset,
        "heading": recipe.modality.heading,
        "workspace": storage.path(),
        "stale": funnel.STALE if decided.stale else None,
        "steps": dict(steps),
        "bars": funnel_bars(steps),
        "subset": None if subset.is_exact else str(subset),
        "rules": rules,
        "sheets": _sheets(examples, subset, dataset, steps, show),
        "crops": documents and sections.crop_section(storage, documents, show_any, max_parts),
        "duplicates": [_duplicates(examples, subset, r, show) for r in duplicates.values()],
        "failures": _failures(examples, subset.examples, with_examples),
        "clusters": [c for c in clusters if "." not in c.label][: coverage.MAX_CLUSTERS],
        "lost_clusters": coverage.almost_removed(con, decided, clusters),
        "lost_words": coverage.almost_removed(con, decided, coverage.word_coverage(con, decided)),
        "topics": [] if is_by_cluster else funnel.topics(con, decided),
        "captions": captions and sections.caption_section(con, subset.storage, captions),
        **_reconstructions(recipe),
        "tokens": tokens,
        "packs": _packs(storage, dataset),
    }


def _count_rules(rules: list[RuleSection], steps: Sequence[tuple[str, int]]) -> list[RuleSection]:
    """Return the sections of a subset with the exact counts of the funnel."""
    counts = dict(takewhile(lambda step: step[0] != "selected", steps))
    left = counts["seen"] - sum(n for step, n in counts.items() if step.startswith("failed "))
    left -= counts.get(f"rejected {FORGOTTEN}", 0)
    counted = []
    for rule in rules:
        num_missing = counts.get(f"rejected {rule.name}:missing", 0)
        num_passed = left - num_missing - counts[f"rejected {rule.name}"]
        counted.append(rule._replace(num_rows=left, num_passed=num_passed, num_missing=num_missing))
        left = num_passed
    return counted


def _count_tokens(storage: Storage, section: TokenSection, steps: dict[str, int]) -> TokenSection:
    """Return the section of a subset with the exact totals."""
    record, step = load_existing(storage, section.table), section.table.replace("/", " ", 1)
    return section._replace(documents=record.num_rows - record.num_failed, tokens=steps[step])


def _packs(storage: Storage, dataset: str) -> list[sections.PackSection]:
    with catalog.connect(storage, views=False) as con:
        return [sections.pack_section(con, storage, r) for r in funnel.packs_of(storage, dataset)]


def _reconstructions(recipe: Recipe) -> dict[str, Any]:
    """Return some images next to those from their codes, or why existing codes cannot be shown."""
    tokens = load_record(recipe.storage, Tables.TOKENS.of(recipe.tokens_name))
    pairs, problem = [], None
    if tokens is not None and recipe.tokenize is not None and recipe.level is not None:
        try:
            with explain_errors():
                require_extras("tokenize")
                from nextscale.pipelines.reports.inspect.codes import reconstruct_images  # PyTorch

                pairs = reconstruct_images(recipe, RECONSTRUCTIONS)
        except (ConfigError, MissingExtraError) as error:
            problem = str(error)
    return {"reconstructions": pairs, "reconstruction_problem": problem}


def funnel_bars(steps: Sequence[tuple[str, int]]) -> list[FunnelBar]:
    """Return the steps that count samples. A loss is drawn at the end of what was left."""
    seen = max(steps[0][1], 1)
    bars = []
    left = 0
    for step, count in steps:
        kind, _, name = step.partition(" ")
        if step.startswith(funnel.NOT_SAMPLES):
            continue
        is_loss = kind in ("failed", "rejected")
        left = left - count if is_loss else count
        start = max(left, 0) if is_loss else 0
        bars.append(FunnelBar(kind, name, count, 100 * start / seen, 100 * count / seen))
    return bars


def _sheets(
    con: duckdb.DuckDBPyConnection,
    subset: Subset,
    dataset: str,
    steps: Sequence[tuple[str, int]],
    show: Show,
) -> list[Sheet]:
    """Return the kept samples, then those of each reason for rejection, the most frequent first.

    Later phases may reject samples that the decisions select.
    """
    storage = subset.examples
    # The funnel, which has the totals of a large dataset, does not count each balanced topic.
    column = "reason" if subset.is_exact else f"rtrim({REASON}, ':') AS reason"
    later = f"FROM ({funnel.lost_later(storage, dataset)}) WHERE status = 'rejected'"
    now = (
        f"SELECT sample_id, {column} FROM decisions WHERE dataset = {literal(dataset)} "
        f"AND reason IS DISTINCT FROM '{FORGOTTEN}' "
        f"AND (status = 'rejected' OR {funnel.is_kept(storage, dataset)})"
    )
    sheets = []
    for title, rows in (("rejected", now), ("rejected later", later)):
        reasons = con.execute(
            f"SELECT reason, count(*) AS n FROM ({rows}) GROUP BY reason "
            f"ORDER BY reason IS NOT NULL, n DESC, reason LIMIT {MAX_REASONS + 1}"
        ).fetchall()
        if not subset.is_exact:
            reasons = [(reason, _total(steps, title, reason)) for reason, _ in reasons]
            reasons.sort(key=lambda pair: (pair[0] is not None, -pair[1]))
        for reason, total in reasons:
            chosen = con.execute(
                f"SELECT sample_id FROM ({rows}) WHERE reason IS NOT DISTINCT FROM ? "
                f"ORDER BY {PICK_ORDER} LIMIT {SHEET_PREVIEWS}",
                [reason],
            ).fetchall()
            name = "kept" if reason is None else f"{title}: {reason}"
            sheets.append(Sheet(name, total, show([Choice(sample_id) for (sample_id,) in chosen])))
    return sheets


def _total(steps: Sequence[tuple[str, int]], title: str, reason: str | None) -> int:
    """Return the number of samples of a sheet."""
    place = r"(later|tokens/\S+) " if title == "rejected later" else ""
    pattern = "kept" if reason is None else f"rejected {place}{re.escape(reason)}"
    return sum(count for step, count in steps if re.fullmatch(pattern, step))


def _duplicates(
    con: duckdb.DuckDBPyConnection, subset: Subset, record: TableRecord, show: Show
) -> DuplicateSection:
    """Return the section on a table of duplicates, with its largest groups."""
    metadata = record.metadata
    rows = load_existing(subset.examples, record.table, settings=record.settings)
    sizes = dict(metadata["largest"][:MAX_GROUPS])
    members = con.execute(
        f'SELECT "group", sample_id FROM {scan(subset.examples, rows)} '
        'WHERE "group" IN (SELECT unnest(?::VARCHAR[])) QUALIFY row_number() OVER '
        f'(PARTITION BY "group" ORDER BY NOT representative, {PICK_ORDER}) <= {GROUP_PREVIEWS} '
        f'ORDER BY "group", NOT representative, {PICK_ORDER}',
        [list(sizes)],
    ).fetchall()
    return DuplicateSection(
        kind=parse_table(record.table).group,
        num_rows=record.num_rows,
        num_groups=metadata["groups"],
        num_copies=metadata["copies"],
        num_skipped=metadata.get("crowded", 0),
        largest=[
            (size, show([Choice(sample_id) for name, sample_id in members if name == group]))
            for group, size in sizes.items()
        ],
    )


def _failures(
    con: duckdb.DuckDBPyConnection, storage: Storage, decided: Decided
) -> list[tuple[str, str, str, str, str]]:
    """Return (stage, type, message, source, key) of some rows of every type of failure."""
    tables = [f"SELECT key, source, error, sample_id FROM ({decided.scores})"]
    captions = load_record(storage, Tables.CAPTIONS.of(decided.dataset))
    documents = load_record(storage, Tables.DOCUMENTS.of(decided.dataset))
    by_sample = [*frames_of(storage, decided.dataset)[-1:], captions]
    by_document = [documents, *tokens_of(storage, decided.dataset)]
    for records, sample_id in ((by_sample, "t.sample_id"), (by_document, "t.sample_ids[1]")):
        tables += [
            f"SELECT s.key, s.source, t.error, s.sample_id FROM {scan(storage, record)} "
            f"AS t JOIN samples AS s ON s.sample_id = {sample_id}"
            for record in records
            if record is not None
        ]
    failures: list[tuple[str, str, str, str, str]] = []
    for rows in tables:
        some = con.execute(
            "SELECT error.stage, error.type, substr(error.message, 1, 1000), source, key "
            f"FROM ({rows}) WHERE NOT {is_rejection('error')} QUALIFY row_number() OVER "
            f"(PARTITION BY error.stage, error.type ORDER BY {PICK_ORDER}) <= {FAILURES_PER_TYPE} "
            f"ORDER BY error.stage, error.type, {PICK_ORDER} LIMIT {MAX_FAILURES}"
        ).fetchall()
        # Later tables repeat the failures of earlier ones.
        known = {failure[:2] for failure in failures}
        failures += [row for row in some if row[:2] not in known]
    return failures[:MAX_FAILURES]
