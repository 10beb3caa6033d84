"""The curation steps that all modalities share.

    sources -> samples -> scores -> duplicates -> decisions

Each step describes a table and passes it to the function ``run``, which returns the table's record.
Normally, ``run`` is `materialize`, which computes whatever is outdated. `nextscale status` passes a
function that only compares fingerprints, and `workspace retry` one that selects failed rows. The
sequence of phases is therefore defined only once.

A *score group* is a list of operators whose columns form one table per source. Its optional *gate*
is an SQL condition that selects the samples to score. Outdated groups share one pass over the media
if they can (see `engine.one_pass`).

The first group also stores what each sample contains (see `sources.contents`). If it has a gate, or
if there is no group, the table ``scores/<source>/contents`` does this instead.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Generic, NamedTuple, TypeVar

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import ALL_IMAGES, CONTENT_HASHES, SAMPLES
from nextscale.infra.store.providers import provider_of
from nextscale.infra.tables.leases import check_lease_support
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.record_format import check_workspace_format
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.operators.embeddings.inner_references import InnerReferences
from nextscale.operators.image.frame_scores import FrameScores
from nextscale.operators.image.topics import OTHER, Topics
from nextscale.operators.operator import Operator, name_of
from nextscale.pipelines.decisions.balance import check_topics
from nextscale.pipelines.decisions.columns import (
    ScoredPart,
    describe_columns,
    duplicate_columns,
    is_for_rules,
    rule_columns,
    score_schema,
    with_content_hashes,
)
from nextscale.pipelines.decisions.decide import Decide, Decision
from nextscale.pipelines.decisions.duplicates.find import DuplicatesPhase
from nextscale.pipelines.decisions.rules import check_condition
from nextscale.pipelines.decisions.values import VERSION, columns_of
from nextscale.pipelines.engine.one_pass import share_workers
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import Follower, check_reads, check_weights
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.engine.stages import split_stages
from nextscale.pipelines.engine.table import TableAction, materialize
from nextscale.pipelines.recipes.recipe import (
    CONTENTS_GROUP,
    RULES_GATE,
    Recipe,
    ScoreGroup,
    gate_sql,
    score_schemas,
)
from nextscale.pipelines.sources import contents
from nextscale.pipelines.sources.archives import split_archives
from nextscale.pipelines.sources.first_samples import check_samples
from nextscale.pipelines.sources.index import Listings, index_phase, list_sources
from nextscale.pipelines.sources.joined_tables import index_and_join
from nextscale.pipelines.sources.parts import dataset_parts
from nextscale.pipelines.sources.source import Source, find_modality
from nextscale.pipelines.stages.index_sources.downloads import check_downloads, download_phase
from nextscale.pipelines.stages.inputs import (
    SampleInput,
    ScoreColumns,
    StoredInput,
    passes_gate,
)
from nextscale.pipelines.stages.score.blocked import blocklist_phase, check_blocklist
from nextscale.pipelines.stages.score.fitted.fitting import (
    check_fitted,
    check_references,
    fit_operator,
    needs_fitting,
)
from nextscale.pipelines.stages.score.overrides import update_overrides

R = TypeVar("R", bound=Recipe)

# The default for score groups that only read stored columns, where a row takes microseconds.
STORED_POOL = Pool(num_gpus=0, batch_rows=8192, unit_rows=32_768)
# The default for score groups that decode all images of a sample, which may have a hundred.
ALL_IMAGES_POOL = Pool(batch_rows=8, unit_rows=64)


@dataclass(frozen=True)
class Pipeline(Generic[R]):
    """The functions that turn a modality's sources into documents (see `Modality.pipeline`)."""

    # Raises ConfigError if a gate, rule or template names an unknown column. Reads no files.
    check_rules: Callable[[R], object]
    # Raises ConfigError for unusable weights, workspaces and sources. Returns the sources' files.
    check_inputs: Callable[[R], Listings]
    # Applies a `TableAction` to each table up to the documents, and returns the documents' record.
    curate: Callable[[R, TableAction, Listings | None], TableRecord]


class Curated(NamedTuple):
    """The tables of a dataset up to its decisions."""

    samples: tuple[TableRecord, ...]  # One table per source.
    groups: Mapping[str, tuple[TableRecord, ...]]  # Each source's score tables, by source name.
    parts: tuple[ScoredPart, ...]
    decisions: TableRecord
    overrides: TableRecord | None = None
    inherited: TableRecord | None = None  # The captions that images get from their copies.

    @property
    def scores(self) -> tuple[TableRecord, ...]:
        """The score tables of all sources, as one flat tuple."""
        return tuple(group for groups in self.groups.values() for group in groups)


def index_sources(
    recipe: Recipe, run: TableAction, listings: Listings | None
) -> tuple[TableRecord, ...]:
    """Index each source, download or generate its images if needed, and return its samples.

    Args:
        recipe: The dataset's recipe.
        run: The action to apply to each table, normally `materialize`.
        listings: The files of each source, or None to list them now.
    """
    listings = listings or list_sources(recipe.sources)
    samples = []
    for source in recipe.sources:
        entries, archive_files = split_archives(source, listings[source.name])
        # Samples may refer to images inside archives, so the archives are indexed first.
        archive_index = None
        if archive_files:
            phase = index_phase(
                recipe.storage, source, archive_files, Tables.ARCHIVES.of(source.name)
            )
            archive_index = run(recipe.storage, phase)

        # If images are downloaded or generated (`media_phase`), the index is the intermediate table
        # of links, and `download_phase` writes the samples.
        table = (Tables.LINKS if recipe.media_phase else Tables.SAMPLES).of(source.name)
        record = index_and_join(recipe.storage, source, entries, run, table, archive_index)
        if recipe.media_phase:
            record = run(recipe.storage, download_phase(recipe, source, record))
        samples.append(record)
    return tuple(samples)


def score_and_decide(
    recipe: Recipe,
    samples: tuple[TableRecord, ...],
    run: TableAction,
    score_input: Callable[..., SampleInput] = SampleInput,
) -> Curated:
    """Score all samples, find duplicates, and apply the rules that keep or reject each sample.

    Args:
        recipe: The dataset's recipe.
        samples: The table of samples for each source.
        run: The action to apply to each table, normally `materialize`.
        score_input: `SampleInput`, or a subclass that loads additional data for the operators.
    """
    screens = {
        source.name: _screen_source(recipe, source, record, run, score_input)
        for source, record in zip(recipe.sources, samples, strict=True)
    }
    overrides = update_overrides(recipe, samples, run)
    scores_by_source = score_sources(
        recipe, recipe.sources, samples, run, score_input, screens, overrides
    )

    # Pair each part of the samples with the score tables that rules may read.
    is_read_by_rules = [is_for_rules(schema.names) for schema in score_schemas(recipe)]
    scored_parts = []
    for part in dataset_parts(recipe.sources, samples):
        scores = _select_tables(scores_by_source[part.source.name], is_read_by_rules)
        groups = screens[part.source.name] + scores
        scored_parts.append(ScoredPart(part, groups, overrides=overrides))
    parts = tuple(scored_parts)

    if recipe.duplicates is not None:
        has_embeddings = ["embedding" in group.columns.names for group in recipe.scores]
        embeddings: tuple[TableRecord, ...] = ()
        for records in scores_by_source.values():
            embeddings += _select_tables(records, has_embeddings)
        rules = recipe.decide.rules
        # Each kind of deduplication adds its table to the parts, for later kinds and the rules.
        for kind in recipe.duplicates.kinds:
            table = DuplicatesPhase(
                recipe.dataset, kind, parts, recipe.duplicates, embeddings, rules
            )
            record = run(recipe.storage, table)
            parts = tuple(replace(part, duplicates=(*part.duplicates, record)) for part in parts)

    decisions = run(recipe.storage, Decision(recipe.dataset, parts, recipe.decide))
    return Curated(samples, scores_by_source, parts, decisions, overrides)


def _select_tables(tables: Iterable[TableRecord], mask: Iterable[bool]) -> tuple[TableRecord, ...]:
    """Return the tables whose entry in ``mask`` is true."""
    return tuple(table for table, is_selected in zip(tables, mask, strict=True) if is_selected)


def _screen_source(
    recipe: Recipe,
    source: Source,
    samples: TableRecord,
    run: TableAction,
    score_input: Callable[..., SampleInput],
) -> tuple[TableRecord, ...]:
    """Return the tables that fail blocklisted and forgotten samples before any score group runs."""
    tables: tuple[TableRecord, ...] = ()
    if recipe.blocklist:
        tables += (run(recipe.storage, blocklist_phase(recipe.blocklist, source, samples)),)
    if _hashing_group(recipe) is None:
        rows = score_input(source, samples, tables, hashes_contents=True)
        phase = _score_phase(CONTENTS_GROUP, Pool(), score_schema(()), (), rows)
        tables += (run(recipe.storage, phase),)
    return tables


def _hashing_group(recipe: Recipe) -> ScoreGroup | None:
    """Return the first score group if it reads every sample, so that it can hash their contents."""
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
        gate = gate_sql(recipe, group)

        phases = []
        for source, record in zip(sources, samples, strict=True):
            earlier = (screens[source.name] if screens else ()) + tables[source.name]
            hashes_contents = group is _hashing_group(recipe)
            rows = create_input(source, record, earlier, gate, hashes_contents=hashes_contents)
            passes_kept = group.gate == RULES_GATE
            if overrides is not None and (passes_kept or scores_corrections):
                own_overrides = _select_parts(overrides, record)
                rows = replace(rows, overrides=own_overrides, passes_kept=passes_kept)
            phase = _score_phase(group.name, group.pool, schema, operators, rows)
            if scores_corrections:
                # Other datasets with this source keep their own version of the table.
                row_filter = f"{phase.row_filter or ''} with the captions of {recipe.dataset}"
                phase = replace(phase, row_filter=row_filter)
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
        row_filter=rows.gate and f"{rows.gate} {VERSION}",
        metadata={"columns": describe_columns(schema)},
    )


def _find_followers(recipe: Recipe, group: ScoreGroup, rows: SampleInput) -> tuple[Follower, ...]:
    """Return the later groups that may run in the pass of ``group``, whose input is ``rows``.

    Their gates must not need the result of a model, because images are dropped before the GPU.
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
        gate = gate_sql(recipe, later)
        if gate is None or gate == rows.gate:
            followers.append(Follower(phase))
        elif columns_of(gate) <= known_columns:
            followers.append(Follower(phase, partial(passes_gate, gate)))
    return tuple(followers)


def score(
    recipe: Recipe, source: Source, samples: TableRecord, run: TableAction = materialize
) -> tuple[TableRecord, ...]:
    """Compute the recipe's score groups for one source's ``samples``, and return their tables."""
    return score_sources(recipe, [source], [samples], run)[source.name]


def decide_captions(
    recipe: Recipe, curated: Curated, captions: TableRecord, run: TableAction
) -> TableRecord | None:
    """Apply the recipe's caption rules, and return their decisions, or None if it has none.

    Args:
        recipe: The dataset's recipe.
        curated: The dataset's scores and duplicates, which the rules may also use.
        captions: The dataset's table of captions.
        run: The action to apply to the new table, normally `materialize`.
    """
    if not recipe.caption_rules:
        return None
    parts = tuple(replace(part, captions=captions) for part in curated.parts)
    rules = Decide(rules=recipe.caption_rules)
    return run(recipe.storage, Decision(recipe.dataset, parts, rules, "caption_decisions"))


def score_columns(recipe: Recipe, curated: Curated, names: Sequence[str]) -> ScoreColumns:
    """Find the score tables that contain the columns ``names``, for a later phase to read."""
    # Every source has one table per score group, in the order of these schemas.
    group_mask = [any(name in schema.names for name in names) for schema in score_schemas(recipe)]
    if not any(group_mask):
        return ScoreColumns()

    tables: tuple[TableRecord, ...] = ()
    for source_tables in curated.groups.values():
        tables += _select_tables(source_tables, group_mask)
    return ScoreColumns(tuple(names), tables)


def check_scores(recipe: Recipe) -> pa.Schema:
    """Validate a recipe's operators, gates and rules, and return the columns that rules may use.

    Raises:
        ConfigError: If any of them is invalid, for example because it names an unknown column.
    """
    check_blocklist(recipe)
    _check_operators(recipe)

    # A gate may only use the columns of earlier groups.
    schemas: list[pa.Schema] = []
    for group, schema in zip(recipe.scores, score_schemas(recipe), strict=True):
        if group.gate and group.gate != RULES_GATE:
            check_condition(group.gate, rule_columns(*schemas), f"scores.{group.name}.gate")
        check_fitted(recipe, group, rule_columns(*schemas))
        schemas.append(schema)

    columns = rule_columns(*schemas)
    if recipe.duplicates is not None:
        recipe.duplicates.check(columns)
        columns = pa.schema([*columns, *duplicate_columns(recipe.duplicates.kinds)])
    recipe.decide.check(columns)
    return columns


def _check_operators(recipe: Recipe) -> None:
    """Raise ConfigError if a score operator reads a missing column or writes an existing one."""
    reserved = (*SAMPLES.names, CONTENT_HASHES.name)
    writer_by_column = dict.fromkeys(reserved, "the index of the source")
    for group in recipe.scores:
        place = f"scores.{group.name}"
        for operator in group.operators:
            _check_modality(recipe, place, operator)
        operators = recipe.score_operators(group)
        # A group either reads the stored columns of earlier groups, or opens the media files.
        reads_stored = recipe.reads_stored(group)
        available = writer_by_column if reads_stored else (*SAMPLES.names, *recipe.media_columns)
        check_reads(place, available, operators)

        # A group that opens media starts with a decoder. If the recipe does not list it, its
        # columns are registered without the check below, because several groups may write them.
        decoder = operators[0]
        is_explicit = any(type(operator) is type(decoder) for operator in group.operators)
        is_wrapper = isinstance(decoder, InnerReferences)  # It decodes a page's images itself.
        if not (reads_stored or is_explicit or is_wrapper):
            writer_by_column |= dict.fromkeys(decoder.writes.names, name_of(decoder))

        # If `FrameScores` wraps an image operator, the wrapper determines the written columns.
        wrappers = {
            id(wrapper.operator): wrapper
            for wrapper in operators
            if isinstance(wrapper, FrameScores)
        }
        for operator in group.operators:
            effective_operator = wrappers.get(id(operator), operator)
            for name in effective_operator.writes.names:
                if name in writer_by_column:
                    raise ConfigError(
                        f"{place}: {name_of(operator)} and {writer_by_column[name]} both write "
                        f"`{name}`: remove one, or rename its column"
                    )
                writer_by_column[name] = name_of(operator)
            if isinstance(operator, Topics):
                check_topics(recipe.decide.balance, (*operator.names, OTHER))

    kinds = list(recipe.duplicates.embedding_kinds) if recipe.duplicates else []
    if kinds and "embedding" not in writer_by_column:
        raise ConfigError(
            f"duplicates.{kinds[0]} compares embeddings: add `image_embedding` to a score group"
        )


def _check_modality(recipe: Recipe, place: str, operator: Operator) -> None:
    """Raise ConfigError if an operator would fail every row, like a text operator on images."""
    supported = [find_modality(name) for name in getattr(operator, "modalities", ())]
    # A modality that extends a supported one loads the same kind of bytes.
    classes = tuple(type(modality) for modality in supported)
    if supported and not isinstance(recipe.modality, classes):
        names = " or ".join(f"`{modality.name}`" for modality in supported)
        raise ConfigError(
            f"{place}: {name_of(operator)} is for media {names}, not `{recipe.media}`: remove it"
        )


def check_caption_rules(recipe: Recipe, columns: pa.Schema, captions: pa.Schema) -> None:
    """Raise ConfigError if a caption rule is invalid for the score ``columns`` and ``captions``."""
    added = [field for field in rule_columns(captions) if field.name not in columns.names]
    Decide(rules=recipe.caption_rules).check(pa.schema([*columns, *added]))


def check_workspace(
    recipe: Recipe,
    operators: Sequence[Operator] = (),
    *,
    needs_captions: bool = False,
    shows_faces: bool = False,
) -> Listings:
    """Check the model weights, workspace and sources, and return the files of each source.

    Args:
        recipe: The dataset's recipe.
        operators: The operators that run in addition to the recipe's score operators.
        needs_captions: Whether documents or scores rely on captions from the sources.
        shows_faces: Whether the recipe could blur face boxes from the metadata, but does not.

    Raises:
        ConfigError: If the run could not succeed with these inputs.
    """
    score_operators = [operator for group in recipe.scores for operator in group.operators]
    all_operators = [*score_operators, *operators]
    if recipe.blocklist:
        all_operators.append(recipe.blocklist)
    check_weights(tuple(all_operators))
    check_references(score_operators)

    check_lease_support(recipe.storage)
    for source in recipe.sources:
        # Wrong credentials must not leave an empty workspace behind.
        if not source.is_custom and provider_of(source.storage.root):
            source.storage.check()
    recipe.storage.check(writable=True)
    check_workspace_format(recipe.storage)

    listings = list_sources(recipe.sources)
    for source in recipe.sources:
        check_samples(
            recipe.storage,
            source,
            listings[source.name],
            needs_captions=needs_captions and not source.reference,
            shows_faces=shows_faces,
        )
    check_downloads(recipe, listings)
    return listings
