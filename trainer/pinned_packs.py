"""Keep the packs of a run in their workspace, and find them again after they were replaced."""

import logging
import os
from collections.abc import Mapping

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.folders import Location
from nextscale.infra.store.storage import client_errors
from nextscale.infra.tables import pins
from nextscale.infra.training.checkpoint import read_state
from nextscale.packing.packs import Packs

logger = logging.getLogger(__name__)


def pin_or_warn(packs: Packs, output: str) -> None:
    """Pin the packs of the run in ``output``. A read-only workspace only causes a warning."""
    try:
        pins.pin_packs(_list_folders(packs), output)
    except client_errors(packs.storage.root) as error:
        logger.warning(
            f"warning: cannot pin {packs.storage.root} ({error}), so these packs may be deleted "
            "after they are replaced: allow writing to the table, or train on a copy"
        )


def refuse_replaced_packs(packs: Packs, shards: Mapping[str, str], checkpoint: Location) -> None:
    """Raise ConfigError with the pin of a checkpoint's packs, if their table now has other packs.

    ``shards`` is the result of `intact.identify_shards` for ``packs``.
    """
    location = pins.find_table(_list_folders(packs)[0])
    if location is None:
        return
    storage, table = location
    state = read_state(checkpoint)
    trained = state.get("pack_versions", [])
    # After `forget`, shards have no hashes, so only the versions show that they differ.
    has_equal_hashes = all(old and shards.get(name) == old for name, old in state["shards"].items())
    if has_equal_hashes or list_versions(packs)[: len(trained)] == trained:
        return
    for path in pins.list_pins(storage, table):
        parts = storage.read_json(path)["parts"]
        if [part["file"].partition("/")[0] for part in parts] == trained:
            raise ConfigError(
                f"checkpoint {checkpoint} was trained on an earlier version of {table}: set "
                f"`packs` of the training to {storage.path(path)} to resume, or choose another "
                "output"
            )


def list_versions(packs: Packs) -> list[str]:
    """Return the names ``v-…`` of the folders of packs, or nothing outside of a workspace."""
    return [folder.rpartition("/")[2] for folder in _list_folders(packs) if pins.find_table(folder)]


def _list_folders(packs: Packs) -> list[str]:
    folders = [packs.storage.path(folder).rstrip("/") for folder in packs.folders]
    if packs.storage.is_local and not pins.find_table(folders[0]):
        return [os.path.realpath(folder) for folder in folders]  # A link may lead into a workspace.
    return folders
