"""Find the folders of packs that a takedown must search, and the files that it must delete."""

from collections.abc import Iterator
from dataclasses import asdict, replace

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.own_files import own_files
from nextscale.infra.tables.records import LACKS_ROWS, load_record
from nextscale.pipelines.stages.pack.packed_versions import COMPLETE
from nextscale.pipelines.stages.pack.remove_documents import records_by_folder


def unfinished_files(storage: Storage, table: str) -> Iterator[str]:
    """Yield the files that a killed run or `gc` has left in a pack table.

    They may contain any document, so a takedown must delete them.
    """
    complete = pack_folders(storage, table)
    for name in storage.names(table):
        # Packs are in version folders, which are named `v-<hash>`.
        if not name.startswith("v-"):
            continue
        folder = f"{table}/{name}"
        if folder in complete:
            for temporary in ("_shuffle", "_units", "_plan"):
                yield from own_files(storage, f"{folder}/{temporary}")
        else:
            yield from own_files(storage, folder)


def pack_folders(storage: Storage, table: str) -> list[str]:
    """Return a table's folders with complete packs, including earlier and pinned versions."""
    return sorted(records_by_folder(storage, table))


def expect_documents_again(storage: Storage, table: str) -> None:
    """Make the next run compare packs with their tokens, before a takedown removes documents.

    Otherwise, it would not add those that return unchanged.
    """
    record = load_record(storage, table)
    if record:
        # The count gives rebuilt packs another folder than those that have lost the documents.
        changes = {LACKS_ROWS: True, "num_purges": record.metadata.get("num_purges", 0) + 1}
        outdated = replace(record, metadata=record.metadata | changes)
        storage.write_json(f"{table}/_table.json", asdict(outdated))
        storage.remove(f"{table}/{COMPLETE}")
