"""Deduplication: find identical files, similar texts, and images that look the same or similar.

Each kind is a phase that writes the table ``duplicates/<dataset>/<kind>``: the group of each row,
and one row per group as its representative. Rules can reject the other rows by the columns
``exact_duplicate``, ``near_text_duplicate``, ``perceptual_duplicate``, ``cropped_duplicate`` and
``semantic_duplicate``. ``exact_group_size``, ``exact_group_captions`` and so on count the rows and
captions of the group.
"""

import re
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Literal

import pyarrow as pa

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import SIGNATURES, digest
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.decision_schemas import DUPLICATES
from nextscale.infra.tables.moves import earlier_origins, moves_of
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.edits.pair_probe import edit_differences
from nextscale.operators.image.perceptual_hash import (
    DEFAULT_MAX_DIFFERENCE,
    DEFAULT_RADIUS,
    local_differences,
)
from nextscale.operators.video.clip_hash import MAX_CHANGE_DISTANCE, change_distances
from nextscale.pipelines.decisions.columns import (
    ScoredPart,
    duplicate_columns,
    has_override_sql,
    scores_sql,
)
from nextscale.pipelines.decisions.duplicates import embeddings
from nextscale.pipelines.decisions.duplicates.blocks import Job, PartInput, divide_parts
from nextscale.pipelines.decisions.duplicates.buckets import Search
from nextscale.pipelines.decisions.duplicates.crops import (
    CandidateSearch,
    Cropped,
    crop_differences,
)
from nextscale.pipelines.decisions.duplicates.embeddings import EmbeddingSearch, Semantic
from nextscale.pipelines.decisions.duplicates.groups import (
    IS_REFERENCE,
    PREFERENCE,
    TIE_BREAKER,
    ThumbnailCheck,
)
from nextscale.pipelines.decisions.duplicates.hashes import HashSearch
from nextscale.pipelines.decisions.duplicates.index import INDEX_FOLDER, KNOWN, Index, KnownPart
from nextscale.pipelines.decisions.duplicates.signatures import NearText, SignatureSearch
from nextscale.pipelines.decisions.duplicates.update import find_duplicates
from nextscale.pipelines.decisions.rules import REFERENCE_RULE, RULES_GATE, Rule, check_rule
from nextscale.pipelines.decisions.values import columns_of, value_sql
from nextscale.pipelines.engine.pool import Retry, RunCosts
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.table import Table, stored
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
ALL_GATE = "all"  # See `Duplicates.gate`.
VERSION = 8  # Increase it when the algorithm changes, so that tables are recomputed.


@dataclass(frozen=True, kw_only=True)
class Perceptual:
    """Perceptual deduplication: finds images, clips or edits that look the same by their hashes."""

    # How many of the 64 hash bits may differ, from 0 to 8. A radius of 4 finds images that were
    # re-encoded or resized. Mirrored, rotated and strongly cropped images are never found.
    radius: int = DEFAULT_RADIUS
    # Largest difference in pixel value (0 to 255) that any region of two duplicates may have. It
    # keeps images with different text or colours apart. With null, the hashes alone decide. They
    # also find duplicates with watermarks or other colours, and with `radius: 8` duplicates with
    # small crops and thin borders.
    max_difference: float | None = DEFAULT_MAX_DIFFERENCE
    # Largest cosine distance (0 to 2) between the changes over time in two duplicate clips. It
    # keeps the clips of a static camera apart. With `clip_hash`, it replaces `max_difference`.
    max_clip_distance: float = MAX_CHANGE_DISTANCE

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
            return ThumbnailCheck("pair_thumbnails", edit_differences, self.max_difference)
        if "tiny_thumbnail" in columns.names:
            return ThumbnailCheck("tiny_thumbnail", local_differences, self.max_difference)
        return None


@dataclass(frozen=True, kw_only=True)
class Duplicates:
    """Deduplication: which kinds of duplicates to find, and which row of each group to keep."""

    # SQL condition over the scores that selects the rows to compare. With null, a sample that the
    # rules reject before its scoring is only compared if that matters, as for `hold_out`. `all`
    # always scores and compares it. `rules` never does, if these rules need no media. With
    # `hold_out`, all rows are compared.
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
    cropped: Cropped | None = None  # Find cropped and mirrored duplicates of images. Off with null.
    # Find images with similar embeddings (SemDeDup), also of different photographs. Off with null.
    semantic: Semantic | None = None
    # Approximate memory of each deduplication task in GB. It determines how many rows a task reads.
    memory_gb: float = 2.0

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

    @property
    def condition(self) -> str | None:
        """The SQL of ``gate``. Its other values only decide which rows are scored."""
        return None if self.gate in (ALL_GATE, RULES_GATE) else self.gate

    @property
    def compared_columns(self) -> set[str]:
        """The score columns by which the enabled kinds find and confirm duplicates."""
        keys = {KEYS[kind] for kind in self.kinds} - {"sample_id"}
        thumbnails = {*SIGNATURES} - {"embedding", "embeddings", "minhash"}
        return keys | thumbnails | ({"embedding"} if self.embedding_kinds else set())

    @property
    def prefers_source(self) -> bool:
        """Whether ``prefer`` names a source, whose rejected rows then also reject their copies."""
        return any("source" in columns_of(expression) for expression in self.prefer)

    def check(self, columns: pa.Schema) -> None:
        """Check that gate, preferences and kinds fit the score columns. Raises ConfigError."""
        # The SQL expressions are wrapped in temporary rules, so that `check_rule` validates them.
        if self.condition is not None:
            check_rule(Rule(name="duplicates.gate", keep=self.condition), columns)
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
        return any(word in names for word in re.findall(r"\w+", rule.text.lower()))

    def rule_preferences(self, rules: Sequence[Rule]) -> tuple[str, ...]:
        """Return SQL expressions that rank a group's rows by how well they meet the other rules.

        They take priority over ``prefer``. Otherwise, a rule could reject the representative, and
        the whole group would be lost although another row passes. But that loss is intended for
        the copies of a reference, and of a source that ``prefer`` names.

        Rejected rows rank by the first rule that they fail. It therefore does not matter to the
        others whether a row that is rejected before its scoring is compared. If a person drops a
        representative, the next row that meets as many rules replaces it, unless it shows the same
        image (see `stages.drops`). A kept copy gets no priority, because its original would then be
        rejected.
        """
        is_reference = _reference_sql(rules)
        preferences = [f"({is_reference}) AND NOT _is_dropped"] if is_reference else []
        if not any(self.is_used_by(rule) for rule in rules):
            return (*preferences, "NOT _is_dropped")

        other_rules = [rule for rule in rules if not self.is_used_by(rule)]
        if self.prefers_source:
            other_rules = [rule for rule in other_rules if rule.columns != {"source"}]
        conditions = [rule.keep for rule in other_rules if rule.keep]
        # The newline ends any SQL comment in the rule.
        failures = (
            f"WHEN NOT coalesce(({condition}\n), false) THEN {number}"
            for number, condition in enumerate(conditions)
        )
        if conditions:
            preferences.append(f"CASE {' '.join(failures)} ELSE {len(conditions)} END")
        preferences.append("NOT _is_dropped")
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
    def _gate(self) -> str | None:
        """The SQL condition for the rows to compare, which all references meet."""
        if is_reference := _reference_sql(self.rules):
            return f"{is_reference} OR ({self.config.condition or 'true'}\n)"
        return self.config.condition

    @property
    def spec(self) -> dict[str, Any]:
        """The settings that determine this table. If they change, it is recomputed."""
        return {
            "duplicates": self.kind,
            "gate": self._gate,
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
        """Find the duplicate groups, and return the table's new record.

        The record's metadata contains the counts of `update.Result`, and the files of the index.
        """
        old_record = stored(storage, self)
        started_s = time.time()
        # In a tie, the row that was kept before stays, so the result depends on the old version.
        old_versions = [old_record.version] if old_record else []
        version = digest(self.fingerprint, *old_versions)[:12]
        writer = WholeTable(storage, self.table, version, DUPLICATES, "sample_id")
        job = self._create_job(storage, old_record, writer)
        part_versions = self._part_versions(job)
        index = self._load_index(storage, old_record, part_versions)
        # An interrupted update gets the same name, and so finds its files.
        job = replace(job, name=digest(version, repr(index))[:12])

        progress = Progress(self.table, job.num_rows, done=job.num_rows)
        result = find_duplicates(job, index)
        progress.close()

        metadata = {"search": job.name, **result.counts}
        if result.index.is_stored:
            files = dict(zip(part_versions, result.known_files, strict=True))
            metadata["files"] = list(filter(None, [result.index.centroids, *files.values()]))
            metadata["index"] = {
                "settings": self._index_settings,
                "generation": result.index.generation,
                "centroids": result.index.centroids,
                "parts": {origin: [file, *part_versions[origin]] for origin, file in files.items()},
            }
        record = TableRecord(
            self.table, self.fingerprint, self.row_spec, "sample_id", result.parts, metadata
        )
        record = records.finish(storage, record, self.spec, self.inputs, started_s)
        _remove_temporary_files(storage, record)
        return record

    def _part_versions(self, job: Job) -> dict[str, tuple[str, str]]:
        """Return for each origin a digest of all that decides its contents, and of its details."""
        thumbnails = job.thumbnail_check.column if job.thumbnail_check else ""
        versions = {}
        for part in self.parts:
            place = part.place
            inputs = list(part.versions)
            if table := self._embedding_tables.get(place.source.name):
                inputs.append(table.parts[place.part].version or table.fingerprint)
            inputs += place.source.modality.copy_columns(place.source).values()
            contents = digest(job.key, job.is_member, thumbnails, *inputs)
            earlier_kinds = [record.parts[place.index].version for record in part.duplicates]
            details = digest(contents, job.details_hash, *earlier_kinds)
            versions[place.origin] = (contents[:16], details[:16])
        return versions

    def _load_index(
        self, storage: Storage, old: TableRecord | None, versions: Mapping[str, tuple[str, str]]
    ) -> Index:
        """Return the stored index if it is usable, or else an empty one."""
        empty = Index(self._num_clusters)
        stored_index = old.metadata.get("index", {}) if old else {}
        if old is None or stored_index.get("settings") != self._index_settings:
            return empty
        existing = {path for path, *_ in storage.find(f"{self.table}/{INDEX_FOLDER}")}
        if not existing.issuperset(old.metadata["files"]):  # A takedown has deleted the index.
            return empty

        stored_parts = dict(stored_index["parts"])
        parts = []
        for origin, (contents, details) in versions.items():
            file, old_contents, old_details = stored_parts.pop(origin, ("", "", ""))
            # A sample may return after a takedown, and its scores then have their old version.
            has_same_contents = contents == old_contents and records.LACKS_ROWS not in old.metadata
            parts.append(KnownPart(file, has_same_contents, details == old_details))
        removed = tuple(sorted(file for file, *_ in stored_parts.values()))
        generation = stored_index["generation"] + 1
        centroids = stored_index["centroids"]
        return Index(self._num_clusters, generation, centroids, tuple(parts), removed)

    @cached_property
    def _embedding_tables(self) -> dict[str, TableRecord]:
        """The table with each source's embeddings, if this kind searches them."""
        if self.kind not in self.config.embedding_kinds:
            return {}
        return {parse_table(record.table).name: record for record in self.embeddings}

    @cached_property
    def _index_settings(self) -> str:
        """A digest of the search settings and the encoder. If it changes, the index is rebuilt."""
        settings = records.row_spec({"near": getattr(self.config, self.kind), "version": VERSION})
        encoders = sorted({record.row_spec for record in self._embedding_tables.values()})
        return digest(settings, str(KNOWN.names), str(self._num_clusters), *encoders)

    @property
    def _num_clusters(self) -> int:
        """The number of k-means clusters for a search of embeddings, and 0 for the other kinds."""
        if self.kind not in self.config.embedding_kinds:
            return 0
        num_rows = sum(record.num_rows - record.num_failed for record in self.embeddings)
        return self.config.embedding_kinds[self.kind].count_clusters(num_rows)

    def _create_job(self, storage: Storage, old: TableRecord | None, writer: WholeTable) -> Job:
        """Return what all tasks share, except for a name. Raises ConfigError without scores."""
        config = self.config
        source = self.parts[0].place.source
        key = source.modality.copy_keys().get(self.kind, KEYS[self.kind])
        copy_columns = source.modality.copy_columns(source)
        with databases.borrow(storage) as con:
            scores = f"SELECT * EXCLUDE (error) FROM ({scores_sql(storage, self.parts[:1])})"
            columns = con.sql(f"{scores} LIMIT 0").to_arrow_table().schema
        config.check(columns)

        preferences = config.rule_preferences(self.rules)
        if "_priority" in copy_columns:
            preferences += ("_priority",)
        preferences += config.preferences(columns)
        # In a tie, prefer the row that earlier kinds of deduplication (such as exact) have kept. If
        # two kinds kept different rows, a rule that uses both would reject the whole group.
        earlier_kinds = (parse_table(record.table).group for record in self.parts[0].duplicates)
        preferences += tuple(f"NOT {kind}_duplicate" for kind in earlier_kinds)
        # These columns rank the rows of a group, and count its captions.
        details = {"caption": "hash(caption)"}
        for number, preference in enumerate(preferences):
            details[f"{PREFERENCE}{number}"] = f"{value_sql(preference)}::DOUBLE"
        if TIE_BREAKER in copy_columns:
            details[TIE_BREAKER] = TIE_BREAKER
        if is_reference := _reference_sql(self.rules):
            details[IS_REFERENCE] = is_reference

        search = Search()
        thumbnail_check = None
        if self.kind == "near_text" and config.near_text:
            search = SignatureSearch(config.near_text)
        elif self.kind == "semantic" and config.semantic:
            search = EmbeddingSearch(config.semantic)
        elif self.kind == "cropped" and config.cropped:
            search = CandidateSearch(config.cropped)
            limit = config.cropped.max_difference
            thumbnail_check = ThumbnailCheck(
                "smooth_thumbnail", crop_differences, limit, is_expensive=True
            )
        elif self.kind == "perceptual" and config.perceptual:
            search = HashSearch(config.perceptual.radius)
            thumbnail_check = config.perceptual.choose_check(columns)
        parts = tuple(self._part_inputs(storage, old, writer, thumbnail_check))
        return Job(
            storage,
            self.table,
            search,
            parts,
            divide_parts(parts),
            name="",
            key=key,
            is_member=f"error IS NULL AND {key} IS NOT NULL AND {value_sql(self._gate or 'true')}",
            details=details,
            thumbnail_check=thumbnail_check,
            memory_bytes=int(config.memory_gb * 2**30),
            embedding_size=_find_embedding_size(storage, parts),
        )

    def _part_inputs(
        self,
        storage: Storage,
        old: TableRecord | None,
        writer: WholeTable,
        check: ThumbnailCheck | None,
    ) -> Iterator[PartInput]:
        """Describe each part for the tasks: where its data and its previous results are."""
        # An origin is the stable name of a part, and starts with the name of its source.
        old_files = {part.origin: f"{self.table}/{part.file}" for part in old.parts} if old else {}
        # `nextscale workspace compact` moves rows to parts with other origins.
        removed_by_source: dict[str, list[str]] = {}
        for origin in sorted(old_files.keys() - {part.place.origin for part in self.parts}):
            removed_by_source.setdefault(origin.partition("/")[0], []).append(origin)
        thumbnail_tables = _find_column(storage, self.parts, check.column) if check else {}

        for part in self.parts:
            place = part.place
            origins = [place.origin, *removed_by_source.get(place.source.name, ())]
            origins += earlier_origins(moves_of(place.samples), place.origin)
            embedding_table = self._embedding_tables.get(place.source.name)
            thumbnail_table = thumbnail_tables.get(place.source.name)
            is_dropped = has_override_sql(storage, (part,), "drop")
            scores = _scores_and_copy_columns_sql(storage, part)
            yield PartInput(
                origin=place.origin,
                num_rows=place.samples.parts[place.part].num_rows,
                scores=f"SELECT *, {is_dropped} AS _is_dropped FROM ({scores})",
                embeddings=embedding_table.path(place.part) if embedding_table else "",
                thumbnails=thumbnail_table.path(place.part) if thumbnail_table else "",
                results=tuple(old_files[origin] for origin in origins if origin in old_files),
                writer=writer.for_part(place.origin),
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


def _find_column(
    storage: Storage, parts: Sequence[ScoredPart], column: str
) -> dict[str, TableRecord]:
    """Return for each source the score table that has a column."""
    tables = {}
    for source, part in {part.place.source.name: part for part in parts}.items():
        for record in part.groups:
            if column in storage.read_rows(record.path(part.place.part), []).column_names:
                tables[source] = record
    return tables


def _remove_temporary_files(storage: Storage, record: TableRecord) -> None:
    """Remove the intermediate files of the update that has written a record."""
    storage.remove(f"{record.table}/_units/{record.metadata.get('search')}")


def _find_embedding_size(storage: Storage, parts: Sequence[PartInput]) -> int:
    """Return the length of the first embedding of the parts, or 0 if they have none."""
    for path in (part.embeddings for part in parts if part.embeddings):
        with databases.borrow(storage) as con:
            sizes = con.sql(
                f"SELECT len(embedding) FROM {scan_files(storage, [path])} "
                "WHERE embedding IS NOT NULL LIMIT 1"
            ).fetchall()
        if sizes:
            return int(sizes[0][0])
    return 0


def _reference_sql(rules: Sequence[Rule]) -> str | None:
    """Return the SQL condition for the samples of reference sources, if the dataset has any."""
    conditions = (f"NOT ({rule.keep})" for rule in rules if rule.name == REFERENCE_RULE)
    return next(conditions, None)
