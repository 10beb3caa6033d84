"""Compare the overrides of a person with those that the last run has applied."""

from collections.abc import Sequence
from typing import NamedTuple

import duckdb

from nextscale.infra.schema import CORRECTED, OVERRIDE
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.stages.index_sources.override_file import Override, read_overrides
from nextscale.pipelines.stages.index_sources.overrides import load_override_labels


class OverrideState(NamedTuple):
    """The override of a sample, before and after the next run."""

    wanted: Override | None
    applied: Override | None = None
    replaced_caption: str | None = None  # It returns if the applied correction is removed.
    is_in_file: bool = False  # Whether the recipe's file decides, whatever the page saves.

    def uncorrected(self, caption: str | None) -> str:
        """Return the caption without any correction, given the caption in the tables."""
        is_corrected = self.applied and self.applied.caption
        return (self.replaced_caption if is_corrected else caption) or ""


def load_override_states(
    con: duckdb.DuckDBPyConnection, recipe: Recipe, ids: Sequence[str]
) -> dict[str, OverrideState]:
    """Return the state of each sample. ``con`` has the table ``explored`` and the views."""
    labels = load_override_labels(recipe)
    states = {sample_id: OverrideState(labels.get(sample_id)) for sample_id in ids}
    if OVERRIDE not in con.sql("FROM samples LIMIT 0").columns:
        return states

    in_file = {line.sample: line.override for line in read_overrides(recipe)}
    # An override follows a renamed file, but still has the former key or id.
    unmatched_names = con.execute(
        "SELECT unnest(?::VARCHAR[]) EXCEPT SELECT unnest([sample_id, key]) FROM explored",
        [[*labels, *in_file]],
    ).fetchall()
    overrides = labels | in_file
    unmatched = {overrides[name] for (name,) in unmatched_names}

    rows = con.execute(
        f"SELECT sample_id, key, {OVERRIDE} = 'keep', {CORRECTED}, replaced_caption FROM samples "
        f"WHERE {OVERRIDE} IS NOT NULL AND sample_id IN (SELECT unnest(?::VARCHAR[]))",
        [list(ids)],
    ).fetchall()
    for sample_id, key, keep, corrected, replaced in rows:
        applied = Override(keep, corrected)
        from_file = in_file.get(sample_id) or in_file.get(key)
        wanted = from_file or labels.get(sample_id) or (applied if applied in unmatched else None)
        states[sample_id] = OverrideState(wanted, applied, replaced, from_file is not None)
    return states
