"""Remove files of a workspace that no version of a table uses any more.

Earlier versions of a table stay for some days after they have been replaced, because queries and
training runs may still read them. Unfinished work of a killed run stays as long, so that it can be
resumed. If recipes with other settings use the same table, their versions stay as long as their
datasets. Packs that were trained on stay until the user releases them (see `pins`).

Hold `leases.lock_workspace` from listing unused files until they are removed, because a run would
use the files that it finds.
"""

import time
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

import pyarrow.parquet as pq

from nextscale.infra.errors import WorkspaceBusyError
from nextscale.infra.schema import WORKSPACE
from nextscale.infra.store.part_files import without_media
from nextscale.infra.store.storage import TEMPORARY, Storage
from nextscale.infra.tables import leases
from nextscale.infra.tables.former_samples import FORMER, save_former_samples
from nextscale.infra.tables.names import PINS, Tables
from nextscale.infra.tables.own_files import SUMMARIES, is_own_file
from nextscale.infra.tables.pins import list_pins
from nextscale.infra.tables.records import load_record, load_versions

KEEP_DAYS = 7.0
RETENTION = "retention"
"""The folder with the `keep_versions_days` of each dataset, for runs of other recipes and `gc`."""
_DAY_S = 24 * 3600


class Unused(NamedTuple):
    """A file that can be removed."""

    path: str
    size_bytes: int


def save_keep_days(storage: Storage, dataset: str, days: float) -> None:
    """Store how long the replaced versions of a dataset's tables are kept."""
    storage.write_json(f"{RETENTION}/{dataset}.json", days)


def load_keep_days(storage: Storage) -> dict[str, float]:
    """Return the days of `save_keep_days` by dataset."""
    names = storage.names(RETENTION)
    return {name.removesuffix(".json"): storage.read_json(f"{RETENTION}/{name}") for name in names}


def remove_expired(storage: Storage, tables: Iterable[str]) -> None:
    """Remove the versions of these tables that no dataset keeps, unless a run is active."""
    # Datasets may share tables, so the longest time applies.
    days = max(load_keep_days(storage).values(), default=KEEP_DAYS)
    with suppress(WorkspaceBusyError), leases.lock_workspace(storage):
        for table in tables:
            remove_unused(storage, table, days, time.time())


def unused_files(
    storage: Storage, table: str, keep_days: float, now_s: float, released: Collection[str] = ()
) -> Iterator[Unused]:
    """Yield the files of a table that no version uses since ``keep_days`` days.

    Remove them in this order: records before their files, and ``.rows`` before ``.parquet``,
    because a part is complete if they exist. Packs that a process trains on have no unused files.
    ``released`` contains the paths of pins to ignore, which the caller removes first.
    """
    if leases.is_held(storage, leases.trainers_of(table)):
        return
    oldest_s = now_s - keep_days * _DAY_S
    used: set[str] = set()
    if storage.exists(f"{table}/_table.json"):
        record = storage.read_json(f"{table}/_table.json")
        used |= {"_table.json", "_complete.json", *_files_of(record)}
    for name in storage.names(f"{table}/_versions"):
        if int(name.removesuffix(".json")) / 1000 >= oldest_s:  # when the version was replaced
            record = storage.read_json(f"{table}/_versions/{name}")
            used |= {f"_versions/{name}", *_files_of(record)}
    for path, _, modified_s in storage.ages(f"{table}/_settings"):
        name = path.removeprefix(f"{table}/")
        is_record = name.endswith(".json")  # not the temporary file of a killed run
        if is_record and (modified_s >= oldest_s or _is_in_use(storage, table, name)):
            used |= {name, *_files_of(storage.read_json(path))}
    used |= {PINS, FORMER}
    for path in list_pins(storage, table):
        if path not in released:
            used |= _files_of(storage.read_json(path))
    files = _own_files(storage, table)[::-1]
    files.sort(key=lambda file: file[0].split("/")[-2] not in ("_settings", "_versions"))
    # A resumed run trusts its finished tasks, so their files must go together.
    worked_s = max((time_s for path, _, time_s in files if "/_units/" in path), default=0.0)
    for path, size_bytes, modified_s in files:
        name = path.removeprefix(f"{table}/")
        is_used = name in used or name.partition("/")[0] in used
        if name.startswith(("_units/", "_state/")):
            modified_s = max(modified_s, worked_s)
        if not is_used and modified_s < oldest_s:
            yield Unused(path, size_bytes)


def _own_files(storage: Storage, folder: str) -> list[tuple[str, int, float]]:
    """Return path, size and Unix time of the files below a folder, without those of the user."""
    return [file for file in storage.ages(folder) if is_own_file(file[0])]


def _is_in_use(storage: Storage, table: str, name: str) -> bool:
    """Return whether decisions, tokens or packs depend on a record in ``_settings``.

    The stages of a training use the documents of one dataset at several levels.
    """
    kinds = (Tables.DECISIONS, Tables.TOKENS, Tables.PACKS)
    users = (load_record(storage, kind.of(user)) for kind in kinds for user in storage.names(kind))
    settings = (user.inputs.get(table, "") for user in users if user is not None)
    return any(name == f"_settings/{digest[:12]}.json" for digest in settings)


def _files_of(record: dict[str, Any]) -> set[str]:
    """Return the files and folders that a version of a table uses, relative to the table."""
    files = [part["file"] for part in record["parts"]]
    names = {name for file in files for name in (file, f"{file.removesuffix('.parquet')}.rows")}
    names |= {file.partition("/")[0] for file in files if file.startswith("v-")}  # packs
    names |= {without_media(f"/{file}")[1:] for file in files}
    listed = record["metadata"].get("files", [])
    return names | {path.removeprefix(f"{record['table']}/") for path in listed}


def unused_media(storage: Storage, keep_days: float, now_s: float) -> Iterator[Unused]:
    """Yield the files of downloaded images, older than ``keep_days`` days, that no sample uses."""
    files = _own_files(storage, "media")
    used = _used_media(storage) if files else set()
    for path, size_bytes, modified_s in files:
        if WORKSPACE + path not in used and modified_s < now_s - keep_days * _DAY_S:
            yield Unused(path, size_bytes)


def unused_answers(
    storage: Storage, tables: Iterable[str], keep_days: float, now_s: float
) -> Iterator[Unused]:
    """Yield stored answers of models, older than ``keep_days`` days, about parts without a table.

    An interrupted run uses them when it resumes, and a changed table does not ask again.
    """
    files = _own_files(storage, "responses")
    used = {
        f"responses/{record.table}/{part.origin}"
        for table in (tables if files else ())
        for record in load_versions(storage, table).values()
        for part in record.parts
    }
    for path, size_bytes, modified_s in files:
        is_used = path.rpartition("/")[0] in used
        if not is_used and modified_s < now_s - keep_days * _DAY_S:
            yield Unused(path, size_bytes)


def unused_summaries(storage: Storage) -> Iterator[Unused]:
    """Yield the files in `SUMMARIES` of killed runs, and those of datasets without decisions."""
    for path, size_bytes, _ in _own_files(storage, SUMMARIES):
        decisions = Tables.DECISIONS.of(path.split("/")[1])
        if TEMPORARY.search(path) or not storage.exists(f"{decisions}/_table.json"):
            yield Unused(path, size_bytes)


def _used_media(storage: Storage) -> set[str]:
    """Return the files of all samples, also of other versions, recipes and unfinished runs."""
    used: set[str] = set()
    for path, _, _ in storage.find(Tables.SAMPLES):
        if path.endswith(".parquet") and is_own_file(path):
            with storage.open(path) as file:
                has_downloads = "downloads" in pq.read_schema(file).names
            if has_downloads:
                rows = storage.read_table(path, ["downloads"])["downloads"].to_pylist()
                used.update(image["uri"] for row in rows for image in row if image["uri"])
    return used


def remove_unused(storage: Storage, table: str, keep_days: float, now_s: float) -> int:
    """Remove the `unused_files` of a table. Returns their size in bytes."""
    files = list(unused_files(storage, table, keep_days, now_s))
    remove_files(storage, table, files)
    return sum(file.size_bytes for file in files)


def remove_files(storage: Storage, folder: str, files: Collection[Unused]) -> None:
    """Remove unused files of a table or another folder, in their order."""
    save_former_samples(storage, folder, (file.path for file in files))
    for file in files:
        storage.remove(file.path)
