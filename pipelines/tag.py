"""Freeze the tables and packs that a run has just updated under a name (see `tables.tags`)."""

import logging
import os
import time
from collections.abc import Collection
from dataclasses import asdict
from typing import Any, NamedTuple

from nextscale.infra.config import Overrides
from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.sql.catalog_file import CATALOG, write_catalog, write_tag_catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten, leases, tags
from nextscale.infra.tables.names import (
    TAG_MARK,
    TAGS,
    VALIDATION_SUFFIX,
    Tables,
    Trait,
    parse_table,
)
from nextscale.infra.tables.pins import list_pins
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.pipelines.recipes.tagged import freeze_recipes

logger = logging.getLogger(__name__)


class NewTag(NamedTuple):
    """The name of a tag, and its recipes as they were when its run started."""

    name: str
    recipes: dict[str, Any]  # The result of `freeze_recipes`.


def prepare_tag(storage: Storage, name: str, recipe: object, overrides: Overrides) -> NewTag:
    """Check before a run that its result can get this tag. Raises ConfigError."""
    storage.require_current()
    tags.check_new_tag(storage, name)
    if not isinstance(recipe, str | os.PathLike):
        raise ConfigError(
            f"the tag {name} needs the recipe's file: call "
            f"nextscale.run('photos.yaml', 'pack', tag={name!r})"
        )
    return NewTag(name, freeze_recipes(os.fspath(recipe), overrides))


def create_tag(
    storage: Storage, new_tag: NewTag, updated: Collection[TableRecord], *, copies_packs: bool
) -> None:
    """Tag the tables that a run has ``updated``, and all that they were computed from.

    ``copies_packs`` gives the tag its own shards, for packs that later runs may edit in place.
    Raises ConfigError if another command has made the tag or changed a table since the run. After
    any error, such as a full disk, the tag does not exist.
    """
    name = new_tag.name
    with leases.use_workspace(storage), leases.hold(storage, f"{TAGS}/{name}", "", lambda _: None):
        forgotten.require_finished(storage)
        tags.check_new_tag(storage, name)
        _remove_tag(storage, name)  # A run may have been killed while it made this tag.
        created_unix_s = time.time()
        records = _list_records(storage, updated)
        copied = [item for item in records if copies_packs and Tables.PACKS.includes(item.table)]
        try:
            _write_tag(storage, new_tag, records, copied, created_unix_s)
        except BaseException:
            _remove_tag(storage, name)
            for record in copied:
                for part in record.parts:
                    folder = tags.name_copy(part.file.partition("/")[0], str(created_unix_s))
                    storage.remove(f"{record.table}/{folder}")
            raise
    logger.info(f"The tag {name} keeps this version: to read it, append @{name} to the recipe")


def _write_tag(
    storage: Storage,
    new_tag: NewTag,
    records: Collection[TableRecord],
    copied: Collection[TableRecord],
    created_unix_s: float,
) -> None:
    """Write the pins, the description and the catalog of a tag, and copy some of its packs."""
    name, recipes = new_tag
    pinned = []
    for record in records:
        values = asdict(record)
        if record in copied:
            with leases.hold(storage, record.table, record.row_spec, lambda _: None):
                values = tags.copy_packs(storage, _reload(storage, record), str(created_unix_s))
        pinned.append(values | {"settings": record.settings})
    tags.pin_records(storage, pinned, name)

    recipe = next(iter(recipes))
    packs = next((record.table for record in records if _are_training_packs(record)), None)
    tag = tags.Tag(name, created_unix_s, recipe, _list_datasets(records), packs, recipes)
    storage.write_json(tags.tag_path(name), asdict(tag))
    write_tag_catalog(storage, name)  # Its views read the description.
    write_catalog(storage)


def _remove_tag(storage: Storage, name: str) -> None:
    """Remove the files and the pins of an incomplete tag, without writing anything."""
    storage.remove(tags.tag_path(name))
    storage.remove(f"{TAGS}/{name}/{CATALOG}")
    for table in catalog.table_paths(storage):
        for path, owner in list_pins(storage, table).items():
            if owner == TAG_MARK + name:
                storage.remove(path)


def _list_records(storage: Storage, updated: Collection[TableRecord]) -> list[TableRecord]:
    """Return all records that a tag of a run's tables needs."""
    records = tags.with_inputs(storage, (_reload(storage, record) for record in updated))
    tables = {record.table for record in records}
    beside = [
        kind.of(dataset)
        for dataset in _list_datasets(records)
        for kind in sorted(Tables.having(Trait.TAGGED_BY_NAME))
    ]
    beside += [
        record.table + VALIDATION_SUFFIX for record in updated if _are_training_packs(record)
    ]
    others = (load_record(storage, table) for table in beside if table not in tables)
    return [*records, *filter(None, others)]


def _reload(storage: Storage, record: TableRecord) -> TableRecord:
    """Return the stored state of a run's table. Raises ConfigError if its rows have changed."""
    stored = load_record(storage, record.table, record.settings)
    if stored is None or stored.parts != record.parts:
        raise ConfigError(f"another command has changed {record.table}: run this one again")
    return stored


def _list_datasets(records: Collection[TableRecord]) -> list[str]:
    tables = (parse_table(record.table) for record in records)
    return sorted({table.name for table in tables if table.kind == Tables.DECISIONS})


def _are_training_packs(record: TableRecord) -> bool:
    return Tables.PACKS.includes(record.table) and not record.table.endswith(VALIDATION_SUFFIX)
