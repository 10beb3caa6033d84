"""Write the files of a demo into a folder source, completely or not at all."""

import json
import os
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

from nextscale.infra.errors import ConfigError

MARKER = ".complete.json"


class DemoFile(NamedTuple):
    """A file of a demo source. Its ``facts`` are written to a sidecar."""

    name: str
    data: bytes
    facts: dict[str, Any] | None = None


def write_folder(folder: Path, stamp: str, files: Iterable[DemoFile]) -> None:
    """Write all ``files`` and their sidecars into a new ``folder``, completely or not at all.

    If it is complete and has the same ``stamp``, no file is created. Raises
    ConfigError if ``folder`` contains other files.
    """
    found = sorted(os.listdir(folder)) if folder.exists() else []
    if found:
        written_as, names = _read_marker(folder)
        strange = sorted(set(found) - set(names))
        if strange:
            raise ConfigError(f"{folder} has {strange[0]}, not of the demo: name another folder")
        if written_as == stamp and found == names:
            return
    partial = folder.with_name(f"{folder.name}.partial")
    if partial.exists():  # An interrupted run has left it.
        shutil.rmtree(partial)
    partial.mkdir(parents=True)
    for name, data, facts in files:
        (partial / name).write_bytes(data)
        if facts is not None:
            text = json.dumps(facts, ensure_ascii=False, indent=1) + "\n"
            (partial / name).with_suffix(".json").write_bytes(text.encode())
    marker = {"fingerprint": stamp, "files": sorted([*os.listdir(partial), MARKER])}
    (partial / MARKER).write_text(json.dumps(marker), encoding="utf-8")
    if found:
        shutil.rmtree(folder)
    partial.replace(folder)


def _read_marker(folder: Path) -> tuple[str, list[str]]:
    """Fingerprint and files of the demo source in ``folder``; empty where it is none."""
    try:
        marker = json.loads((folder / MARKER).read_text(encoding="utf-8"))
        return marker["fingerprint"], marker["files"]
    except FileNotFoundError, ValueError, LookupError, TypeError:
        return "", []
