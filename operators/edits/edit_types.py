"""The type and category of an edit, from the names that datasets use (paper, figure 15)."""

import json
import re
from dataclasses import dataclass
from typing import Any, ClassVar

import pyarrow as pa

from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_results, given_numbers
from nextscale.operators.operator import Operator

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

_INSTRUCTIONS = {
    "view": (
        r"\bzoom(ed|ing)? (in|out)|\bout-?paint|\buncrop|\bclose-?up\b|\bviewpoint|\bisometric"
        r"|\bcamera('s)? (angle|view|position|perspective|moves|pans|zooms)|\bwide-angle"
        r"|\b(pan|tilt|move|shift|rotate|orbit|pull|raise|lower) the (camera|view)\b"
        r"|\b(pan|turn the camera) (to |by |left|right|up|down|\d)"
        r"|\b(crop|rotate|flip|mirror|shift|straighten|extend|expand|widen|reframe) (the|this) "
        r"(whole |entire )?(image|photo|picture|canvas|frame|scene|shot)"
        r"|\b(front|side|back|rear|top|top-down|aerial|eye|wider?|angle) "
        r"(view(?! mirror)|shot|perspective)"
        r"|\b(show|view|seen)\b.{0,40} from "
        r"(above|below|behind|the (front|side|back|rear|top|left|right))"
        r"|\bchange the (view|perspective|framing)\b|视角|镜头|扩图"
    ),
    "style": (
        r"(?<!hair )\bstyl(e(?! (the|his|her) )|i[sz]e)|\brestyle|风格"
        r"|\b(it|this|image|photo|picture|scene|convert|turn) (to |into |as |look like )?(an? )?"
        r"((?!the )[\w'-]+ ){0,2}"
        r"(painting|drawing|sketch|cartoon|anime|manga|comic|illustration|watercolou?r|art)\b"
    ),
    "tone": (
        r"\b(brighten|darken|brightness|exposure|saturation|relight|colou?ri[sz]e|sepia)\b"
        r"|\b(it|image|photo|picture|scene) (brighter|darker|warmer|cooler)\b|色调"
    ),
    "background": r"\b(change|replace|remove|swap) the background\b",
}
"""Patterns for instructions that change the whole image. They are stricter than those for names,
because "add a camera" and "remove the traffic light" are local edits."""

OTHER = "other"


@dataclass(frozen=True)
class EditTypes(Operator):
    """Write the type of an edit, its category, and the dataset's own rating of the pair.

    The dataset's type name and rating are read from the pair's metadata. Unrecognised types become
    ``other``. Without a type, the instruction may reveal an edit of the view, style, tone or
    background, and other rows get null. Balance the categories with
    ``balance: {by: edit_category, …}``.
    """

    reads: ClassVar[tuple[str, ...]] = ("metadata", "caption", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("edit_type", pa.string(), "", "add, remove, replace, style and others"),
        column("edit_category", pa.string(), "", "Local, Global, View, Text, Style or other"),
        column("given_score", pa.float32(), "0..1", "rating of the pair by its dataset"),
    )
    version: ClassVar[int] = 2

    def __call__(self, batch: pa.Table) -> pa.Table:
        matches = classify_edits(batch)
        columns: dict[str, list[Any]] = {
            "edit_type": [type_ for type_, _ in matches],
            "edit_category": [category for _, category in matches],
            "given_score": given_numbers(batch, "given_score"),
        }
        return append_results(batch, self.writes, columns, batch["error"].to_pylist())


def classify_edits(batch: pa.Table) -> list[tuple[str | None, str | None]]:
    """Return each pair's type and category, from its ``metadata`` or else from its ``caption``."""
    matches = []
    for row in batch.select(["metadata", "caption"]).to_pylist():
        name = json.loads(row["metadata"] or "{}").get("edit_type")
        type_, _ = find_type(name)
        if type_ in (None, OTHER):
            name = _find_instructed_type(row["caption"] or "") or name
        matches.append(find_type(name))
    return matches


def changes_view(instruction: str) -> bool:
    """Return whether an instruction asks to move the whole image, which must not be undone."""
    _, category = find_type(_find_instructed_type(instruction))
    return category == "View"


def _find_instructed_type(instruction: str) -> str | None:
    """Return the type of an instruction that changes the whole image, or else None."""
    for type_, pattern in _INSTRUCTIONS.items():
        if re.search(pattern, instruction, re.IGNORECASE):
            return type_
    return None


def find_type(name: object) -> tuple[str | None, str | None]:
    """Map a dataset's name for an edit, such as "object_removal", to our type and category."""
    if not isinstance(name, str):
        return None, None
    for type_, category, pattern in _TYPES:
        if pattern.search(name):
            return type_, category
    return OTHER, OTHER
