"""Resolve a mixture's ``exclude`` to versions of packs and to steps of training runs."""

from collections.abc import Sequence

from nextscale.infra.errors import ConfigError, prefix_errors
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import traces
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.pins import run_name
from nextscale.infra.tables.records import load_record
from nextscale.infra.tables.tags import name_packs, select_packs
from nextscale.pipelines.mixtures.recipe import Exclusion
from nextscale.pipelines.stages.pack.spec import UsedDocuments


def resolve_exclusions(storage: Storage, exclude: Sequence[Exclusion]) -> tuple[UsedDocuments, ...]:
    """Return the current versions of the packs and runs that a mixture excludes.

    A run includes its earlier stages. Raises ConfigError if the packs or a stage's trace do not
    exist, or if the run has not reached ``until_step``.
    """
    used = []
    for exclusion in exclude:
        if exclusion.packs is None:
            used += _resolve_run(storage, exclusion)
            continue
        with prefix_errors("exclude"):
            version, table = select_packs(storage, exclusion.packs)
        record = load_record(version, table)
        if record is None:
            existing = ", ".join(storage.names(Tables.PACKS)) or "none"
            raise ConfigError(
                f"exclude: {storage.path(table)} does not exist: pack it first, or name other "
                f"packs (the workspace has {existing})"
            )
        used.append(UsedDocuments(name_packs(version, table), record.version))
    return tuple(used)


def _resolve_run(storage: Storage, exclusion: Exclusion) -> list[UsedDocuments]:
    """Return the steps of an excluded run, and of its earlier stages."""
    assert exclusion.run is not None
    runs = {run.name: run for run in traces.list_runs(storage)}
    run = runs.get(exclusion.run) or runs.get(run_name(storage, exclusion.run))
    if run is None:
        raise ConfigError(
            f"exclude: the run {exclusion.run} has no trace in {storage.root}: name its `packs` "
            f"instead, or another run (the workspace has {', '.join(runs) or 'none'})"
        )

    query = f"SELECT max(step) FROM training_steps WHERE training_run = {literal(run.name)}"
    with catalog.connect(storage, query=query) as con:
        [(last_step,)] = con.sql(query).fetchall()
    last_step = last_step or 0
    # Without a fixed step, the mixture would change whenever the run takes another step.
    if exclusion.until_step is None or exclusion.until_step > last_step:
        raise ConfigError(
            f"exclude: until_step is {exclusion.until_step or 'missing'}, and {run.name} has "
            f"reached step {last_step}: set it to the step from which you will continue"
        )

    last_steps = dict(run.origins) | {run.run_id: exclusion.until_step}
    untraced = last_steps.keys() - {stage.run_id for stage in runs.values()}
    if untraced:
        raise ConfigError(
            f"exclude: {run.name} continues the run {min(untraced)}, which has no trace in "
            f"{storage.root}: name the `packs` of all stages instead"
        )
    return [
        UsedDocuments(stage.name, stage.run_id, last_steps[stage.run_id])
        for stage in runs.values()
        if stage.run_id in last_steps
    ]
