"""Duplicates of a dataset: equal files, similar texts, and images that look the same or similar.

Each kind is a phase that writes the table ``duplicates/<dataset>/<kind>``: the group of each row,
and one row per group as its representative. Rules can reject the other rows by the columns
``exact_duplicate``, ``near_text_duplicate``, ``perceptual_duplicate`` and ``semantic_duplicate``.
``exact_group_size``, ``exact_group_captions`` and so on count the rows and captions of the group.
"""

import logging
import re
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any, Literal

import duckdb
import pyarrow as pa

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import DUPLICATES, digest
from nextscale.infra.sql.queries import literal, scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.operators.image.perceptual_hash import DEFAULT_MAX_DIFFERENCE, DEFAULT_RADIUS
from nextscale.pipelines.decisions.columns import ScoredPart, duplicate_columns, scores_sql
from nextscale.pipelines.decisions.duplicates import (
    embeddings,
    groups,
    hashes,
    known_pairs,
    signatures,
)
from nextscale.pipelines.decisions.duplicates.embeddings import Semantic
from nextscale.pipelines.decisions.duplicates.signatures import NearText
from nextscale.pipelines.decisions.rules import Rule, check_rule
from nextscale.pipelines.engine.pool import Retry, RunCosts
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.table import stored
from nextscale.pipelines.engine.temporary_folder import temporary_folder
from nextscale.pipelines.engine.whole_table import WholeTable

logger = logging.getLogger(__name__)

Kind = Literal["exact", "near_text", "perceptual", "semantic"]

PREFER = ("if(caption <> '', 1, 0)", "width * height", "aesthetic", "num_chars")
KEYS: dict[Kind, str] = {
    "exact": "sha256",
    "near_text": "minhash",
    "perceptual": "phash",
    "semantic": "sample_id",
}
VERSION = 3  # changes when the algorithm changes, so that tables are recomputed


@dataclass(frozen=True, kw_only=True)
class Perceptual:
    """Images that look the same, found by their perceptual hashes."""

    # How many of the 64 bits may differ. 4 finds images that were re-encoded or resized. Mirrored,
    # rotated and strongly cropped images are never found.
    radius: int = DEFAULT_RADIUS
    # Levels by which any part of two images may differ, so that another text or colour makes
    # another image. With null, the hashes decide alone, and also find copies with watermarks or
    # other colours, and with `radius: 8` those with small crops and thin borders.
    max_difference: float | None = DEFAULT_MAX_DIFFERENCE

    def __post_init__(self) -> None:
        if not 0 <= self.radius <= 8:
            raise ConfigError(f"radius is {self.radius}: use 0 to 8")
        check_range(self, ("max_difference",), 0)


@dataclass(frozen=True, kw_only=True)
class Duplicates:
    """Which kinds of duplicates to find, and which row of each group to keep."""

    gate: str | None = None  # SQL condition over scores that selects the rows to compare
    # SQL expressions over scores. Of the rows that pass the other rules, the one with the highest
    # value is kept. Ties are decided by the next expression. Of equal rows, the one that was kept
    # before stays, or else the one with the lowest sample_id. The default ignores missing scores,
    # and starts with the `by` of rules with `top`.
    prefer: tuple[str, ...] = PREFER
    exact: bool = True
    near_text: NearText | None = None
    perceptual: Perceptual | None = field(default_factory=Perceptual)
    semantic: Semantic | None = None
    memory_gb: float = 4.0  # approximate limit; the semantic search has its own (see `embeddings`)

    def __post_init__(self) -> None:
        check_range(self, ("memory_gb",), 0.5)

    @property
    def kinds(self) -> tuple[Kind, ...]:
        return tuple(kind for kind in KEYS if getattr(self, kind))

    def check(self, columns: pa.Schema) -> None:
        """Check that gate, preferences and kinds fit the score columns. Raises ConfigError."""
        if self.gate is not None:
            check_rule(Rule(name="duplicates.gate", keep=self.gate), columns)
        for expression in self.preferences(columns):
            check_rule(Rule(name="duplicates.prefer", top=1, by=expression), columns)
        if self.semantic is not None:
            embeddings.import_faiss()
        for name in self.kinds:
            if KEYS[name] not in columns.names:
                raise ConfigError(
                    f"duplicates.{name} compares `{KEYS[name]}`, which no operator writes: add its "
                    f"operator, or set `{name}: {'false' if name == 'exact' else 'null'}`"
                )

    def is_used_by(self, rule: Rule) -> bool:
        """Return whether a rule names a column of the duplicates."""
        names = {column.name for column in duplicate_columns(self.kinds)}
        return not names.isdisjoint(re.findall(r"\w+", rule.expression.lower()))

    def rule_preferences(self, rules: Sequence[Rule]) -> tuple[str, ...]:
        """Return what comes before ``prefer``, so that rules keep a representative if they can."""
        if not any(map(self.is_used_by, rules)):
            return ()
        others = [rule for rule in rules if not self.is_used_by(rule)]
        conditions = " AND ".join(f"({rule.keep}\n)" for rule in others if rule.keep)
        passes = [f"coalesce({conditions}, false)"] if conditions else []
        return (*passes, *(rule.by for rule in others if rule.by and self.prefer == PREFER))

    def preferences(self, columns: pa.Schema) -> tuple[str, ...]:
        """Return ``prefer``, without the default expressions whose columns do not exist."""
        if self.prefer != PREFER:
            return self.prefer
        known = {"if", *columns.names}
        return tuple(sql for sql in PREFER if {*re.findall(r"[a-z_]+", sql)} <= known)


@dataclass(frozen=True, kw_only=True)
class TextDuplicates(Duplicates):
    """`Duplicates` of texts and web documents, which have no perceptual hashes."""

    perceptual: Perceptual | None = None


@dataclass(frozen=True)
class DuplicatesPhase:
    """The table with one kind of duplicates of a dataset."""

    dataset: str
    kind: Kind
    parts: tuple[ScoredPart, ...]  # with all score groups that can fail a row or that SQL names
    config: Duplicates
    embeddings: tuple[TableRecord, ...] = ()  # one table per source, for the semantic kind
    rules: tuple[Rule, ...] = ()  # of the decisions

    @property
    def table(self) -> str:
        return Tables.DUPLICATES.of(self.dataset, self.kind)

    @property
    def inputs(self) -> tuple[TableRecord, ...]:
        scores = {record.table: record for part in self.parts for record in part.tables}
        return (*scores.values(), *(self.embeddings if self.kind == "semantic" else ()))

    @property
    def spec(self) -> dict[str, Any]:
        """The settings that this kind depends on."""
        return {
            "duplicates": self.kind,
            "gate": self.config.gate,
            "prefer": (*self.config.rule_preferences(self.rules), *self.config.prefer),
            "near": getattr(self.config, self.kind),
            "version": VERSION,
        }

    @cached_property
    def row_spec(self) -> str:
        return records.row_spec(self.spec)

    @cached_property
    def fingerprint(self) -> str:
        # A group depends on all rows, so each value depends on which rows exist.
        return records.fingerprint(self.row_spec, self.inputs)

    def materialize(
        self, storage: Storage, retry: Retry | None = None, costs: RunCosts | None = None
    ) -> TableRecord:
        """Write the table if it is outdated, and return its record.

        The record's metadata are those of `groups.group_metadata` and `hashes.search_metadata`.
        """
        old = stored(storage, self)
        if old is not None and old.fingerprint == self.fingerprint:
            logger.info(f"  {self.table:<28} up to date ({old.num_rows:,} rows)")
            # It exists if the last run was killed at its end.
            storage.remove(f"{self.table}/_units/{old.metadata.get('search')}")
            return old
        started = time.time()
        known, kept, search = [], "", digest(self.fingerprint)[:12]
        if old is not None and old.parts:
            known = [p for p in old.metadata.get("files", ()) if p.startswith(self._pairs)]
            # A copy that is added later does not replace a sample whose document is packed.
            kept = f"SELECT sample_id FROM {scan(storage, old)} WHERE representative"
            search = digest(search, old.version, *known)[:12]  # it depends on them
        units = f"{self.table}/_units/{search}"
        parts = self._write_parts(storage, units, known, kept)
        metadata = groups.group_metadata(storage, [f"{self.table}/{part.file}" for part in parts])
        if self.kind == "perceptual":
            metadata |= hashes.search_metadata(storage, units)
        if self.kind != "exact":
            pairs = known_pairs.pairs_metadata(storage, f"{self._pairs}-{search}")
            metadata |= {"search": search, **pairs}
        record = TableRecord(
            self.table, self.fingerprint, self.row_spec, "sample_id", parts, metadata
        )
        record = records.finish(storage, record, self.spec, self.inputs, started)
        storage.remove(units)
        return record

    @property
    def _pairs(self) -> str:
        """The start of the paths of stored pairs that this phase can use.

        All rows are compared again with other settings, and after `nextscale workspace compact`,
        because a search in steps is not always exactly equal.
        """
        layout = max(part.place.origin.split("/")[1].rpartition("-")[0] for part in self.parts)
        settings = records.row_spec({"near": getattr(self.config, self.kind), "version": VERSION})
        return f"{self.table}/{known_pairs.FOLDER}/{digest(settings, layout)[:12]}"

    def _write_parts(
        self, storage: Storage, units: str, known: Sequence[str], kept: str
    ) -> tuple[Part, ...]:
        """Group all rows, and write the parts that are missing."""
        version = units.rpartition("/")[2]
        writer = WholeTable(storage, self.table, version, DUPLICATES, "sample_id")
        # DuckDB and the search for pairs use half of the memory each.
        memory_bytes = int(self.config.memory_gb * 2**30 / 2)
        with temporary_folder("duplicates") as temporary:
            con = groups.open_database(storage, temporary, memory_bytes)
            scores = f"SELECT * EXCLUDE (error) FROM ({scores_sql(storage, self.parts[:1])})"
            columns = con.sql(f"{scores} LIMIT 0").to_arrow_table().schema
            self.config.check(columns)
            preferences = (
                *self.config.rule_preferences(self.rules),
                *self.config.preferences(columns),
            )
            selects = [self._members_sql(storage, part, preferences) for part in self.parts]
            if not all(writer.is_written(part.place.origin) for part in self.parts):
                groups.create_members(con, selects, len(preferences), kept)
                self._find_pairs(con, storage, units, known, memory_bytes)
                self._form_groups(con, storage, "miniature" in columns.names)
            progress = Progress(self.table, len(self.parts), "parts")
            parts = []
            for number, part in enumerate(self.parts):
                compute = partial(groups.group_part, con, number, selects[number])
                parts.append(writer.write(part.place.origin, compute))
                progress.add(1)
            progress.close()
            con.close()
        return tuple(parts)

    def _form_groups(
        self, con: duckdb.DuckDBPyConnection, storage: Storage, has_miniatures: bool
    ) -> None:
        """Form groups from the pairs, confirm those of perceptual hashes, and count their rows."""
        perceptual = self.config.perceptual if self.kind == "perceptual" else None
        limit = perceptual.max_difference if perceptual and has_miniatures else None
        columns = f"sample_id, caption, {'NULL AS ' if limit is None else ''}miniature"
        selects = [f"SELECT {columns} FROM ({scores_sql(storage, (p,))})" for p in self.parts]
        if limit is not None:
            groups.link_candidates(con)
        elif self.kind != "exact":
            groups.link(con)
        groups.create_copies(con)
        groups.create_details(con, selects)
        if limit is not None:
            groups.confirm(con, limit)
        groups.create_sizes(con)

    def _members_sql(self, storage: Storage, part: ScoredPart, preferences: tuple[str, ...]) -> str:
        rows = f"SELECT * FROM ({scores_sql(storage, (part,))})"
        if self.kind == "semantic":
            file = literal(storage.path(self._embedding_path(part)))
            vectors = f"SELECT sample_id, hash(embedding) AS vector FROM read_parquet({file})"
            rows += f" JOIN ({vectors} WHERE embedding IS NOT NULL) USING (sample_id)"
            return groups.members_sql(rows, "vector", self.config.gate, preferences)
        return groups.members_sql(rows, KEYS[self.kind], self.config.gate, preferences)

    def _find_pairs(
        self,
        con: duckdb.DuckDBPyConnection,
        storage: Storage,
        folder: str,
        known: Sequence[str],
        memory_bytes: int,
    ) -> None:
        """Find and store the pairs of similar rows. Rows with equal keys need no pairs."""
        if self.kind == "exact":
            return
        num_new, num_rows = known_pairs.mark_known_rows(con, storage, known)
        logger.info(f"  {self.table:<28} compares {num_new:,} of {num_rows:,} rows with all others")
        paths: list[str] = []
        column = "key"
        if self.kind == "perceptual" and self.config.perceptual:
            radius = self.config.perceptual.radius
            paths = hashes.find_pairs(con, storage, folder, radius, memory_bytes)
        elif self.kind == "near_text" and self.config.near_text:
            paths = signatures.find_pairs(con, storage, folder, self.config.near_text)
            column = "rank"
        elif self.kind == "semantic" and self.config.semantic:
            files = [self._embedding_path(part) for part in self.parts]
            paths = embeddings.find_pairs(con, storage, files, self.config.semantic, folder)
            column = "rank"
        known_pairs.collect_pairs(con, storage, paths, column)
        stem = f"{self._pairs}-{folder.rpartition('/')[2]}"
        known_pairs.write_pairs(con, storage, stem, num_new)

    def _embedding_path(self, part: ScoredPart) -> str:
        source = part.place.source.name
        [record] = [r for r in self.embeddings if parse_table(r.table).name == source]
        return record.path(part.place.part)
