"""The names of tables, which are their paths in a workspace: ``<kind>/<name>[/<group>]``.

This module declares all kinds of tables, with their properties. No other code should compose or
split their paths.
"""

import hashlib
from collections.abc import Iterable
from enum import Flag, StrEnum, auto
from functools import cache
from typing import NamedTuple, Self


class Trait(Flag):
    """The properties of a kind of table. Other code selects kinds by them (`Tables.having`)."""

    NONE = 0
    LISTS_SAMPLES = auto()  # Its rows are the samples of a source, or will become them.
    HAS_SOURCE_COLUMN = auto()  # Its rows name their source, so its view need not add the name.
    LISTS_DOCUMENTS = auto()  # Its rows are documents, which name their samples.
    HAS_MEDIA = auto()  # Each part has a second file without the columns of media.
    SLICED = auto()  # Its parts have at most `Recipe.samples_per_part` samples.
    CHANGES_CONTENT = auto()  # New parameters may change every row of the tables downstream.
    CHANGES_COUNT = auto()  # A new version may change how many samples the dataset has.
    GUARDED = auto()  # If that number may have changed, a run counts its losses before this table.
    TAGGED_BY_NAME = auto()  # A tag pins it even if no table of the run was computed from it.
    KEEPS_FORMER_ROWS = auto()  # Takedowns select samples by it, and so need its replaced rows.
    COPIES_TEXTS = auto()  # It has the texts of samples, which may outlive their rows in `samples`.
    # Takedowns only search it by sample id, for which Parquet's statistics skip most of its files.
    SEARCHED_BY_SAMPLE = auto()
    DECIDES = auto()  # Its rows keep or reject the samples of a whole dataset.
    CHANGES_IN_PLACE = auto()  # Runs extend and purge it, so only its last record is reliable.
    WATCHES_NULLS = auto()  # An operator's nulls count as failures if it usually gives values.


_LISTING = Trait.LISTS_SAMPLES | Trait.HAS_SOURCE_COLUMN
_DOCUMENTS = Trait.LISTS_DOCUMENTS | Trait.SLICED | Trait.GUARDED | Trait.SEARCHED_BY_SAMPLE


class Tables(StrEnum):
    """The kinds of tables, in the order of the data flow. Each is a folder of the workspace.

    A member declares its folder, its `stage`, what its tables are `named_after`, and its `traits`.
    """

    stage: str  # The name of the stage's function that writes it, or "" if no DAG does.
    named_after: str  # The name's column in the view, or "level" for <dataset>-<level>.
    traits: Trait

    def __new__(
        cls, folder: str, stage: str = "", named_after: str = "dataset", traits: Trait = Trait.NONE
    ) -> Self:
        kind = str.__new__(cls, folder)
        kind._value_ = folder
        kind.stage = stage
        kind.named_after = named_after
        kind.traits = traits
        return kind

    ARCHIVES = "archives", "index_sources", "source", Trait.HAS_SOURCE_COLUMN
    UNJOINED = "unjoined", "index_sources", "source", _LISTING
    LINKS = "links", "index_sources", "source", _LISTING
    VIDEOS = "videos", "index_sources", "source", _LISTING
    DURATIONS = "durations", "split_into_clips", "source"
    CUTS = "cuts", "split_into_clips", "source", Trait.CHANGES_CONTENT
    SHOTS = "shots", "split_into_clips", "source", Trait.CHANGES_CONTENT
    SAMPLES = (
        "samples",
        "index_sources",
        "source",
        _LISTING | Trait.KEEPS_FORMER_ROWS | Trait.CHANGES_COUNT,
    )
    LABELS = "labels", "", "dataset"
    # Each score group has a table <source>/<group>.
    SCORES = (
        "scores",
        "score",
        "source",
        Trait.KEEPS_FORMER_ROWS | Trait.GUARDED | Trait.WATCHES_NULLS,
    )
    # Each method has a table <dataset>/<method>.
    DUPLICATES = "duplicates", "deduplicate", "dataset"
    DROPPED = "dropped", "filter_and_resample", "dataset"
    DECISIONS = "decisions", "filter_and_resample", "dataset", Trait.DECIDES | Trait.CHANGES_COUNT
    FRAMES = (
        "frames",
        "select_frames",
        "level",
        Trait.HAS_MEDIA | Trait.SLICED | Trait.CHANGES_CONTENT | Trait.GUARDED,
    )
    CAPTIONS = (
        "captions",
        "recaption",
        "dataset",
        Trait.KEEPS_FORMER_ROWS | Trait.CHANGES_CONTENT | Trait.GUARDED,
    )
    CAPTION_DECISIONS = (
        "caption_decisions",
        "recaption",
        "dataset",
        Trait.DECIDES | Trait.CHANGES_COUNT | Trait.TAGGED_BY_NAME,
    )
    # The name is <dataset>-<level> or <mixture>-<component>.
    COMPONENT_DECISIONS = (
        "component_decisions",
        "filter_and_resample",
        "component",
        Trait.CHANGES_COUNT,
    )
    # A mixture's table is named mixture-<mixture>.
    HELD_OUT = "held_out", "build_documents", "dataset", Trait.TAGGED_BY_NAME
    DOCUMENTS = (
        "documents",
        "build_documents",
        "dataset",
        _DOCUMENTS
        | Trait.COPIES_TEXTS
        | Trait.HAS_MEDIA
        | Trait.CHANGES_CONTENT
        | Trait.CHANGES_COUNT,
    )
    FEATURES = "features", "extract_codes", "level", _DOCUMENTS
    # Further noise variants have the suffix -r<number>.
    TOKENS = "tokens", "extract_codes", "level", _DOCUMENTS | Trait.COPIES_TEXTS
    # The name is <dataset>-<level> or <mixture>.
    PACKS = (
        "packs",
        "pack",
        "pack_set",
        Trait.LISTS_DOCUMENTS | Trait.SLICED | Trait.COPIES_TEXTS | Trait.CHANGES_IN_PLACE,
    )
    OUTCOMES = "outcomes", "", "dataset", Trait.TAGGED_BY_NAME
    EVALUATIONS = "evaluations", "", "model"
    TRAININGS = "trainings", "", "experiment"
    COMPARISONS = "comparisons", "", "experiment"

    @classmethod
    @cache
    def having(cls, trait: Trait) -> frozenset[Tables]:
        """Return the kinds that have a trait."""
        return frozenset(kind for kind in cls if trait in kind.traits)

    @classmethod
    @cache
    def named_by(cls, *owners: str) -> frozenset[Tables]:
        """Return the kinds whose tables are named after one of these, such as "source"."""
        return frozenset(kind for kind in cls if kind.named_after in owners)

    def of(self, name: str, group: str = "") -> str:
        """Return a table of this kind: ``Tables.PACKS.of("demo-256")`` is ``packs/demo-256``."""
        return f"{self}/{name}/{group}" if group else f"{self}/{name}"

    def includes(self, table: str) -> bool:
        """Return whether a table, or the path of one of its files, is of this kind."""
        return table.startswith(f"{self}/")

    def name_in(self, table: str) -> str:
        """Strip the kind from a table's name, if present: ``packs/demo`` becomes ``demo``."""
        return table.removeprefix(f"{self}/")


PACKED_VERSIONS = "versions"
"""The subfolder of packs that lists their documents (see `stages.pack.packed_versions`)."""
MIXTURE_PREFIX = "mixture-"
"""The start of the name of a mixture's table in ``held_out``."""
VALIDATION_SUFFIX = "-validation"
"""The end of the name of validation packs, which otherwise is that of the training packs."""


def noise_variant_table(name: str, noise_variant: int = 0) -> str:
    """Return the table of a noise variant: ``tokens/<name>``, ``tokens/<name>-r1`` and so on."""
    return Tables.TOKENS.of(f"{name}-r{noise_variant}") if noise_variant else Tables.TOKENS.of(name)


class TableName(NamedTuple):
    """The parts of a table's name."""

    kind: str  # A value of `Tables`.
    name: str = ""  # The name of the source, dataset, model or experiment.
    group: str = ""  # Only scores and duplicates have a group.


def parse_table(table: str) -> TableName:
    """Split the name of a table, such as ``scores/photos/heuristics``, or the path of its file."""
    return TableName(*table.split("/")[:3])


def has_trait(table: str, trait: Trait) -> bool:
    """Return whether a table is of a kind that has a trait."""
    return parse_table(table).kind in Tables.having(trait)


STAGES = {
    stage: tuple(kind for kind in Tables if kind.stage == stage)
    for stage in dict.fromkeys(kind.stage for kind in Tables if kind.stage)
}
"""The kinds of tables that each stage of the DAGs writes, by the name of the stage's function."""
TOKENIZING = STAGES["extract_codes"]
"""The kinds of tables that the step `tokenize` computes."""


def stage_of(table: str, inputs: Iterable[str] = ()) -> str:
    """Return the stage that writes a table from the tables ``inputs``, or else the table's kind."""
    if Tables.SAMPLES.includes(table) and any(map(Tables.SHOTS.includes, inputs)):
        return "split_into_clips"
    kind = parse_table(table).kind
    return next((stage for stage, kinds in STAGES.items() if kind in kinds), kind)


def tag_pin(tag: str, settings: str = "") -> str:
    """Return the path of a tag's pin in a table. ``settings`` selects a further version."""
    return f"{PINS}/{hashlib.sha256(f'{tag} {settings}'.encode()).hexdigest()[:12]}.json"


def resolve_tag(packs: str) -> str:
    """Turn a path that ends with ``packs/NAME@TAG`` into that of the pin, and keep any other."""
    folder, _, name = packs.rstrip("/").rpartition("/")
    table, has_tag, tag = name.partition(TAG_MARK)
    is_table = folder.rpartition("/")[2] == Tables.PACKS
    return f"{folder}/{table}/{tag_pin(tag)}" if has_tag and is_table else packs


PINS = "_pins"
"""The folder in a table with the versions that were tagged or trained on (see `pins`)."""
TAGS = "tags"
"""The folder of a workspace with the recipes and the catalog of each tag (see `tags`)."""
TAG_MARK = "@"
"""It precedes the name of a tag, after that of a recipe or of packs, and as the owner of a pin."""
MIX = "_mix.json"
"""The file in a table of packs with the shares of its tasks, topics and so on."""
MIX_COUNTS = "_counts.json"
"""The file in each folder of packs with the counts from which `MIX` is computed."""
FACTS = "_facts"
"""The folder in a source's table with what runs know about it (see `sources.part_facts`)."""
DRAWS = "_draws"
"""The folder in a table of held-out samples that remembers the split (see `stages.hold_out`)."""
OUTDATED = "outdated"
"""The folder in packs that lists the documents which a later run has removed from them.

It stays for `keep_versions_days`, and while the table has a pin.
"""
TRACES = "traces"
"""The folder of a workspace with the steps of its training runs (see `traces`)."""
SHARD_LIST_FILE = "shards.parquet"
"""The file with the first level of a large pack index (see `packing.index`)."""
SHARD_INDEXES = "index"
"""The folder with the second level of a large pack index."""
