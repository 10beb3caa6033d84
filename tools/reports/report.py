"""``nextscale report RECIPE``: an HTML page with the funnel, thresholds and images of a dataset.

It has a section for each table that exists. For videos, a page with filmstrips is written next to
it. The *funnel* counts the samples that each step of the data flow removes.

For a large dataset, charts and examples come from its random subset, which is a small workspace
with the same tables. Reports call `open_subset`, and run the same queries on either workspace.
They must tell the reader about every number that comes from a subset.
"""

import os
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from typing import Any, NamedTuple
from urllib.parse import quote

import duckdb

from nextscale.infra.messages import complete_commands
from nextscale.infra.schema import FORGOTTEN, LEFT_OUT, OVERRIDE
from nextscale.infra.sql import catalog, databases
from nextscale.infra.sql.queries import literal, scan
from nextscale.infra.sql.results import is_rejection
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.infra.video.process import VideoProcess
from nextscale.infra.waiting import announce_if_slow
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.look_up import VIEWS
from nextscale.pipelines.summary import funnel
from nextscale.pipelines.summary.counts import (
    NOT_PACKED,
    REASON,
    frames_of,
    lost_sql,
    outcome_tables,
    tokens_of,
)
from nextscale.pipelines.summary.footage import sum_footage
from nextscale.pipelines.summary.subset import Subset, open_subset
from nextscale.tools.pages import html
from nextscale.tools.pages.templates import TEMPLATES
from nextscale.tools.reports import coverage, sections
from nextscale.tools.reports.aligned_edits import alignment_section
from nextscale.tools.reports.contact_sheets import PICK_ORDER, Choice, Preview, previews
from nextscale.tools.reports.filmstrip import choose_frames, write_filmstrip
from nextscale.tools.reports.interleaved import show_documents
from nextscale.tools.reports.job_graph import stored_nodes
from nextscale.tools.reports.outdated_packs import find_outdated
from nextscale.tools.reports.sections import RuleSection, Show, TokenSection
from nextscale.tools.reports.subtopics import subtopic_section
from nextscale.tools.reports.training_losses import training_sections

SHEET_PREVIEWS = 18
EDGE_PREVIEWS = 6  # Number of examples on each side of a threshold.
MAX_REASONS = 12
MAX_FAILURES = 100
FAILURES_PER_TYPE = 10
MAX_GROUPS = 6  # Number of duplicate groups shown for each kind of deduplication.
GROUP_PREVIEWS = 4
RECONSTRUCTIONS = 4
REWRITTEN_CAPTIONS = 4
MAX_CROP_PARTS = 16  # In a large dataset, only this many document parts are checked for crops.


@dataclass(frozen=True)
class FunnelBar:
    """A step of the funnel. ``start`` and ``width`` are percentages of the first step."""

    kind: str
    name: str
    count: float  # The number of samples or seconds.
    start: float
    width: float


@dataclass(frozen=True)
class SourceRow:
    """A step of the funnel, with a cell for each source."""

    label: str
    kind: str  # The step's first word, such as "rejected".
    # The count, and its fraction of the source's samples. Frames and tokens have no fraction.
    cells: list[tuple[int, float | None]]


class Sheet(NamedTuple):
    """A contact sheet: examples from the ``total`` samples that have the same status and reason."""

    name: str
    total: int
    previews: list[Preview]


class DuplicateSection(NamedTuple):
    """The results of one kind of deduplication."""

    kind: str
    num_rows: int  # Samples that were compared.
    num_groups: int
    num_copies: int  # Members of the groups, not counting their representatives.
    num_skipped: int  # Comparisons that were skipped because too many samples are similar.
    largest: list[tuple[int, list[Preview]]]  # The size and some members of the largest groups.


def write_report(
    recipe: Recipe, path: str | None = None, exact: bool = False, *, decodes: bool = False
) -> str:
    """Write the HTML report of a dataset, and return its path.

    Args:
        recipe: The recipe of a curated dataset.
        path: The page's path. The default is report-<dataset>.html in the workspace.
        exact: Whether to read all rows of a large dataset instead of a random subset.
        decodes: Whether to run the tokenizer's decoder, to show some images from their codes.

    Raises:
        ConfigError: If the dataset has no decisions yet, or the page cannot be written.
    """
    storage = recipe.storage
    decided = snapshot.decided(storage, recipe.dataset, recipe.sources, current=recipe.decide)
    path = path or html.report_path(storage, recipe.dataset)
    html.check_page(path)

    folder, name = os.path.split(path)
    filmstrip = f"{os.path.splitext(name)[0]}-filmstrip.html"
    frames = choose_frames(recipe)

    with ExitStack() as stack:
        subset = stack.enter_context(open_subset(storage, recipe.dataset, exact=exact))
        con = stack.enter_context(catalog.connect(subset.storage))
        # A random subset may lack rare cases, so thumbnails come from a copy that adds them.
        examples = con if subset.is_exact else stack.enter_context(catalog.connect(subset.examples))
        process = stack.enter_context(VideoProcess())
        values = _sections(con, examples, subset, recipe, decided, process)

    values["training"] = training_sections(
        storage, recipe.dataset, partial(_show_any, recipe), exact=exact
    )
    values["reconstructions"] = _reconstruct(recipe) if decodes else []
    link = quote(filmstrip) if frames else None
    values["filmstrip_step"] = frames and frames.table.replace("/", " ", 1)
    page = html.render(TEMPLATES, "report.html", filmstrip=link, **values)
    if frames:
        write_filmstrip(recipe, os.path.join(folder, filmstrip))
    return html.write_page(path, page)


def _sections(
    con: duckdb.DuckDBPyConnection,
    examples: duckdb.DuckDBPyConnection,
    subset: Subset,
    recipe: Recipe,
    decided: Decided,
    process: VideoProcess,
) -> dict[str, Any]:
    """Compute all sections of the report, as the variables of report.html.

    Args:
        con: A connection to the random subset, for statistics.
        examples: A connection to the subset with added examples of rare cases, for thumbnails.
        subset: The random subset. For a small dataset, this is the whole workspace.
        recipe: The dataset's recipe.
        decided: The scores and decisions of the whole dataset.
        process: The process that decodes the clips of all sections.
    """
    storage = recipe.storage
    dataset = recipe.dataset
    counted = funnel.count_funnel(storage, dataset)
    steps = counted.steps
    footage = sum_footage(recipe, subset)
    captions = load_record(subset.storage, Tables.CAPTIONS.of(dataset))
    documents = load_record(storage, Tables.DOCUMENTS.of(dataset)) if recipe.has_images else None

    def show(choices: list[Choice], *, play: bool = False) -> list[Preview]:
        choices = _mark_overrides(examples, dataset, choices)
        return previews(
            examples, recipe.sources, dataset, choices, recipe.blocklist, play=play, process=process
        )

    duplicates: dict[str, TableRecord] = {}
    for part in decided.parts:
        duplicates |= {record.table: record for record in part.duplicates}
    with_examples = subset.restrict(decided, with_examples=True)
    decided = subset.restrict(decided)

    rules = [
        sections.rule_section(con, rule_input, partial(show, play=True), EDGE_PREVIEWS)
        for rule_input in decided.arrivals(con)
    ]
    tokens = [
        sections.token_section(con, subset.storage, record)
        for record in tokens_of(subset.storage, dataset)
    ]
    if not subset.is_exact:
        rules = _with_exact_rule_counts(rules, steps)
        tokens = [_with_exact_token_counts(storage, section, dict(steps)) for section in tokens]

    rewritten = []
    origins = None
    if captions and captions.parts:
        origins = sections.caption_origins(con, subset, dataset)
        rewritten = sections.rewritten_captions(examples, dataset, show, REWRITTEN_CAPTIONS)

    crops = None
    if documents:
        max_parts = 0 if subset.is_exact else MAX_CROP_PARTS  # 0 reads all parts.
        crops = sections.crop_section(storage, documents, partial(_show_any, recipe), max_parts)

    interleaved = []
    if documents and footage:  # Only clips have footage.
        interleaved = show_documents(storage, documents, partial(_show_any, recipe))

    return {
        "dataset": dataset,
        "heading": recipe.modality.heading,
        "workspace": storage.path(),
        "stale": complete_commands(funnel.STALE) if decided.stale else None,
        "steps": dict(steps),
        "bars": funnel_bars(steps),
        "by_source": counted.by_source,
        "source_rows": _source_rows(counted),
        "footage": footage,
        "footage_bars": funnel_bars(footage.steps) if footage else [],
        "subset": None if subset.is_exact else str(subset),
        "rules": rules,
        "sheets": _contact_sheets(examples, subset, dataset, steps, show),
        "crops": crops,
        "aligned": alignment_section(con, recipe, decided),
        "duplicates": [
            _duplicate_section(examples, subset, record, show) for record in duplicates.values()
        ],
        "failures": _failure_examples(examples, subset.examples, with_examples),
        "image_types": coverage.losses_by_type(con, decided),
        "lost_words": coverage.almost_removed(con, decided, coverage.word_coverage(con, decided)),
        "topics": funnel.topics(con, decided),
        "subtopics": subtopic_section(con, decided, show),
        "captions": sections.caption_section(con, subset.storage, captions) if captions else None,
        "origins": origins,
        "rewritten": rewritten,
        "interleaved": interleaved,
        "has_codes": recipe.has_images,
        "tokens": tokens,
        "packs": _pack_sections(storage, dataset),
        "outdated_packs": {
            record.table: find_outdated(storage, record, recipe.packs_table, dataset)
            for record in funnel.packs_of(storage, dataset)
        },
        "mixes": sections.mix_sections(storage, funnel.packs_of(storage, dataset)),
        "job": stored_nodes(recipe),
    }


def _mark_overrides(
    con: duckdb.DuckDBPyConnection, dataset: str, choices: list[Choice]
) -> list[Choice]:
    """Add a note to the samples that a person has kept, because they may fail a rule."""
    rows = con.execute(
        "SELECT sample_id FROM decisions WHERE dataset = ? AND status = 'kept' AND reason = ? "
        "AND sample_id IN (SELECT unnest(?::VARCHAR[]))",
        [dataset, OVERRIDE, [choice.sample_id for choice in choices]],
    ).fetchall()
    kept_ids = {sample_id for (sample_id,) in rows}
    return [
        Choice(sample_id, f"{note} kept by hand".strip() if sample_id in kept_ids else note)
        for sample_id, note in choices
    ]


def _show_any(recipe: Recipe, choices: list[Choice]) -> list[Preview]:
    """Return previews of samples that may be outside the random subset."""
    with catalog.connect(recipe.storage, query=VIEWS, dataset=recipe.dataset) as con:
        return previews(con, recipe.sources, recipe.dataset, choices, recipe.blocklist)


def _with_exact_rule_counts(
    rules: list[RuleSection], steps: Sequence[tuple[str, int]]
) -> list[RuleSection]:
    """Replace the rule counts from a random subset by the exact counts in the funnel ``steps``.

    ``steps`` has (name, sample count) pairs in processing order, such as ("seen", 100) and
    ("rejected blurred", 7). Each rule receives the samples that the previous one let pass.
    """
    # Steps after "selected" belong to later phases. Failures and takedowns reach no rule.
    counts = dict(takewhile(lambda step: step[0] != "selected", steps))
    num_failed = sum(count for step, count in counts.items() if step.startswith("failed "))
    num_unscored = sum(counts.get(f"rejected {reason}", 0) for reason in funnel.BEFORE_RULES)
    remaining = counts["seen"] - num_failed - num_unscored

    counted = []
    for rule in rules:
        num_missing = counts.get(f"rejected {rule.name}:missing", 0)
        num_passed = remaining - num_missing - counts[f"rejected {rule.name}"]
        counted.append(
            rule._replace(num_rows=remaining, num_passed=num_passed, num_missing=num_missing)
        )
        remaining = num_passed
    return counted


def _with_exact_token_counts(
    storage: Storage, section: TokenSection, steps: dict[str, int]
) -> TokenSection:
    """Replace the document and token totals from a random subset by the exact totals."""
    record = load_existing(storage, section.table)
    step = section.table.replace("/", " ", 1)  # The funnel calls "tokens/x" the step "tokens x".
    return section._replace(documents=record.num_rows - record.num_failed, tokens=steps[step])


def _pack_sections(storage: Storage, dataset: str) -> list[sections.PackSection]:
    """Return a report section for each of the dataset's pack tables."""
    with databases.borrow(storage) as con:
        return [
            sections.pack_section(con, storage, record)
            for record in funnel.packs_of(storage, dataset)
        ]


def _reconstruct(recipe: Recipe) -> list[tuple[str, str, float]]:
    """Return some images with their reconstructions, for a recipe that has codes."""
    # This import loads PyTorch, which the rest of the report does not need.
    from nextscale.tools.reports.inspect.codes import reconstruct_images

    with announce_if_slow("decoding some images for the report"):
        return reconstruct_images(recipe, RECONSTRUCTIONS)


def funnel_bars(steps: Sequence[tuple[str, float]]) -> list[FunnelBar]:
    """Lay out the funnel's (step, count) pairs as a waterfall chart.

    Totals start at the left edge. The bar for rejected or failed samples starts where the remaining
    samples end. Steps that do not count samples are left out.
    """
    _, num_seen = steps[0]
    full_width = num_seen or 1
    bars = []
    remaining = 0.0
    for step, count in steps:
        kind, _, name = funnel.step_label(step).partition(" ")
        if step.startswith(funnel.NOT_SAMPLES):
            continue

        if step.startswith(NOT_PACKED):
            kind = NOT_PACKED
            name = step.removeprefix(f"{NOT_PACKED} ")
        if kind in ("failed", "rejected", NOT_PACKED):
            remaining -= count
            start = max(remaining, 0)
        else:
            remaining = count
            start = 0
        bars.append(
            FunnelBar(kind, name, count, 100 * start / full_width, 100 * count / full_width)
        )
    return bars


def _source_rows(counted: funnel.Funnel) -> list[SourceRow]:
    """Return the rows of the funnel by source, without the rules that reject nothing."""
    columns = counted.by_source.values()
    rows = []
    for step, total in counted.steps:
        kind, _, _ = step.partition(" ")
        if not any(step in column for column in columns) or (kind == "rejected" and not total):
            continue
        has_fraction = step != "seen" and not step.startswith(funnel.NOT_SAMPLES)
        cells = [
            (column[step], column[step] / max(column["seen"], 1) if has_fraction else None)
            for column in columns
        ]
        rows.append(SourceRow(funnel.step_label(step), kind, cells))
    return rows


def _contact_sheets(
    con: duckdb.DuckDBPyConnection,
    subset: Subset,
    dataset: str,
    steps: Sequence[tuple[str, int]],
    show: Show,
) -> list[Sheet]:
    """Return contact sheets of the kept samples and of each rejection reason, most frequent first.

    Samples that a later phase rejects or keeps out of packs get their own sheets at the end.
    """
    storage = subset.examples
    # With a random subset, the totals come from the funnel's `steps`. These count all "balance:..."
    # reasons as one, so `REASON` merges them here too.
    reason_sql = "reason" if subset.is_exact else f"rtrim({REASON}, ':')"
    column = f"if(status = 'kept', NULL, {reason_sql}) AS reason"  # A person may have kept it.
    lost = lost_sql(storage, outcome_tables(storage, dataset))
    by_decisions = (
        f"SELECT sample_id, {column} FROM decisions WHERE dataset = {literal(dataset)} "
        f"AND coalesce(reason, '') NOT IN {(FORGOTTEN, *LEFT_OUT)} "
        f"AND (status = 'rejected' OR {funnel.is_kept(storage, dataset)})"
    )
    rows_by_title = {
        "rejected": by_decisions,
        "rejected later": f"FROM ({lost}) WHERE status = 'rejected'",
        NOT_PACKED: f"FROM ({lost}) WHERE status = 'kept'",
    }

    sheets = []
    for title, rows in rows_by_title.items():
        # Kept samples have the reason NULL, and are sorted first.
        reasons = con.execute(
            f"SELECT reason, count(*) AS n FROM ({rows}) GROUP BY reason "
            f"ORDER BY reason IS NOT NULL, n DESC, reason LIMIT {MAX_REASONS + 1}"
        ).fetchall()
        if not subset.is_exact:
            reasons = [(reason, _sheet_total(steps, title, reason)) for reason, _ in reasons]
            reasons.sort(key=lambda pair: (pair[0] is not None, -pair[1]))

        for reason, total in reasons:
            chosen = con.execute(
                f"SELECT sample_id FROM ({rows}) WHERE reason IS NOT DISTINCT FROM ? "
                f"ORDER BY {PICK_ORDER} LIMIT {SHEET_PREVIEWS}",
                [reason],
            ).fetchall()
            name = "kept" if reason is None else f"{title.removesuffix(' later')}: {reason}"
            sheets.append(Sheet(name, total, show([Choice(sample_id) for (sample_id,) in chosen])))
    return sheets


def _sheet_total(steps: Sequence[tuple[str, int]], title: str, reason: str | None) -> int:
    """Return the exact number of samples that were rejected for ``reason``, or kept if it is None.

    ``steps`` has the funnel's (name, sample count) pairs. The sheet's ``title`` starts the name
    of its step, such as "rejected later".
    """
    step = "kept" if reason is None else f"{title} {reason}"
    return dict(steps).get(step, 0)


def _duplicate_section(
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

    largest = []
    for group, size in sizes.items():
        choices = [Choice(sample_id) for name, sample_id in members if name == group]
        largest.append((size, show(choices)))

    return DuplicateSection(
        kind=parse_table(record.table).group,
        num_rows=record.num_rows,
        num_groups=metadata["groups"],
        num_copies=metadata["copies"],
        num_skipped=metadata.get("crowded", 0),
        largest=largest,
    )


def _failure_examples(
    con: duckdb.DuckDBPyConnection, storage: Storage, decided: Decided
) -> list[tuple[str, str, str, str, str]]:
    """Return (stage, type, message, source, key) for a few examples of every type of failure."""
    tables = [f"SELECT key, source, error, sample_id FROM ({decided.scores})"]
    captions = load_record(storage, Tables.CAPTIONS.of(decided.dataset))
    documents = load_record(storage, Tables.DOCUMENTS.of(decided.dataset))
    # Frames (at the highest level) and captions have a row per sample. Documents and tokens may
    # combine several samples, and are listed under the first one.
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
        examples = con.execute(
            "SELECT error.stage, error.type, substr(error.message, 1, 1000), source, key "
            f"FROM ({rows}) WHERE NOT {is_rejection('error')} QUALIFY row_number() OVER "
            f"(PARTITION BY error.stage, error.type ORDER BY {PICK_ORDER}) <= {FAILURES_PER_TYPE} "
            f"ORDER BY error.stage, error.type, {PICK_ORDER} LIMIT {MAX_FAILURES}"
        ).fetchall()
        # Later tables repeat the failures of earlier ones.
        known = {(stage, error_type) for stage, error_type, *_ in failures}
        failures += [row for row in examples if row[:2] not in known]
    return failures[:MAX_FAILURES]
