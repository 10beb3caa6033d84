"""Remember the trainings whose logs show images of a workspace, so that takedowns can name them.

A tokenizer or a diffusion decoder logs some training images beside their reconstructions.
"""

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import parse_table

FOLDER = "image_logs"
_PLACES = ("tensorboard", "wandb", "samples")  # These subfolders of a run's output have images.


def register_logs(tables: Iterable[str], output: Path) -> None:
    """Note in the workspace of each table that a run's ``output`` shows its images."""
    for table in tables:
        workspace, kind, name = Storage(table).root.rsplit("/", 2)
        entry = {"table": f"{kind}/{name}", "output": os.path.abspath(output)}
        with suppress(PermissionError):  # A workspace that can only be read has no takedowns.
            Storage(workspace).write_json(f"{FOLDER}/{digest(*entry.values())}.json", entry)


def find_logs(storage: Storage, tables: Iterable[str]) -> set[str]:
    """Return the folders with the logged images of the trainings that have read some tables."""
    names = {parse_table(table)[:2] for table in tables}
    entries = (storage.read_json(f"{FOLDER}/{name}") for name in storage.names(FOLDER))
    outputs = (item["output"] for item in entries if parse_table(item["table"])[:2] in names)
    return {os.path.join(output, place) for output in outputs for place in _PLACES}


def select_existing(folders: Iterable[str]) -> Iterator[str]:
    """Yield those results of `find_logs` that have any files."""
    return (name for name in sorted(folders) if any(map(Path.is_file, Path(name).rglob("*"))))
