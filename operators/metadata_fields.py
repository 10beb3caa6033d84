"""Fields of a sample's metadata as text, for prompts and templates."""

import json
import re
from typing import Any

_CONTROL = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]")


def parse_metadata(text: str | None) -> Any:
    """Return the decoded metadata of a sample, or None if it is empty or not JSON."""
    try:
        return json.loads(text or "null")
    except (ValueError, RecursionError):
        return None


def text_at(value: Any, path: list[str]) -> str:
    """Return a field of a JSON value as text; "" if it is missing."""
    return _to_text(_look_up(value, path))


def _look_up(value: Any, path: list[str]) -> Any:
    for name in path:
        if isinstance(value, dict):
            value = value.get(name)
        elif isinstance(value, list) and name.isdecimal() and int(name) < len(value):
            value = value[int(name)]
        else:
            return None
    return value


def _to_text(value: Any) -> str:
    if value is None or value in ({}, []):
        return ""
    if not isinstance(value, str):
        value = json.dumps(value, ensure_ascii=False)
    # JSON can contain halves of surrogate pairs, which a request cannot.
    value = value.encode("utf-8", "replace").decode("utf-8")
    return _CONTROL.sub(" ", value).strip()
