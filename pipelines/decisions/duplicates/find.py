"""Deduplication: find identical files, similar texts, and images that look the same or similar.

Each kind is a phase that writes the table ``duplicates/<dataset>/<kind>``: the group of each row,
and one row per group as its representative. Rules can reject the other rows by the columns
``exact_duplicate``, ``near_text_duplicate``, ``perceptual_duplicate``, ``cropped_duplicate`` and
``semantic_duplicate``. ``exact_group_size``, ``exact_group_captions`` and so on count the rows and
captions of the group.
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
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.moves import earlier_origins, moves_of
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.image.perceptual_hash import (
    DEFAULT_MAX_DIFFERENCE,
    DEFAULT_RADIUS,
    local_differences,
)
from nextscale.operators.pairs.pair_probe import pair_differences
from nextscale.operators.video.clip_hash import change_distances
from nextscale.pipelines.decisions.columns import (
    ScoredPart,
    duplicate_columns,
    is_overridden_sql,
    scores_sql,
    sparse_versions,
)
from nextscale.pipelines.decisions.duplicates import embeddings
from nextscale.pipelines.decisions.duplicates.buckets import Search
from nextscale.pipelines.decisions.duplicates.crops import (
    CandidateSearch,
    Cropped,
    crop_differences,
)
from nextscale.pipelines.decisions.duplicates.embeddings import EmbeddingSearch, Semantic
from nextscale.pipelines.decisions.duplicates.groups import PREFERENCE, TIE_BREAKER, ThumbnailCheck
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

Kind = Literal["exact", "near_text", "perceptual", "cropped", "semantic"]

# By default, a group keeps the image with the most detail. Without this score or in a tie, it keeps
# a captioned row, and then the largest, most aesthetic or longest one.
PREFER = ("detail", "if(caption <> '', 1, 0)", "width * height", "aesthetic", "num_chars")
# The column that each kind compares. The kinds that search embeddings replace the id by them.
# `Modality.copy_keys` may combine the column with others.
KEYS: dict[Kind, str] = {
    "exact": "sha256",
    "near_text": "minhash",
    "perceptual": "phash",
    "cropped": "sample_id",
    "semantic": "sample_id",
}
VERSION = 6  # Increase it when the algorithm changes, so that tables are recomputed.


@dataclass(frozen=True, kw_only=True)
class Perceptual:
    """Perceptual deduplication: finds images, clips or edits that look the same by their hashes."""

    # How many of the 64 hash bits may differ, from 0 to 8. A radius of 4 finds images that were
    # re-encoded or resized. Mirrored, rotated and strongly cropped images are never found.
    radius: int = DEFAULT_RADIUS
    # Largest difference in pixel value (0 to 255) that any region of two duplicates may have. It
    # keeps images with different text or colours apart. With null, the hashes alone decide. They
    # also find copies with watermarks or other colours, and with `radius: 8` copies with small
    # crops and thin borders.
    max_difference: float | None = DEFAULT_MAX_DIFFERENCE
    # Largest cosine distance (0 to 2) between the changes over time in two duplicate clips. It
    # keeps the clips of a static camera apart. With `clip_hash`, it replaces `max_difference`.
    max_clip_distance: float = 0.1

    def __post_init__(self) -> None:
        if not 0 <= self.radius <= 8:
            raise ConfigError(f"radius is {self.radius}: use 0 to 8")
        check_range(self, ("max_difference", "max_clip_distance"), 0)

    def choose_check(self, columns: pa.Schema) -> ThumbnailCheck | None:
        """Return how these score columns confirm duplicates, or None if the hashes alone decide."""
        if "frame_changes" in columns.names:
            return ThumbnailCheck("frame_changes", change_distances, self.max_clip_distance)
        if self.max_difference is None:
            return None
        if "pair_thumbnails" in columns.names:
            return ThumbnailCheck("pair_thumbnails", pair_differences, self.max_difference)
        if "tiny_thumbnail" in columns.names:
            return ThumbnailCheck("tiny_thumbnail", local_differences, self.max_difference)
        return None


@dataclass(frozen=True, kw_only=True)
class Duplicates:
    """Deduplication: which kinds of duplicates to find, and which row of each group to keep."""

    # SQL condition over the scores that selects the rows to compare. With null, all are compared.
    gate: str | None = None
    # SQL expressions over the scores that choose the row to keep in each group. Among the rows that
    # pass the other rules, the highest value wins, and the next expression breaks ties. After that,
    # a row that was kept before stays, or else the lowest sample_id wins. The default ignores
    # missing scores, and starts with the `by` expressions of rules with `top`.
    prefer: tuple[str, ...] = PREFER
    exact: bool = True  # Whether to find identical samples by their SHA-256 hash.
    near_text: NearText | None = None  # Find nearly equal texts with MinHash. Off with null.
    # Find images that look the same by their perceptual hashes. Off with null.
    perceptual: Perceptual | None = field(default_factory=Perceptual)
    cropped: Cropped | None = None  # Find cropped and mirrored copies of images. Off with null.
    # Find images with similar embeddings (SemDeDup), also if they are not copies. Off with null.
    semantic: Semantic | None = None
    # Approximate memory of each deduplication task in GB. It determines how many rows a task reads.
    memory_gb: float = 4.0

    def __post_init__(self) -> None:
        check_range(self, ("memory_gb",), 0.5)

    @property
    def kinds(self) -> tuple[Kind, ...]:
        """The enabled kinds of deduplication."""
        return tuple(kind for kind in KEYS if getattr(self, kind))

    @property
    def embedding_kinds(self) -> dict[str, Semantic]:
        """The settings of the enabled kinds that search embeddings."""
        settings = {"cropped": self.cropped, "semantic": self.semantic}
        return {kind: search for kind, search in settings.items() if search}

    def check(self, columns: pa.Schema) -> None:
        """Check that gate, preferences and kinds fit the score columns. Raises ConfigError."""
        # The SQL expressions are wrapped in temporary rules, so that `check_rule` validates them.
        if self.gate is not None:
            check_rule(Rule(name="duplicates.gate", keep=self.gate), columns)
        for expression in self.preferences(columns):
            check_rule(Rule(name="duplicates.prefer", top=1, by=expression), columns)
        if self.cropped and "smooth_thumbnail" not in columns.names:
            raise ConfigError(
                "duplicates.cropped compares `smooth_thumbnail`, which no operator writes: add "
                "`detail` to a score group of images, or set `cropped: null`"
            )
        if self.embedding_kinds:
            embeddings.import_faiss()  # Fail early if faiss is not installed.
        for name in self.kinds:
            if KEYS[name] not in columns.names:
                raise ConfigError(
                    f"duplicates.{name} compares `{KEYS[name]}`, which no operator writes: add its "
                    f"operator, or set `{name}: {'false' if name == 'exact' else 'null'}`"
                )

    def is_used_by(self, rule: Rule) -> bool:
        """Return whether a rule names a column of the duplicates."""
        names = {column.name for column in duplicate_columns(self.kinds)}
        return any(word in names for word in re.findall(r"\w+", rule.expression.lower()))

    def rule_preferences(self, rules: Sequence[Rule]) -> tuple[str, ...]:
        """Return SQL expressions that rank a group's rows by how well they meet the other rules.

        They take priority over ``prefer``. Otherwise, a rule could reject the representative, and
        the whole group would be lost although another row passes.
        """
        if not any(self.is_used_by(rule) for rule in rules):
            return ()

        other_rules = [rule for rule in rules if not self.is_used_by(rule)]
        preferences = []
        # The newline ends any SQL comment in the rule.
        conditions = " AND ".join(f"({rule.keep}\n)" for rule in other_rules if rule.keep)
        if conditions:
            preferences.append(f"coalesce({conditions}, false)")
        uses_default_preferences = self.prefer == PREFER
        if uses_default_preferences:  # Also prefer high scores in the `top` rules.
            preferences += [rule.by for rule in other_rules if rule.by]
        return tuple(preferences)

    def preferences(self, columns: pa.Schema) -> tuple[str, ...]:
        """Return ``prefer``, without the default expressions whose columns do not exist."""
        if self.prefer != PREFER:
            return self.prefer
        # Each word in the default expressions (`PREFER`) is a column or the SQL function `if`.
        known_words = {"if", *columns.names}
        return tuple(sql for sql in PREFER if known_words.issuperset(re.findall(r"[a-z_]+", sql)))


@dataclass(frozen=True, kw_only=True)
class TextDuplicates(Duplicates):
    """Deduplication settings for texts and web documents, which have no perceptual hashes."""

    perceptual: Perceptual | None = None


@dataclass(frozen=True)
class DuplicatesPhase(Table):
    """The table with one kind of duplicates of a dataset."""

    dataset: str
    kind: Kind
    # The dataset's parts, with every score group that can fail a row or that an expression reads.
    parts: tuple[ScoredPart, ...]
    config: Duplicates
    embeddings: tuple[TableRecord, ...] = ()  # Semantic deduplication has one table per source.
    rules: tuple[Rule, ...] = ()  # The dataset's filter rules, which affect the row to keep.

    @property
    def table(self) -> str:
        return Tables.DUPLICATES.of(self.dataset, self.kind)

    @property
    def inputs(self) -> tuple[TableRecord, ...]:
        scores = {record.table: record for part in self.parts for record in part.tables}
        if self.kind in self.config.embedding_kinds:
            return (*scores.values(), *self.embeddings)
        return tuple(scores.values())

    @property
    def spec(self) -> dict[str, Any]:
        """The settings that determine this table. If they change, it is recomputed."""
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
        """Update the duplicate groups incrementally, and return the table's new record.

        The record's metadata contains the counts from `State.summarize`, and ``searched``, the
        number of rows that were compared with the index.
        """
        old_record = stored(storage, self)
        started_s = time.time()
        state = load_state(storage, old_record)
        # `state` describes the stored index. Start with an empty index if it cannot be reused.
        if state is None or state.settings != self._index_settings:
            state = State(self._index_settings)

        # In a tie, the row that was kept before stays, so the result depends on the old version.
        old_versions = [old_record.version] if old_record else []
        version = digest(self.fingerprint, *old_versions)[:12]
        # This names the update's folders. An interrupted update gets the same name, and resumes.
        update_name = digest(version, repr(state), str(self.config.memory_gb))[:12]
        if self._num_clusters > 1 and not state.centroids:
            state = replace(state, centroids=self._write_centroids(storage, update_name))

        job = self._create_job(storage, update_name, state)
        writer = WholeTable(storage, self.table, version, DUPLICATES, "sample_id")
        inputs = [self._part_input(storage, part) for part in self.parts]
        state, parts, num_new = update_groups(job, inputs, state, old_record, writer)

        path = f"{job.folder}/state.json"
        job.write(path, json.dumps(asdict(state)).encode())
        metadata = {"search": update_name, "searched": num_new, "state": path}
        metadata |= {"files": [path, *state.files], **state.summarize()}
        record = TableRecord(
            self.table, self.fingerprint, self.row_spec, "sample_id", parts, metadata
        )
        record = records.finish(storage, record, self.spec, self.inputs, started_s)
        _remove_temporary_files(storage, record)
        return record

    @cached_property
    def _index_settings(self) -> str:
        """A digest of what the stored index depends on. If it changes, the index is rebuilt.

        Besides the search settings, it covers the layout of the parts (changed by `nextscale
        workspace compact`), the version of DuckDB (which hashes the keys), and the encoder whose
        embeddings the centroids fit.
        """
        # A part's `origin` such as photos/c1-00003 contains its name c1-00003 and its layout c1.
        part_names = (part.place.origin.split("/")[1] for part in self.parts)
        layout = max(name.rpartition("-")[0] for name in part_names)
        settings = records.row_spec({"near": getattr(self.config, self.kind), "version": VERSION})
        encoders = (
            sorted({record.row_spec for record in self.embeddings})
            if self._num_clusters > 1
            else []
        )
        return digest(settings, layout, str(self._num_clusters), duckdb.__version__, *encoders)

    @property
    def _num_clusters(self) -> int:
        """The number of k-means clusters for a search of embeddings, or 1 for other kinds."""
        settings = self.config.embedding_kinds.get(self.kind)
        if settings is None:
            return 1
        num_rows = sum(record.num_rows - record.num_failed for record in self.embeddings)
        return settings.count_clusters(num_rows)

    def _write_centroids(self, storage: Storage, name: str) -> str:
        """Cluster the embeddings for the update ``name``, and return the centroid file's path."""
        path = f"{self.table}/{FOLDER}/{name}/centroids.parquet"
        if storage.exists(path):  # An interrupted run has written it.
            return path

        files = []
        for record in self.embeddings:
            for number, part in enumerate(record.parts):
                if part.num_rows > part.num_failed:
                    files.append(record.path(number))
        # On a cluster, this single task runs in a worker instead of the driver.
        arguments = (storage, files, self._num_clusters, path)
        list(parallel_map(embeddings.write_centroids, [arguments]))
        return path

    def _create_job(self, storage: Storage, name: str, state: State) -> Job:
        """Return the settings that all tasks share. Raises ConfigError if scores are missing.

        ``name`` names this update's folders, and ``state`` describes the stored index.
        """
        config = self.config
        source = self.parts[0].place.source
        key = source.modality.copy_keys().get(self.kind, KEYS[self.kind])
        copy_columns = source.modality.copy_columns(source)
        with catalog.connect(storage, views=False) as con:
            scores = f"SELECT * EXCLUDE (error) FROM ({scores_sql(storage, self.parts[:1])})"
            columns = con.sql(f"{scores} LIMIT 0").to_arrow_table().schema
        config.check(columns)

        preferences = config.rule_preferences(self.rules)
        if "_priority" in copy_columns:
            preferences += ("_priority",)
        preferences += config.preferences(columns)
        if self.parts[0].overrides:
            # If a person drops a representative, the next best copy replaces it. A kept copy gets
            # no priority, because its original would then be rejected.
            preferences = ("NOT _is_dropped", *preferences)
        # In a tie, prefer the row that earlier kinds of deduplication (such as exact) have kept. If
        # two kinds kept different rows, a rule that uses both would reject the whole group.
        earlier_kinds = (parse_table(record.table).group for record in self.parts[0].duplicates)
        preferences += tuple(f"NOT {kind}_duplicate" for kind in earlier_kinds)
        # Tasks fetch these columns for candidate duplicates, to rank them and count their captions.
        details = ["hash(caption) AS caption"]
        for number, preference in enumerate(preferences):
            details.append(f"{value_sql(preference)}::DOUBLE AS {PREFERENCE}{number}")
        if TIE_BREAKER in copy_columns:
            details.append(TIE_BREAKER)

        search = Search()
        thumbnail_check = None
        if self.kind == "near_text" and config.near_text:
            search = SignatureSearch(config.near_text)
        elif self.kind == "semantic" and config.semantic:
            search = EmbeddingSearch(config.semantic, storage, state.centroids)
        elif self.kind == "cropped" and config.cropped:
            search = CandidateSearch(config.cropped, storage, state.centroids)
            limit = config.cropped.max_difference
            thumbnail_check = ThumbnailCheck(
                "smooth_thumbnail", crop_differences, limit, is_expensive=True
            )
        elif self.kind == "perceptual" and config.perceptual:
            search = HashSearch(config.perceptual.radius)
            thumbnail_check = config.perceptual.choose_check(columns)
        if thumbnail_check:
            details.append(thumbnail_check.column)
        return Job(
            storage,
            search,
            units=f"{self.table}/_units/{name}",
            folder=f"{self.table}/{FOLDER}/{name}",
            key=key,
            is_member=f"error IS NULL AND {key} IS NOT NULL AND {value_sql(config.gate or 'true')}",
            details=", ".join(details),
            thumbnail_check=thumbnail_check,
            memory_bytes=int(config.memory_gb * 2**30),
        )

    def _part_input(self, storage: Storage, part: ScoredPart) -> PartInput:
        """Describe a part for the tasks: where its data is, and a digest to detect changes."""
        dataset_part = part.place
        tables = [dataset_part.samples, *part.groups]
        embeddings_path = ""
        if self.kind in self.config.embedding_kinds:
            tables += [
                record
                for record in self.embeddings
                if parse_table(record.table).name == dataset_part.source.name
            ]
            embeddings_path = tables[-1].path(dataset_part.part)

        # Samples (the first table), scores and embeddings number their parts within the source. The
        # tables of earlier kinds of duplicates number them within the dataset.
        input_parts = [table.parts[dataset_part.part] for table in tables]
        input_parts += [earlier_kind.parts[dataset_part.index] for earlier_kind in part.duplicates]
        versions = [input_part.version or input_part.file for input_part in input_parts]
        versions += sparse_versions(part.overrides, dataset_part.index)
        is_dropped = is_overridden_sql(storage, (part,), "NOT keep")
        scores = _scores_and_copy_columns_sql(storage, part)
        return PartInput(
            origin=dataset_part.origin,
            inputs=digest(self.row_spec, *versions),
            num_rows=input_parts[0].num_rows,
            scores=f"SELECT *, {is_dropped} AS _is_dropped FROM ({scores})",
            embeddings=embeddings_path,
            earlier_origins=tuple(
                earlier_origins(moves_of(dataset_part.samples), dataset_part.origin)
            ),
        )


def _scores_and_copy_columns_sql(storage: Storage, part: ScoredPart) -> str:
    """Return a query for a part's scores, with the columns of `Modality.copy_columns`."""
    scores = scores_sql(storage, (part,))
    source = part.place.source
    columns = [f"{sql} AS {name}" for name, sql in source.modality.copy_columns(source).items()]
    if not columns:
        return scores
    samples = scan_files(storage, [part.place.samples.path(part.place.part)])
    copy_columns = f"SELECT sample_id, {', '.join(columns)} FROM {samples}"
    return f"FROM ({scores}) JOIN ({copy_columns}) USING (sample_id)"


def _remove_temporary_files(storage: Storage, record: TableRecord) -> None:
    """Remove the intermediate files of a deduplication, but keep the index for the next update."""
    name = record.metadata.get("search")  # This names the folders of the last update.
    temporary_folder = f"{record.table}/_units/{name}"
    if not storage.exists(temporary_folder):
        return

    state_files = set(record.metadata.get("files", ()))
    for path, *_ in storage.find(f"{record.table}/{FOLDER}/{name}"):
        if path not in state_files:  # This index file was merged into a larger one.
            storage.remove(path)
    storage.remove(temporary_folder)
