"""The stage `deduplicate`: mark exact, perceptual, cropped and semantic duplicates.

The searches are in `decisions.duplicates`. They only add columns, by which rules reject copies.
"""

from dataclasses import replace

from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.decisions.duplicates.find import ALL_GATE, DuplicatesPhase
from nextscale.pipelines.stages.context import Run, Scored, select_tables
from nextscale.pipelines.stages.settings import DeduplicationSettings


def deduplicate(run: Run[DeduplicationSettings], scored: Scored) -> Scored:
    """Add a table for each kind of duplicates that the recipe asks for."""
    recipe = run.recipe
    if recipe.duplicates is None:
        return scored
    duplicates = recipe.duplicates
    # The groups relate samples to validation samples, so no condition may leave a sample out.
    if duplicates.condition and scored.has_split:
        duplicates = replace(duplicates, gate=ALL_GATE)
    has_embeddings = ["embedding" in group.columns.names for group in recipe.scores]
    embeddings: tuple[TableRecord, ...] = ()
    for records in scored.groups.values():
        embeddings += select_tables(records, has_embeddings)

    # Each kind of deduplication adds its table to the parts, for later kinds and the rules.
    parts = scored.parts
    rules = (*recipe.decide.applied_rules, *recipe.caption_preferences)
    for kind in recipe.duplicates.kinds:
        table = DuplicatesPhase(recipe.dataset, kind, parts, duplicates, embeddings, rules)
        record = run.update(table)
        parts = tuple(replace(part, duplicates=(*part.duplicates, record)) for part in parts)
    return replace(scored, parts=parts)
