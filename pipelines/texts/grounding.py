"""Fill the placeholders ``<ref-object>`` and ``<bbox>`` of ms-swift from a row's ``objects``.

The layout is {ref: [name], bbox: [box or point], bbox_type: real or norm1}, as in ms-swift 4.6
(swift/template/base.py). Shapes get Qwen2.5-VL's notation, which follows the crop of an image.
"""

import re
from typing import Any

from nextscale.operators.text.text_probe import TextError

NAME = "<ref-object>"
_SHAPE = "<bbox>"
# A text in JSON may already have the key of a shape.
_PLACEHOLDER = re.compile(rf'{NAME}|(?P<key>"(?:bbox_2d|point_2d|bbox|box|point)": ?)?{_SHAPE}')
_KEY_BY_LENGTH = {2: "point_2d", 4: "bbox_2d"}
_MAX_PIXELS = 100_000


def fill_objects(texts: list[str], objects: Any) -> list[str]:
    """Return the texts of a chat with the names and shapes of ``objects``, which are used in order.

    Raises:
        TextError: If ``objects`` has another layout, or does not match the placeholders.
    """
    if not isinstance(objects, dict) or not objects.keys() & {"ref", "bbox"}:
        raise TextError("unsupported", "the row has `objects` without the lists `ref` and `bbox`")
    names = iter(_require_values(objects, "ref", NAME, texts))
    shapes = iter(_require_values(objects, "bbox", _SHAPE, texts))

    def fill(match: re.Match[str]) -> str:
        if match[0] == NAME:
            return str(next(names))
        shape = next(shapes)
        numbers = _format_shape(shape, objects.get("bbox_type") or "real")
        if match["key"]:
            return f"{match['key']}{numbers}"
        return f'{{"{_KEY_BY_LENGTH[len(shape)]}": {numbers}}}'

    return [_PLACEHOLDER.sub(fill, text) for text in texts]


def _require_values(
    objects: dict[str, Any], field: str, placeholder: str, texts: list[str]
) -> list[Any]:
    """Return a list of ``objects``. Raises TextError unless it has one value per placeholder."""
    values = objects.get(field) or []
    count = sum(text.count(placeholder) for text in texts)
    if not isinstance(values, list) or len(values) != count or None in values:
        message = f"{count} times `{placeholder}`, but `objects.{field}` is {values!r:.100}"
        raise TextError("bad_messages", f"the chat has {message}")
    return values


def _format_shape(shape: Any, unit: Any) -> str:
    """Format a box or point as a list of whole pixels, or of fractions. Raises TextError."""
    if unit not in ("real", "norm1"):
        raise TextError("unsupported", f"`objects.bbox_type` is {unit!r:.50}, not real or norm1")
    limit = _MAX_PIXELS if unit == "real" else 1
    is_valid = (
        isinstance(shape, list)
        and len(shape) in _KEY_BY_LENGTH
        and all(isinstance(value, int | float) and abs(value) <= limit for value in shape)
    )
    if not is_valid:
        message = f"`objects.bbox` has {shape!r:.100}: expected 2 or 4 numbers up to {limit:,}"
        raise TextError("bad_messages", message)
    decimals = 0 if unit == "real" else 3
    return "[" + ", ".join(f"{value:.{decimals}f}" for value in shape) + "]"
