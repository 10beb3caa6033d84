"""The type and category of an edit, from the names that datasets use (paper, figure 15)."""

import json
import re
from dataclasses import dataclass
from typing import Any, ClassVar

import pyarrow as pa

from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_results, given_numbers

_TYPES = tuple(
    (type_, category, re.compile(pattern, re.IGNORECASE))
    for type_, category, pattern in (
        ("text", "Text", r"(?<![a-z])text(?!ur)|symbol|letter|文字"),
        ("tone", "Global", r"tone|light|weather|season|grain|filter|exposure|contrast|色调"),
        ("style", "Style", r"styl|artistic|transfer|cartoon|sketch|风格"),
        ("view", "View", r"camera|view|zoom|rotat|perspective|outpaint|相机"),
        ("background", "Global", r"background|(?<![a-z])env"),
        ("remove", "Local", r"remov|delet|eras|删除"),
        ("replace", "Local", r"replac|swap|替换"),
        ("extract", "Local", r"extract"),
        ("motion", "Local", r"motion|action|pose|expression|relocat"),
        ("attribute", "Local", r"colou?r|material|attribute|size|shape|textur|adjust|alter|材料"),
        ("add", "Local", r"(?<![a-z])add|insert|compos|添加"),
    )
)
"""Our edit types and categories, with patterns for the names in datasets. The first match wins."""

OTHER = "other"


@dataclass(frozen=True)
class EditTypes:
    """Write the type of an edit, its category, and the dataset's own rating of the pair.

    The dataset's type name and rating are read from the pair's metadata. Unrecognised types become
    ``other``, and rows without a type get null. Balance the categories with
    ``balance: {by: edit_category, …}``.
    """

    reads: ClassVar[tuple[str, ...]] = ("metadata", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("edit_type", pa.string(), "", "add, remove, replace, style and others"),
        column("edit_category", pa.string(), "", "Local, Global, View, Text, Style or other"),
        column("given_score", pa.float32(), "0..1", "rating of the pair by its dataset"),
    )
    version: ClassVar[int] = 1

    def __call__(self, batch: pa.Table) -> pa.Table:
        names = [
            json.loads(text or "{}").get("edit_type") for text in batch["metadata"].to_pylist()
        ]
        matches = [find_type(name) for name in names]
        columns: dict[str, list[Any]] = {
            "edit_type": [type_ for type_, _ in matches],
            "edit_category": [category for _, category in matches],
            "given_score": given_numbers(batch, "given_score"),
        }
        return append_results(batch, self.writes, columns, batch["error"].to_pylist())


def find_type(name: object) -> tuple[str | None, str | None]:
    """Map a dataset's name for an edit, such as "object_removal", to our type and category."""
    if not isinstance(name, str):
        return None, None
    for type_, category, pattern in _TYPES:
        if pattern.search(name):
            return type_, category
    return OTHER, OTHER
