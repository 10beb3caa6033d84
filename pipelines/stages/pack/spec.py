"""Describe a set of packs: the documents that it contains, and how they are packed."""

from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.schema import CHOICES, digest
from nextscale.infra.sql.queries import literal
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord
from nextscale.packing import members
from nextscale.packing.choices import CHOICE_COLUMN, has_choices
from nextscale.packing.cost import Coefficients
from nextscale.packing.order import order_keys
from nextscale.packing.slices import Slicing
from nextscale.packing.strategies import Packing
from nextscale.tokenize_offline.protocol import VisualTokenizer
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale

SELECTION = "selection"
"""The key in a component's `spec` for its `where`, if that `is_complete`."""


class Subset(NamedTuple):
    """A random subset: the documents whose first sample has a draw below ``limit``."""

    seed: int
    limit: float


class Prefix(NamedTuple):
    """The start of a component's shuffled documents (see `prefixes`)."""

    fraction: float  # Its length, from 0 to 1.
    component: int  # The number of the component, which determines the order with the seed.
    seed: int

    def contains(self, doc_ids: pa.Array, repeats: NDArray[np.int64]) -> NDArray[np.bool_]:
        """Return which uses of documents are in the prefix, given the number of each repeat."""
        keys = order_keys(doc_ids, repeats, self.component, self.seed)
        return keys <= np.uint64(min(int(self.fraction * 2**64), 2**64 - 1))


class UsedDocuments(NamedTuple):
    """The documents of earlier packs, or of the first steps of a training run."""

    name: str  # The table of the packs, or the name of the run.
    version: str  # The version of the packs, or the id of the run.
    until_step: int | None = None  # The run's last step that counts, or None for packs.


@dataclass(frozen=True)
class PackComponent:
    """The documents that one dataset contributes to a set of packs."""

    name: str
    tokens: TableRecord
    noise_variants: tuple[TableRecord, ...] = ()  # The same tokens with different noise.
    decisions: tuple[TableRecord, ...] = ()  # Tables that determine the repeats of each sample.
    repeats: int = 1  # A factor for the repeats of every document.
    tasks: tuple[str, ...] = ()  # The tasks to include. An empty tuple includes all.
    share: float = 1.0  # The component's weight in tokens, relative to the other components.
    max_epochs: int = 1  # Maximum number of passes over the documents to fill the quota.
    held_out: tuple[TableRecord, ...] = ()  # Tables with the samples to keep out of training.
    is_validation: bool = False  # Whether to pack only the validation samples in `held_out`.
    subset: Subset | None = None  # A random subset to pack, or None for all documents.
    # The selection of these packs, if they have one. Unlike `decisions`, it applies to validation.
    where: tuple[TableRecord, ...] = ()
    # Whether the selection has applied the dataset's rules and resampling, and so replaces the
    # first of the `decisions`.
    is_complete: bool = False
    # The dataset's tables of duplicates and of hashes, or None if the mixture excludes nothing.
    duplicates: tuple[TableRecord, ...] | None = None
    # If it is set, the tokens may lack the documents that the component does not select.
    prefix: Prefix | None = None
    prefix_version: str = ""  # A digest of the selected documents, from `identify_prefix`.
    # The fraction of the documents' uses in the prefix. By chance, it differs from `fraction`.
    coverage: float = 1.0

    @property
    def fraction(self) -> float:
        """The fraction of the shuffled documents that may be packed."""
        return 1.0 if self.prefix is None else self.prefix.fraction

    @property
    def validation(self) -> "PackComponent":
        """The component of the validation packs, with each validation document once."""
        # The decisions are dropped, because they determine how often each sample is repeated.
        return replace(
            self,
            noise_variants=(),
            decisions=(),
            duplicates=None,
            repeats=1,
            max_epochs=1,
            is_validation=True,
            coverage=1.0,
            prefix=self.prefix and self.prefix._replace(fraction=1.0),
        )

    @property
    def tables(self) -> tuple[TableRecord, ...]:
        """The tokens table and its noise variants."""
        return (self.tokens, *self.noise_variants)

    @property
    def dataset(self) -> str | None:
        """The dataset whose documents were tokenized. The name of the tokens may differ from it."""
        documents = filter(Tables.DOCUMENTS.includes, self.tokens.inputs)
        return next((parse_table(table).name for table in documents), None)

    @property
    def all_decisions(self) -> tuple[TableRecord, ...]:
        """All tables that determine how often a sample is used: the recipe's and the mixture's."""
        if self.is_complete:
            return (*self.where, *self.decisions[1:])
        return (*self.decisions, *self.where)

    @property
    def row_filter(self) -> str:
        """SQL condition for the rows of the tokens table that belong to the component."""
        if not self.tasks:
            return "error IS NULL"
        tasks = ", ".join(literal(task) for task in self.tasks)
        return f"error IS NULL AND task IN ({tasks})"

    @property
    def spec(self) -> dict[str, Any]:
        """The component's settings, which are part of the packs' fingerprint."""
        spec: dict[str, Any] = {
            "held_out": {record.table: record.row_spec for record in self.held_out},
            "is_validation": self.is_validation,
            "name": self.name,
            "tables": [record.table for record in self.tables],
            "decisions": [record.table for record in self.decisions],
            "repeats": self.repeats,
            "tasks": self.tasks,
            "share": self.share,
            "max_epochs": self.max_epochs,
        }
        if self.subset:
            spec["subset"] = self.subset
        if self.prefix:
            spec["prefix"] = self.prefix
        if self.where:
            spec[SELECTION if self.is_complete else "where"] = [
                record.table for record in self.where
            ]
        if self.duplicates is not None:
            spec["duplicates"] = [record.table for record in self.duplicates]
        return spec


@dataclass(frozen=True)
class PackPhase:
    """The inputs and settings for packing one dataset, or a mixture of several."""

    name: str
    components: tuple[PackComponent, ...]
    packing: Packing
    coefficients: Coefficients
    slicing: Slicing = field(default_factory=Slicing)
    # Total tokens to pack. None packs as many as the weights and `max_epochs` allow.
    num_tokens: int | None = None
    exclude: tuple[UsedDocuments, ...] = ()  # These documents are not packed again.
    leading: int = 0  # Index of the component that determines the packs' tokenizer and level.
    # The visual tokenizer, whose codebook is stored with the packs.
    tokenizer: VisualTokenizer = field(default_factory=Nextscale)
    append: bool = False  # Whether to keep existing packs, and only pack the new documents.
    outdated: str = "stop"  # What `append` does with outdated documents (`recipes.recipe.Pack`).
    earlier: TableRecord | None = None  # The existing packs to which new ones are appended.
    num_purges: int = 0  # How often outdated documents were removed from this table's packs.

    @property
    def table(self) -> str:
        """The path of the pack table in the workspace."""
        return Tables.PACKS.of(self.name)

    @property
    def spec(self) -> dict[str, Any]:
        """The settings that determine the content of the packs."""
        return {
            "members_version": members.VERSION,
            "packing": self.packing,
            "coefficients": self.coefficients,
            "slicing": self.slicing,
            "num_tokens": self.num_tokens,
            "exclude": self.exclude,
            "components": [component.spec for component in self.components],
        }

    @property
    def inputs(self) -> tuple[TableRecord, ...]:
        """The records of all tables that packing reads."""
        inputs: list[TableRecord] = []
        for component in self.components:
            inputs += component.tables + component.decisions + component.where + component.held_out
            inputs += component.duplicates or ()
        return tuple(inputs)

    @cached_property
    def row_spec(self) -> str:
        """A hash of the settings. New packs are only appended to packs with the same hash."""
        # Resampling can be turned on and off, which outdates documents like a change of the rules.
        components = [
            {name: value for name, value in component.spec.items() if name != SELECTION}
            for component in self.components
        ]
        return records.row_spec(self.spec | {"components": components})

    @cached_property
    def fingerprint(self) -> str:
        """A hash of the settings and all inputs. While it is unchanged, the packs are reused."""
        # Every pack depends on all documents, and stores the ids of their tokenizers.
        tokenizers = [component.tokens.metadata for component in self.components]
        # Other mixtures may add tokens outside of a prefix, which must not outdate these packs.
        growing = {table.table for item in self.components if item.prefix for table in item.tables}
        for item in self.components:
            # Other selections add samples to these tables. The prefix covers the used ones.
            if item.prefix and item.is_complete:
                growing.update(record.table for record in (*item.decisions, *item.held_out))
        versions = [record.version for record in self.inputs if record.table not in growing]
        versions += [item.prefix_version for item in self.components if item.prefix]
        return digest(digest(self.row_spec, *versions), records.canonical(tokenizers))

    @property
    def folder(self) -> str:
        """The folder of the new packs in the workspace."""
        name = self.fingerprint
        if self.num_purges:  # An earlier folder with this fingerprint may have lost documents.
            name = digest(name, str(self.num_purges))
        # When appending, the name also depends on the existing packs.
        if self.earlier is not None:
            name = digest(name, *(part.file for part in self.earlier.parts))
        return f"{self.table}/v-{name[:12]}"


def count_text_ids(storage: Storage, tokens: TableRecord) -> int:
    """Return the number of different text ids in a tokens table, at least 1.

    This is the text vocabulary of a model that is trained with ``restrict_text_vocabulary``.
    """
    occurs = np.zeros(tokens.metadata["text_vocab_size"], np.bool_)
    for part in range(len(tokens.parts)):
        columns = ["segments.list.element.text_ids", CHOICE_COLUMN]
        rows = storage.read_table(tokens.path(part), columns)
        for segments in rows["segments"].chunks:
            ids = segments.values.field("text_ids").values
            occurs[ids.to_numpy()] = True
        # A segment may have alternative texts (choices), whose ids also count.
        if has_choices(rows):
            for segments in rows["segments"].chunks:
                ids = segments.values.field(CHOICES).values.field("text_ids").values
                occurs[ids.to_numpy()] = True
    return max(int(occurs.sum()), 1)
