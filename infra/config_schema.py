"""The JSON Schema of configuration dataclasses. Editors use it to complete and check YAML files."""

import ast
import dataclasses
import inspect
import tokenize
import types
import typing
from functools import lru_cache
from io import StringIO
from itertools import zip_longest
from typing import Any

from nextscale.infra.plugins import Plugin

Schema = dict[str, Any]
TYPES = {str: "string", int: "integer", float: "number", bool: "boolean"}


def schema_of(class_: type) -> Schema:
    """Return the schema of a dataclass. Comments next to its fields become descriptions."""
    hints = typing.get_type_hints(class_, include_extras=True)
    comments = field_comments(class_)
    properties, required = {}, []
    for field in dataclasses.fields(class_):
        if not field.init:
            continue
        schema = _schema(hints[field.name])
        if field.name in comments:
            schema = {"description": comments[field.name], **schema}
        if isinstance(field.default, str | int | float | bool):
            schema = {**schema, "default": field.default}
        if field.default is field.default_factory is dataclasses.MISSING:
            required.append(field.name)
        properties[field.name] = schema
    return {
        "type": "object",
        "properties": properties,
        "required": required,
        "additionalProperties": False,
    }


def _schema(hint: Any) -> Schema:
    origin, args = typing.get_origin(hint), typing.get_args(hint)
    if origin is typing.Annotated:
        return _named_class(args[1]) if isinstance(args[1], Plugin) else _schema(args[0])
    if origin is types.UnionType or origin is typing.Union:
        return {"anyOf": [_schema(arg) for arg in args]}
    if origin is typing.Literal:
        return {"enum": list(args)}
    if dataclasses.is_dataclass(hint):
        return schema_of(typing.cast(type, hint))
    if origin is tuple:
        if args[-1] is Ellipsis:
            return {"type": "array", "items": _schema(args[0])}
        return {"type": "array", "minItems": len(args), "maxItems": len(args)}
    if origin is dict:
        return {"type": "object", "additionalProperties": _schema(args[1])}
    if hint is type(None):
        return {"type": "null"}
    if hint is float:
        # YAML 1.1 reads 1e-4, without a dot, as text. We read it as a number.
        return {"anyOf": [{"type": "number"}, {"type": "string", "pattern": "^[-+0-9.eE]+$"}]}
    return {"type": TYPES[hint]} if hint in TYPES else {}


@lru_cache
def _named_class(plugin: Plugin) -> Schema:
    """Return the schema of ``name`` or {use: name, ...}, where an import path allows all keys."""
    names = plugin.names()
    built_in = []
    for name in names:
        schema = schema_of(plugin.find(name))
        schema["properties"] = {"use": {"const": name}, **schema["properties"]}
        schema["required"] = ["use", *schema["required"]]
        built_in.append(schema)
    path = {"type": "string", "pattern": "^[^:]+:[^:]+$"}
    custom = {"type": "object", "properties": {"use": path}, "required": ["use"]}
    return {"anyOf": [{"enum": names}, path, *built_in, custom]}


def field_comments(class_: type) -> dict[str, str]:
    """Return the documentation of the fields of a class and of its bases.

    It is a comment on the field or directly above it, or a string below it.
    """
    comments: dict[str, str] = {}
    for base in reversed(class_.__mro__):
        if not dataclasses.is_dataclass(base):
            continue
        source = inspect.cleandoc("\n" + inspect.getsource(base))
        above = ["", *(line.lstrip() for line in source.splitlines())]  # by line number
        by_line = {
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
                lines = [node.end_lineno or node.lineno]
                while not by_line.get(lines[0]) and above[node.lineno - len(lines)].startswith("#"):
                    lines.append(node.lineno - len(lines))
                text = " ".join(by_line[line] for line in sorted(lines) if line in by_line)
                if text:
                    comments[node.target.id] = text
    return comments
