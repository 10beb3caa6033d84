"""The summary at the end of a run: how many samples were kept, and how to fix major losses."""

import re
import shlex
from collections import Counter
from collections.abc import Iterable, Iterator
from decimal import ROUND_DOWN, Context, Decimal
from functools import partial
from itertools import islice
from typing import NamedTuple

from nextscale.infra.messages import complete_for_dataset
from nextscale.infra.plain_text import one_line
from nextscale.infra.schema import PACK_LIMITS
from nextscale.infra.sql import catalog, databases
from nextscale.infra.sql.queries import scan, scan_without_media
from nextscale.infra.sql.results import ERROR_REASON, input_tables, results_sql
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, Trait, parse_table
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.operators.metadata_fields import SIDECAR_ERROR, is_omitted, parse_metadata
from nextscale.operators.vlm.answer_watch import suggest_fix
from nextscale.operators.vlm.endpoint import is_transient
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.decisions.balance import Balance
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.thresholds import thresholds
from nextscale.pipelines.decisions.values import list_field_names, parse, walk
from nextscale.pipelines.decisions.waivers import (
    HAS_WHERE,
    NUM_WAIVED,
)
from nextscale.pipelines.engine.progress import format_duration
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.recipes.images import USELESS_CAPTION_RULE
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.summary.counts import NOT_PACKED, outcome_tables
from nextscale.pipelines.summary.crops import STRONG_CROP, strong_crops
from nextscale.pipelines.summary.footage import Footage, sum_footage
from nextscale.pipelines.summary.funnel import funnel, lost_later
from nextscale.pipelines.summary.mix import mix_warnings
from nextscale.pipelines.summary.subset import Subset, open_subset
from nextscale.pipelines.summary.text_faults import (
    UNCHECKED,
    count_text_faults,
    describe_text_faults,
    select_counts,
)

MAX_MESSAGE = 300  # Quoted error messages are truncated to this many characters.
MAX_CROP_PARTS = 8  # Every run checks this many document parts, even if it has computed nothing.
MAX_REASONS = 6  # The summary names this many reasons for losses, and sums up the others.
MIN_ADVISED_SHARE = 0.2  # A rule or limit that removes less does its job, and gets no advice.
_OTHER_LANGUAGES = (
    "  This threshold suits English. It rejects more true texts in other languages: "
    "see docs/guides/crawls.md"
)
_LOSS = re.compile(r"(failed|rejected) (?:later )?(.+)", re.DOTALL)
_REQUEST_ERRORS = ("http_", "timeout", "disconnected", "bad_response", "unreadable_answer")
_RETRY = "run `nextscale workspace retry`"
_DOWNLOAD = "these files are damaged or not what their names say: download them again"
_FIXES = dict.fromkeys(("corrupt", "truncated", "unknown_format"), _DOWNLOAD) | {
    "bad_json": "correct this line of the file",
    "bad_sidecar": "save captions as UTF-8, as plain text or as JSON with a `caption`",
    "bad_uri": "use names relative to `path` of the source, or `downloads` for URLs",
    "rejected_image": "the column `images` of the scores has the reason for each image",
    "balance": "change decide.balance",
    "no_caption": "set `caption_column` of the source",
    "coordinates_cropped": "use a tokenizer with more aspect ratios, or a higher documents.level",
    "coordinates_lost": "set documents.coordinates, or turn off the cropping of these images",
    "coordinates_unclear": "set documents.coordinates to `pixels` or `thousandths`, as the dataset "
    "states, or to `ignore` if the numbers are not positions",
    "forgotten": "`nextscale forget` has removed them for good: delete them from the source",
    "no_clip": "use longer videos, or lower clips.shots.min_clip_s",
    "no_key": "give each row a value in `key_column`, or remove this option",
    "repeated_key": "choose a `key_column` with unique values, or remove this option",
    "no_image": "set `image_column` of the source",
    "outside_source": "if you trust the table, add the folder to `allowed_folders` of the source",
    "override": "undo these overrides in `nextscale explore`, or in the file of `overrides`",
    "uncertain_copy": "`explain` names what they resemble: `keep` those that are other images",
    "too_elongated": "raise documents.max_cropped, if the texts do not describe the edges",
    "too_few_frames": (
        "set frames.min_frames=1, which packs one frame of a clip in which only the camera moves"
    ),
    "too_small_for_level": "use larger images, or lower documents.level",
}
# What to do before a retry can repair the rows with these types of errors.
_BEFORE_RETRY = {
    "busy_host": "wait for a while",
    "certificate": "install the package ca-certificates",
    "changed": "restore the file that was scored, which the `error` names",
    "connection": "check the network",
    "crashed": "check that the workers have enough memory",
    "forbidden": "grant the right to read these files",
    "missing": "check `path` or `image_folder` of the source and its mount",
    "private_address": "set downloads.operator.allow_private",
    "timeout": "if the server is slow, raise `timeout_s` or use fewer workers",
    "unknown_host": "check the network",
}
_FIXES |= {type_: f"{action}, and {_RETRY}" for type_, action in _BEFORE_RETRY.items()}


class _Loss(NamedTuple):
    """A step of the funnel at which samples failed or were rejected."""

    status: str
    reason: str
    num_lost: int
    num_total: int  # The size of the population.
    population: str  # Either "samples" or "remaining samples".


def count_documents(recipe: Recipe) -> int:
    """Return the number of documents of a dataset that did not fail."""
    documents = load_record(recipe.storage, Tables.DOCUMENTS.of(recipe.dataset))
    return documents.num_rows - documents.num_failed if documents else 0


def has_kept_samples(recipe: Recipe) -> bool:
    """Return whether a curated dataset has a document, or a sample that is kept without one."""
    if count_documents(recipe):
        return True
    return dict(funnel(recipe.storage, recipe.dataset))["kept"] > 0


def loss_lines(recipe: Recipe) -> list[str]:
    """Return the lines that summarise a run: the kept samples, and the losses by size.

    Failures that a retry may repair are always named. A reason also gets an example and a fix if it
    affects more than half of all samples or of the selected samples. If nothing was kept, at least
    the most frequent reason does.
    """
    with open_subset(recipe.storage, recipe.dataset) as subset:
        return complete_for_dataset(recipe.dataset, _loss_lines(recipe, subset))


def _loss_lines(recipe: Recipe, subset: Subset) -> list[str]:
    """Build the summary of `loss_lines`. Estimates and examples come from the random subset."""
    storage = recipe.storage
    dataset = recipe.dataset
    steps = funnel(storage, dataset)
    counts = dict(steps)
    num_seen = counts["seen"]
    num_documents = count_documents(recipe)
    is_empty = not num_documents and not counts["kept"]

    summary = f"{counts['kept']:,} of {num_seen:,} samples kept, documents: {num_documents:,}"
    lines = [f"no sample of {dataset} was kept" if is_empty else f"{dataset}: {summary}"]
    footage = sum_footage(recipe, subset)
    reasons = _footage_lines(footage, subset) if footage else _reason_lines(recipe, steps)
    lines[0] = "\n  ".join([lines[0], *reasons, *_balance_lines(recipe, subset)])
    if recipe.decide.balance:
        lines += describe_skew(recipe.decide.balance, *_load_resampled(recipe))
    lines += _not_packed_lines(recipe, steps)
    lines += _retry_lines(recipe, steps)
    lines += _answer_lines(recipe, subset)
    if "page_images" in recipe.media_columns:
        lines += _image_losses(recipe, subset)
    lines += _archive_losses(recipe)
    lines += _lost_overrides(recipe)
    if num_documents and recipe.modality.with_captioner:
        lines += _missing_texts(recipe, subset)
    if num_documents:
        lines += recipe.remarks
    lines += _crop_lines(recipe)
    lines += mix_warnings(storage, Tables.PACKS.of(recipe.tokens_name))

    losses = _list_losses(steps)
    # A value that is not a number fails only some rows, which looks like a selection.
    casts = {f"{rule.name}:missing" for rule in recipe.decide.rules if _casts_field(rule)}
    major_losses = [
        loss for loss in losses if loss.num_lost > loss.num_total / 2 or loss.reason in casts
    ]
    if not major_losses and is_empty:
        major_losses = losses[:1]
    for status, reason, num_lost, num_total, population in major_losses:
        # Search the small subset first, and the whole workspace only if it has no example.
        example = _example(subset.examples, dataset, reason) or _example(storage, dataset, reason)
        assert example is not None, f"no sample of {dataset} has the reason {reason}"
        key, message = example
        detail = f" ({one_line(message[:MAX_MESSAGE])})" if message else ""
        lines.append(f"{num_lost:,} of {num_total:,} {population} of {dataset} {status}: {reason}")
        lines.append(f"  example: {key}{detail}")
        lines.append(f"  fix: {_fix(recipe, status, reason, key)}")
    return lines


def _casts_field(rule: Rule) -> bool:
    is_cast = any(node["class"] == "CAST" for node in walk(parse(rule.expression)))
    return is_cast and bool(list_field_names(rule.expression))


def _footage_lines(footage: Footage, subset: Subset) -> Iterator[str]:
    """Yield the kept seconds of a video dataset, and the reasons that cost the most seconds."""

    def describe(duration_s: float) -> str:
        return f"{format_duration(duration_s)} ({duration_s / footage.total_s:.1%})"

    total = format_duration(footage.total_s)
    yield f"kept {describe(footage.kept_s)} of {total} of video{_estimated(subset)}"
    for loss in footage.losses[:MAX_REASONS]:
        yield f"{loss.status} {describe(loss.duration_s)}: {loss.reason}"
    other_s = sum(loss.duration_s for loss in footage.losses[MAX_REASONS:])
    if other_s:
        yield f"lost {describe(other_s)} for other reasons"
    if footage.num_unknown:
        yield f"failed videos of unknown length: {subset.format(footage.num_unknown)}"


def _lost_overrides(recipe: Recipe) -> list[str]:
    """Return a line for each reason why samples are lost although a person keeps them."""
    storage = recipe.storage
    decisions = load_existing(storage, Tables.DECISIONS.of(recipe.dataset))
    samples = input_tables(decisions, Tables.SAMPLES, partial(load_record, storage))
    if not any(record.row_filter.amended_for for record in samples):
        return []

    # The view `results` would join all tables of a large dataset.
    lost = (
        f"FROM {scan(storage, decisions)} WHERE status <> 'kept' "
        f"UNION ALL BY NAME ({lost_later(storage, recipe.dataset)})"
    )
    with catalog.connect(storage, query="samples", dataset=recipe.dataset) as con:
        losses = con.execute(
            f"SELECT status, reason, count(*), min(key) FROM ({lost}) "
            "JOIN samples USING (sample_id) WHERE override = 'keep' GROUP BY ALL ORDER BY ALL"
        ).fetchall()
    return [
        f"overrides cannot keep {count:,} of their samples: {reason}\n"
        f"  example: {key}\n  fix: {_fix(recipe, status, reason, key)}"
        for status, reason, count, key in losses
    ]


def _list_losses(steps: list[tuple[str, int]]) -> list[_Loss]:
    """Return the funnel steps at which samples failed or were rejected, the largest loss first."""
    _, num_total = steps[0]
    population = "samples"
    losses = []
    for step, count in steps:
        if step == "selected":  # Later losses are measured against the selected samples.
            num_total = count
            population = "remaining samples"
        match = _LOSS.fullmatch(step)
        if match and count:
            status, reason = match.groups()
            losses.append(_Loss(status, reason, count, num_total, population))
    return sorted(losses, key=lambda loss: loss.num_lost, reverse=True)


def _reason_lines(recipe: Recipe, steps: list[tuple[str, int]]) -> Iterator[str]:
    """Yield the largest losses of any kind, and the sum of the others. Strict rules get advice."""
    rules = {rule.name: rule for rule in (*recipe.decide.rules, *recipe.caption_rules)}
    _, num_seen = steps[0]

    def describe(count: int) -> str:
        return f"{count:,} ({count / num_seen:.1%})"

    losses = _list_losses(steps)
    # A line for only one other reason may as well name it.
    num_named = MAX_REASONS if len(losses) > MAX_REASONS + 1 else len(losses)
    for loss in losses[:num_named]:
        line = f"{loss.status} {describe(loss.num_lost)}: {loss.reason}"
        rule = rules.get(loss.reason)
        is_large = loss.num_lost >= MIN_ADVISED_SHARE * num_seen
        changes = _looser_limits(rule) if rule and is_large else []
        yield f"{line}. To keep more, {', or '.join(changes)}" if changes else line
        if rule and rule.name == USELESS_CAPTION_RULE and "caption_similarity" in rule.expression:
            yield _OTHER_LANGUAGES

    others = losses[num_named:]
    if others:
        num_lost = sum(loss.num_lost for loss in others)
        yield f"lost {describe(num_lost)} for {len(others)} other reasons: see `nextscale stats`"


def _retry_lines(recipe: Recipe, steps: list[tuple[str, int]]) -> Iterator[str]:
    """Yield a line for each kind of failure that a retry may repair, however rare it is."""
    for loss in _list_losses(steps):
        action = _before_retry(loss)
        if action:
            yield (
                f"{loss.num_lost:,} samples of {recipe.dataset} have failed ({loss.reason}): "
                f"{action}, and {_RETRY}"
            )


def may_retry(steps: Iterable[tuple[str, int]]) -> bool:
    """Return whether a funnel has failures that a retry may repair."""
    return any(map(_before_retry, _list_losses(list(steps))))


def _before_retry(loss: _Loss) -> str:
    """Return what to do before a retry, or "" if a retry cannot repair the loss."""
    stage, _, type_ = loss.reason.partition(":")
    if loss.status != "failed":
        return ""
    if stage in ("caption", "judge", "generate") and type_.startswith(_REQUEST_ERRORS):
        return suggest_fix(type_)
    return _BEFORE_RETRY.get(type_, "wait for a while" if is_transient(type_) else "")


def _balance_lines(recipe: Recipe, subset: Subset) -> Iterator[str]:
    """Yield what resampling has dropped, and the share of the largest topic before and after."""
    if recipe.decide.balance is None:
        return
    table = Tables.DECISIONS.of(recipe.dataset)
    before = load_existing(recipe.storage, table).metadata.get("topic_rows")
    lost = lost_later(subset.storage, recipe.dataset)
    with databases.borrow(subset.storage) as con:
        [(num_passed, num_dropped, num_lost, new_topic, new_share)] = con.execute(f"""
            SELECT sum(passed), sum(dropped), sum(lost),
                first(topic ORDER BY uses DESC, passed DESC, topic),
                max(uses) / nullif(sum(uses), 0)
            FROM (
                SELECT topic, count(*) AS passed, count_if(repeats = 0) AS dropped,
                    count_if(is_lost) AS lost, sum(if(is_lost, 0, repeats)) AS uses
                FROM (
                    SELECT *, sample_id IN (SELECT sample_id FROM ({lost})) AS is_lost
                    FROM {scan(subset.storage, load_existing(subset.storage, table))}
                )
                WHERE topic IS NOT NULL AND (status = 'kept' OR starts_with(reason, 'balance:'))
                GROUP BY topic
            )
        """).fetchall()
    if before and new_share is not None:
        topic = max(before, key=before.get)
        after = "after this and the losses of later stages" if num_lost else "after"
        yield (
            f"resampling rejects {num_dropped / num_passed:.1%} of the samples that pass the "
            f"rules. The largest topic has {before[topic] / sum(before.values()):.1%} before "
            f"({topic}), and {new_share:.1%} {after} ({new_topic}){_estimated(subset)}"
        )
    num_waived = load_existing(recipe.storage, table).metadata.get(NUM_WAIVED)
    if num_waived:
        yield f"{num_waived:,} of these still count as kept, because packs use them"
    for record in _load_resampled(recipe):
        uses = Counter(record.metadata["topic_uses"])
        rows = Counter(record.metadata["topic_rows"])
        if record.table != table and rows != before and uses.total():
            yield (
                f"the packs resample the {rows.total():,} samples that reach level {recipe.level}, "
                f"and use {uses.total():,}. The largest topic has "
                f"{max(uses.values()) / uses.total():.1%} of them"
            )


def _load_resampled(recipe: Recipe) -> list[TableRecord]:
    """Return a resampled dataset's decisions, and then the selection of the recipe's packs."""
    tables = [Tables.DECISIONS.of(recipe.dataset)]
    tables += [Tables.COMPONENT_DECISIONS.of(recipe.tokens_name)] if recipe.has_selection else []
    records = (load_record(recipe.storage, table) for table in tables)
    return [record for record in records if record and "topic_uses" in record.metadata]


def describe_skew(balance: Balance, *decisions: TableRecord) -> Iterator[str]:
    """Yield a warning for the first table in which resampling leaves a topic with over half."""
    for record in () if balance.target else decisions:
        uses = Counter(record.metadata.get("topic_uses", {}))
        if 2 * max(uses.values(), default=0) > uses.total():
            [(topic, num_uses)] = uses.most_common(1)
            yield (
                f"warning: after resampling, the topic {topic} still has "
                f"{num_uses / uses.total():.1%} of {parse_table(record.table).name}: "
                f"{_suggest_balance(balance, record, uses.total() - num_uses)}"
            )
            return


def _suggest_balance(balance: Balance, record: TableRecord, num_others: int) -> str:
    """Return the setting that reduces the largest topic to the ``num_others`` uses of the rest."""
    if not num_others:
        return "set decide.balance.by to finer topics"
    has_own_method = balance.keep_rates or balance.temperature or balance.cap
    if Tables.DECISIONS.includes(record.table) and not has_own_method:
        share = Decimal(2 * num_others) / sum(record.metadata["topic_rows"].values())
        return (
            f"to reduce it to half, set decide.balance.share={Context(2, ROUND_DOWN).plus(share):f}"
        )
    without_share = "" if balance.share is None else "decide.balance.share=null "
    setting = f"set {without_share}decide.balance.cap={num_others}"
    if record.metadata[HAS_WHERE]:
        return f"select more samples of the others, or for all outputs {setting}"
    return f"to reduce it to half, {setting}"


def _looser_limits(rule: Rule) -> list[str]:
    """Return in which direction each limit of a rule must move, so that more samples pass."""
    if rule.top is not None:
        return ["raise `top`"]
    if "checks" in rule.expression:
        return []
    limited = [threshold for threshold in thresholds(rule) if threshold.sides]
    [condition] = parse(rule.expression)["node"]["select_list"]
    if condition["type"] == "CONJUNCTION_AND" and len(limited) < len(thresholds(rule)):
        return []  # The samples may fail a part without a limit, such as `language = 'en'`.
    changes = []
    for threshold in limited:
        for side in threshold.sides:
            change = f"{'lower' if side.above else 'raise'} its threshold {side.at:g}"
            changes.append(f"{change} for {threshold.expression}" if len(limited) > 1 else change)
    return changes


def _not_packed_lines(recipe: Recipe, steps: list[tuple[str, int]]) -> Iterator[str]:
    """Yield a note for each reason why kept samples get no document or no tokens."""
    num_kept = dict(steps)["kept"]
    for step, count in steps:
        if not step.startswith(NOT_PACKED):
            continue
        reason = step.removeprefix(f"{NOT_PACKED} ")
        stage, _, type_ = reason.partition(":")
        line = (
            f"{count:,} of {num_kept:,} kept samples of {recipe.dataset} are not packed: {reason}"
        )
        if type_ in PACK_LIMITS and count < MIN_ADVISED_SHARE * num_kept:
            yield line
            continue
        exports = "" if stage == "load" else "This does not affect exports at full size. "
        fix = "see their `error` in the view `tokens`"
        if type_ in PACK_LIMITS or type_ in _BEFORE_RETRY:
            fix = _FIXES[type_]
        yield f"{line}\n  {exports}To pack them, {fix}"


def _missing_texts(recipe: Recipe, subset: Subset) -> Iterator[str]:
    """Yield a note on documents without text. They do not fail, so the funnel omits them."""
    storage = subset.storage
    captions = load_existing(storage, Tables.CAPTIONS.of(recipe.dataset))
    documents = load_existing(storage, Tables.DOCUMENTS.of(recipe.dataset))
    with databases.borrow(storage) as con:
        [(count,)] = con.execute(
            f"SELECT count(*) FROM {scan_without_media(storage, documents)} WHERE error IS NULL "
            f"AND sample_ids[1] IN (SELECT sample_id FROM {scan(storage, captions)} "
            "WHERE coalesce(engine, 'none') = 'none')"
        ).fetchall()
    if count:
        yield (
            f"{subset.format(subset.estimate(count))} of {count_documents(recipe):,} documents of "
            f"{recipe.dataset} have no text{_estimated(subset)}: {recipe.modality.with_captioner}"
        )


def _answer_lines(recipe: Recipe, subset: Subset) -> Iterator[str]:
    """Yield a note for each reason why generated texts are unchecked or unusable."""
    if not any(operator.asks_model for operator in recipe.endpoints):
        return
    captions = load_record(subset.storage, Tables.CAPTIONS.of(recipe.dataset))
    if captions is None or not captions.parts:
        return
    with databases.borrow(subset.storage) as con:
        faults = count_text_faults(con, scan(subset.storage, captions))

    def format_count(count: int) -> str:
        return subset.format(subset.estimate(count))

    lines = describe_text_faults(faults, recipe.dataset, format_count, _estimated(subset))
    yield from islice(lines, len(select_counts(faults, UNCHECKED)) + MAX_REASONS)


def _estimated(subset: Subset) -> str:
    """Return the remark that labels a number as estimated from a subset, or "" if it is exact."""
    return "" if subset.is_exact else f" (estimated from {subset})"


def _crop_lines(recipe: Recipe) -> list[str]:
    """Return a note on how many documents have a strongly cropped image, if there are any."""
    documents = load_record(recipe.storage, Tables.DOCUMENTS.of(recipe.dataset))
    if documents is None or recipe.level is None:
        return []
    num_cropped, num_checked, _ = strong_crops(recipe.storage, documents, MAX_CROP_PARTS)
    checked = "checked " if len(documents.parts) > MAX_CROP_PARTS else ""
    line = (
        f"{num_cropped:,} of {num_checked:,} {checked}documents of {recipe.dataset} lack more than "
        f"{STRONG_CROP:.0%} of an image, which their text may describe: see `nextscale report`, "
        f"or keep them out of packs with documents.max_cropped={STRONG_CROP}"
    )
    return [line] if num_cropped else []


def _archive_losses(recipe: Recipe) -> Iterator[str]:
    """Yield a note on each unreadable image archive, whose error no sample would show."""
    for source in recipe.sources:
        record = load_record(recipe.storage, Tables.ARCHIVES.of(source.name))
        if record is None:
            continue
        for number, part in enumerate(record.parts):
            if part.num_failed:
                errors = recipe.storage.read_table(record.path(number), ["error"])[0].drop_null()
                for error in errors.to_pylist():
                    yield f"images of {source.name} are missing: {error['message'][:MAX_MESSAGE]}"


def _image_losses(recipe: Recipe, subset: Subset) -> list[str]:
    """Return a note if one reason rejects most images in web documents.

    The funnel does not show this loss, because a page is kept without its rejected images.
    """
    with catalog.connect(subset.storage, query="scores") as con:
        rows = con.execute(
            "SELECT i.reason, any_value(i.name), count(*) AS n, sum(n) OVER () FROM "
            "(SELECT unnest(images) AS i FROM scores WHERE list_contains(?, source)) GROUP BY 1",
            [[source.name for source in recipe.sources]],
        ).fetchall()
    return [
        f"{subset.format(subset.estimate(count))} of {subset.format(subset.estimate(total))} "
        f"images in documents of {recipe.dataset} rejected{_estimated(subset)}: {reason}\n"
        f"  example: {name[:MAX_MESSAGE]}\n"
        f"  fix: {_FIXES.get(reason, 'change the thresholds of `web_images`')}"
        for reason, name, count, total in rows
        if reason is not None and count > total / 2
    ]


def _example(storage: Storage, dataset: str, reason: str) -> tuple[str, str | None] | None:
    """Return (name, error message) of a sample that was rejected or failed for ``reason``.

    The name is ``<file>#<row>`` for a row of a source table, and otherwise the sample's key, or
    its id if the key cannot be typed. Returns None if no sample has this reason.
    """
    # Decisions have a column `reason`. In other tables, the reason is "<stage>:<error type>".
    decision_reason = "if(starts_with(reason, 'balance:'), 'balance', reason)"
    decision_kinds = [kind for kind in Tables if Trait.DECIDES in kind.traits]
    kinds = (*decision_kinds, Tables.CAPTIONS, Tables.DOCUMENTS)
    records = [load_record(storage, kind.of(dataset)) for kind in kinds]

    with databases.borrow(storage) as con:
        for record in records:
            if record is None or not record.parts:
                continue
            kind = parse_table(record.table).kind
            id_sql = "sample_ids[1]" if kind == Tables.DOCUMENTS else "sample_id"
            reason_sql = decision_reason if kind in decision_kinds else ERROR_REASON
            query = f"SELECT {id_sql} FROM {scan(storage, record)} WHERE {reason_sql} = ? LIMIT 1"
            samples = con.execute(query, [reason]).fetchall()
            if samples:
                [(sample_id,)] = samples
                # The view `results` would open the tables of all datasets in the workspace.
                tables = {own.table: own for own in outcome_tables(storage, dataset) if own.parts}
                results = results_sql(storage, tables, partial(load_record, storage))
                sql = (
                    f"SELECT coalesce(table_row, key), failed_message FROM ({results}) "
                    "WHERE sample_id = ?"
                )
                [(key, message)] = con.execute(sql, [sample_id]).fetchall()
                # A command would take the others for an option or a setting.
                is_typable = key.isprintable() and not key.startswith("-") and "=" not in key
                return key if is_typable else sample_id, message
    return None


def _fix(recipe: Recipe, status: str, reason: str, key: str) -> str:
    """Return advice on how to avoid a rejection or failure. ``key`` names an affected sample."""
    rules = {rule.name: rule for rule in snapshot.rules(recipe.storage, recipe.dataset)}
    rules |= {rule.name: rule for rule in recipe.caption_rules}
    # A reason is `<rule>`, `<rule>:missing`, `<stage>:<error type>` or a word such as `balance`.
    name, _, type_ = reason.partition(":")
    words = shlex.join([key, "-w", recipe.workspace])
    hint = f"`nextscale explain {words}` shows all of its values"

    if status == "rejected" and name in rules:
        rule = rules[name]
        if type_ == "missing":
            cause = _explain_missing(recipe, rule, key)
            return f"`{rule.expression}` has no value here{cause}; {hint}"
        if rule in recipe.caption_rules and "checks" in rule.expression:
            return f"correct the texts or their prompt; {hint}, with the failed `checks`"
        action = "raise `top` of" if rule.top else "change"
        return f"{action} the rule `{rule.keep or name}`; {hint}"
    no_caption_advice = recipe.modality.without_captions
    if reason in ("caption:no_caption", "documents:no_text") and no_caption_advice:
        return f"{_FIXES['no_caption']}, or {no_caption_advice}"
    return _FIXES.get(type_ or name, hint)


def _explain_missing(recipe: Recipe, rule: Rule, key: str) -> str:
    """Return a clause with the fields that a rule has read from a sample, or a likely cause."""
    names = list_field_names(rule.expression)
    if names:
        query = "SELECT metadata FROM samples WHERE ? IN (table_row, key, sample_id) LIMIT 1"
        with catalog.connect(recipe.storage, query=query) as con:
            rows = con.execute(query, [key]).fetchall()
        fields = parse_metadata(rows[0][0] if rows else None) or {}
        values = [f"`{name}` is {fields[name]!r:.60}" for name in names if name in fields]
        values += [f"`{name}` is too large" for name in names if is_omitted(fields, name)]
        if SIDECAR_ERROR in fields:
            values = [f"a file is unreadable ({fields[SIDECAR_ERROR]!s:.100})"]
        return f", because {' and '.join(values) or 'the sample lacks its field'}"
    has_gate = any(group.gate for group in recipe.scores)
    return ", perhaps because of a `gate`" if has_gate else ""
