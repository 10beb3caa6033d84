"""The JSON Schema of configuration dataclasses. Editors use it to complete and check YAML files."""

import ast
import dataclasses
import inspect
import tokenize
import types
import typing
from functools import cache, lru_cache
from io import StringIO
from itertools import zip_longest
from typing import Any

from nextscale.infra.config import written_fields
from nextscale.infra.plugins import Plugin

Schema = dict[str, Any]
TYPES = {str: "string", int: "integer", float: "number", bool: "boolean"}


def schema_of(class_: type) -> Schema:
    """Return the schema of a dataclass. Comments next to its fields become descriptions."""
    hints = typing.get_type_hints(class_, include_extras=True)
    comments = field_comments(class_)

    properties = {}
    required = []
    for field in written_fields(class_):
        schema = _type_schema(hints[field.name])
        if field.name in comments:
            schema = {"description": comments[field.name], **schema}
        if isinstance(field.default, str | int | float | bool):
            schema = {**schema, "default": field.default}
        if field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING:
            required.append(field.name)
        properties[field.name] = schema

    return {
        "type": "object",
        "properties": properties,
        "required": required,
        "additionalProperties": False,
    }


def _type_schema(hint: Any) -> Schema:
    """Return the JSON Schema of a type hint. An unknown type allows any value."""
    generic_type = typing.get_origin(hint)
    args = typing.get_args(hint)
    if generic_type is typing.Annotated:
        return _plugin_schema(args[1]) if isinstance(args[1], Plugin) else _type_schema(args[0])
    if generic_type is types.UnionType or generic_type is typing.Union:
        return {"anyOf": [_type_schema(arg) for arg in args]}
    if generic_type is typing.Literal:
        return {"enum": list(args)}
    if dataclasses.is_dataclass(hint):
        return schema_of(typing.cast(type, hint))
    if generic_type is tuple:
        if args[-1] is Ellipsis:
            return {"type": "array", "items": _type_schema(args[0])}
        return {"type": "array", "minItems": len(args), "maxItems": len(args)}
    if generic_type is dict:
        return {"type": "object", "additionalProperties": _type_schema(args[1])}
    if hint is type(None):
        return {"type": "null"}
    if hint is float:
        # YAML 1.1 reads 1e-4, without a dot, as text. We read it as a number.
        return {"anyOf": [{"type": "number"}, {"type": "string", "pattern": "^[-+0-9.eE]+$"}]}
    return {"type": TYPES[hint]} if hint in TYPES else {}


@lru_cache
def _plugin_schema(plugin: Plugin) -> Schema:
    """Return the schema of a plugin field, which is written as ``name`` or ``{use: name, ...}``.

    Only the parameters of built-in classes are checked. A custom class may have any keys.
    """
    names = plugin.names()
    built_in = []
    for name in names:
        schema = schema_of(plugin.find(name))
        schema["properties"] = {"use": {"const": name}, **schema["properties"]}
        schema["required"] = ["use", *schema["required"]]
        built_in.append(schema)

    import_path = {"type": "string", "pattern": "^[^:]+:[^:]+$"}
    custom = {"type": "object", "properties": {"use": import_path}, "required": ["use"]}
    return {"anyOf": [{"enum": names}, import_path, *built_in, custom]}


def field_comments(class_: type) -> dict[str, str]:
    """Return the description of each field of a dataclass and its bases, from their source code.

    The description is the string below the field, or else the comment at the end of its last line,
    or else the comment lines directly above it.
    """
    comments: dict[str, str] = {}
    for base in reversed(class_.__mro__):
        if dataclasses.is_dataclass(base):
            comments |= _own_comments(base)
    return comments


@cache  # `getsource` parses the whole file, and a schema contains most classes many times.
def _own_comments(class_: type) -> dict[str, str]:
    """Return the descriptions of the fields that a dataclass defines itself."""
    comments = {}
    source = inspect.cleandoc("\n" + inspect.getsource(class_))
    source_lines = source.splitlines()
    comment_by_line = {
        token.start[0]: token.string.lstrip("# ")
        for token in tokenize.generate_tokens(StringIO(source).readline)
        if token.type == tokenize.COMMENT
    }
    [definition] = ast.parse(source).body
    assert isinstance(definition, ast.ClassDef)

    for node, following in zip_longest(definition.body, definition.body[1:]):
        if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
            if isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant):
                comments[node.target.id] = " ".join(str(following.value.value).split())
                continue
            text = _comment_of(node, source_lines, comment_by_line)
            if text:
                comments[node.target.id] = text
    return comments


def _comment_of(field: ast.stmt, source_lines: list[str], comment_by_line: dict[int, str]) -> str:
    """Return the comment after a field, or else the comment above it. Line numbers start at 1."""
    trailing_comment = comment_by_line.get(field.end_lineno or field.lineno)
    if trailing_comment:
        return trailing_comment

    lines_above: list[str] = []
    line_number = field.lineno - 1
    while line_number in comment_by_line and source_lines[line_number - 1].lstrip().startswith("#"):
        lines_above.insert(0, comment_by_line[line_number])
        line_number -= 1
    return " ".join(lines_above)
