"""Tags: named versions of a dataset or a mixture, which only takedowns and blocklists change.

A tag is a pin in each of its tables (see `pins`), and the file ``tags/<name>/_tag.json``. That file
is written after the pins, and removed first. `Storage.as_of` makes `load_record` read the pins.
"""

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from typing import Any

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import TAG_MARK, TAGS, Tables, Trait, parse_table, tag_pin
from nextscale.infra.tables.own_files import own_files
from nextscale.infra.tables.pins import list_pins, write_pin
from nextscale.infra.tables.records import TableRecord, load_record

_NAME = re.compile(r"[a-z][a-z0-9_]{0,62}")
_RESERVED = ("main", "temp", "memory", "system", "information_schema", "pg_catalog")  # By DuckDB.


@dataclass(frozen=True)
class Tag:
    """The description of a tag."""

    tag: str
    created_unix_s: float
    recipe: str  # The name of the file whose run has made it.
    datasets: list[str]
    packs: str | None  # The table of its training packs.
    recipes: dict[str, Any]  # The parsed YAML of `recipe` and of its components, by file name.


def tag_path(name: str) -> str:
    return f"{TAGS}/{name}/_tag.json"


def list_tags(storage: Storage) -> list[str]:
    """Return the names of a workspace's complete tags."""
    return [name for name in storage.names(TAGS) if storage.exists(tag_path(name))]


def load_tag(storage: Storage, name: str) -> Tag:
    """Return the description of a tag. Raises ConfigError if the workspace lacks it."""
    if not _NAME.fullmatch(name) or not storage.exists(tag_path(name)):
        names = ", ".join(list_tags(storage))
        fix = f"choose one of {names}" if names else "create it with the option --tag of a run"
        raise ConfigError(f"{storage.root} has no tag `{name}`: {fix}")
    return Tag(**storage.read_json(tag_path(name)))


def check_new_tag(storage: Storage, name: str) -> None:
    """Raise ConfigError unless a new tag can have this name, which is also a schema in SQL."""
    if not _NAME.fullmatch(name) or name in _RESERVED:
        raise ConfigError(
            f"the tag is {name!r}: start with a small letter, and continue with small letters, "
            f"digits or _, as in v1_2. SQL reserves {', '.join(_RESERVED)}"
        )
    if storage.exists(tag_path(name)):
        raise ConfigError(f"{storage.root} already has the tag {name}: choose another name")


def select_packs(storage: Storage, name: str) -> tuple[Storage, str]:
    """Return the version of a workspace and the table for a name such as ``photos-256@v1``.

    The tag is optional. Raises ConfigError if the workspace lacks it, or if it lacks the packs.
    """
    packs, has_tag, tag = Tables.PACKS.name_in(name).partition(TAG_MARK)
    table = Tables.PACKS.of(packs)
    if not has_tag:
        return storage, table
    tagged = Storage(storage.root, tag)
    own_packs = load_tag(tagged, tag).packs
    if load_record(tagged, table) is None:
        fix = f"name {own_packs}{TAG_MARK}{tag}" if own_packs else "name a tag that `pack` has made"
        raise ConfigError(f"the tag {tag} does not have {table}: {fix}")
    return tagged, table


def name_packs(storage: Storage, table: str) -> str:
    """Return a table of packs with the tag that ``storage`` selects, as `open_packs` takes it."""
    return f"{table}{TAG_MARK}{storage.as_of}" if isinstance(storage.as_of, str) else table


def follow_sources(storage: Storage, name: str) -> bool:
    """Give a tag today's folder of each source whose earlier folder is gone, as after a move.

    Returns whether any source has moved.
    """
    tagged = Storage(storage.root, name).with_client(storage.fs)
    moves = {}
    for source in storage.names(Tables.SAMPLES):
        pinned = load_record(tagged, Tables.SAMPLES.of(source))
        current = pinned and load_record(storage, pinned.table)
        if pinned and current:
            old, new = pinned.metadata.get("path", ""), current.metadata.get("path", "")
            # A run must not depend on a store that today's recipe does not name.
            if old and new and old != new and Storage(old).is_local and not Storage(old).exists():
                moves[source] = new
    if not moves:
        return False

    # The samples come last, because they show the next run that this one has been interrupted.
    kinds = (*Tables.having(Trait.LISTS_SAMPLES) - {Tables.SAMPLES}, Tables.DOCUMENTS)
    for kind in (*kinds, Tables.SAMPLES):
        for table in map(kind.of, storage.names(kind)):
            for path, owner in list_pins(storage, table).items():
                if owner == TAG_MARK + name:
                    _move_pin(storage, path, moves)
    return True


def _move_pin(storage: Storage, path: str, moves: Mapping[str, str]) -> None:
    """Replace the folders in a pinned record, given the new folders of some sources."""
    record = storage.read_json(path)
    roots = record["metadata"].get("path")
    source = parse_table(path).name
    if isinstance(roots, dict):  # Documents have the folder of each source.
        roots = roots | {name: moves[name] for name in roots.keys() & moves.keys()}
    elif roots and source in moves:
        roots = moves[source]
    else:
        return
    storage.write_json(path, record | {"metadata": record["metadata"] | {"path": roots}})


def with_inputs(storage: Storage, records: Iterable[TableRecord]) -> list[TableRecord]:
    """Return some records, followed by the versions of all tables that they were computed from."""
    found = {(record.table, record.settings): record for record in records}
    for record in list(found.values()):
        _add_inputs(storage, record, found)
    return list(found.values())


def _add_inputs(
    storage: Storage, record: TableRecord, found: dict[tuple[str, str], TableRecord]
) -> None:
    for table, settings in record.inputs.items():
        if (table, settings) not in found and (earlier := load_record(storage, table, settings)):
            found[table, settings] = earlier
            _add_inputs(storage, earlier, found)


def pin_records(storage: Storage, records: Iterable[dict[str, Any]], name: str) -> None:
    """Pin records under a tag. Readers get a table's first record unless they name other settings.

    Each record is given as JSON values, with its ``settings``.
    """
    tables = set()
    for record in records:
        table = record["table"]
        pin = tag_pin(name, record["settings"] if table in tables else "")
        write_pin(storage, f"{table}/{pin}", record, TAG_MARK + name)
        tables.add(table)


def name_copy(folder: str, salt: str) -> str:
    """Return the name that `copy_packs` gives the copy of a folder such as ``v-0123456789ab``."""
    return f"v-{digest(salt, folder)[:12]}"


def copy_packs(storage: Storage, packs: TableRecord, salt: str) -> dict[str, Any]:
    """Give packs further folders, and return their record as JSON values.

    `pack.outdated=remove` edits the folders of a dataset's packs, which training runs must follow.
    """
    text = json.dumps(asdict(packs))
    for part in packs.parts:
        old = part.file.partition("/")[0]
        new = name_copy(old, salt)
        text = text.replace(old, new)
        for path in own_files(storage, f"{packs.table}/{old}"):
            storage.copy(path, path.replace(f"/{old}/", f"/{new}/", 1))
    values: dict[str, Any] = json.loads(text)
    return values
