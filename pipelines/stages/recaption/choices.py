"""Phase inputs that add the column ``choices``: an image's alternative captions and their weights.

The caption phase reads the choices that the source provides. It checks them, and stores them as
``variants`` together with a model's captions. The document phase reads the usable variants.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import (
    CAPTION_VARIANT,
    CHOICES,
    CORRECTED,
    OVERRIDE,
    ROUTED_STYLE,
    SOURCE_TEXT_SCORES,
    SOURCE_TEXTS,
    TEXT_CHOICES,
)
from nextscale.infra.sql.queries import connect_in_memory, quote
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.vlm.caption_style import Style
from nextscale.pipelines.decisions.columns import SAMPLE_COLUMNS, select_duplicates
from nextscale.pipelines.decisions.further_captions import usable_sql
from nextscale.pipelines.decisions.rules import Rule, check_expression
from nextscale.pipelines.decisions.values import value_sql
from nextscale.pipelines.engine.phase_spec import InputPart
from nextscale.pipelines.sources.parts import DatasetPart
from nextscale.pipelines.stages.inputs import KeptInput, ScoreColumns, passes_gate, read_for_slice
from nextscale.pipelines.stages.recaption import repeated_rows
from nextscale.pipelines.stages.recaption.repeated_rows import Choices
from nextscale.pipelines.stages.recaption.shown_parts import with_shown_crops

_CONDITION_VERSION = "each caption"  # Change it with the way in which a condition is applied.
_JUDGE_CAPTIONS = f"""
    WITH joined AS (
        SELECT {{columns}} FROM scored {{joins}}
    ), judged AS (
        SELECT sample_id, {SOURCE_TEXTS}[1] AS first_text, {{further}} AS further_texts,
            ((({{first}}) OR {OVERRIDE} = 'keep') AND {{is_useful}}) IS TRUE AS first_passes
        FROM joined
    )
    SELECT sample_id, list_transform(
        if(first_passes AND first_text.weight > 0, [first_text] || further_texts, further_texts),
        lambda item: struct_pack(text := item.text, weight := item.weight)
    )
    FROM judged WHERE NOT first_passes OR len(further_texts) > 0
"""


@dataclass(frozen=True)
class _ChoicesInput(KeptInput):
    """Kept samples with the column ``choices``, which subclasses compute."""

    @property
    def columns(self) -> tuple[str, ...]:
        return (*super().columns, CHOICES)

    def rows(self, storage: Storage, part: int) -> pa.Table:
        """Return a part's kept samples, with ``choices`` for images with alternative captions."""
        rows = super().rows(storage, part)
        choices = self._choices(storage, self.parts[part], rows)
        values = [choices.get(id_) for id_ in rows["sample_id"].to_pylist()]
        return rows.append_column(CHOICES, pa.array(values, TEXT_CHOICES))

    def _choices(self, storage: Storage, dataset_part: DatasetPart, rows: pa.Table) -> Choices:
        """Return the alternative captions by sample id, for the ``rows`` that have any."""
        raise NotImplementedError


@dataclass(frozen=True)
class GivenChoicesInput(_ChoicesInput):
    """Kept samples with those captions of their source that pass the rules.

    The decisions keep a sample if one of its captions passes. Each caption is judged here, with the
    fields of its own row and with its own scores. If none meets ``condition``, the sample has an
    empty list, so that a model captions it.
    """

    condition: str | None = None  # The validated SQL of `Captions.keep_given_if`.
    text_conditions: tuple[str, ...] = ()  # The validated SQL that each further caption must meet.
    # A sample is kept although its first caption fails these, if a further caption passes.
    first_conditions: tuple[str, ...] = ()
    routes: tuple[Style, ...] = ()  # The styles that have a validated condition `when`.
    # These are the scores that any of the conditions above reads.
    condition_scores: ScoreColumns = field(default_factory=ScoreColumns)
    caption_scores: frozenset[str] = frozenset()  # The scores that only describe the first caption.
    duplicates: tuple[TableRecord, ...] = ()  # The tables of duplicates that the conditions read.
    duplicate_rules: tuple[str, ...] = ()  # A row that only these reject passes on its captions.
    crops: ScoreColumns = field(default_factory=ScoreColumns)  # The tables for `with_shown_crops`.

    @property
    def columns(self) -> tuple[str, ...]:
        return (*super().columns, ROUTED_STYLE) if self.routes else super().columns

    def rows(self, storage: Storage, part: int) -> pa.Table:
        """Return a part's kept samples. With ``routes``, they also have `ROUTED_STYLE`."""
        rows = with_shown_crops(storage, self.crops, self.parts[part], super().rows(storage, part))
        if not self.routes:
            return rows
        scored = self._add_scores(storage, self.parts[part], rows)
        names = route_styles(self.routes, len(rows), lambda style: passes_gate(style.when, scored))
        return rows.append_column(ROUTED_STYLE, names)

    def part(self, number: int) -> InputPart:
        """Return a part's stable name and input versions, which include the conditions."""
        origin, versions = super().part(number)
        versions += (*filter(None, [self.condition]), *self.text_conditions)
        if self.condition:
            versions += (_CONDITION_VERSION,)
        if self._shares_captions(self.parts[number]):
            versions += (repeated_rows.VERSION, *self.duplicate_rules)
        versions += tuple(
            table.parts[self.parts[number].index].version for table in self.duplicates
        )
        return InputPart(origin, (*versions, *self.condition_scores.versions(self.parts[number])))

    def _choices(self, storage: Storage, dataset_part: DatasetPart, rows: pa.Table) -> Choices:
        choices = dict(self._own_choices(storage, dataset_part, rows))
        if not self._shares_captions(dataset_part):
            return choices
        copies = repeated_rows.read_rejected_copies(
            storage, dataset_part, self.decisions, self.duplicate_rules
        )
        if not len(copies):
            return choices
        all_choices = {**choices, **self._own_choices(storage, dataset_part, copies)}
        uncorrected = rows.filter(rows[CORRECTED].is_null())
        return {**choices, **repeated_rows.share_captions(uncorrected, copies, all_choices)}

    def _shares_captions(self, dataset_part: DatasetPart) -> bool:
        return bool(self.duplicate_rules) and not dataset_part.source.lists_media

    def _own_choices(self, storage: Storage, dataset_part: DatasetPart, rows: pa.Table) -> Choices:
        """Return the usable captions of each row, unless it only has its first one."""
        choices = self._judge_captions(storage, dataset_part, rows)
        if self.condition:
            is_useful = passes_gate(self.condition, self._add_scores(storage, dataset_part, rows))
            useless_ids = rows["sample_id"].filter(pc.invert(is_useful)).to_pylist()
            choices = {**dict.fromkeys(useless_ids, ()), **choices}
        return choices

    def _add_scores(self, storage: Storage, dataset_part: DatasetPart, rows: pa.Table) -> pa.Table:
        """Return the columns of ``rows`` that conditions may read."""
        scored = rows.select([*SAMPLE_COLUMNS, SOURCE_TEXTS, OVERRIDE])
        for name in self.condition_scores.names:
            values = self.condition_scores.read(storage, dataset_part, name, rows["sample_id"])
            scored = scored.append_column(name, values)
        return scored

    def _judge_captions(
        self, storage: Storage, dataset_part: DatasetPart, rows: pa.Table
    ) -> Choices:
        """Return the captions that pass, unless a sample's first caption is the only one."""
        has_several = pc.greater(pc.list_value_length(rows[SOURCE_TEXTS]), 1)
        rows = rows.filter(pc.and_(has_several, rows[CORRECTED].is_null()))
        if not len(rows):
            return {}
        scored = self._add_scores(storage, dataset_part, rows)

        columns = ["scored.*"]
        joins = ""
        for number, table in enumerate(self.duplicates):
            joins += f" LEFT JOIN d{number} USING (sample_id)"
            values = select_duplicates(table, f"d{number}")
            columns += [f"{value} AS {quote(name)}" for name, value in values.items()]

        further = usable_sql(
            self.text_conditions,
            has_scores=SOURCE_TEXT_SCORES in scored.column_names,
            unknown_scores=self.caption_scores,
        )
        query = _JUDGE_CAPTIONS.format(
            columns=", ".join(columns),
            joins=joins,
            further=further,
            first=" AND ".join(map(value_sql, self.first_conditions)) or "true",
            is_useful=value_sql(self.condition) if self.condition else "true",
        )
        with connect_in_memory() as con:
            con.register("scored", scored)
            for number, table in enumerate(self.duplicates):
                con.register(f"d{number}", storage.read_table(table.path(dataset_part.index)))
            return dict(con.sql(query).fetchall())


@dataclass(frozen=True)
class UsableChoicesInput(_ChoicesInput):
    """Kept samples with all of their captions that pass the checks and ``conditions``."""

    conditions: tuple[str, ...] = ()  # SQL conditions from `variant_conditions`.

    def part(self, number: int) -> InputPart:
        """Return a part's stable name and input versions, which include the conditions."""
        origin, versions = super().part(number)
        return InputPart(origin, (*versions, *self.conditions))

    def _choices(self, storage: Storage, dataset_part: DatasetPart, rows: pa.Table) -> Choices:
        """Return the caption variants that pass all checks, for samples with more than one."""
        assert self.captions is not None
        captions = read_for_slice(
            storage, dataset_part, self.captions, dataset_part.index, "sample_id", "variants"
        )
        is_needed = pc.is_in(captions["sample_id"], rows["sample_id"].combine_chunks())
        return usable_variants(captions.filter(is_needed), self.conditions)


def route_styles(
    routes: Sequence[Style], num_rows: int, meets: Callable[[Style], pa.ChunkedArray]
) -> pa.Array | pa.ChunkedArray:
    """Return for each row the name of the first style whose condition it ``meets``, or null."""
    names = pa.nulls(num_rows, pa.string())
    for style in reversed(routes):  # The first matching style is set last.
        names = pc.if_else(meets(style), style.name, names)
    return names


def usable_variants(captions: pa.Table, conditions: Sequence[str], field: str = "text") -> Choices:
    """Return a field and the weight of each variant that passes, for samples with more than one.

    Args:
        captions: Rows of a table of captions, with ``sample_id`` and ``variants``.
        conditions: The result of `variant_conditions`.
        field: The field of the variants to return.
    """
    # The column `checks` lists the checks that a variant has failed.
    passes = " AND ".join(["error IS NULL", "len(checks) = 0", *map(value_sql, conditions)])
    query = f"""
        SELECT sample_id, list({{'{field}': {field}, 'weight': weight}} ORDER BY list_index)
        FROM (
            SELECT sample_id, generate_subscripts(variants, 1) AS list_index,
                unnest(variants, max_depth := 2)
            FROM captions
        )
        WHERE {passes} GROUP BY sample_id HAVING count(*) > 1
    """
    with connect_in_memory() as con:
        con.register("captions", captions)
        return dict(con.sql(query).fetchall())


def conditions_on_texts(
    rules: Sequence[Rule], decisions: TableRecord, columns: Collection[str]
) -> tuple[str, ...]:
    """Return the SQL conditions of the rules that read any of these columns.

    For a rule with ``top``, a text must reach the cut-off that the ``decisions`` have applied.
    """
    # In a dry run, the decisions may be missing or have other rules.
    cuts = decisions.metadata.get("cuts", {}).get("quantiles", {})
    conditions = []
    for rule in rules:
        if rule.columns.isdisjoint(columns):
            continue
        if rule.keep is not None:
            conditions.append(rule.keep)
        if cuts.get(rule.name):
            conditions.append(rule.condition(cuts[rule.name]))
    return tuple(conditions)


def variant_conditions(rules: Sequence[Rule]) -> tuple[str, ...]:
    """Return the SQL conditions of the caption rules that can be applied to each caption variant.

    Rules that refer to other columns, such as image scores, are skipped.
    """
    conditions = []
    for rule in rules:
        condition = rule.keep
        if not condition:
            continue
        # `check_expression` raises for a column that variants lack, which skips the rule.
        with suppress(ConfigError):
            check_expression(condition, pa.schema(CAPTION_VARIANT), "captions.rules")
            conditions.append(condition)
    return tuple(conditions)
