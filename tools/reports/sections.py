"""The sections of the report on rules, crops, captions, tokens and packs."""

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import NamedTuple

import duckdb

from nextscale.infra.image.pixels import decode
from nextscale.infra.schema import TASKS
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan, scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.decisions.snapshot import Arrivals
from nextscale.pipelines.decisions.thresholds import Side, Threshold, thresholds
from nextscale.pipelines.decisions.values import value_sql
from nextscale.pipelines.sources.document_pixels import with_pixels
from nextscale.pipelines.summary.crops import STRONG_CROP, strong_crops
from nextscale.pipelines.summary.funnel import is_kept
from nextscale.pipelines.summary.mix import TASK_BY_TOPIC, Share, load_mix
from nextscale.pipelines.summary.subset import Subset
from nextscale.tools.pages.charts import BarChart, histogram_chart, number
from nextscale.tools.reports.contact_sheets import (
    PICK_ORDER,
    THUMBNAIL,
    Choice,
    Preview,
    image_uri,
    shrink,
)

Show = Callable[[list[Choice]], list[Preview]]
"""A function that reads samples and returns their previews."""

MAX_CHARTS = 4  # Number of histograms per rule.


class Edge(NamedTuple):
    """Samples whose scores are nearest to a threshold."""

    cut: str
    kept: list[Preview]
    rejected: list[Preview]


class ScoreChart(NamedTuple):
    """A score of all rows that reached a rule, split by whether they pass it."""

    expression: str
    chart: BarChart
    edges: list[Edge]


class RuleSection(NamedTuple):
    """What a rule did."""

    name: str
    condition: str
    num_rows: int  # Rows that passed all earlier rules.
    num_passed: int
    num_missing: int  # Rows for which the rule's expression has no value.
    scores: list[ScoreChart]

    @property
    def num_rejected(self) -> int:
        return self.num_rows - self.num_passed


class CropSection(NamedTuple):
    """Documents in which cropping removed more than the fraction ``limit`` of an image."""

    limit: float
    num_cropped: int
    num_documents: int
    originals: list[Preview]  # The most heavily cropped images, before cropping.
    crops: list[Preview]  # The same images as the documents store them.


class CaptionSection(NamedTuple):
    """Captions by engine and style."""

    # Each row has the engine, the model, and the numbers of captions, errors and failed checks.
    engines: list[tuple[str, str, int, int, int]]
    # Each row has the style, four caption counts (requested, used, failed, failing a check), the
    # input and output tokens, and the approximate median and 95% quantile of latency in seconds.
    styles: list[tuple[str, int, int, int, int, int, int, float | None, float | None]]
    checks: list[tuple[str, int]]  # The number of captions that fail each check.
    failures: list[tuple[str, int]]  # The number of captions with each error type.
    lengths: BarChart | None


class CaptionOrigins(NamedTuple):
    """The formatted numbers of kept samples, by the origin of their caption."""

    total: str  # The samples that have a caption.
    given: str  # The caption is from the source or from an override.
    rewritten: str  # A model has written the caption.
    missing: str


class RewrittenCaption(NamedTuple):
    """A sample with its caption before and after recaptioning."""

    preview: Preview
    given: str  # It is empty if the source has no caption.
    written: str
    refusal: str  # The checks or the rule that the model's caption fails, or "".


class TokenSection(NamedTuple):
    """Lengths of the documents in a table of tokens."""

    table: str
    documents: int
    tokens: int
    tasks: list[tuple[str, int, int]]  # The numbers of documents and tokens for each task.
    lengths: BarChart | None


class PackSection(NamedTuple):
    """Size and balance of the packs."""

    table: str
    packs: int
    documents: int
    tokens: int
    metadata: list[tuple[str, str]]
    cost: BarChart | None
    cost_label: str
    lengths: BarChart | None


class MixSection(NamedTuple):
    """What a recipe or mixture asks for, and what its packs contain."""

    table: str
    shares: list[Share]
    tasks: list[str]  # The tasks that occur in `by_topic`.
    by_topic: dict[str, dict[str, Share]]  # The share of each task, by topic and task.


class Usage(NamedTuple):
    """How much of a mixture's component is in the packs. Estimated counts start with "~"."""

    name: str
    documents: str
    unused: str
    num_tokens: int


def component_usages(storage: Storage, packs: TableRecord) -> list[Usage]:
    """Count the documents of each component, and those that the packs do not use."""
    with databases.borrow(storage) as con:
        rows = con.execute(
            f"SELECT component, count(*) FROM {scan_files(storage, packs.metadata['plan'])} "
            "WHERE epoch = 0 AND piece = 0 GROUP BY component"
        ).fetchall()
    num_used = dict(rows)
    usages = []
    for index, component in enumerate(packs.metadata["components"]):
        num_unused = component["left_out_documents"]
        num_documents = num_used.get(index, 0) + num_unused
        # If only a prefix of the documents has been built, the others are estimated.
        sign = "" if component.get("prefix") in (None, 1) else "~"
        counts = (f"{sign}{num_documents:,}", f"{sign}{num_unused:,}")
        usages.append(Usage(component["name"], *counts, component["num_tokens"]))
    return usages


def mix_sections(storage: Storage, packs: Iterable[TableRecord]) -> list[MixSection]:
    """Return a section for each of these tables that contains training packs."""
    mixes = []
    for record in packs:
        shares = []
        by_topic: dict[str, dict[str, Share]] = {}
        for share in load_mix(storage, record.table):
            if share.kind == TASK_BY_TOPIC:
                topic = f"{share.component}: {share.topic}" if share.component else share.topic
                by_topic.setdefault(topic, {})[share.name] = share
            else:
                shares.append(share)
        tasks = [task for task in TASKS if any(task in row for row in by_topic.values())]
        if shares:
            mixes.append(MixSection(record.table, shares, tasks, by_topic))
    return mixes


def rule_section(
    con: duckdb.DuckDBPyConnection, arrivals: Arrivals, show: Show, num_previews: int
) -> RuleSection:
    """Return a rule's report section: counts, score histograms, and samples near its thresholds.

    Args:
        con: The connection that runs the queries.
        arrivals: The rule, with the rows that reach it because they pass all earlier rules.
        show: Creates the previews of samples.
        num_previews: The number of samples to show on each side of a threshold.
    """
    rule = arrivals.rule
    [(num_rows, num_passed, num_missing)] = con.execute(
        "SELECT count(*), count(*) FILTER (failure IS NULL), "
        "count(*) FILTER (ends_with(failure, ':missing')) "
        f"FROM (SELECT ({arrivals.failure}) AS failure FROM ({arrivals.rows}))"
    ).fetchall()

    scores = []
    for threshold in thresholds(rule)[:MAX_CHARTS]:
        # `1 < score AND score < 5` has two limits. Only a `top` rule has `arrivals.cut`, the
        # cut-off that was computed from the data.
        limits = threshold.sides if arrivals.cut is None else _read_cutoff(con, arrivals.cut)
        limit_values = list(dict.fromkeys(side.at for side in limits))
        score_sql = value_sql(threshold.expression)
        chart = histogram_chart(con, arrivals.rows, score_sql, limit_values, arrivals.failure)
        if chart is not None:
            nearest_samples = [
                _samples_near_threshold(con, arrivals, threshold, side, show, num_previews)
                for side in limits
            ]
            scores.append(ScoreChart(threshold.expression, chart, nearest_samples))

    return RuleSection(rule.name, rule.text, num_rows, num_passed, num_missing, scores)


def _read_cutoff(con: duckdb.DuckDBPyConnection, table: str) -> tuple[Side, ...]:
    """Return the score at which a `top` rule cuts. Of several groups, the extremes are returned."""
    scores = f"SELECT _score::DOUBLE AS score FROM {table} WHERE isfinite(_score)"
    [extremes] = con.execute(f"SELECT min(score), max(score) FROM ({scores})").fetchall()
    return tuple(Side(score, above=True) for score in dict.fromkeys(extremes) if score is not None)


def _samples_near_threshold(
    con: duckdb.DuckDBPyConnection,
    arrivals: Arrivals,
    threshold: Threshold,
    side: Side,
    show: Show,
    limit: int,
) -> Edge:
    """Return the ``limit`` passing and the ``limit`` failing samples nearest to a threshold.

    ``arrivals`` has the SQL for the rows that reach a rule, and for why they fail it. The rule
    compares ``threshold.expression`` with the value ``side.at``, and ``side.above`` says whether
    higher scores pass. ``show`` turns the chosen samples into previews.
    """
    score_sql = value_sql(threshold.expression)

    def nearest(condition: str) -> list[Preview]:
        rows = con.execute(
            f"SELECT sample_id, v FROM (SELECT sample_id, {score_sql}::DOUBLE AS v, "
            f"({arrivals.failure}) AS failure FROM ({arrivals.rows})) "
            f"WHERE isfinite(v) AND {condition} "
            f"ORDER BY abs(v - {side.at!r}), sample_id LIMIT {limit}"
        ).fetchall()
        return show([Choice(sample_id, number(score)) for sample_id, score in rows])

    # `wrong_side` excludes rows that pass this threshold but fail another condition of the rule.
    wrong_side = f"v {'<=' if side.above else '>='} {side.at!r}"
    rejected = nearest(f"failure IS NOT NULL AND {wrong_side}")
    # Likewise, `right_side` excludes rows that only pass through another branch of an OR.
    right_side = f"v {'>=' if side.above else '<='} {side.at!r}"
    kept = nearest(f"failure IS NULL AND {right_side}")
    return Edge(number(side.at), kept, rejected)


def crop_section(
    storage: Storage, documents: TableRecord, show: Show, max_parts: int = 0
) -> CropSection:
    """Return the report section with the most heavily cropped images and their originals.

    Args:
        storage: The workspace.
        documents: The document table.
        show: Creates the previews of the originals.
        max_parts: The maximum number of parts to read, or 0 for all. See `strong_crops`.
    """
    num_cropped, num_documents, strongest = strong_crops(storage, documents, max_parts)
    choices = []
    crop_thumbnails = []
    for cropped_fraction, part, row in strongest:
        document = with_pixels(storage, documents, storage.read_rows(documents.path(part), [row]))
        [segments] = document["segments"].to_pylist()
        if segments is None:  # The file has changed, or is missing.
            continue
        image = max(segments, key=lambda segment: segment["cropped"] or 0)
        choices.append(Choice(image["sample_id"], f"{cropped_fraction:.0%}"))
        rgb = shrink(decode(image["image"]).rgb, THUMBNAIL)
        crop_thumbnails.append(image_uri(rgb))

    originals = show(choices) if choices else []
    # An original without a thumbnail may be on a blocklist, so its crop is not shown either.
    crops = [
        replace(original, uri=uri) if original.uri else original
        for original, uri in zip(originals, crop_thumbnails, strict=True)
    ]
    return CropSection(STRONG_CROP, num_cropped, num_documents, originals, crops)


def caption_section(
    con: duckdb.DuckDBPyConnection, storage: Storage, record: TableRecord
) -> CaptionSection:
    """Return the report section that counts captions by engine, style, failed check and error."""
    table_scan = scan(storage, record)
    # The fields of `CaptionSection` describe the columns that each query returns.
    engines = con.execute(
        "SELECT coalesce(engine, 'none'), coalesce(model, ''), "
        "count(*) FILTER (error IS NULL AND coalesce(engine, 'none') <> 'none'), count(error), "
        f"count(*) FILTER (len(checks) > 0) FROM {table_scan} "
        "GROUP BY ALL ORDER BY 3 DESC, 1, 2 LIMIT 20"
    ).fetchall()
    checks = con.execute(
        f"SELECT unnest(checks) AS name, count(*) AS n FROM {table_scan} "
        "GROUP BY name ORDER BY n DESC, name LIMIT 20"
    ).fetchall()
    failures = con.execute(
        f"SELECT error.type, count(*) AS n FROM {table_scan} WHERE error IS NOT NULL "
        "GROUP BY ALL ORDER BY n DESC, 1 LIMIT 20"
    ).fetchall()

    # A row has a single caption or a list of variants. A variant counts as used if it is the
    # row's main caption (`chosen`) or passes all checks, unless the whole row has failed.
    columns = "style, checks, num_prompt_tokens, num_tokens, latency_s, error"
    variant_columns = ", ".join(f"v.{name}" for name in columns.split(", "))
    is_used = "chosen IS NOT NULL AND ([v.style, v.text] = chosen OR len(v.checks) = 0)"
    styles = con.execute(
        "SELECT coalesce(style, 'the prompt'), count(*) AS requested, count(*) FILTER (used), "
        "count(error), count(*) FILTER (len(checks) > 0), "
        "coalesce(sum(num_prompt_tokens), 0)::BIGINT, coalesce(sum(num_tokens), 0)::BIGINT, "
        "approx_quantile(latency_s, 0.5), approx_quantile(latency_s, 0.95) FROM ("
        f"SELECT {columns}, true AS used FROM {table_scan} "
        "WHERE variants IS NULL AND error IS NULL AND engine <> 'none' "
        f"UNION ALL SELECT {variant_columns}, {is_used} AS used FROM ("
        f"SELECT if(error IS NULL, [style, text], NULL) AS chosen, unnest(variants) AS v "
        f"FROM {table_scan})"
        ") GROUP BY style ORDER BY requested DESC, style LIMIT 20"
    ).fetchall()

    texts = f"SELECT length(text) AS characters FROM {table_scan} WHERE text IS NOT NULL"
    lengths = histogram_chart(con, texts, "characters")
    return CaptionSection(engines, styles, checks, failures, lengths)


def caption_origins(con: duckdb.DuckDBPyConnection, subset: Subset, dataset: str) -> CaptionOrigins:
    """Count the given, rewritten and missing captions of a dataset's kept samples."""
    [(num_given, num_rewritten, num_missing)] = con.execute(
        "SELECT count(*) FILTER (has_text AND is_given), "
        "count(*) FILTER (has_text AND NOT is_given), count(*) FILTER (NOT has_text) FROM ("
        "  SELECT coalesce(text, '') <> '' AS has_text, engine IN ('given', 'override') AS is_given"
        "  FROM captions WHERE dataset = $dataset AND sample_id IN (SELECT sample_id FROM decisions"
        f"  WHERE dataset = $dataset AND {is_kept(subset.storage, dataset)})"
        ")",
        {"dataset": dataset},
    ).fetchall()
    counts = (num_given + num_rewritten, num_given, num_rewritten, num_missing)
    return CaptionOrigins(*(subset.format(subset.estimate(count)) for count in counts))


def rewritten_captions(
    con: duckdb.DuckDBPyConnection, dataset: str, show: Show, limit: int
) -> list[RewrittenCaption]:
    """Return random samples whose caption a model has written, with the source's caption."""
    # If the sample has fallen back to its given caption, the model's answer is only a variant.
    rows = con.execute(
        "SELECT sample_id, coalesce(samples.caption, ''), answer.text, answer.checks FROM ("
        "  SELECT sample_id, if("
        "    caption_model IS NOT NULL AND engine <> 'given', {'text': text, 'checks': checks},"
        "    [{'text': v.text, 'checks': v.checks} FOR v IN variants"
        "      IF len(v.checks) > 0 AND v.style IS DISTINCT FROM 'given'][1]"
        "  ) AS answer FROM captions WHERE dataset = ? AND error IS NULL"
        ") JOIN samples USING (sample_id) WHERE answer.text <> coalesce(samples.caption, '') "
        f"ORDER BY {PICK_ORDER} LIMIT {limit}",
        [dataset],
    ).fetchall()
    if not rows:
        return []

    ids = [sample_id for sample_id, *_ in rows]
    reasons = con.execute(
        "SELECT sample_id, reason FROM results "
        "WHERE dataset = ? AND status = 'rejected' AND sample_id IN (SELECT unnest(?))",
        [dataset, ids],
    ).fetchall()
    previews = show([Choice(sample_id) for sample_id in ids])
    return [
        RewrittenCaption(
            preview, given, text, ", ".join(checks or ()) or dict(reasons).get(id_, "")
        )
        for preview, (id_, given, text, checks) in zip(previews, rows, strict=True)
    ]


def token_section(
    con: duckdb.DuckDBPyConnection, storage: Storage, record: TableRecord
) -> TokenSection:
    """Return the report section with a token table's totals per task and its document lengths."""
    rows = (
        f"SELECT task, num_tokens FROM {scan(storage, record)} "
        "WHERE error IS NULL AND num_tokens IS NOT NULL"
    )
    tasks = con.execute(
        f"SELECT task, count(*), sum(num_tokens)::BIGINT FROM ({rows}) "
        "GROUP BY task ORDER BY 2 DESC, 1"
    ).fetchall()
    documents = sum(num_documents for _, num_documents, _ in tasks)
    tokens = sum(num_tokens for _, _, num_tokens in tasks)
    lengths = histogram_chart(con, rows, "num_tokens")
    return TokenSection(record.table, documents, tokens, tasks, lengths)


def pack_section(
    con: duckdb.DuckDBPyConnection, storage: Storage, record: TableRecord
) -> PackSection:
    """Return the report section on how full the packs are, and how even their compute cost is."""
    rows = f"SELECT * FROM {scan(storage, record)}"
    [(documents, tokens, mean_cost, max_cost)] = con.execute(
        "SELECT coalesce(sum(num_documents), 0)::BIGINT, coalesce(sum(num_tokens), 0)::BIGINT, "
        f"avg(cost), max(cost) FROM ({rows})"
    ).fetchall()

    plan = record.metadata  # The settings and statistics of the packing plan.
    cap = plan.get("token_cap")
    budget = plan.get("budget")
    summary: list[tuple[str, str]] = []  # The (label, text) pairs to display.
    if mean_cost:
        summary.append(("highest cost / mean cost", f"{max_cost / mean_cost:.4f}"))
    if mean_cost and budget:
        summary.append(("mean cost / budget", f"{mean_cost / budget:.1%}"))
    if cap and record.num_rows:
        summary.append(("mean tokens / token cap", f"{tokens / record.num_rows / cap:.1%}"))
    if "lower_bound" in plan:
        summary.append(("lower bound of packs", f"{plan['lower_bound']:,}"))

    rejected = [f"{count:,} {reason}" for reason, count in sorted(plan.get("rejected", {}).items())]
    summary.append(("documents that do not fit", ", ".join(rejected) or "none"))
    for name, key in (("dropped prompts", "dropped_captions"), ("split documents", "cut")):
        if plan.get(key):
            summary.append((name, f"{plan[key]:,}"))

    components = plan.get("components", [])  # The components of the data mixture.
    if len(components) > 1:
        for component in components:
            text = f"{component['share']:.2%} of the tokens, asked for {component['quota']:.2%}"
            if component["left_out_documents"]:
                text += f", {component['left_out_documents']:,} documents not used"
            summary.append((component["name"], text))

    for name in ("strategy", "token_cap", "level", "seed"):
        if name in plan:
            summary.append((name.replace("_", " "), str(plan[name])))

    cost_sql = f"cost / {float(budget)!r}" if budget else "cost"
    return PackSection(
        table=record.table,
        packs=record.num_rows,
        documents=documents,
        tokens=tokens,
        metadata=summary,
        cost=histogram_chart(con, rows, cost_sql, [1.0] if budget else []),
        cost_label="cost per pack / budget" if budget else "cost per pack",
        lengths=histogram_chart(con, rows, "num_tokens", [float(cap)] if cap else []),
    )
