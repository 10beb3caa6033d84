"""Remove files of a workspace that no version of a table uses any more.

Earlier versions of a table stay for some days after they have been replaced, because queries and
training runs may still read them. If recipes with other settings use the same table, their versions
stay as long as their datasets. Tags and packs that were trained on stay until they are released
(see `pins`). A file that no record lists is the *unfinished work* of a stopped run, and stays until
the user asks to remove it. Code that deletes a record must therefore also delete its files.

Hold `leases.lock_workspace` from listing unused files until they are removed, because a run would
use the files that it finds.
"""

import time
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import asdict
from typing import Any, NamedTuple

import pyarrow.compute as pc
import pyarrow.parquet as pq

from nextscale.infra.errors import WorkspaceBusyError
from nextscale.infra.schema import WORKSPACE
from nextscale.infra.store.part_files import SUFFIX, without_media
from nextscale.infra.store.storage import TEMPORARY, Storage
from nextscale.infra.tables import answer_files, leases
from nextscale.infra.tables.former_samples import FORMER, save_former_rows
from nextscale.infra.tables.names import (
    DRAWS,
    FACTS,
    MIX,
    OUTDATED,
    PINS,
    TAG_MARK,
    Tables,
    parse_table,
)
from nextscale.infra.tables.own_files import SUMMARIES, is_own_file
from nextscale.infra.tables.pins import list_pins
from nextscale.infra.tables.records import (
    TableRecord,
    load_record,
    replaced_unix_s,
    runs_of,
)

KEEP_DAYS = 7.0
RETENTION = "retention"
"""The folder with the `keep_versions_days` of each dataset, for runs of other recipes and `gc`."""
_DAY_S = 24 * 3600
_BEFORE_DECISIONS = list(Tables)[: list(Tables).index(Tables.DECISIONS)]


class Unused(NamedTuple):
    """A file that can be removed."""

    path: str
    size_bytes: int


def save_keep_days(storage: Storage, dataset: str, days: float) -> None:
    """Store how long the replaced versions of a dataset's tables are kept."""
    storage.write_json(f"{RETENTION}/{dataset}.json", days)


def load_keep_days(storage: Storage) -> dict[str, float]:
    """Return for each dataset how many days the replaced versions of its tables are kept."""
    names = storage.names(RETENTION)
    return {name.removesuffix(".json"): storage.read_json(f"{RETENTION}/{name}") for name in names}


def remove_expired(storage: Storage, tables: Iterable[str]) -> None:
    """Delete the expired versions of the given tables. Do nothing while another run is active."""
    # Datasets may share tables, so the longest time applies.
    days = max(load_keep_days(storage).values(), default=KEEP_DAYS)
    with suppress(WorkspaceBusyError), leases.lock_workspace(storage):
        for table in tables:
            remove_unused(storage, table, days, time.time())


def unused_files(
    storage: Storage,
    table: str,
    keep_days: float,
    now_s: float,
    released: Collection[str] = (),
    *,
    with_unfinished: bool = False,
) -> Iterator[Unused]:
    """Yield the files of a table that have been unused for at least ``keep_days`` days.

    Remove them in the order given: records before their files, and ``.rows`` before ``.pq``.
    Otherwise, an interruption could leave a part that looks complete. Packs that a process is
    training on have no unused files.

    Args:
        storage: The workspace.
        table: The table's name.
        keep_days: How long replaced versions are kept.
        now_s: The current Unix time, in seconds.
        released: The paths of pins (files that protect the packs of a training run) to ignore.
            The caller removes them before the files.
        with_unfinished: Whether the work of stopped runs also expires after ``keep_days``.
    """
    if leases.is_held(storage, leases.trainers_of(table)):
        return
    oldest_s = now_s - keep_days * _DAY_S
    used = _used_names(storage, table, oldest_s, released)
    if not with_unfinished:
        used |= _undecided_names(storage, table)
    recorded = _recorded_names(storage, table)

    files = _own_files(storage, table)
    files.reverse()  # This puts `.rows` before `.pq`.
    files.sort(key=lambda file: not _is_archived_record(file[0]))

    # _units and _state hold intermediate results. A resumed run trusts its finished tasks, so these
    # files must expire together, counted from the last write to _units.
    last_work_s = max((time_s for path, _, time_s in files if "/_units/" in path), default=0.0)
    for path, size_bytes, modified_s in files:
        name = path.removeprefix(f"{table}/")
        if _is_among(name, used):
            continue
        if name.startswith(("_units/", "_state/")):
            modified_s = max(modified_s, last_work_s)
        may_expire = with_unfinished or TEMPORARY.search(path)
        if _is_among(name, recorded) or (may_expire and modified_s < oldest_s):
            yield Unused(path, size_bytes)

    # Only the views of training runs need the rows of documents that have left their packs.
    pins = list_pins(storage, table).items() if Tables.PACKS.includes(table) else None
    if pins is not None and all(pin in released or run.startswith(TAG_MARK) for pin, run in pins):
        folders = tuple(f"{table}/{name}/{OUTDATED}/" for name in used)
        for path, size_bytes, modified_s in files:
            if path.startswith(folders) and modified_s < oldest_s:
                yield Unused(path, size_bytes)


def unfinished_work(storage: Storage, table: str) -> list[tuple[str, int, float]]:
    """Return path, size in bytes and modification time of the files that stopped runs can use."""
    recorded = _recorded_names(storage, table)
    files = (file for file in _own_files(storage, table) if not TEMPORARY.search(file[0]))
    return [file for file in files if not _is_among(file[0].removeprefix(f"{table}/"), recorded)]


def files_only_in(storage: Storage, table: str, deleted: Iterable[TableRecord]) -> list[Unused]:
    """Return the files of records that were deleted, unless the table's other records list them."""
    names = {name for record in deleted for name in _files_of(asdict(record))}
    if not names:
        return []
    names -= _recorded_names(storage, table)
    files = reversed(_own_files(storage, table))  # This puts `.rows` before `.pq`.
    return [
        Unused(path, size) for path, size, _ in files if path.removeprefix(f"{table}/") in names
    ]


def _is_among(name: str, names: set[str]) -> bool:
    """Return whether ``names`` has a file of a table, or its top folder."""
    return name in names or name.partition("/")[0] in names


def _recorded_names(storage: Storage, table: str) -> set[str]:
    """Return the records of a table and all that they list, whether they have expired or not."""
    return _used_names(storage, table, oldest_s=0, released=()) | {"_complete.json", MIX}


def _undecided_names(storage: Storage, table: str) -> set[str]:
    """Return the variants of a shared table whose run has stopped before its decisions.

    No later table refers to such a variant yet. The result also has the variants' files.
    """
    names: set[str] = set()
    if parse_table(table).kind not in _BEFORE_DECISIONS:
        return names
    for name in storage.names(f"{table}/_settings"):
        record = storage.read_json(f"{table}/_settings/{name}")
        for end_s, run in runs_of(storage, table):
            if run["fingerprint"] != record["fingerprint"]:
                continue
            decisions = Tables.DECISIONS.of(run["dataset"])
            decided_s, _ = next(runs_of(storage, decisions), (0.0, None))
            if run["dataset"] and decided_s < end_s:
                names |= {f"_settings/{name}", *_files_of(record)}
            break
    return names


def _is_archived_record(path: str) -> bool:
    """Return whether a file is the record of a replaced version, or of other settings."""
    parent_folder = path.split("/")[-2]
    return parent_folder in ("_settings", "_versions")


def _used_names(
    storage: Storage, table: str, oldest_s: float, released: Collection[str]
) -> set[str]:
    """Return the files and folders that garbage collection must keep, relative to the table.

    They belong to the current version, to a version that was replaced since the Unix time
    ``oldest_s``, or to a version with other settings that is recent or still in use. A pin also
    keeps the packs that a training run has read, unless its path is in ``released``.
    """
    used: set[str] = set()
    current = []
    if storage.exists(f"{table}/_table.json"):
        current.append(storage.read_json(f"{table}/_table.json"))
        used |= {"_table.json", "_complete.json", MIX, FACTS, *_files_of(current[0])}

    variants = []
    for path, _, modified_s in storage.ages(f"{table}/_settings"):
        name = path.removeprefix(f"{table}/")
        is_record = name.endswith(".json")  # A killed run may have left a temporary file.
        if is_record and (modified_s >= oldest_s or _is_in_use(storage, table, name)):
            variants.append(storage.read_json(path))
            used |= {name, *_files_of(variants[-1])}

    # A version that amends another one needs it for its next update.
    for record in (*current, *variants):
        amended = record["inputs"].get(table, "")
        name = f"_settings/{amended[:12]}.json"
        if amended and storage.exists(f"{table}/{name}"):
            used |= {name, *_files_of(storage.read_json(f"{table}/{name}"))}

    for name in storage.names(f"{table}/_versions"):
        record = storage.read_json(f"{table}/_versions/{name}")
        # A variant's record may be overwritten, and its files must then expire with this copy.
        is_recent = replaced_unix_s(name) >= oldest_s
        if is_recent or record in variants:
            used |= {f"_versions/{name}", *_files_of(record)}

    # These folders outlive all versions: the former rows that takedowns need, the records of packs
    # that were trained on, and the random numbers of the validation split.
    used |= {FORMER, PINS, DRAWS}
    for path in list_pins(storage, table):
        if path not in released:
            used |= _files_of(storage.read_json(path))
    return used


def _own_files(storage: Storage, folder: str) -> list[tuple[str, int, float]]:
    """Return path, size in bytes and modification time of nextscale's files below a folder."""
    return [file for file in storage.ages(folder) if is_own_file(file[0])]


def _is_in_use(storage: Storage, table: str, name: str) -> bool:
    """Return whether any decisions, tokens or packs were computed from this variant of a table.

    A table has one variant for each configuration, such as a dataset's documents at several image
    resolutions. ``name`` is the variant's record, ``_settings/<hash>.json``.
    """
    for kind in (Tables.DECISIONS, Tables.TOKENS, Tables.PACKS):
        for consumer_name in storage.names(kind):
            consumer = load_record(storage, kind.of(consumer_name))
            if consumer is None:
                continue
            settings = consumer.inputs.get(table, "")
            if name == f"_settings/{settings[:12]}.json":
                return True
    return False


def _files_of(record: dict[str, Any]) -> set[str]:
    """Return the files and folders that a version of a table uses, relative to the table."""
    names = set()
    for part in record["parts"]:
        file = part["file"]
        # A part may have two companions: a .rows file, and a copy without the media columns.
        names.add(file)
        names.add(f"{file.removesuffix(SUFFIX)}.rows")
        names.add(without_media(f"/{file}").removeprefix("/"))
        if file.startswith("v-"):  # Packs use their whole version folder.
            names.add(file.partition("/")[0])

    listed = record["metadata"].get("files", [])
    return names | {path.removeprefix(f"{record['table']}/") for path in listed}


def unused_media(storage: Storage, keep_days: float, now_s: float) -> Iterator[Unused]:
    """Yield the files of downloaded images, older than ``keep_days`` days, that nothing uses."""
    files = _own_files(storage, "media")
    answers = answer_files.list_readable(storage, ["image"]) if files else []
    # A damaged file of paid results may still refer to any of the images.
    if not files or len(answers) < len(answer_files.list_files(storage)):
        return
    used = _used_media(storage, answers)
    for path, size_bytes, modified_s in files:
        if WORKSPACE + path not in used and modified_s < now_s - keep_days * _DAY_S:
            yield Unused(path, size_bytes)


def unused_summaries(storage: Storage) -> Iterator[Unused]:
    """Yield the summary files that killed runs have left, or whose dataset has no decisions."""
    for path, size_bytes, _ in _own_files(storage, SUMMARIES):
        dataset = path.split("/")[1]
        decisions = Tables.DECISIONS.of(dataset)
        is_subset = path.endswith(".tar")  # Version 0.1 also kept its counts here.
        if not is_subset or not storage.exists(f"{decisions}/_table.json"):
            yield Unused(path, size_bytes)


def _used_media(storage: Storage, answers: list[str]) -> set[str]:
    """Return the URIs of the downloads that any sample uses, and of the images in ``answers``.

    Samples count in any version or unfinished run.
    """
    used: set[str] = set()
    for path in answers:
        images = storage.read_table(path, ["image"])["image"].drop_null()
        used.update(pc.struct_field(images, "uri").unique().to_pylist())
    for path, _, _ in storage.find(Tables.SAMPLES):
        if path.endswith(SUFFIX) and is_own_file(path):
            with storage.open(path) as file:
                has_downloads = "downloads" in pq.read_schema(file).names
            if has_downloads:
                rows = storage.read_table(path, ["downloads"])["downloads"].to_pylist()
                for downloads in rows:
                    used.update(image["uri"] for image in downloads if image["uri"])
    return used


def remove_unused(storage: Storage, table: str, keep_days: float, now_s: float) -> int:
    """Delete the files that `unused_files` yields for these arguments. Return the bytes freed."""
    files = list(unused_files(storage, table, keep_days, now_s))
    remove_files(storage, table, files)
    return sum(file.size_bytes for file in files)


def remove_files(storage: Storage, folder: str, files: Collection[Unused]) -> None:
    """Delete files of a table or folder in order, after saving the rows that takedowns need."""
    save_former_rows(storage, folder, (file.path for file in files))
    for file in files:
        storage.remove(file.path)
