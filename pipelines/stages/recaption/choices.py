"""Phase inputs that add the column ``choices``: an image's alternative captions and their weights.

The caption phase reads the choices that the source provides. It checks them, and stores them as
``variants`` together with a model's captions. The document phase reads the usable variants.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import CAPTION_VARIANT, CHOICES, TEXT_CHOICES
from nextscale.infra.sql.queries import connect_in_memory
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.decisions.columns import SAMPLE_COLUMNS
from nextscale.pipelines.decisions.rules import Rule, check_expression
from nextscale.pipelines.decisions.values import value_sql
from nextscale.pipelines.engine.phase_spec import InputPart
from nextscale.pipelines.sources.formats.metadata import given_choices
from nextscale.pipelines.sources.parts import DatasetPart
from nextscale.pipelines.stages.inputs import KeptInput, ScoreColumns, passes_gate, read_for_slice

Choices = Mapping[str, Sequence[Mapping[str, Any]]]  # Maps sample ids to lists of {text, weight}.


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
    """Kept samples with all captions that their source provides, or that they inherit.

    A sample that does not meet ``condition`` has an empty list, so that a model captions it.
    """

    condition: str | None = None  # The validated SQL of `Captions.keep_given_if`.
    condition_scores: ScoreColumns = field(default_factory=ScoreColumns)  # The scores in it.

    def part(self, number: int) -> InputPart:
        """Return a part's stable name and input versions, which include the condition."""
        origin, versions = super().part(number)
        if self.condition:
            versions += (self.condition, *self.condition_scores.versions(self.parts[number]))
        return InputPart(origin, versions)

    def _choices(self, storage: Storage, dataset_part: DatasetPart, rows: pa.Table) -> Choices:
        choices = self._collect_captions(storage, dataset_part, rows)
        useless: Choices = {id_: [] for id_ in self._find_useless(storage, dataset_part, rows)}
        return {**choices, **useless}

    def _find_useless(
        self, storage: Storage, dataset_part: DatasetPart, rows: pa.Table
    ) -> list[str]:
        """Return the ids of the samples that do not meet the condition."""
        if not self.condition:
            return []
        ids = rows["sample_id"]
        scored = rows.select(SAMPLE_COLUMNS)
        for name in self.condition_scores.names:
            values = self.condition_scores.read(storage, dataset_part, name, ids)
            scored = scored.append_column(name, values)
        is_useful = passes_gate(self.condition, scored)
        return list(ids.filter(pc.invert(is_useful)).to_pylist())

    def _collect_captions(
        self, storage: Storage, dataset_part: DatasetPart, rows: pa.Table
    ) -> Choices:
        """Collect each image's captions from lists in its metadata and from its copies.

        Samples that have nothing but their own caption are left out.
        """
        inherited = {}
        if self.inherited is not None:
            heirs = storage.read_table(self.inherited.path(dataset_part.index)).to_pylist()
            inherited = {heir["sample_id"]: heir["captions"] for heir in heirs}
        # These cheap filters avoid parsing the metadata of every row.
        may_have_list = pc.match_substring(rows["metadata"], "[")
        is_heir = pc.is_in(rows["sample_id"], pa.array(inherited, pa.string()))
        rows = rows.select(["sample_id", "caption", "metadata"])
        rows = rows.filter(pc.or_kleene(may_have_list, is_heir))

        choices = {}
        for row in rows.to_pylist():
            id_ = row["sample_id"]
            caption_rows = [(row["caption"], row["metadata"])]
            caption_rows += [
                (text, None) for text in inherited.get(id_, ()) if text != row["caption"]
            ]
            given = given_choices(dataset_part.source.caption_column, caption_rows)
            texts = [choice["text"] for choice in given]
            own_caption = (row["caption"] or "").strip()
            if texts and texts != [own_caption]:
                choices[id_] = given
        return choices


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
        # The column `checks` lists the checks that a variant has failed.
        conditions = ["error IS NULL", "len(checks) = 0"]
        conditions += [value_sql(condition) for condition in self.conditions]
        query = f"""
            SELECT sample_id, list({{'text': text, 'weight': weight}} ORDER BY list_index)
            FROM (
                SELECT sample_id, generate_subscripts(variants, 1) AS list_index,
                    unnest(variants, max_depth := 2)
                FROM captions
            )
            WHERE {" AND ".join(conditions)} GROUP BY sample_id HAVING count(*) > 1
        """
        with connect_in_memory() as con:
            con.register("captions", captions.filter(is_needed))
            return dict(con.sql(query).fetchall())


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
