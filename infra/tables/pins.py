"""Pins keep the packs that a training run has read, until the user releases them by name.

A pin is a copy of the packs' record in ``packs/<name>/_pins``, with the name of the run. It does
not end with the run's checkpoints, because they may have moved, or be on another machine.
"""

from collections.abc import Sequence
from dataclasses import asdict, replace

from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import PINS, Tables
from nextscale.infra.tables.records import load_versions


def find_table(folder: str) -> tuple[Storage, str] | None:
    """Return workspace and table for the full path of a folder ``packs/<name>/v-…``, else None."""
    *root, version = folder.split("/")
    if len(root) < 3 or root[-2] != Tables.PACKS or not version.startswith("v-"):
        return None
    return Storage("/".join(root[:-2]) or "/"), Tables.PACKS.of(root[-1])


def run_name(storage: Storage, output: str) -> str:
    """Return the name of a run: its output folder, relative to the workspace if it is inside."""
    return Storage(output).root.removeprefix(f"{storage.root}/")


def pin_packs(folders: Sequence[str], output: str) -> None:
    """Pin packs for the run in ``output``. Does nothing if they are not in a workspace.

    ``folders`` contains the full paths of their folders, in order. Raises the errors of the store.
    """
    location = find_table(folders[0])
    if location is None:
        return
    storage, table = location
    run = run_name(storage, output)
    names = [folder.rpartition("/")[2] for folder in folders]
    for record in load_versions(storage, table).values():
        parts = record.parts[: len(names)]
        if [part.file.partition("/")[0] for part in parts] == names:
            pin = replace(record, parts=parts, metadata=record.metadata | {"run": run})
            storage.write_json(f"{table}/{PINS}/{digest(run, *names)[:12]}.json", asdict(pin))
            return


def list_pins(storage: Storage, table: str) -> dict[str, str]:
    """Return the name of the run of each pin of a table, by the pin's path."""
    if not Tables.PACKS.includes(table):
        return {}
    paths = (f"{table}/{PINS}/{name}" for name in storage.names(f"{table}/{PINS}"))
    return {path: storage.read_json(path)["metadata"]["run"] for path in paths}
