"""Find the exports of a workspace, and the files that list their samples."""

import json
from collections.abc import Iterator
from contextlib import suppress
from itertools import product
from pathlib import Path

from nextscale.infra.errors import ConfigError, StorageError
from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage, client_errors

EXPORTS = "exports"
MARKER = "_export.json"  # It identifies a folder as our export, and is written first and last.
LISTS = "_shards"  # This folder of an export has the list of each finished shard.
_ELSEWHERE = f"{EXPORTS}/_elsewhere"  # It has a note for each export that was given an `output`.


def remember_export(storage: Storage, export: Storage) -> None:
    """Record an export's location in the workspace, so that a takedown finds it."""
    notes = _list_former_notes(storage, export)
    storage.write_json(f"{_ELSEWHERE}/{digest(export.root)}.json", {"path": export.root})
    for note in notes:
        storage.remove(note)


def has_moved_along(storage: Storage, export: Storage) -> bool:
    """Return whether a workspace has written an export before both were moved or copied."""
    moves = (_find_move(storage, written) for written in _read_notes(storage).values())
    return any(move[0] == export for move in moves if move)


def exports_elsewhere(storage: Storage) -> list[Storage]:
    """Return the existing exports that were written to a custom folder.

    Raises StorageError if a store cannot be checked, because its export may still contain samples.
    """
    notes = _read_notes(storage).items()
    return list(dict.fromkeys(export for item in notes for export in _locate(storage, *item)))


def list_missing_exports(storage: Storage) -> dict[str, Storage]:
    """Return the exports that cannot be found, by the full path of the note that records each."""
    return {
        storage.path(note): written
        for note, written in _read_notes(storage).items()
        if not any(_locate(storage, note, written))
    }


def _read_notes(storage: Storage) -> dict[str, Storage]:
    """Return the folder to which each export was written, by the path of its note."""
    notes = (f"{_ELSEWHERE}/{name}" for name in storage.names(_ELSEWHERE))
    return {note: Storage(storage.read_json(note)["path"]) for note in notes}


def _list_former_notes(storage: Storage, export: Storage) -> list[str]:
    """Return the notes that only lead to this export, from the place that it had before a move."""
    return [
        note
        for note, written in _read_notes(storage).items()
        if _find_move(storage, written) and list(_locate(storage, note, written)) == [export]
    ]


def _locate(storage: Storage, note: str, written: Storage) -> Iterator[Storage]:
    """Yield the folders that now have the export which a note places in ``written``."""
    if move := _find_move(storage, written):
        moved_export, former_workspace = move
        yield moved_export
        if former_workspace.exists(note):  # The project was copied, and the original has its own.
            return
    errors: tuple[type[Exception], ...] = (ConfigError, *client_errors(written.root))
    try:
        exists = written.exists(MARKER)
    except errors as error:
        raise StorageError(
            f"cannot look at the export in {written.root} ({error}). If it does not exist any "
            f"more, delete {storage.path(note)}"
        ) from None
    if exists:
        yield written


def _find_move(storage: Storage, written: Storage) -> tuple[Storage, Storage] | None:
    """Return an export's new folder and the workspace's former one, if both have moved together.

    Any parent of the export may have become any parent of the workspace. The marker shows which,
    because it has the hash of the workspace's path at the time of the export.
    """
    if not (storage.is_local and written.is_local):
        return None
    workspace = Path(storage.root)
    export = Path(written.root)
    for old_parent, new_parent in product(export.parents, (workspace, *workspace.parents)):
        if old_parent == new_parent:
            continue
        candidate = new_parent / export.relative_to(old_parent)
        former_workspace = str(old_parent / workspace.relative_to(new_parent))
        with suppress(OSError):  # Most candidates do not exist, or belong to other users.
            marker = json.loads((candidate / MARKER).read_bytes())
            if marker.get("workspace") == digest(former_workspace):
                return Storage(str(candidate)), Storage(former_workspace)
    return None


def list_exports(storage: Storage) -> list[Storage]:
    """Return the existing exports of a workspace. Raises the errors of `exports_elsewhere`."""
    inside = (Storage(storage.path(f"{EXPORTS}/{name}")) for name in storage.names(EXPORTS))
    outside = exports_elsewhere(storage)
    return [export for export in dict.fromkeys((*inside, *outside)) if export.exists(MARKER)]


def list_shard_lists(export: Storage) -> list[str]:
    """Return the files that list the rows of an export's finished shards."""
    return [f"{LISTS}/{name}" for name in export.names(LISTS) if name.endswith(".parquet")]
