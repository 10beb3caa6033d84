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

_FILLER = (
    r"please|now|just|then|also|maybe|(can|could|would|should) (you|we)|let'?s|let us|try to"
    r"|i('d| would)? (want|like|need) (you )?to|(we|you) (should|could|can)"
)
_MAX_CHARS = 300  # Long instructions name their main change first.
_START = rf"^\W*(({_FILLER}),? )*"
_WORDING = r"text|words?|letters?|lettering|caption|title|headline|writing|font"
_CONDITIONS = (
    r"night(time)?|day(time)?|evening|dusk|dawn|sunset|winter|summer|autumn|fall|spring"
    r"|(snow|rain|fog|storm)(g?y|ing)?|sunny|cloudy|black[ -]and[ -]white|gr[ae]yscale"
)
_OTHER_INSTRUCTIONS = {
    "tone": (
        rf"{_START}(make|let|turn|change|convert|set) (it|this|day|night|(the|this) "
        r"(image|photo|picture|scene|weather|season|time( of day)?)) "
        rf"((be|to|into|look|like|an?) )*({_CONDITIONS})\b|天气|季节"
    ),
    "background": (
        rf"{_START}(make|turn|erase|blur|edit|modify) the background\b"
        r"|(改|换|删|去).{0,2}背景|背景.?(替换|[改换变][成为])"
    ),
    "text": (
        rf"{_START}(write|spell)\b|\b({_WORDING})\b|文字|文本|字体"
        r"|\b(sign|label|banner|shirt|board|poster|it) (to |that |should )?(says?|reads?)\b"
    ),
    "replace": (
        rf"{_START}(replace|swap|substitute|switch|exchange)\b|替换|换成|换为"
        rf"|{_START}(change|turn|transform|convert) (?!.*\bcolou?r).*( (into|for) | (to|with) an? )"
        r"|\b(instead of|in place of|replaced)\b"
    ),
    "remove": (
        rf"{_START}(remove|erase|delete|eliminate|empty|get rid of)\b|删除|删掉|去掉|去除|移除"
        rf"|{_START}(take|cut) (\w+ ){{0,3}}(out|off|away)\b"
        r"|\b(disappears?|vanish|removed|there (be|was|were|is|are) no)\b"
    ),
    "add": (
        rf"{_START}(add|put|place|insert|include|attach|hang|give|fill|draw an?)\b"
        rf"|{_START}((let|have) there be|(what if )?there (should be|was|were|is|are))\b"
        rf"|{_START}(let|have|make) (an?|some) |\b(wear|hold)(s|ing)? (?!with )|添加|增加|加上|戴上"
    ),
    "motion": (
        rf"{_START}(move|raise|lower|lift|open|close|bend|tilt|flip|drop|rotate)\b|移动"
        rf"|{_START}(make|have|let|get) (\w+ ){{1,4}}(smile|laugh|cry|frown|wave|jump|sit|stand|run"
        r"|walk|look (at|up|down|to)|raise|lift|open|close|sleep|lie|yawn|dance|kneel)(ing)?\b"
    ),
    # A change of "it" or of the whole image may be anything.
    "attribute": (
        rf"{_START}(make|change|turn|paint|colou?r|recolou?r|dye|tint|shrink|enlarge|shorten) "
        r"(?!it\b|(the|this) (whole |entire )?(image|photo|picture|scene))"
        rf"|{_START}(let|have) the .* (be|have|turn|become)\b|改成|改为|变成|颜色"
        r"|(?<!it) (should|could) (be|have)\b"
    ),
}
"""Patterns for the instructions that `_INSTRUCTIONS` does not match. The first match wins."""

OTHER = "other"


@dataclass(frozen=True)
class EditTypes(Operator):
    """Write the type of an edit, its category, and the dataset's own rating of the pair.

    The dataset's type name and rating are read from the pair's metadata. Unrecognised types become
    ``other``. Without a known type, phrases of an English or Chinese instruction decide, and
    other rows get null. Balance the categories with ``balance: {by: edit_category, …}``.
    """

    reads: ClassVar[tuple[str, ...]] = ("metadata", "caption", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("edit_type", pa.string(), "", "add, remove, replace, style and others"),
        column("edit_category", pa.string(), "", "Local, Global, View, Text, Style or other"),
        column("given_score", pa.float32(), "0..1", "rating of the pair by its dataset"),
    )
    version: ClassVar[int] = 3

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
    """Return the type of an instruction by its phrases, or None if it has no known phrase."""
    for type_, pattern in _INSTRUCTIONS.items():
        if re.search(pattern, instruction, re.IGNORECASE):
            return type_
    for type_, pattern in _OTHER_INSTRUCTIONS.items():
        if re.search(pattern, instruction[:_MAX_CHARS], re.IGNORECASE):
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
