"""Duplicates of a dataset: equal files, similar texts, and images that look the same or similar.

Each kind is a phase that writes the table ``duplicates/<dataset>/<kind>``: the group of each row,
and one row per group as its representative. Rules can reject the other rows by the columns
``exact_duplicate``, ``near_text_duplicate``, ``perceptual_duplicate`` and ``semantic_duplicate``.
``exact_group_size``, ``exact_group_captions`` and so on count the rows and captions of the group.
"""

import json
import re
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from typing import Any, Literal

import duckdb
import pyarrow as pa

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import DUPLICATES, digest
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.moves import earlier_origins, moves_of
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.image.perceptual_hash import DEFAULT_MAX_DIFFERENCE, DEFAULT_RADIUS
from nextscale.pipelines.decisions.columns import ScoredPart, duplicate_columns, scores_sql
from nextscale.pipelines.decisions.duplicates import embeddings
from nextscale.pipelines.decisions.duplicates.buckets import Search
from nextscale.pipelines.decisions.duplicates.embeddings import EmbeddingSearch, Semantic
from nextscale.pipelines.decisions.duplicates.groups import PREFERENCE
from nextscale.pipelines.decisions.duplicates.hashes import HashSearch
from nextscale.pipelines.decisions.duplicates.signatures import NearText, SignatureSearch
from nextscale.pipelines.decisions.duplicates.state import FOLDER, State, load_state
from nextscale.pipelines.decisions.duplicates.steps import Job, PartInput
from nextscale.pipelines.decisions.duplicates.update import update_groups
from nextscale.pipelines.decisions.rules import Rule, check_rule
from nextscale.pipelines.decisions.values import value_sql
from nextscale.pipelines.engine.pool import Retry, RunCosts
from nextscale.pipelines.engine.table import Table, stored
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.engine.whole_table import WholeTable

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
    memory_gb: float = 4.0  # of a task, approximately; it determines how many rows a task reads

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
class DuplicatesPhase(Table):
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

    def reuse(self, storage: Storage, old: TableRecord) -> TableRecord:
        _remove_temporary_files(storage, old)  # The last run may have been killed at its end.
        return old

    def update(self, storage: Storage, retry: Retry | None, costs: RunCosts | None) -> TableRecord:
        """Write the table, and return its record.

        The record's metadata are those of `State.summarize`, and the number of ``searched`` rows.
        """
        old = stored(storage, self)
        started, state = time.time(), load_state(storage, old)
        if state is None or state.settings != self._index_settings:
            state = State(self._index_settings)
        # Of equal rows, the one that was kept stays, so the result depends on the previous one.
        version = digest(self.fingerprint, *([old.version] if old else []))[:12]
        name = digest(version, repr(state), str(self.config.memory_gb))[:12]
        if self._num_clusters > 1 and not state.centroids:
            state = replace(state, centroids=self._write_centroids(storage, name))
        job = self._create_job(storage, name, state)
        writer = WholeTable(storage, self.table, version, DUPLICATES, "sample_id")
        inputs = [self._part_input(storage, part) for part in self.parts]
        state, parts, num_new = update_groups(job, inputs, state, old, writer)
        path = f"{job.folder}/state.json"
        job.write(path, json.dumps(asdict(state)).encode())
        metadata = {"search": name, "searched": num_new, "state": path}
        metadata |= {"files": [path, *state.files], **state.summarize()}
        record = TableRecord(
            self.table, self.fingerprint, self.row_spec, "sample_id", parts, metadata
        )
        record = records.finish(storage, record, self.spec, self.inputs, started)
        _remove_temporary_files(storage, record)
        return record

    @cached_property
    def _index_settings(self) -> str:
        """Digest of what the stored index depends on. If it changes, all rows are added again.

        The layout changes with `nextscale workspace compact`, and DuckDB computes hashes of keys.
        Centroids only fit the embeddings of one encoder.
        """
        layout = max(part.place.origin.split("/")[1].rpartition("-")[0] for part in self.parts)
        settings = records.row_spec({"near": getattr(self.config, self.kind), "version": VERSION})
        encoders = sorted({r.row_spec for r in self.embeddings}) if self._num_clusters > 1 else []
        return digest(settings, layout, str(self._num_clusters), duckdb.__version__, *encoders)

    @property
    def _num_clusters(self) -> int:
        if self.kind != "semantic" or self.config.semantic is None:
            return 1
        num_rows = sum(record.num_rows - record.num_failed for record in self.embeddings)
        return self.config.semantic.count_clusters(num_rows)

    def _write_centroids(self, storage: Storage, name: str) -> str:
        path = f"{self.table}/{FOLDER}/{name}/centroids.parquet"
        if not storage.exists(path):
            parts = [(record, n) for record in self.embeddings for n in range(len(record.parts))]
            files = [r.path(n) for r, n in parts if r.parts[n].num_rows > r.parts[n].num_failed]
            list(
                parallel_map(
                    embeddings.write_centroids, [(storage, files, self._num_clusters, path)]
                )
            )
        return path

    def _create_job(self, storage: Storage, name: str, state: State) -> Job:
        """Return the settings of the tasks. Raises ConfigError if they do not fit the scores."""
        config, key = self.config, KEYS[self.kind]
        with catalog.connect(storage, views=False) as con:
            scores = f"SELECT * EXCLUDE (error) FROM ({scores_sql(storage, self.parts[:1])})"
            columns = con.sql(f"{scores} LIMIT 0").to_arrow_table().schema
        config.check(columns)
        preferences = (*config.rule_preferences(self.rules), *config.preferences(columns))
        # If two kinds kept different ones of equal rows, a rule with both would reject them all.
        earlier_kinds = (parse_table(record.table).group for record in self.parts[0].duplicates)
        preferences += tuple(f"NOT {kind}_duplicate" for kind in earlier_kinds)
        details = ["hash(caption) AS caption"]
        details += [f"{value_sql(p)}::DOUBLE AS {PREFERENCE}{i}" for i, p in enumerate(preferences)]
        search, max_difference = Search(), None
        if self.kind == "near_text" and config.near_text:
            search = SignatureSearch(config.near_text)
        elif self.kind == "semantic" and config.semantic:
            search = EmbeddingSearch(config.semantic, storage, state.centroids)
        elif self.kind == "perceptual" and config.perceptual:
            search = HashSearch(config.perceptual.radius)
            if "tiny_thumbnail" in columns.names and config.perceptual.max_difference is not None:
                max_difference = config.perceptual.max_difference
                details.append("tiny_thumbnail")
        return Job(
            storage,
            search,
            units=f"{self.table}/_units/{name}",
            folder=f"{self.table}/{FOLDER}/{name}",
            key=key,
            is_member=f"error IS NULL AND {key} IS NOT NULL AND {value_sql(config.gate or 'true')}",
            details=", ".join(details),
            max_difference=max_difference,
            memory_bytes=int(config.memory_gb * 2**30),
        )

    def _part_input(self, storage: Storage, part: ScoredPart) -> PartInput:
        place, tables, path = part.place, [part.place.samples, *part.groups], ""
        if self.kind == "semantic":
            tables += [r for r in self.embeddings if parse_table(r.table).name == place.source.name]
            path = tables[-1].path(place.part)
        files = [table.parts[place.part] for table in tables]
        files += [earlier_kind.parts[place.index] for earlier_kind in part.duplicates]
        inputs = digest(self.row_spec, *(file.version or file.file for file in files))
        earlier = tuple(earlier_origins(moves_of(place.samples), place.origin))
        scores = scores_sql(storage, (part,))
        return PartInput(place.origin, inputs, files[0].num_rows, scores, path, earlier)


def _remove_temporary_files(storage: Storage, record: TableRecord) -> None:
    """Remove the files of the run that wrote a record, except for its state."""
    name, kept = record.metadata.get("search"), set(record.metadata.get("files", ()))
    if storage.exists(units := f"{record.table}/_units/{name}"):
        for path, *_ in storage.find(f"{record.table}/{FOLDER}/{name}"):
            if path not in kept:  # a run that was merged
                storage.remove(path)
        storage.remove(units)
