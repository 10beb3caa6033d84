"""Upgrade a workspace to the present format, without losing anything that it has paid for.

Every step can be repeated, and old files are deleted last, so a killed upgrade simply starts again.
"""

import logging
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from nextscale.infra.errors import WorkspaceBusyError
from nextscale.infra.schema import digest
from nextscale.infra.store.storage import TEMPORARY, Storage
from nextscale.infra.tables import answer_files, leases
from nextscale.infra.tables.answer_files import GENERATED_IMAGE, MAX_ROWS, PIXELS_PREFIX, STORED
from nextscale.infra.tables.current_files import link_current_parts
from nextscale.infra.tables.migrations.dropout import (
    ParallelMap,
    find_wrong_scores,
    outdate_wrong_scores,
)
from nextscale.infra.tables.migrations.forgotten_by_hash import reread_forgotten
from nextscale.infra.tables.migrations.formats import FORMAT, read_workspace_format
from nextscale.infra.tables.migrations.image_keys import store_image_keys
from nextscale.infra.tables.migrations.old_answers import PIXEL_KEYS, name_image_question
from nextscale.infra.tables.migrations.replaced_shards import remove_replaced_shards
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.own_files import is_own_file
from nextscale.infra.tables.records import TableRecord, load_operators, load_versions

logger = logging.getLogger(__name__)

FORMER_ANSWERS = "responses"
"""The folder of the answers in format 7."""
FORMER_TABLES = (
    "inherited_captions",
    "overrides",
    "filters",
    "reference_images",
    "reference_texts",
)
"""The kinds of tables that only earlier formats have. Takedowns would not reach their rows."""
TASK_BYTES = 64 << 20  # A task converts this many bytes of answers at once.
_ANSWER_FILE = re.compile(rf"{FORMER_ANSWERS}/.+/(all|new)-[0-9a-f]{{32}}\.parquet")
_GENERATORS = ("GenerateImages", "GenerateEdits")


def needs_upgrade(storage: Storage) -> bool:
    """Return whether a workspace has an earlier format. Raises ConfigError if that is too old."""
    return read_workspace_format(storage) < FORMAT or bool(_list_own_files(storage, FORMER_ANSWERS))


def list_outdated_tables(storage: Storage) -> set[str]:
    """Return the tables that only look up to date because the workspace is not upgraded yet."""
    return {record.table for record in find_wrong_scores(storage).values()}


def is_removed_by_upgrade(path: str) -> bool:
    """Return whether an earlier format has written a file that the present one no longer has."""
    if _ANSWER_FILE.fullmatch(path):
        return True
    return path.partition("/")[0] in (FORMER_ANSWERS, *FORMER_TABLES) and is_own_file(path)


def upgrade_workspace(storage: Storage, parallel_map: ParallelMap) -> None:
    """Upgrade a workspace if necessary. Call this before taking a lease on it.

    Raises:
        ConfigError: The format is not supported.
        WorkspaceBusyError: A run of an earlier version is using the workspace.
    """
    if not needs_upgrade(storage):
        return
    try:
        with leases.lock_workspace(storage):
            if needs_upgrade(storage):
                _upgrade(storage, parallel_map)
    except WorkspaceBusyError:
        if needs_upgrade(storage):  # Otherwise, the other run has just upgraded it.
            raise


def _upgrade(storage: Storage, parallel_map: ParallelMap) -> None:
    logger.info(f"upgrading {storage.root} to format {FORMAT}, which keeps all paid results")
    found = read_workspace_format(storage)
    if found < 8:
        list(parallel_map(_store_generated_images, _list_generated_parts(storage)))
    if found < 10:
        # An earlier version computes these tables again if the upgrade ends here.
        for kind in FORMER_TABLES:
            _remove_tables(storage, kind, parallel_map)
        outdate_wrong_scores(storage, parallel_map)
        remove_replaced_shards(storage)
    if found < FORMAT:
        reread_forgotten(storage, parallel_map)
        store_image_keys(storage, parallel_map)
        _mark_records(storage)  # From here on, earlier versions refuse the workspace.

    sizes = _list_own_files(storage, FORMER_ANSWERS)
    token_limits: set[int] = set()
    with suppress(FileNotFoundError):
        token_limits.update(storage.read_json(PIXEL_KEYS))
    finished = {path: size for path, size in sizes.items() if not TEMPORARY.search(path)}
    for limits in parallel_map(_store_answers, ((storage, paths) for paths in _group(finished))):
        token_limits.update(limits)
    if finished:
        storage.write_json(PIXEL_KEYS, sorted(token_limits))

    _remove_own_files(storage, FORMER_ANSWERS, parallel_map)


def _remove_tables(storage: Storage, kind: str, parallel_map: ParallelMap) -> None:
    """Delete all tables of a kind, with the links to their parts."""
    files = _list_own_files(storage, kind)
    tables = {path.partition("/_")[0] for path in files if "/_" in path}
    _remove_own_files(storage, kind, parallel_map)
    for table in tables:
        link_current_parts(storage, table, record=None)
    _remove_empty_folders(storage, kind)


def _remove_own_files(storage: Storage, folder: str, parallel_map: ParallelMap) -> None:
    """Delete our files in a folder, records first, and then the folders that have become empty."""
    sizes = _list_own_files(storage, folder)
    records = [path for path in sizes if path.endswith(".json")]
    _remove_all(storage, records)
    list(parallel_map(_remove_all, ((storage, paths) for paths in _group(sizes))))
    _remove_empty_folders(storage, folder)


def _remove_empty_folders(storage: Storage, folder: str) -> None:
    if storage.is_local:
        for path, _, _ in os.walk(storage.path(folder), topdown=False):
            with suppress(OSError):  # The folder has files of the user.
                os.rmdir(path)


def _mark_records(storage: Storage) -> None:
    """Write the format into the records of samples. The first one decides, so it is last."""
    for source in reversed(storage.names(Tables.SAMPLES)):
        path = f"{Tables.SAMPLES.of(source)}/_table.json"
        with suppress(FileNotFoundError, NotADirectoryError):
            storage.write_json(path, storage.read_json(path) | {"format": FORMAT})


def _list_own_files(storage: Storage, folder: str) -> dict[str, int]:
    """Return the size in bytes of each of our files in a folder, by its path."""
    return {path: size for path, size, _ in storage.find(folder) if is_removed_by_upgrade(path)}


def _group(sizes: dict[str, int]) -> Iterator[list[str]]:
    """Yield lists of neighbouring paths with about `TASK_BYTES` in all."""
    paths: list[str] = []
    total_bytes = 0
    for path, size_bytes in sizes.items():
        paths.append(path)
        total_bytes += size_bytes
        if total_bytes >= TASK_BYTES:
            yield paths
            paths = []
            total_bytes = 0
    if paths:
        yield paths


def _remove_all(storage: Storage, paths: Sequence[str]) -> None:
    for path in paths:
        storage.remove(path)


def _store_answers(storage: Storage, paths: Sequence[str]) -> set[int]:
    """Copy files of format 7 to the store, under their former keys. Return their `max_tokens`."""
    tables = [STORED.empty_table()]
    for path in paths:
        content = storage.read(path)
        try:
            rows = pq.read_table(pa.BufferReader(content))
        except pa.ArrowInvalid, OSError:
            logger.warning(f"  warning: {storage.path(path)} is damaged, and its answers are lost")
            continue
        # A path is responses/scores/<source>/<group>/<part>/… or responses/<kind>/<name>/<part>/….
        _, *names = path.split("/")
        is_verdict = names[0] == Tables.SCORES
        constants = {
            "kind": "verdict" if is_verdict else "text",
            "table": "" if names[-2] == "estimate" else "/".join(names[: 3 if is_verdict else 2]),
            "unix_s": 0.0,
            "is_discarded": False,
        }
        columns = {name: rows[name] for name in rows.column_names if name in STORED.names}
        columns |= {"subject": rows["key"], "question": rows["key"]}
        hashes = [[PIXELS_PREFIX + key] for key in rows["key"].to_pylist()]
        columns["content_hashes"] = pa.array(hashes, STORED.field("content_hashes").type)
        columns |= {name: pa.repeat(value, len(rows)) for name, value in constants.items()}
        tables.append(pa.table(columns))

    answers = pa.concat_tables(tables, promote_options="default")
    _write(storage, digest(*paths), answers)
    return set(answers["max_tokens"].drop_null().unique().to_pylist())


def _list_generated_parts(storage: Storage) -> Iterator[tuple[Any, ...]]:
    """Yield the arguments of `_store_generated_images` for each part of any stored version."""
    for source in storage.names(Tables.SAMPLES):
        generators: dict[str, Any] = {}
        for record in load_versions(storage, Tables.SAMPLES.of(source)).values():
            generator = _find_generator(storage, record)
            generators |= dict.fromkeys(record.paths() if generator else (), generator)
        for path, generator in generators.items():
            yield storage, path, generator


def _find_generator(storage: Storage, record: TableRecord) -> dict[str, Any] | None:
    """Return the settings of the operator that has generated a table's images, if there is one."""
    operators = load_operators(storage, record) if record.metadata.get("downloads") else ()
    return next((settings for settings in operators if settings["class"] in _GENERATORS), None)


def _store_generated_images(storage: Storage, path: str, generator: dict[str, Any]) -> None:
    """Add the generated images of a part of `samples` to the store. They stay in ``media``."""
    rows = []
    columns = ["sample_id", "key", "occurrence", "downloads"]
    for sample in storage.read_table(path, columns).to_pylist():
        draw = [sample["key"], sample["occurrence"]]
        if generator["class"] == "GenerateEdits":
            draw = [sample["occurrence"]] if sample["occurrence"] else []
        for download in sample["downloads"] or ():
            values = {
                "kind": "image",
                "subject": download["message"],
                "question": name_image_question(download["message"], generator, draw),
                "content_hashes": [download["content_hash"]],
                "sample_id": sample["sample_id"],
                "table": "/".join(path.split("/")[:2]),
                "unix_s": download["unix_s"],
                "is_discarded": False,
                "model": generator["model"],
                "text": download["url"].partition(" ")[0],
                "image": {field.name: download[field.name] for field in GENERATED_IMAGE},
            }
            rows.append(values)
    _write(storage, digest(path), pa.Table.from_pylist(rows, STORED))


def _write(storage: Storage, name: str, rows: pa.Table) -> None:
    """Write rows to the store. A repeated call with the same ``name`` writes the same files."""
    for start in range(0, len(rows), MAX_ROWS):
        piece = rows.slice(start, MAX_ROWS)
        answer_files.write_file(storage, digest(name, str(start)), len(piece), [piece])
