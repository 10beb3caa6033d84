"""Describe a set of packs: the documents that it contains, and how they are packed."""

from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np

from nextscale.infra.schema import CHOICES, digest
from nextscale.infra.sql.queries import literal
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.packing import members
from nextscale.packing.choices import CHOICE_COLUMN, has_choices
from nextscale.packing.cost import Coefficients
from nextscale.packing.slices import Slicing
from nextscale.packing.strategies import Packing
from nextscale.tokenize_offline.protocol import VisualTokenizer
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale


class Subset(NamedTuple):
    """The documents whose first sample has ``uniform(sample_id, seed) < limit``."""

    seed: int
    limit: float


@dataclass(frozen=True)
class PackComponent:
    """Documents of one tokens table."""

    name: str
    tokens: TableRecord
    noise_variants: tuple[TableRecord, ...] = ()  # see `pipelines.phases.pack.noise_variants`
    decisions: tuple[TableRecord, ...] = ()  # they determine the repeats of each sample
    repeats: int = 1  # multiplies the repeats of every document
    tasks: tuple[str, ...] = ()  # tasks to include; empty: all
    share: float = 1.0  # of all tokens, relative to the shares of the other components
    max_epochs: int = 1  # maximum number of passes over the documents to reach the share
    held_out: tuple[
        TableRecord, ...
    ] = ()  # samples to leave out, see `pipelines.phases.pack.held_out`
    is_validation: bool = False  # whether to pack only the validation samples of `held_out`
    subset: Subset | None = None  # null: all documents
    where: tuple[TableRecord, ...] = ()  # decisions of a mixture, which also apply to validation

    @property
    def tables(self) -> tuple[TableRecord, ...]:
        """The tokens table and its noise variants."""
        return (self.tokens, *self.noise_variants)

    @property
    def all_decisions(self) -> tuple[TableRecord, ...]:
        """The tables with the repeats of samples."""
        return (*self.decisions, *self.where)

    @property
    def row_filter(self) -> str:
        """SQL condition for the rows of the tokens table that belong to the component."""
        tasks = ", ".join(map(literal, self.tasks))
        return "error IS NULL" + (f" AND task IN ({tasks})" if tasks else "")

    @property
    def spec(self) -> dict[str, Any]:
        return {
            "held_out": {record.table: record.row_spec for record in self.held_out},
            "is_validation": self.is_validation,
            "name": self.name,
            "tables": [record.table for record in self.tables],
            "decisions": [record.table for record in self.decisions],
            "repeats": self.repeats,
            "tasks": self.tasks,
            "share": self.share,
            "max_epochs": self.max_epochs,
            **({"subset": self.subset} if self.subset else {}),
            **({"where": [record.table for record in self.where]} if self.where else {}),
        }


@dataclass(frozen=True)
class PackPhase:
    """Packs of one dataset, or of a mixture with several components."""

    name: str
    components: tuple[PackComponent, ...]
    packing: Packing
    coefficients: Coefficients
    slicing: Slicing = field(default_factory=Slicing)
    num_tokens: int | None = None  # of all packs; None: as many as shares and epochs allow
    leading: int = 0  # index of the component that determines the tokenizer and level of the packs
    tokenizer: VisualTokenizer = field(default_factory=Nextscale)  # to store its codebook
    append: bool = False  # keep existing packs, and write new ones for new documents only
    outdated: str = "stop"  # with `append`, see `recipes.recipe.Pack`
    earlier: TableRecord | None = None  # the packs to which new ones are added
    num_purges: int = 0  # how often outdated documents were removed from packs of this table

    @property
    def table(self) -> str:
        return Tables.PACKS.of(self.name)

    @property
    def spec(self) -> dict[str, Any]:
        return {
            "members_version": members.VERSION,
            "packing": self.packing,
            "coefficients": self.coefficients,
            "slicing": self.slicing,
            "num_tokens": self.num_tokens,
            "components": [component.spec for component in self.components],
        }

    @property
    def inputs(self) -> tuple[TableRecord, ...]:
        return tuple(
            record
            for component in self.components
            for tables in (component.tables, component.all_decisions, component.held_out)
            for record in tables
        )

    @cached_property
    def row_spec(self) -> str:
        return records.row_spec(self.spec)

    @cached_property
    def fingerprint(self) -> str:
        # Every pack depends on all documents, and stores the ids of their tokenizers.
        tokenizers = [component.tokens.metadata for component in self.components]
        return digest(
            records.fingerprint(self.row_spec, self.inputs), records.canonical(tokenizers)
        )

    @property
    def folder(self) -> str:
        """The folder of the new packs in the workspace."""
        name = self.fingerprint
        if self.num_purges:  # an earlier folder with this fingerprint may lack documents
            name = digest(name, str(self.num_purges))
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
        for segments in rows["segments"].chunks if has_choices(rows) else ():
            ids = segments.values.field(CHOICES).values.field("text_ids").values
            occurs[ids.to_numpy()] = True
    return max(int(occurs.sum()), 1)
