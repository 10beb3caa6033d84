"""Fields of a sample's metadata as text, for prompts and templates."""

import json
import re
from typing import Any

OMITTED = "omitted"
"""The metadata field that names the fields which are too large to be stored."""
SIDECAR_ERROR = "sidecar_error"
"""The metadata field that says why a file with a caption or further fields is unreadable."""

_CONTROL = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]")


def parse_metadata(text: str | None) -> Any:
    """Return the decoded metadata of a sample, or None if it is empty or not JSON."""
    try:
        return json.loads(text or "null")
    except ValueError, RecursionError:
        return None


def is_omitted(metadata: Any, name: str) -> bool:
    """Return whether a sample has a field that is too large for its decoded metadata."""
    names = metadata.get(OMITTED) if isinstance(metadata, dict) else None
    return isinstance(names, list) and name in names


def text_at(value: Any, path: list[str]) -> str:
    """Return a nested field of a JSON value as text, or "" if it is missing.

    ``path`` has one object key or list index per nesting level, such as ["tags", "0"].
    """
    return _to_text(_look_up(value, path))


def _look_up(value: Any, path: list[str]) -> Any:
    """Follow a path of object keys and list indices. Return None if it does not exist."""
    for name in path:
        if isinstance(value, dict):
            value = value.get(name)
        elif isinstance(value, list) and name.isdecimal() and int(name) < len(value):
            value = value[int(name)]
        else:
            return None
    return value


def _to_text(value: Any) -> str:
    """Convert a JSON value to valid text without control characters. Empty values become ""."""
    if value is None or value in ({}, []):
        return ""
    if not isinstance(value, str):
        value = json.dumps(value, ensure_ascii=False)
    # JSON may contain lone surrogates, which cannot be encoded in a UTF-8 request.
    value = value.encode("utf-8", "replace").decode("utf-8")
    return _CONTROL.sub(" ", value).strip()
