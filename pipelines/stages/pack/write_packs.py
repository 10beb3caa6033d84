"""Write packs from tokens: first the plan, then the shards with their index and metadata.

1. Tasks select the documents of each block (`blocks`, `selection`).
2. Tasks slice the documents, and sort the slices by a random key (`manifest`).
3. The driver assigns the slices to packs, one window at a time (`plan`).
4. Tasks move the documents to their shards (`shuffle`, `write_shards`).

A resumed run keeps everything that is complete. When a dataset grows, only new and changed blocks
are compared with the existing packs (`packed_versions`), and appended packs get a new folder.
"""

import logging
import time
from collections import Counter
from dataclasses import dataclass, replace
from typing import Any

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.config import as_dict
from nextscale.infra.errors import RefusalError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.infra.wording import count_of
from nextscale.packing.index import top_file
from nextscale.packing.packs import CODEBOOK, METADATA, PackMetadata
from nextscale.packing.shards import PACKS_PER_SHARD
from nextscale.pipelines.decisions.waivers import BALANCE_SPEC, NUM_WAIVED, PACK_REPEATS
from nextscale.pipelines.engine.pool import Retry, RunCosts
from nextscale.pipelines.engine.table import Table
from nextscale.pipelines.stages.pack.dataset_card import (
    SHARDS,
    write_card,
    write_table_card,
)
from nextscale.pipelines.stages.pack.noise_variants import (
    BEGIN_IDS,
    SHARED,
    TOKENIZER_METADATA,
    has_same_begin,
)
from nextscale.pipelines.stages.pack.packed_versions import (
    find_outdated,
    store_complete,
    write_versions,
)
from nextscale.pipelines.stages.pack.plan import plan_packs, selected_folder
from nextscale.pipelines.stages.pack.provenance import write_provenance
from nextscale.pipelines.stages.pack.remove_documents import remove_outdated
from nextscale.pipelines.stages.pack.spec import PackPhase
from nextscale.tokenize_offline.protocol import VisualTokenizer, codebook_of, tokenizer_id
from nextscale.tokenize_offline.tokenizers.latent import Latent
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class PackTable(PackPhase, Table):
    """The table ``packs/<name>`` of the workspace."""

    def reuse(self, storage: Storage, old: TableRecord) -> TableRecord:
        """Keep up-to-date packs, but clean up after them and restore a missing card or codebook."""
        # Each part is the index file of one folder. The last folder is the newest, and readers take
        # the codebook from the first.
        folder = old.path(-1).rpartition("/")[0]
        storage.remove(f"{folder}/_plan")  # The last run may have been killed before its cleanup.
        write_table_card(storage, old)

        first_folder = old.path(0).rpartition("/")[0]
        codebook = f"{first_folder}/{CODEBOOK}"
        if not storage.exists(codebook):
            self._write_codebook(storage.path(codebook))
        return old

    def update(self, storage: Storage, retry: Retry | None, costs: RunCosts | None) -> TableRecord:
        """Write the packs, and return their record.

        When appending, ``earlier`` is the record of the existing packs. The new packs get their own
        folder, whose index file becomes another part of the record.

        Raises:
            ConfigError: There is nothing to pack, the tables are incompatible, the mixture's
                weights cannot be met, or packed documents are outdated and ``outdated`` is "stop".
        """
        old = records.load_record(storage, self.table)
        started = time.time()
        tokenizer_id(self.tokenizer)  # This fails early if the tokenizer's file does not exist.
        prepared, num_outdated = self._prepare(storage, old)
        plan = plan_packs(storage, prepared)

        parts = () if prepared.earlier is None else prepared.earlier.parts
        metadata = plan if prepared.earlier is None else _add_up(prepared.earlier.metadata, plan)
        selected = next((record.metadata for record in self.components[0].where), {})
        metadata |= {
            "num_outdated": num_outdated,
            "num_displaced": selected.get(NUM_WAIVED, 0),
            "num_purges": prepared.num_purges,
            PACK_REPEATS: self.components[0].repeats,
            BALANCE_SPEC: selected.get(BALANCE_SPEC),
        }
        metadata.pop(records.LACKS_ROWS, None)
        if plan["num_packs"]:
            metadata |= as_dict(prepared.write(storage, plan))
            folder_name = prepared.folder.rpartition("/")[2]
            index = f"{folder_name}/{top_file(plan['num_packs'])}"
            parts = (*parts, Part(index, plan["num_packs"]))

        record = TableRecord(self.table, self.fingerprint, self.row_spec, "pack", parts, metadata)
        if self.append:
            # Record which inputs are fully packed, so that the next run can skip them.
            store_complete(storage, record, self.components[0])
        record = records.finish(storage, record, self.spec, self.inputs, started)
        storage.remove(f"{prepared.folder}/_plan")
        write_table_card(storage, record)

        rejected = plan.get("rejected")
        if rejected:
            counts = ", ".join(f"{count:,} {reason}" for reason, count in sorted(rejected.items()))
            logger.warning(
                f"  note: {self.table} lacks documents that do not fit into a pack ({counts}): "
                "raise packing.tokens_per_pack to include them"
            )
        if prepared.earlier is not None:
            added = plan["num_packs"]
            total = prepared.earlier.num_rows
            logger.info(f"  {self.table:<28} {count_of(added, 'packs')} added to its {total:,}")
        if metadata["num_displaced"]:
            logger.info(
                f"  {self.table:<28} keeps {metadata['num_displaced']:,} samples that resampling "
                "has since displaced: pack.outdated=remove would take them out"
            )
        return record

    def plan(self, storage: Storage) -> dict[str, Any]:
        """Write the plan that `update` follows, for packs that do not append. No reader sees it."""
        assert not self.append
        prepared, _ = self._prepare(storage, records.load_record(storage, self.table))
        return plan_packs(storage, prepared)

    def has_work_left(self, old: TableRecord, retry: Retry | None) -> bool:
        """Return whether the packs need an update, although their inputs have not changed."""
        if not self.append and len(old.parts) != 1:
            return True  # Packs that were appended in several runs must be rebuilt as a whole.
        # A packed document is outdated if it has since been rejected, deleted or changed.
        keeps_outdated = self.append and self.outdated == "keep"
        return bool(old.metadata.get("num_outdated")) and not keeps_outdated

    def _prepare(self, storage: Storage, old: TableRecord | None) -> tuple["PackTable", int]:
        """Decide whether to append to the ``old`` packs, and handle their outdated documents.

        Depending on ``outdated``, this raises ConfigError, starts from scratch, keeps the outdated
        documents or removes them.

        Returns:
            This table, with ``earlier`` set if it appends, and the number of outdated documents
            that remain in the packs.
        """
        # `num_purges` counts the removals of outdated documents. It affects the folder's name, so
        # that a folder that has lost documents is never reused.
        from_scratch = replace(self, num_purges=old.metadata.get("num_purges", 0) if old else 0)
        if old is None or not self.append:
            return from_scratch, 0
        if not self.continues(old):
            logger.warning(
                f"  {self.table:<28} replaces its {count_of(old.num_rows, 'packs')}, because a "
                "tokenizer or a setting has changed. They stay for `keep_versions_days`"
            )
            return from_scratch, 0
        outdated_documents = find_outdated(storage, old, self.components[0])
        if not outdated_documents:
            return replace(from_scratch, earlier=old), 0

        problem = (
            f"{len(outdated_documents):,} packed documents were since rejected, deleted or "
            "changed, or have too many repeats"
        )
        if self.outdated == "stop":
            raise RefusalError(
                f"{self.table}: {problem}. Set pack.outdated=remove, after which training can "
                "continue, or see docs/guides/lifecycle.md"
            )
        logger.warning(f"  {self.table:<28} {problem} (pack.outdated: {self.outdated})")
        if self.outdated == "rebuild":
            return from_scratch, 0
        if self.outdated == "keep":
            return replace(from_scratch, earlier=old), len(outdated_documents)

        # The setting is "remove". Save `num_outdated` before removing anything, so that the next
        # run resumes an interrupted removal.
        metadata = old.metadata | {"num_purges": from_scratch.num_purges + 1, "purged": True}
        metadata |= {"num_outdated": len(outdated_documents)}
        old = replace(old, metadata=metadata)
        records.save_record(storage, old)
        remove_outdated(storage, old, outdated_documents)
        return replace(self, earlier=old, num_purges=from_scratch.num_purges + 1), 0

    def keeps_documents(self, old: TableRecord) -> bool:
        """Return whether an update leaves even the outdated documents in the packs ``old``."""
        return self.outdated == "keep" and self.continues(old)

    def continues(self, old: TableRecord) -> bool:
        """Return whether appending is on, and ``old`` has the same settings and tokenizers."""
        tokens = self.components[self.leading].tokens.metadata
        return (
            self.append
            and old.row_spec == self.row_spec
            and all(old.metadata[name] == tokens[name] for name in SHARED)
            and has_same_begin(old.metadata, tokens)
        )

    def write(self, storage: Storage, plan: dict[str, Any]) -> PackMetadata:
        """Write the planned packs with their metadata and, if it is known, their codebook."""
        from nextscale.pipelines.stages.pack.write_shards import ShardJob, write_shards

        # A component is one dataset. The leading one determines the tokenizer and the resolution.
        token_metadata = self.components[self.leading].tokens.metadata
        existing_parts = () if self.earlier is None else self.earlier.parts
        job = ShardJob(
            folder=self.folder,
            plan=tuple(plan["plan"]),
            tables=tuple(component.tables for component in self.components),
            num_packs=plan["num_packs"],
            token_cap=self.packing.token_cap,
            coefficients=self.coefficients,
            num_codes=token_metadata["num_codes"],
            first_pack=sum(part.num_rows for part in existing_parts),
            first_shard=sum(ceil_div(part.num_rows, PACKS_PER_SHARD) for part in existing_parts),
        )
        write_shards(storage, job)
        # Record which version of each document was packed, to detect outdated documents later.
        for number, component in enumerate(self.components):
            write_versions(storage, self.folder, selected_folder(self, number), component, number)
        self._write_codebook(storage.path(f"{self.folder}/{CODEBOOK}"))

        inherited = {
            name: token_metadata[name]
            for name in SHARED + TOKENIZER_METADATA
            if name in token_metadata
        }
        metadata = PackMetadata(
            **inherited,
            chat=any(component.tokens.metadata.get("chat") for component in self.components),
            begin_ids=tuple(token_metadata.get(BEGIN_IDS, ())),
            drop_captions=self.slicing.drop_captions,
            strategy=self.packing.strategy,
            token_cap=self.packing.token_cap,
            seed=self.packing.seed,
            budget=plan["budget"],
            cost_unit=self.coefficients.unit,
        )
        storage.write(f"{self.folder}/{METADATA}", metadata.to_json())
        write_provenance(storage, self, plan)
        write_card(storage, self.folder, [SHARDS], metadata.num_codes)
        return metadata

    def _write_codebook(self, path: str) -> None:
        """Write the configured tokenizer's codebook, or warn if the tokens came from another."""
        expected = self.components[self.leading].tokens.metadata["tokenizer_id"]
        given = tokenizer_id(self.tokenizer)
        if given == expected:
            write_codebook(path, self.tokenizer)
        else:
            logger.warning(
                f"  note: {self.table} has no codebook, because its tokenizer is {expected}, not "
                f"{given}: set `tokenizer` as in the datasets, and run the command again"
            )


def _add_up(earlier: dict[str, Any], new: dict[str, Any]) -> dict[str, Any]:
    """Merge the plan metadata of the earlier packs and the newly appended packs."""
    if not new["num_packs"]:
        return dict(earlier)
    total = earlier | new
    for name in ("plan", "num_packs", "lower_bound", "dropped_captions", "cut"):
        total[name] = earlier[name] + new[name]
    total["rejected"] = dict(Counter(earlier["rejected"]) + Counter(new["rejected"]))
    for name in ("imbalance", "token_fill"):  # Average these, weighted by the number of packs.
        weighted = (metadata[name] * metadata["num_packs"] for metadata in (earlier, new))
        total[name] = sum(weighted) / total["num_packs"]
    return total


def write_codebook(path: str, tokenizer: VisualTokenizer) -> None:
    """Write the codebook of a tokenizer, from which a trainer computes its inputs."""
    if isinstance(tokenizer, Latent):  # The driver needs PyTorch for nothing else.
        tokenizer.write_codebook(path)
        return

    from nextscale.packing import codebook

    codebook.write(path, codebook_of(tokenizer), tokenizer_id(tokenizer))


def code_dim_of(tokenizer: VisualTokenizer) -> int:
    """Return the width of a tokenizer's code embeddings."""
    # Importing PyTorch would triple the time of `status`.
    if isinstance(tokenizer, Nextscale | Latent):
        return tokenizer.code_dim

    from nextscale.packing.embedding import initial_vectors

    return initial_vectors(codebook_of(tokenizer)).shape[1]
