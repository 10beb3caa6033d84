"""Restore the records of the tables that a run has replaced before it was refused.

Readers only follow records, so they then see the workspace as it was before the run. Its work
stays: each undone record becomes a variant that no reader asks for (see `REFUSED`), and that
expires like any other. Its run stays in the view `runs`, because it has cost something.
"""

import json
import os
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import leases
from nextscale.infra.tables.names import Tables, Trait, has_trait, parse_table

REFUSED = "refused"
"""The metadata key that marks an undone record. The log of its run ends with ``.refused.json``."""
_CURRENT = "/_table.json"


@dataclass
class Journal:
    """The files with records that a command has written or removed. None is a missing file."""

    storage: Storage
    started_unix_s: float = field(default_factory=time.time)
    before: dict[str, Any] = field(default_factory=dict)
    after: dict[str, Any] = field(default_factory=dict)
    runs: dict[str, str] = field(default_factory=dict)  # The table of each log in ``runs/``.
    deferred: list[Callable[[], None]] = field(default_factory=list)
    is_final: bool = False  # Whether the changes must stay even after a refusal.

    def undo(self) -> bool:
        """Restore the earlier records, and return whether any has changed. Hold a lease for it."""
        current = {
            path.removesuffix(_CURRENT): record
            for path, record in self.after.items()
            if path.endswith(_CURRENT)
        }
        is_first_run = not any(self.before[table + _CURRENT] for table in current)
        if self.is_final or is_first_run or self._has_foreign_changes():
            return False

        tables = current.keys() - self._list_shared(current)
        for table in tables:
            self._keep_work(current[table], self.before[table + _CURRENT])
        # Later tables come first, so that an interruption looks like that of a run.
        for path in reversed(self.after):
            if path.partition("/_")[0] in tables:
                _write(self.storage, path, self.before[path])
        for path, table in self.runs.items():
            if table in tables:
                self.storage.copy(path, f"{path.removesuffix('.json')}.{REFUSED}.json")
                self.storage.remove(path)
        return bool(tables)

    def _keep_work(self, record: dict[str, Any] | None, earlier: dict[str, Any] | None) -> None:
        if record is None or (earlier and record["fingerprint"] == earlier["fingerprint"]):
            return
        name = digest(REFUSED, record["row_spec"], json.dumps(record["row_filter"]))[:12]
        marked = record | {"metadata": record["metadata"] | {REFUSED: True}}
        self.storage.write_json(f"{record['table']}/_settings/{name}.json", marked)

    def _has_foreign_changes(self) -> bool:
        """Return whether another command, such as a takedown, has changed one of the files."""
        return any(_read(self.storage, path) != value for path, value in self.after.items())

    def _list_shared(self, current: dict[str, Any]) -> set[str]:
        """Return those of the ``current`` tables on which another run has built, or may build."""
        used: set[str] = set()
        for name in self.storage.names("runs"):
            is_recent = name >= f"{int(self.started_unix_s * 1000):013d}"
            if is_recent and f"runs/{name}" not in self.runs:
                used.update(self.storage.read_json(f"runs/{name}")["inputs"])

        of_sources = Tables.named_by("source")
        for lease in leases.list_leases(self.storage):
            is_own = (lease.host, lease.pid) == (socket.gethostname(), os.getpid())
            if lease.table == leases.RUN and not is_own:
                used.update(lease.planned.split())
                used.update(table for table in current if parse_table(table).kind in of_sources)
        records = filter(None, map(current.get, used))
        return used | {table for record in records for table in record["inputs"]}


_journal: ContextVar[Journal | None] = ContextVar("journal", default=None)


@contextmanager
def recording(storage: Storage) -> Iterator[Journal | None]:
    """Yield the journal of the block, or None if the block is part of one that already has it."""
    if _find_journal(storage):
        yield None
        return
    journal = Journal(storage)
    token = _journal.set(journal)
    try:
        yield journal
    finally:
        _journal.reset(token)
    for function in journal.deferred:
        function()


def write_record(storage: Storage, path: str, record: dict[str, Any] | None) -> None:
    """Write a file with a table's record, or remove it for None, so that this can be undone."""
    journal = _find_journal(storage)
    # Packs change in place, but only after the last check.
    if journal and not has_trait(path, Trait.CHANGES_IN_PLACE):
        if path not in journal.before:
            journal.before[path] = _read(storage, path)
        journal.after[path] = json.loads(json.dumps(record))
    _write(storage, path, record)


def write_run(storage: Storage, path: str, run: dict[str, Any]) -> None:
    """Write the log of a table's run, so that a refusal can mark it."""
    if journal := _find_journal(storage):
        journal.runs[path] = run["table"]
    storage.write_json(path, run)


def keep_changes(storage: Storage) -> None:
    """Let the tables of the present command stay although it is refused."""
    if journal := _find_journal(storage):
        journal.is_final = True


def when_final(storage: Storage, function: Callable[[], None]) -> None:
    """Call a function that deletes earlier versions, as soon as no refusal can need them."""
    if journal := _find_journal(storage):
        journal.deferred.append(function)
    else:
        function()


def _find_journal(storage: Storage) -> Journal | None:
    journal = _journal.get()
    return journal if journal and journal.storage.root == storage.root else None


def _read(storage: Storage, path: str) -> Any:
    try:
        return storage.read_json(path)
    except FileNotFoundError:
        return None


def _write(storage: Storage, path: str, record: dict[str, Any] | None) -> None:
    if record is None:
        storage.remove(path)
    else:
        storage.write_json(path, record)
