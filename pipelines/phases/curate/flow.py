"""The steps that all media share: sources -> samples -> scores -> duplicates -> decisions."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Generic, NamedTuple, TypeVar

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import ALL_IMAGES, SAMPLES
from nextscale.infra.tables import forgotten
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.record_format import check_workspace_format
from nextscale.infra.tables.records import TableRecord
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
)
from nextscale.pipelines.decisions.decide import Decide, Decision
from nextscale.pipelines.decisions.duplicates.find import DuplicatesPhase
from nextscale.pipelines.decisions.rules import check_expression
from nextscale.pipelines.decisions.values import VERSION
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import check_reads, check_weights
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.engine.table import TableAction, materialize
from nextscale.pipelines.phases.curate.blocked import blocklist_phase, check_blocklist
from nextscale.pipelines.phases.curate.downloads import check_downloads, download_phase
from nextscale.pipelines.phases.curate.inputs import SampleInput, ScoreColumns, StoredInput
from nextscale.pipelines.phases.fitted.fitting import check_fitted, check_references, fit_operator
from nextscale.pipelines.recipes.recipe import Recipe, score_schemas
from nextscale.pipelines.sources.archives import split_archives
from nextscale.pipelines.sources.first_samples import check_samples
from nextscale.pipelines.sources.index import Listings, index_phase, list_sources
from nextscale.pipelines.sources.parts import dataset_parts
from nextscale.pipelines.sources.source import Source

R = TypeVar("R", bound=Recipe)

# Of groups that read stored columns, whose rows take microseconds.
STORED_POOL = Pool(num_gpus=0, batch_rows=8192, unit_rows=32_768)
# Of groups that decode all images of a sample, which may be a hundred.
ALL_IMAGES_POOL = Pool(batch_rows=8, unit_rows=64)


@dataclass(frozen=True)
class Pipeline(Generic[R]):
    """How the samples of a modality become documents. `Modality.pipeline` names it."""

    # Raises ConfigError if a gate, rule or template names an unknown column. Reads no files.
    check_rules: Callable[[R], object]
    # Raises ConfigError for unusable weights, workspaces and sources. Returns the sources' files.
    check_inputs: Callable[[R], Listings]
    # Passes each table up to the documents to its `TableAction`, and returns the record of the documents.
    curate: Callable[[R, TableAction, Listings | None], TableRecord]


class Curated(NamedTuple):
    """The tables of a dataset up to its decisions."""

    samples: tuple[TableRecord, ...]  # one per source
    groups: Mapping[str, tuple[TableRecord, ...]]  # score groups in order, by source name
    parts: tuple[ScoredPart, ...]
    decisions: TableRecord

    @property
    def scores(self) -> tuple[TableRecord, ...]:
        """The score groups of all sources."""
        return tuple(group for groups in self.groups.values() for group in groups)


def index_sources(
    recipe: Recipe, run: TableAction, listings: Listings | None
) -> tuple[TableRecord, ...]:
    """Create the samples of each source: one per file, or per row of a table."""
    listings = listings or list_sources(recipe.sources)
    samples = []
    for source in recipe.sources:
        entries, tars = split_archives(source, listings[source.name])
        archives = None
        if tars:
            phase = index_phase(recipe.storage, source, tars, Tables.ARCHIVES.of(source.name))
            archives = run(recipe.storage, phase)
        table = (Tables.LINKS if recipe.media_phase else Tables.SAMPLES).of(source.name)
        phase = index_phase(recipe.storage, source, entries, table, archives)
        record = run(recipe.storage, phase)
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
    """Score all samples, find duplicates, and apply the rules.

    ``score_input`` is `SampleInput`, or a subclass that adds what operators need besides the file.
    """
    blocked = {
        source.name: run(recipe.storage, blocklist_phase(recipe.blocklist, source, record))
        for source, record in zip(recipe.sources, samples, strict=True)
        if recipe.blocklist
    }
    groups = score_sources(recipe, recipe.sources, samples, run, score_input, blocked)
    for_rules = [is_for_rules(schema.names) for schema in score_schemas(recipe)]
    parts = tuple(
        ScoredPart(
            part, (*_of(blocked, part.source), *_choose(groups[part.source.name], for_rules))
        )
        for part in dataset_parts(recipe.sources, samples)
    )
    if recipe.duplicates is not None:
        with_embeddings = ["embedding" in group.columns.names for group in recipe.scores]
        embeddings = tuple(
            group for records in groups.values() for group in _choose(records, with_embeddings)
        )
        for kind in recipe.duplicates.kinds:
            table = DuplicatesPhase(
                recipe.dataset, kind, parts, recipe.duplicates, embeddings, recipe.decide.rules
            )
            record = run(recipe.storage, table)
            parts = tuple(replace(part, duplicates=(*part.duplicates, record)) for part in parts)
    decisions = run(recipe.storage, Decision(recipe.dataset, parts, recipe.decide))
    return Curated(samples, groups, parts, decisions)


def _choose(groups: Iterable[TableRecord], mask: Iterable[bool]) -> Iterable[TableRecord]:
    return (group for group, chosen in zip(groups, mask, strict=True) if chosen)


def _of(tables: Mapping[str, TableRecord] | None, source: Source) -> tuple[TableRecord, ...]:
    return (tables[source.name],) if tables else ()


def score_sources(
    recipe: Recipe,
    sources: Sequence[Source],
    samples: Sequence[TableRecord],
    run: TableAction = materialize,
    score_input: Callable[..., SampleInput] = SampleInput,
    blocked: Mapping[str, TableRecord] | None = None,
) -> dict[str, tuple[TableRecord, ...]]:
    """Compute the score groups in the recipe's order, and return their tables by source.

    ``blocked`` contains the table of the blocklist for each source. Its failed rows are skipped.
    """
    tables: dict[str, tuple[TableRecord, ...]] = {source.name: () for source in sources}
    rejects_forgotten = forgotten.exist(recipe.storage)
    for group, schema in zip(recipe.scores, score_schemas(recipe), strict=True):
        operators = tuple(
            fit_operator(recipe, operator, samples, tables, run)
            for operator in recipe.score_operators(group)
        )
        pool, create_input = group.pool, score_input
        if recipe.reads_stored(group):
            reads = frozenset(name for operator in operators for name in operator.reads)
            create_input = partial(StoredInput, reads=reads)
            if pool == Pool() and "caption" not in reads:  # encoding texts is slow
                pool = STORED_POOL
        elif pool == Pool() and any(ALL_IMAGES.name in op.reads for op in operators):
            pool = ALL_IMAGES_POOL
        for source, record in zip(sources, samples, strict=True):
            earlier = (*_of(blocked, source), *tables[source.name])
            phase = Phase(
                table=Tables.SCORES.of(source.name, group.name),
                key="sample_id",
                schema=schema,
                input=create_input(source, record, earlier, group.gate, rejects_forgotten),
                num_parts=len(record.parts),
                operators=operators,
                pool=pool,
                inputs=(record, *earlier),
                spec={"group": group.name},
                row_filter=group.gate and f"{group.gate} {VERSION}",
                metadata={"columns": describe_columns(schema)},
            )
            tables[source.name] += (run(recipe.storage, phase),)
        if group.gate is None and not recipe.reads_stored(group) and is_for_rules(schema.names):
            rejects_forgotten = False  # This group has seen all samples.
    return tables


def score(
    recipe: Recipe, source: Source, samples: TableRecord, run: TableAction = materialize
) -> tuple[TableRecord, ...]:
    """Return `score_sources` of one source."""
    return score_sources(recipe, [source], [samples], run)[source.name]


def decide_captions(
    recipe: Recipe, curated: Curated, captions: TableRecord, run: TableAction
) -> TableRecord | None:
    """Apply the recipe's rules for captions, if it has any, to the captioned samples."""
    if not recipe.caption_rules:
        return None
    parts = tuple(replace(part, captions=captions) for part in curated.parts)
    rules = Decide(rules=recipe.caption_rules)
    return run(recipe.storage, Decision(recipe.dataset, parts, rules, "caption_decisions"))


def score_columns(recipe: Recipe, curated: Curated, names: Sequence[str]) -> ScoreColumns:
    """Return where a later phase finds the score columns ``names``."""
    writers = [set(names) & set(schema.names) for schema in score_schemas(recipe)]
    numbers = [number for number, written in enumerate(writers) if written]
    if not numbers:
        return ScoreColumns()
    groups = tuple(groups[number] for groups in curated.groups.values() for number in numbers)
    return ScoreColumns(tuple(names), groups)


def check_scores(recipe: Recipe) -> pa.Schema:
    """Return the columns that rules may name. Raises ConfigError for invalid gates and rules."""
    check_blocklist(recipe)
    _check_operators(recipe)
    schemas: list[pa.Schema] = []
    for group, schema in zip(recipe.scores, score_schemas(recipe), strict=True):
        if group.gate:
            place = f"scores.{group.name}.gate"
            kind = check_expression(group.gate, rule_columns(*schemas), place)
            if kind != "BOOLEAN":
                raise ConfigError(f"{place}: `{group.gate}` is {kind}, expected a condition")
        check_fitted(recipe, group, rule_columns(*schemas))
        schemas.append(schema)
    columns = rule_columns(*schemas)
    if recipe.duplicates is not None:
        recipe.duplicates.check(columns)
        columns = pa.schema([*columns, *duplicate_columns(recipe.duplicates.kinds)])
    recipe.decide.check(columns)
    return columns


def _check_operators(recipe: Recipe) -> None:
    """Check that operators read existing columns and write new ones. Raises ConfigError."""
    writers = dict.fromkeys(SAMPLES.names, "the index of the source")
    for group in recipe.scores:
        place = f"scores.{group.name}"
        operators = recipe.score_operators(group)
        is_stored, decoder = recipe.reads_stored(group), operators[0]
        check_reads(
            place, writers if is_stored else (*SAMPLES.names, *recipe.media_columns), operators
        )
        # The decoder writes the same in all groups.
        if not is_stored and type(decoder) not in map(type, group.operators):
            writers |= dict.fromkeys(decoder.writes.names, name_of(decoder))
        wrappers = {id(op.operator): op for op in operators if isinstance(op, FrameScores)}
        for operator in group.operators:
            for name in wrappers.get(id(operator), operator).writes.names:
                if name in writers:
                    raise ConfigError(
                        f"{place}: {name_of(operator)} and {writers[name]} both write `{name}`: "
                        "remove one, or rename its column"
                    )
                writers[name] = name_of(operator)
            if isinstance(operator, Topics):
                check_topics(recipe.decide.balance, (*operator.names, OTHER))
    if recipe.duplicates is not None and recipe.duplicates.semantic and "embedding" not in writers:
        raise ConfigError(
            "duplicates.semantic compares embeddings: add `image_embedding` to a score group"
        )


def check_caption_rules(recipe: Recipe, columns: pa.Schema, captions: pa.Schema) -> None:
    """Check the rules over scores and the columns of ``captions``. Raises ConfigError."""
    added = [field for field in rule_columns(captions) if field.name not in columns.names]
    Decide(rules=recipe.caption_rules).check(pa.schema([*columns, *added]))


def check_workspace(
    recipe: Recipe,
    operators: Sequence[Operator] = (),
    needs_captions: bool = False,
    shows_faces: bool = False,
) -> Listings:
    """Check weights, workspace and sources, and return the files of the sources.

    ``operators`` are those that run besides the recipe's scores. ``needs_captions`` states whether
    documents or scores need the captions of the sources, and ``shows_faces`` whether the recipe
    could blur given faces but does not. Raises ConfigError.
    """
    scores = [operator for group in recipe.scores for operator in group.operators]
    check_weights((*scores, *operators, *filter(None, [recipe.blocklist])))
    check_references(scores)
    recipe.storage.check(writable=True)
    check_workspace_format(recipe.storage)
    listings = list_sources(recipe.sources)
    for source in recipe.sources:
        check_samples(recipe.storage, source, listings[source.name], needs_captions, shows_faces)
    check_downloads(recipe, listings)
    return listings
