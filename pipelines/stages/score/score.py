"""The stage `score`: operators add columns, such as the aesthetic score and SigLIP 2's topics.

The operators themselves are in `operators/`, such as `operators.image.aesthetics` and
`operators.image.topics`. No row is removed here, so new thresholds never repeat this work.

A *score group* is a list of operators whose columns form one table per source. Its optional *gate*
is an SQL condition that selects the samples to score. Outdated groups share one pass over the media
if they can (see `engine.one_pass`).

The first group also stores what each sample contains (see `sources.contents`). If it has a gate, or
if there is no group, the table ``scores/<source>/contents`` does this instead. This table skips the
new samples that a rule rejects without their media, and so do all later groups.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

import pyarrow as pa

from nextscale.infra.schema import ALL_IMAGES, SAMPLES
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import Part, RowFilter, TableRecord
from nextscale.operators.embeddings.learned import Learned
from nextscale.operators.operator import Operator
from nextscale.pipelines.decisions.columns import (
    ScoredPart,
    describe_columns,
    is_for_rules,
    score_schema,
    with_content_hashes,
)
from nextscale.pipelines.decisions.values import VERSION, columns_of
from nextscale.pipelines.engine.job import Job, reusable_record
from nextscale.pipelines.engine.one_pass import share_workers
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import Follower
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.engine.stages import split_stages
from nextscale.pipelines.engine.table import TableAction, materialize, stored
from nextscale.pipelines.recipes.recipe import (
    CONTENTS_GROUP,
    RULES_GATE,
    Recipe,
    ScoreGroup,
    all_of,
    gate_rules,
    gate_sql,
    score_schemas,
)
from nextscale.pipelines.sources import contents
from nextscale.pipelines.sources.parts import dataset_parts
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.context import Run, Scored, select_tables
from nextscale.pipelines.stages.inputs import SampleInput, StoredInput, passes_gate
from nextscale.pipelines.stages.score.blocked import blocklist_phase
from nextscale.pipelines.stages.score.fitted.fitting import fit_operator, needs_fitting
from nextscale.pipelines.stages.score.overrides import update_overrides

# The default for score groups that only read stored columns, where a row takes microseconds.
STORED_POOL = Pool(num_gpus=0, batch_rows=8192, unit_rows=32_768)
# The default for score groups that decode all images of a sample, which may have a hundred.
ALL_IMAGES_POOL = Pool(batch_rows=8, unit_rows=64)


def score(
    run: Run[Recipe],
    samples: tuple[TableRecord, ...],
    score_input: Callable[..., SampleInput] = SampleInput,
) -> Scored:
    """Compute all score groups for the table of ``samples`` of each source.

    ``score_input`` is `SampleInput`, or a subclass that loads additional data for the operators.
    """
    recipe = run.recipe
    overrides = update_overrides(recipe, samples, run.action)
    screens = {
        source.name: _screen_source(recipe, source, record, run.action, score_input, overrides)
        for source, record in zip(recipe.sources, samples, strict=True)
    }
    scores_by_source = score_sources(
        recipe, recipe.sources, samples, run.action, score_input, screens, overrides
    )

    # Pair each part of the samples with the score tables that rules may read.
    is_read_by_rules = [is_for_rules(schema.names) for schema in score_schemas(recipe)]
    parts = []
    for part in dataset_parts(recipe.sources, samples):
        scores = select_tables(scores_by_source[part.source.name], is_read_by_rules)
        groups = screens[part.source.name] + scores
        parts.append(ScoredPart(part, groups, overrides=overrides))
    if _hashing_group(recipe):
        hashed = tuple(tables[0] for tables in scores_by_source.values())
    else:
        hashed = tuple(tables[-1] for tables in screens.values())
    return Scored(
        samples=samples,
        groups=scores_by_source,
        parts=tuple(parts),
        overrides=overrides,
        contents=hashed,
    )


def _screen_source(
    recipe: Recipe,
    source: Source,
    samples: TableRecord,
    run: TableAction,
    score_input: Callable[..., SampleInput],
    overrides: TableRecord | None,
) -> tuple[TableRecord, ...]:
    """Return the tables that fail blocklisted and forgotten samples before any score group runs."""
    tables: tuple[TableRecord, ...] = ()
    if recipe.blocklist:
        tables += (run(recipe.storage, blocklist_phase(recipe.blocklist, source, samples)),)
    if _hashing_group(recipe) is None:
        gate = _early_gate(source, recipe)
        rows = score_input(source, samples, tables, gate, hashes_contents=True)
        if gate and overrides is not None:
            rows = replace(rows, overrides=_select_parts(overrides, samples), passes_kept=True)
        phase = _score_phase(CONTENTS_GROUP, Pool(), score_schema(()), (), rows)
        tables += (run(recipe.storage, _keep_scored(recipe, phase) if gate else phase),)
    return tables


def _early_gate(source: Source, recipe: Recipe) -> str | None:
    """Return the SQL condition for the samples whose media are read at all, or None for all."""
    # A learned score may have labels for rejected samples, and all references must be compared.
    is_learned = any(isinstance(operator, Learned) for operator in recipe.listed_operators)
    condition = all_of(recipe.decide.early_rules)
    if condition is None or is_learned or source.reference:
        return None
    # The first image of several edits in a row decides whether they are held out for validation.
    return f'{condition} OR "group" IS NOT NULL'


def _keep_scored(recipe: Recipe, phase: Phase) -> Phase:
    """Let the samples that already have scores pass the `_early_gate` of the hashing phase.

    They may have been trained on or held out. Their hashes pass this on to their duplicates.
    """
    rows = phase.input
    assert isinstance(rows, SampleInput)
    if rows.overrides is not None:  # Other datasets with this source keep other samples.
        phase = replace(
            phase, row_filter=RowFilter(f"{phase.row_filter.gate} or kept in {recipe.dataset}")
        )
    previous = reusable_record(recipe.storage, phase) or stored(recipe.storage, phase)
    if previous is None:
        return phase
    return replace(phase, input=replace(rows, scored=Job(recipe.storage, phase, previous)))


def _hashing_group(recipe: Recipe) -> ScoreGroup | None:
    """Return the first score group if it has no gate, so that it can hash the samples' contents."""
    is_ungated = bool(recipe.scores) and gate_sql(recipe, recipe.scores[0]) is None
    return recipe.scores[0] if is_ungated else None


def group_spec(recipe: Recipe, group: ScoreGroup) -> dict[str, object]:
    """Return the settings that determine the rows of a score group, besides its operators."""
    return _table_spec(group.name, hashes_contents=group is _hashing_group(recipe))


def _table_spec(group: str, *, hashes_contents: bool) -> dict[str, object]:
    return {"group": group, "contents": contents.VERSION} if hashes_contents else {"group": group}


def score_sources(
    recipe: Recipe,
    sources: Sequence[Source],
    samples: Sequence[TableRecord],
    run: TableAction = materialize,
    score_input: Callable[..., SampleInput] = SampleInput,
    screens: Mapping[str, tuple[TableRecord, ...]] | None = None,
    overrides: TableRecord | None = None,
) -> dict[str, tuple[TableRecord, ...]]:
    """Compute the score groups in the recipe's order, and return their tables by source name.

    Args:
        recipe: The recipe that defines the score groups.
        sources: The sources to score.
        samples: The table of samples for each source.
        run: The action to apply to each table.
        score_input: `SampleInput`, or a subclass that loads additional data for the operators.
        screens: Earlier tables for each source name. Their failed rows are not scored.
        overrides: The dataset's overrides. Their corrected captions are scored, and the samples
            that they keep pass the gate `rules`.
    """
    tables: dict[str, tuple[TableRecord, ...]] = {source.name: () for source in sources}
    # All groups get the corrections, because each of them may load the rows of a later one.
    scores_corrections = overrides is not None and _scores_corrections(recipe, overrides)
    for group, schema in zip(recipe.scores, score_schemas(recipe), strict=True):
        operators = tuple(
            fit_operator(recipe, operator, samples, tables, run)
            for operator in recipe.score_operators(group)
        )

        reads = frozenset(name for operator in operators for name in operator.reads)
        create_input = score_input
        if recipe.reads_stored(group):  # A group that only needs stored columns opens no media.
            create_input = partial(StoredInput, reads=reads)

        phases = []
        for source, record in zip(sources, samples, strict=True):
            earlier = (screens[source.name] if screens else ()) + tables[source.name]
            hashes_contents = group is _hashing_group(recipe)
            early_gate = _early_gate(source, recipe)
            gate = early_gate if hashes_contents else _gate_for(source, recipe, group)
            rows = create_input(source, record, earlier, gate, hashes_contents=hashes_contents)
            passes_kept = group.gate == RULES_GATE or bool(hashes_contents and early_gate)
            if overrides is not None and (passes_kept or scores_corrections):
                own_overrides = _select_parts(overrides, record)
                rows = replace(rows, overrides=own_overrides, passes_kept=passes_kept)
            phase = _score_phase(group.name, group.pool, schema, operators, rows)
            if early_gate and not passes_kept:
                # With its own filter, the table finds the rows of an earlier, looser rule again.
                phase = replace(
                    phase, row_filter=RowFilter(f"{phase.row_filter.gate} after {early_gate}")
                )
            if scores_corrections:
                # Other datasets with this source keep their own version of the table.
                row_filter = RowFilter(
                    f"{phase.row_filter.gate} with the captions of {recipe.dataset}"
                )
                phase = replace(phase, row_filter=row_filter)
            if early_gate and hashes_contents:
                phase = _keep_scored(recipe, phase)
            # Other inputs load columns of earlier tables, and texts are cheap to read again.
            if type(rows) is SampleInput and recipe.has_images:
                phase = replace(phase, followers=_find_followers(recipe, group, rows))
            phases.append(phase)

        for source, phase in zip(sources, share_workers(phases), strict=True):
            tables[source.name] += (run(recipe.storage, phase),)
    return tables


def _scores_corrections(recipe: Recipe, overrides: TableRecord) -> bool:
    """Return whether a person has corrected captions, and an operator or a gate reads captions."""
    columns: set[str] = set()
    for group in recipe.scores:
        columns.update(*(operator.reads for operator in recipe.score_operators(group)))
        if group.gate not in (None, RULES_GATE):
            columns.update(columns_of(group.gate))
    return "caption" in columns and bool(overrides.metadata.get("has_captions"))


def _select_parts(table: TableRecord, samples: TableRecord) -> TableRecord:
    """Return a table of the whole dataset with only the parts of one source's ``samples``."""
    parts_by_origin = {part.origin: part for part in table.parts}
    # In a dry run, the table may be outdated and lack some parts.
    empty_part = Part(file="", num_rows=0)
    parts = tuple(parts_by_origin.get(part.origin, empty_part) for part in samples.parts)
    return replace(table, parts=parts)


def _score_phase(
    group: str, pool: Pool, schema: pa.Schema, operators: tuple[Operator, ...], rows: SampleInput
) -> Phase:
    """Return the phase that runs a group's fitted ``operators`` on the samples of one source."""
    if rows.hashes_contents:
        schema = with_content_hashes(schema)

    # Unless the recipe configures the pool, its batch sizes are adapted to what the group reads.
    has_default_pool = pool == Pool()
    reads = {name for operator in operators for name in operator.reads}
    if isinstance(rows, StoredInput):
        if has_default_pool and "caption" not in reads:  # Encoding captions is slow.
            pool = STORED_POOL
    elif has_default_pool and ALL_IMAGES.name in reads:
        pool = ALL_IMAGES_POOL

    overrides = () if rows.overrides is None else (rows.overrides,)
    return Phase(
        table=Tables.SCORES.of(rows.source.name, group),
        key="sample_id",
        schema=schema,
        input=rows,
        num_parts=len(rows.samples.parts),
        operators=operators,
        pool=pool,
        inputs=(rows.samples, *rows.earlier, *overrides),
        spec=_table_spec(group, hashes_contents=rows.hashes_contents),
        # The gate is an SQL filter. A new `VERSION` of its evaluation outdates the table.
        row_filter=RowFilter(f"{rows.gate} {VERSION}" if rows.gate else ""),
        metadata={"columns": describe_columns(schema)},
    )


def _gate_for(source: Source, recipe: Recipe, group: ScoreGroup) -> str | None:
    """Return a group's gate. A reference has none, because all its samples must be compared."""
    return None if source.reference else gate_sql(recipe, group)


def _find_followers(recipe: Recipe, group: ScoreGroup, rows: SampleInput) -> tuple[Follower, ...]:
    """Return the later groups that may run in the pass of ``group``, whose input is ``rows``.

    Images are dropped before the GPU, so a gate cannot wait for the result of a model. Decoding a
    clip again costs more than scoring its few frames in vain, so the other rules suffice for clips.
    """
    known_columns = set(SAMPLES.names)
    for operator in split_stages(recipe.score_operators(group)).before:
        known_columns.update(name.lower() for name in operator.writes.names)

    followers = []
    start = recipe.scores.index(group) + 1
    for later, schema in zip(recipe.scores[start:], score_schemas(recipe)[start:], strict=True):
        operators = recipe.score_operators(later)
        if recipe.reads_stored(later) or any(map(needs_fitting, operators)):
            continue
        later_rows = replace(rows, hashes_contents=False)
        phase = _score_phase(later.name, later.pool, schema, operators, later_rows)
        gate = _gate_for(rows.source, recipe, later)
        if gate is None or gate == rows.gate:
            followers.append(Follower(phase))
        elif columns_of(gate) <= known_columns:
            followers.append(Follower(phase, partial(passes_gate, gate)))
        elif _may_score_in_vain(recipe, group, later):
            rules = gate_rules(recipe, (*SAMPLES.names, *columns_of(gate)))
            known_gate = all_of(rule for rule in rules if rule.columns <= known_columns)
            followers.append(Follower(phase, partial(passes_gate, known_gate or "true")))
    return tuple(followers)


def _may_score_in_vain(recipe: Recipe, group: ScoreGroup, later: ScoreGroup) -> bool:
    """Return whether the next group of clips only needs the frames that ``group`` decodes."""
    is_next = recipe.scores.index(later) == recipe.scores.index(group) + 1
    reads = {name for operator in recipe.score_operators(later) for name in operator.reads}
    has_rules = later.gate == RULES_GATE
    return recipe.modality.is_streamed and is_next and has_rules and ALL_IMAGES.name not in reads


def score_source(
    recipe: Recipe, source: Source, samples: TableRecord, run: TableAction = materialize
) -> tuple[TableRecord, ...]:
    """Compute the recipe's score groups for one source's ``samples``, and return their tables."""
    return score_sources(recipe, [source], [samples], run)[source.name]
