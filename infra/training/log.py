"""The log of a training run: one JSON object per line, cut to the checkpoint on resume."""

import json
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage


def append_entry(path: Path, entry: Mapping[str, Any]) -> None:
    """Append one line."""
    with path.open("a", encoding="utf-8") as file:
        file.write(json.dumps(dict(entry)) + "\n")


def read_log(log: str) -> list[dict[str, Any]]:
    """Return the steps of a training log. Raises ConfigError if it is missing or invalid."""
    folder, name = os.path.split(log)
    try:
        lines = Storage(folder or ".").read(name).decode("utf-8", "replace").splitlines(True)
    except FileNotFoundError:
        raise ConfigError(f"training log {log} does not exist: check the path") from None
    steps = []
    for number, line in enumerate(lines, start=1):
        if not line.endswith("\n"):  # the trainer is writing it
            continue
        try:
            step = json.loads(line)
        except ValueError:
            step = None
        if not isinstance(step, dict) or not isinstance(step.get("step"), int):
            raise ConfigError(f"training log {log}, line {number}: not a training step. Remove it")
        steps.append(step)
    return steps


def truncate_log(path: Path, is_done: Callable[[Mapping[str, Any]], bool]) -> None:
    """Keep the entries for which ``is_done`` is true; a resumed run writes the others again.

    An incomplete last line, which a killed run leaves, is removed. Raises ConfigError for a line
    that is not an entry of this log, for which ``is_done`` raises one of ValueError, TypeError and
    LookupError.
    """
    if not path.exists():
        return
    kept = []
    for number, line in enumerate(path.read_bytes().splitlines(keepends=True), start=1):
        if not line.endswith(b"\n"):
            continue
        try:
            if is_done(json.loads(line)):
                kept.append(line)
        except (ValueError, TypeError, LookupError):
            raise ConfigError(
                f"{path}, line {number}: not an entry of this training log. Remove the line"
            ) from None
    temporary = path.with_name(f".{path.name}.writing")
    temporary.write_bytes(b"".join(kept))
    os.replace(temporary, path)
