"""Inputs with the column ``choices``: the texts and weights of images with several captions.

The captions phase reads those of the source. It checks them, and stores them with those of a model
as ``variants``. The documents read the variants that are usable.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import CAPTION_VARIANT, CHOICES, TEXT_CHOICES
from nextscale.infra.sql.queries import connect_in_memory
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.decisions.rules import Rule, check_expression
from nextscale.pipelines.decisions.values import value_sql
from nextscale.pipelines.engine.phase_spec import InputPart
from nextscale.pipelines.phases.curate.inputs import KeptInput
from nextscale.pipelines.sources.formats.metadata import given_choices
from nextscale.pipelines.sources.parts import DatasetPart

Choices = Mapping[str, Sequence[Mapping[str, Any]]]  # by sample_id
_SAMPLE_COLUMNS = ["key", "occurrence", "table_row", "caption", "metadata"]


@dataclass(frozen=True)
class _ChoicesInput(KeptInput):
    @property
    def columns(self) -> tuple[str, ...]:
        return (*super().columns, CHOICES)

    def rows(self, storage: Storage, part: int) -> pa.Table:
        rows = super().rows(storage, part)
        choices = self._choices(storage, self.parts[part], rows)
        values = map(choices.get, rows["sample_id"].to_pylist())
        return rows.append_column(CHOICES, pa.array(values, TEXT_CHOICES))

    def _choices(self, storage: Storage, place: DatasetPart, rows: pa.Table) -> Choices:
        raise NotImplementedError


@dataclass(frozen=True)
class GivenChoicesInput(_ChoicesInput):
    """Kept samples with the captions of their source.

    A row of a table also gets the captions of the rows in its file that have the same image, if
    they were only rejected as duplicates.
    """

    duplicates: TableRecord | None = None  # the exact ones
    duplicate_rules: frozenset[str] = frozenset()  # names of the rules that reject duplicates

    def part(self, number: int) -> InputPart:
        origin, versions = super().part(number)
        if self.duplicates is not None:
            versions += (self.duplicates.parts[self.parts[number].index].version,)
        return InputPart(origin, versions)

    def _choices(self, storage: Storage, place: DatasetPart, rows: pa.Table) -> Choices:
        repeats = self._repeats(storage, place)
        has_list = pc.match_substring(rows["metadata"], "[")
        has_repeats = pc.is_in(rows["sample_id"], pa.array(repeats, pa.string()))
        rows = rows.select(["sample_id", "caption", "metadata"])
        choices = {}
        for id_, caption, metadata in zip(
            *rows.filter(pc.or_kleene(has_list, has_repeats)).to_pydict().values(), strict=True
        ):
            given = given_choices(place.source, [(caption, metadata), *repeats.get(id_, ())])
            if given and [choice["text"] for choice in given] != [(caption or "").strip()]:
                choices[id_] = given
        return choices

    def _repeats(self, storage: Storage, place: DatasetPart) -> dict[str, list[tuple[str, str]]]:
        """Return caption and metadata of the rows that repeat an image, by the row that is kept."""
        if self.duplicates is None or place.source.kind not in ("parquet", "csv"):
            return {}
        with connect_in_memory() as con:
            for name, path, columns in (
                ("samples", place.samples.path(place.part), _SAMPLE_COLUMNS),
                ("duplicates", self.duplicates.path(place.index), ["group"]),
                ("decisions", self.decisions.path(place.index), ["status", "failed_rules"]),
            ):
                con.register(name, storage.read_table(path, ["sample_id", *columns]))
            # Other files would change a packed document when the source grows.
            rows = con.execute(
                """
                SELECT kept.sample_id, other.caption, other.metadata
                FROM samples AS other JOIN duplicates USING (sample_id)
                JOIN decisions USING (sample_id) JOIN samples AS kept ON kept.sample_id = "group"
                WHERE status = 'rejected' AND len(failed_rules) > 0
                    AND list_has_all(?::VARCHAR[], failed_rules)
                    AND rtrim(other.table_row, '0123456789') = rtrim(kept.table_row, '0123456789')
                ORDER BY len(other.key), other.key, other.occurrence NULLS FIRST
                """,
                [sorted(self.duplicate_rules)],
            ).fetchall()
        repeats = defaultdict(list)
        for kept, caption, metadata in rows:
            repeats[kept].append((caption, metadata))
        return repeats


@dataclass(frozen=True)
class UsableChoicesInput(_ChoicesInput):
    """Kept samples with all of their captions that pass the checks and ``conditions``."""

    conditions: tuple[str, ...] = ()  # see `variant_conditions`

    def part(self, number: int) -> InputPart:
        origin, versions = super().part(number)
        return InputPart(origin, (*versions, *self.conditions))

    def _choices(self, storage: Storage, place: DatasetPart, rows: pa.Table) -> Choices:
        assert self.captions is not None
        captions = storage.read_table(self.captions.path(place.index), ["sample_id", "variants"])
        is_needed = pc.is_in(captions["sample_id"], rows["sample_id"].combine_chunks())
        passes = ["error IS NULL", "len(checks) = 0", *map(value_sql, self.conditions)]
        with connect_in_memory() as con:
            con.register("captions", captions.filter(is_needed))
            return dict(
                con.sql(f"""
                    SELECT sample_id, list({{'text': text, 'weight': weight}} ORDER BY place)
                    FROM (
                        SELECT sample_id, generate_subscripts(variants, 1) AS place,
                            unnest(variants, max_depth := 2)
                        FROM captions
                    )
                    WHERE {" AND ".join(passes)} GROUP BY sample_id HAVING count(*) > 1
                """).fetchall()
            )


def variant_conditions(rules: Sequence[Rule]) -> tuple[str, ...]:
    """Return the conditions of those rules for captions that only name fields of a variant."""
    conditions = []
    for condition in filter(None, (rule.keep for rule in rules)):
        with suppress(ConfigError):
            check_expression(condition, pa.schema(CAPTION_VARIANT), "captions.rules")
            conditions.append(condition)
    return tuple(conditions)
