"""Which samples a score group computes: those that any reader of its table asks for.

    reader                 asks for
    the decisions          the samples that no rule has rejected so far
    the drops              the dropped samples, in the groups up to the one with their hashes
    the validation split   all samples, in the groups up to the last one that duplicates compare

Duplicates ask for the same as the split if a rejected sample can decide about a kept one. A
condition that the recipe states as a group's `gate` applies in any case.
"""

import copy
from collections.abc import Iterable, Sequence
from itertools import takewhile

from nextscale.infra.schema import IMAGE_HASHES, OVERRIDE
from nextscale.infra.tables.names import MIXTURE_PREFIX, Tables, parse_table
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.pipelines.decisions.columns import GROUP_COUNTS, rule_columns
from nextscale.pipelines.decisions.duplicates.find import ALL_GATE
from nextscale.pipelines.decisions.rules import RULES_GATE, Rule, may_keep_sql
from nextscale.pipelines.recipes.score_schemas import score_schemas
from nextscale.pipelines.recipes.sections import ScoreGroup
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.index_sources.overrides import list_drops
from nextscale.pipelines.stages.settings import ScoreSettings


def with_stored_readers(recipe: ScoreSettings) -> ScoreSettings:
    """Return a recipe with what the existing mixtures need of its scores.

    Otherwise, its own runs and those of a mixture would each compute the tables again.
    """
    if recipe.is_compared:
        return recipe
    storage = recipe.storage
    names = (name for name in storage.names(Tables.HELD_OUT) if name.startswith(MIXTURE_PREFIX))
    splits = (load_record(storage, Tables.HELD_OUT.of(name)) for name in names)
    if any(split and Tables.DECISIONS.of(recipe.dataset) in split.inputs for split in splits):
        return copy.replace(recipe, is_compared=True)
    return recipe


def needs_image_hashes(recipe: ScoreSettings, samples: Sequence[TableRecord]) -> bool:
    """Return whether a dataset needs the group `IMAGE_HASHES`, or has needed it before.

    No other score describes all images of a page, a conversation or an edit. They always get the
    group, because a takedown must find them in tags when their files are gone.
    """
    modality = recipe.modality
    if modality.image_names_in in ("files", "bytes") and not recipe.as_of:
        return True
    first_columns = score_schemas(recipe)[0].names if recipe.scores else ()
    has_own_hashes = modality.image_names_in == "uri" and "phash" in first_columns
    if modality.image_names_in is None or (has_own_hashes and not _states_gate(recipe.scores[0])):
        return False
    has_drops = modality.has_captions and samples[0].row_filter.amended_for and list_drops(recipe)
    if (recipe.hold_out or recipe.is_compared or has_drops) and not recipe.as_of:
        return True
    decisions = load_record(recipe.storage, Tables.DECISIONS.of(recipe.dataset))
    tables = decisions.inputs if decisions else ()
    return any(parse_table(table).group == IMAGE_HASHES for table in tables)


def _states_gate(group: ScoreGroup) -> bool:
    return group.gate not in (None, RULES_GATE)


def gate_sql(recipe: ScoreSettings, source: Source, group: ScoreGroup | None) -> str | None:
    """Return the SQL condition for the samples that a group scores, or None for all of them.

    Without a ``group``, this is for the table that only hashes the samples. The recipe's rules must
    have been validated.
    """
    if source.reference:  # All of its samples must be compared.
        return None
    may_be_kept = may_keep_sql(skipping_rules(recipe, group), is_image=source.modality.is_image)
    if may_be_kept and _identifies_images(recipe, group) and list_drops(recipe):
        may_be_kept += f" OR {OVERRIDE} = 'drop'"
    stated = group.gate if group and _states_gate(group) else None
    if stated and may_be_kept:
        return f"({stated}\n) AND ({may_be_kept})"
    return stated or may_be_kept


def _identifies_images(recipe: ScoreSettings, group: ScoreGroup | None) -> bool:
    """Return whether a group has the hashes by which copies are found, or precedes such a group."""
    position = recipe.scores.index(group) if group else 0
    return position == 0 or any("phash" in item.names for item in score_schemas(recipe)[position:])


def skipping_rules(recipe: ScoreSettings, group: ScoreGroup | None) -> tuple[Rule, ...]:
    """Return the rules whose rejected samples no reader of a group's table asks for."""
    position = recipe.scores.index(group) if group else 0
    if position <= _find_last_compared(recipe) and _needs_rejected_samples(recipe):
        is_narrowed = recipe.duplicates is not None and recipe.duplicates.gate == RULES_GATE
        return recipe.decide.early_rules if is_narrowed and not has_split(recipe) else ()
    if group is None or group.gate != RULES_GATE:
        return recipe.decide.early_rules
    return known_rules(recipe, rule_columns(*score_schemas(recipe)[:position]).names)


def known_rules(recipe: ScoreSettings, columns: Iterable[str]) -> tuple[Rule, ...]:
    """Return the rules before the first one that needs another column, or other samples.

    A later rule would change a sample's reason, or the rows that a `top` rule ranks.
    """
    known = {name.lower() for name in columns}
    rules = recipe.decide.applied_rules
    return tuple(takewhile(lambda rule: rule.keep is not None and rule.columns <= known, rules))


def has_split(recipe: ScoreSettings) -> bool:
    """Return whether a split or `exclude` relates samples, which `duplicates.gate` cannot limit."""
    return bool(recipe.hold_out) or recipe.is_compared


def _needs_rejected_samples(recipe: ScoreSettings) -> bool:
    """Return whether the validation split or the duplicates ask for all samples."""
    # Another dataset or an earlier run may have kept them, and their copies must get the same role.
    if recipe.hold_out:
        return True
    duplicates = recipe.duplicates
    if duplicates is None:
        return False
    rules = (*recipe.decide.rules, *recipe.caption_rules)
    counts_copies = any(name.endswith(GROUP_COUNTS) for rule in rules for name in rule.columns)
    has_all = duplicates.gate == ALL_GATE or recipe.is_compared
    return has_all or duplicates.prefers_source or counts_copies


def _find_last_compared(recipe: ScoreSettings) -> int:
    """Return the position of the last group that duplicates compare. The first one has `sha256`."""
    compared = recipe.duplicates.compared_columns if recipe.duplicates else set()
    schemas = enumerate(score_schemas(recipe))
    return max((number for number, schema in schemas if compared & {*schema.names}), default=0)
