"""Let an image pass the rules on its caption if one of its further captions passes them.

The stage `recaption` then leaves out the first caption (see `stages.recaption.choices`). A rule
with ``top`` needs one value for each image, and a rule that only reads ``metadata`` describes the
image itself, so both judge it with its first caption.
"""

from collections.abc import Collection, Sequence

from nextscale.infra.schema import SOURCE_TEXT_SCORES, SOURCE_TEXTS
from nextscale.infra.sql.queries import quote
from nextscale.infra.sql.results import score_names
from nextscale.infra.sql.texts import metadata_of_text
from nextscale.pipelines.decisions.columns import ScoredPart
from nextscale.pipelines.decisions.rules import CAPTION_SCORES, Rule
from nextscale.pipelines.decisions.values import columns_of, unread_sql, value_sql


def list_versions(rules: Sequence[Rule], parts: Sequence[ScoredPart]) -> list[str]:
    """Return texts for the fingerprint of decisions, or none if no further caption can matter."""
    return ["further captions 1"] if _may_matter(rules, parts) else []


def excuse_sql(failure: str, rule: Rule, rules: Sequence[Rule], parts: Sequence[ScoredPart]) -> str:
    """Return the `failure_sql` of a rule, with NULL for the images that a further caption saves.

    That caption must pass all of the dataset's ``rules`` that depend on it, and not only this one.
    """
    if not (rule.judges_caption and rule in rules and _may_matter(rules, parts)):
        return failure
    return f"CASE WHEN {_has_usable_caption_sql(rules, parts[0])} THEN NULL ELSE {failure} END"


def _may_matter(rules: Sequence[Rule], parts: Sequence[ScoredPart]) -> bool:
    # The rules after captioning judge the chosen text instead.
    if not parts or parts[0].captions is not None:
        return False
    return parts[0].place.source.modality.is_image and any(rule.judges_caption for rule in rules)


def _has_usable_caption_sql(rules: Sequence[Rule], part: ScoredPart) -> str:
    """Return SQL for whether a further caption passes all conditions that depend on it."""
    conditions = [
        rule.keep
        for rule in rules
        if rule.keep and (rule.judges_caption or "metadata" in rule.columns)
    ]
    has_scores = any(SOURCE_TEXT_SCORES in score_names(record) for record in part.groups)
    return f"len({usable_sql(conditions, has_scores=has_scores)}) > 0"


def usable_sql(
    conditions: Sequence[str], *, has_scores: bool, unknown_scores: Collection[str] = ()
) -> str:
    """Return SQL for the list of an image's further captions that meet all ``conditions``.

    Each caption is judged with its own text, metadata and scores.

    Args:
        conditions: Validated SQL over the columns of a sample.
        has_scores: Whether the column `SOURCE_TEXT_SCORES` exists.
        unknown_scores: The scores of the first caption. Others lack them, and so fail their rules,
            except for the `CAPTION_SCORES` if ``has_scores`` is true.
    """
    values = dict.fromkeys(map(str.lower, unknown_scores), "NULL")
    if has_scores:
        values |= {name: f"{SOURCE_TEXT_SCORES}[_number].{name}" for name in CAPTION_SCORES}
    values |= {"caption": "_text.text", "metadata": metadata_of_text("_text")}

    tests = ["_number > 1", "_text.weight > 0"]
    for condition in conditions:
        tests += [value_sql(condition), f"NOT {unread_sql(condition)}"]
    passes = " AND ".join(tests)
    # The parameter of a lambda hides the column of the same name, which has the first caption.
    for name in sorted(set().union(*map(columns_of, conditions)).intersection(values)):
        passes = f"list_transform([{values[name]}], lambda {quote(name)}: {passes})[1]"
    return f"list_filter({SOURCE_TEXTS}, lambda _text, _number: {passes})"
