"""The last lines of a run: how many samples are kept, and why most were lost, if they were."""

import re
from collections.abc import Iterator

from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import scan, scan_without_media
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.phases.summary.counts import tokens_of
from nextscale.pipelines.phases.summary.crops import STRONG_CROP, strong_crops
from nextscale.pipelines.phases.summary.funnel import funnel
from nextscale.pipelines.phases.summary.subset import Subset, open_subset
from nextscale.pipelines.recipes.recipe import Recipe

"""Exit status of a command that keeps no sample, unless the user passes --allow-empty."""
MAX_MESSAGE = 300  # characters
MAX_CROP_PARTS = 8  # of the documents; each run reads them, also if it has computed nothing
_LOSS = re.compile(r"(failed|rejected) (?:later |tokens/\S+ )?(.+)", re.DOTALL)
_PHOTOGRAPHIC = re.compile(r"\b(aesthetic|border_fraction|clarity)\b")
_DOWNLOAD = "these files are damaged or not what their names say: download them again"
_FIXES = dict.fromkeys(("corrupt", "truncated", "unknown_format"), _DOWNLOAD) | {
    "bad_json": "correct this line of the file",
    "bad_sidecar": "save captions as UTF-8, as plain text or as JSON with a `caption`",
    "bad_uri": "use names relative to `path` of the source, or `downloads` for URLs",
    "missing": "check `path` or `image_folder` of the source and its mount, and run "
    "`nextscale workspace retry`",
    "rejected_image": "the column `images` of the scores has the reason for each image",
    "busy_host": "run `nextscale workspace retry` later",
    "balance": "change decide.balance",
    "certificate": "install the package ca-certificates, and run `nextscale workspace retry`",
    "connection": "check the network, and run `nextscale workspace retry`",
    "no_caption": "set `caption_column` of the source",
    "coordinates_cropped": "use a tokenizer with more aspect ratios, or a higher documents.level",
    "coordinates_unclear": "set documents.coordinates to `pixels` or `thousandths`, as the dataset "
    "states, or to `ignore` if the numbers are not positions",
    "forgotten": "`nextscale forget` has removed them for good: delete them from the source",
    "no_key": "give each row a value in `key_column`, or remove this option",
    "repeated_key": "choose a `key_column` with unique values, or remove this option",
    "no_image": "set `image_column` of the source",
    "outside_source": "if you trust the table, add the folder to `allowed_folders` of the source",
    "private_address": "set downloads.operator.allow_private, and run `nextscale workspace retry`",
    "timeout": "if the server is slow, raise `timeout_s` or use fewer workers, and run "
    "`nextscale workspace retry`",
    "too_elongated": "raise documents.max_cropped, if the texts do not describe the edges",
    "too_small_for_level": "use larger images, or lower documents.level",
    "unknown_host": "check the network, and run `nextscale workspace retry`",
}


def count_kept(recipe: Recipe) -> int:
    """Return the number of documents of a dataset that did not fail."""
    documents = load_record(recipe.storage, Tables.DOCUMENTS.of(recipe.dataset))
    return documents.num_rows - documents.num_failed if documents else 0


def loss_lines(recipe: Recipe) -> list[str]:
    """Return the number of kept samples, and why most of all or of the selected ones are lost.

    Without any document, also return the most frequent reason.
    """
    with open_subset(recipe.storage, recipe.dataset) as subset:
        return _loss_lines(recipe, subset)


def _loss_lines(recipe: Recipe, subset: Subset) -> list[str]:
    storage, dataset = recipe.storage, recipe.dataset
    steps = funnel(storage, dataset)
    num_seen, num_kept, num_documents = steps[0][1], dict(steps)["kept"], count_kept(recipe)
    in_words = f"{num_kept:,} of {num_seen:,} samples kept, documents: {num_documents:,}"
    lines = [f"{dataset}: {in_words}" if num_documents else f"no sample of {dataset} was kept"]
    lines += _image_losses(recipe, subset) if "page_images" in recipe.media_columns else []
    lines += _archive_losses(recipe)
    if num_documents and recipe.modality.with_captioner:
        lines += _missing_texts(recipe, subset)
    lines += _crop_lines(recipe)
    num_selected = dict(steps)["selected"]
    decided = steps.index(("selected", num_selected))
    losses = [
        (
            count,
            (num_seen, "samples") if number < decided else (num_selected, "selected samples"),
            match,
        )
        for number, (step, count) in enumerate(steps)
        if count and (match := _LOSS.fullmatch(step))
    ]
    losses.sort(key=lambda loss: loss[0], reverse=True)
    frequent = [loss for loss in losses if loss[0] > loss[1][0] / 2]
    for count, (total, samples), match in frequent or losses[: 0 if num_documents else 1]:
        status, reason = match.groups()
        example = _example(subset.examples, dataset, reason) or _example(storage, dataset, reason)
        assert example is not None, f"no sample of {dataset} has the reason {reason}"
        key, message = example
        lines.append(f"{count:,} of {total:,} {samples} of {dataset} {status}: {reason}")
        lines.append(f"  example: {key}" + (f" ({message[:MAX_MESSAGE]})" if message else ""))
        lines.append(f"  fix: {_fix(recipe, status, reason, key)}")
    return lines + _rule_lines(recipe, dict(steps), num_seen)


def _rule_lines(recipe: Recipe, steps: dict[str, int], num_seen: int) -> list[str]:
    """Return which rules reject most samples together, and whether they are for photographs."""
    counts = {rule: steps.get(f"rejected {rule.name}", 0) for rule in recipe.decide.rules}
    rules = sorted(filter(counts.__getitem__, counts), key=lambda rule: -counts[rule])
    if (num_rejected := sum(counts.values())) <= num_seen / 2:
        return []
    listed = ", ".join(f"{rule.name} {counts[rule] / num_seen:.0%}" for rule in rules)
    lines = [f"rules reject {num_rejected / num_seen:.0%} of {recipe.dataset}: {listed}"]
    lines = lines if len(rules) > 1 else []  # a single rule is named already
    for_photographs = [rule for rule in rules if _PHOTOGRAPHIC.search(rule.expression)]
    if sum(counts[rule] for rule in for_photographs) > num_rejected / 2:
        names = " and ".join(f"`{rule.name}`" for rule in for_photographs)
        lines.append(
            f"  the scores of {names} are made for photographs: for drawings, diagrams or "
            "screenshots, lower their limits or remove these rules"
        )
    return lines


def _missing_texts(recipe: Recipe, subset: Subset) -> Iterator[str]:
    """Yield how many documents have no caption or transitions, because this does not fail them."""
    storage = subset.storage
    captions = load_existing(storage, Tables.CAPTIONS.of(recipe.dataset))
    documents = load_existing(storage, Tables.DOCUMENTS.of(recipe.dataset))
    with catalog.connect(storage, views=False) as con:
        [(count,)] = con.execute(
            f"SELECT count(*) FROM {scan_without_media(storage, documents)} WHERE error IS NULL "
            f"AND sample_ids[1] IN (SELECT sample_id FROM {scan(storage, captions)} "
            "WHERE coalesce(engine, 'none') = 'none')"
        ).fetchall()
    if count:
        yield (
            f"{subset.format(subset.estimate(count))} of {count_kept(recipe):,} documents of "
            f"{recipe.dataset} have no given or generated text{_estimated(subset)}: for a model to "
            f"write it, {recipe.modality.with_captioner}"
        )


def _estimated(subset: Subset) -> str:
    return "" if subset.is_exact else f" (estimated from {subset})"


def _crop_lines(recipe: Recipe) -> list[str]:
    """Return how many documents lack a large part of an image, if there are any."""
    documents = load_record(recipe.storage, Tables.DOCUMENTS.of(recipe.dataset))
    if documents is None or recipe.level is None:
        return []
    num_cropped, num_checked, _ = strong_crops(recipe.storage, documents, MAX_CROP_PARTS)
    checked = "checked " * (len(documents.parts) > MAX_CROP_PARTS)
    line = (
        f"{num_cropped:,} of {num_checked:,} {checked}documents of {recipe.dataset} lack more than "
        f"{STRONG_CROP:.0%} of an image, which their text may describe: see `nextscale report`, "
        f"or reject them with documents.max_cropped={STRONG_CROP}"
    )
    return [line] if num_cropped else []


def _archive_losses(recipe: Recipe) -> Iterator[str]:
    """Yield the archives whose images cannot be read, because no sample has their error."""
    for source in recipe.sources:
        record = load_record(recipe.storage, Tables.ARCHIVES.of(source.name))
        for number, part in enumerate(record.parts if record else ()):
            if record and part.num_failed:
                errors = recipe.storage.read_table(record.path(number), ["error"])[0].drop_null()
                for error in errors.to_pylist():
                    yield f"images of {source.name} are missing: {error['message'][:MAX_MESSAGE]}"


def _image_losses(recipe: Recipe, subset: Subset) -> list[str]:
    """Return why most images of web documents were lost, because this does not fail a document."""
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
        f"  fix: {_FIXES.get(reason, 'change the limits of `web_images`')}"
        for reason, name, count, total in rows
        if reason is not None and count > total / 2
    ]


def _example(storage: Storage, dataset: str, reason: str) -> tuple[str, str | None] | None:
    """Return the place of a sample that was lost for a reason, and the message of its error."""
    decided = "sample_id", "if(starts_with(reason, 'balance:'), 'balance', reason)"
    error = "error.stage || ':' || error.type"
    places = {"decisions": decided, "caption_decisions": decided, "captions": ("sample_id", error)}
    records = [load_record(storage, Tables(kind).of(dataset)) for kind in (*places, "documents")]
    with catalog.connect(storage) as con:
        for record in (*records, *tokens_of(storage, dataset)):
            if record is None or not record.parts:
                continue
            id_, column = places.get(parse_table(record.table).kind, ("sample_ids[1]", error))
            samples = con.execute(
                f"SELECT {id_} FROM {scan(storage, record)} WHERE {column} = ? LIMIT 1", [reason]
            ).fetchall()
            if samples:
                sql = (
                    "SELECT coalesce(table_row, key), failed_message FROM results "
                    "WHERE (dataset, sample_id) = (?, ?)"
                )
                [(key, message)] = con.execute(sql, [dataset, *samples[0]]).fetchall()
                return key, message
    return None


def _fix(recipe: Recipe, status: str, reason: str, key: str) -> str:
    rules = {rule.name: rule for rule in snapshot.rules(recipe.storage, recipe.dataset)}
    rules |= {rule.name: rule for rule in recipe.caption_rules}
    name, _, type_ = reason.partition(":")
    look = f"`nextscale explain '{key}' -w {recipe.workspace}` shows all of its values"
    if status == "rejected" and name in rules:
        rule = rules[name]
        if type_ == "missing":
            return f"`{rule.expression}` has no value here, perhaps because of a `gate`; {look}"
        return (
            f"{'raise `top` of' if rule.top else 'change'} the rule `{rule.keep or name}`; {look}"
        )
    if reason in ("caption:no_caption", "documents:no_text") and recipe.modality.without_captions:
        return f"{_FIXES['no_caption']}, or {recipe.modality.without_captions}"
    return _FIXES.get(type_ or name, look)
