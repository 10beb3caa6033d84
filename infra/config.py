"""Convert YAML and ``key=value`` overrides to frozen dataclasses, and check every key and type.

    config = load(TrainConfig, "train.yaml", ["learning_rate=1e-4"])

Overrides have precedence over the YAML file, which has precedence over defaults. Paths in the file
are relative to it, and those in overrides to the current folder (see `recipe_paths`).
"""

import copy
import dataclasses
import difflib
import json
import math
import os
import re
import types
import typing
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

import yaml

from nextscale.infra.errors import ConfigError, WrongValueError
from nextscale.infra.plugins import Plugin
from nextscale.infra.recipe_paths import Marked, PathField, as_written, mark_texts, similar_path

T = TypeVar("T")
Overrides = Sequence[str] | Mapping[str, Any]
"""Changes of a file: texts such as ``documents.level=512``, or values by such dotted keys."""
# Fields of our classes that are never negative: times, sizes and limits.
SIZE = re.compile(r"(max|min|num)_\w+|\w+_(s|days|bytes|hour|tokens)")


class _Loader(yaml.SafeLoader):
    """Reads plain values only. Rejects duplicate keys, and reads 1e-3 as a number."""

    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Any, Any]:
        keys = [self.construct_object(key, deep=True) for key, _ in node.value]
        for key in keys:
            if keys.count(key) > 1:
                raise yaml.YAMLError(f"duplicate key `{key}`: remove one")
        return super().construct_mapping(node, deep)


_EXPONENT = re.compile(r"^[-+]?(\d+\.?\d*|\.\d+)[eE][-+]?\d+$")
_Loader.add_implicit_resolver("tag:yaml.org,2002:float", _EXPONENT, list("-+.0123456789"))


def load(cls: type[T], path: str | Path, overrides: Overrides = ()) -> T:
    """Return an object of ``cls`` from a YAML file and dotted ``key=value`` pairs.

    The key ``kind`` tells the caller which class to choose, and is left out. Raises ConfigError.
    """
    tree = read(path, overrides)
    tree.pop("kind", None)
    return build(cls, tree)


def read(path: str | Path, overrides: Overrides = ()) -> dict[str, Any]:
    """Return the plain values of a YAML file with its overrides. Raises ConfigError."""
    path = Path(path)
    try:
        tree = yaml.load(path.read_text(encoding="utf-8"), _Loader)
    except FileNotFoundError:
        message = f"recipe {path} does not exist: check the path{similar_path(path)}"
        raise ConfigError(message) from None
    except (yaml.YAMLError, UnicodeDecodeError, OSError) as error:
        raise ConfigError(f"recipe {path} is not readable YAML: {_one_line(error)}") from None
    if not isinstance(tree, dict):
        raise ConfigError(
            f"recipe {path} contains {type(tree).__name__}, expected `key: value` lines"
        )
    tree = mark_texts(tree, path)
    overrides = [overrides] if isinstance(overrides, str) else overrides
    changes = overrides.items() if isinstance(overrides, Mapping) else map(_parse, overrides)
    for key, value in changes:
        _apply(tree, key, value)
    return tree


def build(cls: type[T], tree: Mapping[str, Any], place: str = "") -> T:
    """Return an object of the dataclass ``cls`` from plain values.

    Fields may be dataclasses, tuples, lists, dicts with string keys, Literals and ``X | None``.
    ``place`` is the dotted path of ``tree`` for messages. Raises ConfigError for unknown keys and
    wrong types.
    """
    hints = typing.get_type_hints(cls, include_extras=True)
    fields = {field.name: field for field in dataclasses.fields(cls) if field.init}  # type: ignore[arg-type]
    for key in tree:
        if key not in fields:
            near = difflib.get_close_matches(str(key), fields, n=1)
            hint = (
                f"did you mean `{near[0]}`?" if near else f"known keys: {', '.join(fields) or '-'}"
            )
            raise ConfigError(f"unknown key `{_join(place, key)}`: {hint}")
    values = {}
    for name, field in fields.items():
        where = _join(place, name)
        if name in tree:
            values[name] = convert(tree[name], hints[name], where)
            is_size = SIZE.fullmatch(name) and isinstance(values[name], int | float)
            if is_size and not values[name] >= 0 and cls.__module__.startswith("nextscale."):
                raise ConfigError(f"`{where}` is {values[name]}: use at least 0")
        elif field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING:
            raise ConfigError(f"`{where}` is missing: add it to the recipe")
    try:
        return cls(**values)
    except ValueError as error:  # __post_init__ checks the values, but does not know their place
        raise ConfigError(f"`{place}`: {error}" if place else str(error)) from None


def check_range(
    settings: object, names: Sequence[str], minimum: float, maximum: float = math.inf
) -> None:
    """Raise ConfigError if one of the fields is infinite or outside ``minimum`` to ``maximum``.

    Fields may be None.
    """
    for name in names:
        value = getattr(settings, name)
        if value is not None and not (minimum <= value <= maximum and value < math.inf):
            allowed = f"at least {minimum}" if maximum == math.inf else f"{minimum} to {maximum}"
            raise ConfigError(f"{name} is {value}: use {allowed}")


def check_positive(settings: object, *names: str) -> None:
    """Raise ConfigError if one of the fields is infinite, 0 or less. Fields may be None."""
    for name in names:
        value = getattr(settings, name)
        if value is not None and not 0 < value < math.inf:
            raise ConfigError(f"{name} is {value}: use a positive number")


def as_dict(config: Any) -> Any:
    """Return a configuration as plain JSON values."""
    return json.loads(json.dumps(as_written(dataclasses.asdict(config)), default=str))


def _parse(override: str) -> tuple[str, Any]:
    key, sign, raw = override.partition("=")
    if not sign or not key:
        raise ConfigError(f"override `{override}` is not of the form key=value")
    try:
        return key, yaml.load(raw, _Loader)
    except yaml.YAMLError as error:
        raise ConfigError(f"override `{override}`: {_one_line(error)}") from None


def _apply(tree: dict[str, Any], key: str, value: Any) -> None:
    *parents, leaf = key.split(".")
    node: Any = tree
    for parent in parents:
        if isinstance(node, list):  # its items are found by their name
            named = [item for item in node if isinstance(item, dict) and item.get("name") == parent]
            if not named:
                names = ", ".join(str(item.get("name")) for item in node if isinstance(item, dict))
                raise ConfigError(f"override `{key}`: choose one of {names}, not `{parent}`")
            node = named[0]
        else:
            node = node.setdefault(parent, {})
        if not isinstance(node, dict | list):
            raise ConfigError(f"override `{key}`: `{parent}` is a value, not a section")
    if not isinstance(node, dict):
        raise ConfigError(f"override `{key}`: `{parents[-1]}` is a list: name one of its items")
    node[leaf] = os.fspath(value) if isinstance(value, os.PathLike) else copy.deepcopy(value)


def convert(value: Any, hint: Any, where: str) -> Any:
    """Return a plain value as the type ``hint``. Raises ConfigError, which names ``where``."""
    origin, args = typing.get_origin(hint), typing.get_args(hint)
    if hint is Any:
        return value
    if origin is typing.Annotated:
        if isinstance(args[1], PathField):
            text = convert(value, str, where)
            return args[1].resolve(value) if isinstance(value, Marked) else text
        [plugin] = [mark for mark in args[1:] if isinstance(mark, Plugin)]
        return _build_named(value, plugin, where)
    if origin is types.UnionType or origin is typing.Union:
        if value is None and type(None) in args:
            return None
        options = [arg for arg in args if arg is not type(None)]
        errors = []
        for option in options:
            try:
                return convert(value, option, where)
            except ConfigError as error:
                errors.append(error)
        if options[0] is bool and typing.get_origin(options[-1]) is typing.Literal:
            words = ", ".join(typing.get_args(options[-1]))
            raise WrongValueError(where, value, f"choose one of true, false, {words}")
        raise errors[0]
    if origin is typing.Literal:
        if value not in args:
            raise WrongValueError(where, value, f"choose one of {', '.join(map(str, args))}")
        return args[args.index(value)]
    if dataclasses.is_dataclass(hint):
        if isinstance(hint, type) and isinstance(value, hint):  # from a program
            _check_choices(value, where)
            return value
        if not isinstance(value, Mapping):
            raise WrongValueError(where, value, "expected a section of `key: value` lines")
        return build(typing.cast(type[Any], hint), value, where)
    if origin in (tuple, list):
        if not isinstance(value, list | tuple):
            raise WrongValueError(where, value, "expected a list")
        if origin is list or args[-1] is Ellipsis:
            return origin(convert(v, args[0], f"{where}[{i}]") for i, v in enumerate(value))
        if len(value) != len(args):
            raise ConfigError(f"`{where}` has {len(value)} values: expected {len(args)}")
        return tuple(
            convert(v, arg, f"{where}[{i}]")
            for i, (v, arg) in enumerate(zip(value, args))  # noqa: B905
        )
    if origin is dict:
        if not isinstance(value, Mapping):
            raise WrongValueError(where, value, "expected `key: value` lines")
        return {str(k): convert(v, args[1], _join(where, k)) for k, v in value.items()}
    if hint is float and isinstance(value, int) and not isinstance(value, bool):
        return float(value)
    if hint is float and isinstance(value, str):  # YAML 1.1 reads 1e-4, without a dot, as text
        try:
            return float(value)
        except ValueError:
            raise WrongValueError(where, value, "expected a number") from None
    if origin is not None or not isinstance(hint, type):
        raise ConfigError(f"`{where}` has the type {hint}, which cannot be read from a recipe")
    if value != value:
        raise ConfigError(f"`{where}` is nan: use a number")
    if not isinstance(value, hint) or (type(value) is bool and hint is not bool):
        raise WrongValueError(where, value, f"expected {hint.__name__}")
    return str(value) if isinstance(value, Marked) else value


def _check_choices(section: Any, where: str) -> None:
    """Raise ConfigError if a field with a Literal type has another value, at any depth."""
    if not type(section).__module__.startswith("nextscale."):
        return
    hints = typing.get_type_hints(type(section))
    for field in dataclasses.fields(section):
        value, place = getattr(section, field.name), _join(where, field.name)
        if typing.get_origin(hints[field.name]) is typing.Literal:
            convert(value, hints[field.name], place)
        for item in value if isinstance(value, tuple) else (value,):
            if dataclasses.is_dataclass(item):
                _check_choices(item, place)


def _build_named(value: Any, plugin: Plugin, where: str) -> Any:
    """Return an object of the class that ``value`` names: ``clarity`` or {use: clarity, ...}."""
    if hasattr(value, plugin.method) and not isinstance(value, type):  # from a program
        return value
    parameters = {"use": value} if isinstance(value, str) else value
    if not isinstance(parameters, Mapping) or not isinstance(parameters.get("use"), str):
        raise WrongValueError(where, value, "expected a name, or `use: name` and parameters")
    name = parameters["use"]
    try:
        class_ = plugin.find(name)
    except ValueError as error:
        raise ConfigError(f"`{where}`: {error}") from None
    rest = {key: item for key, item in parameters.items() if key != "use"}
    if class_ is plugin.function_class:
        rest["function"] = name
    return build(class_, rest, where)


def _join(place: str, key: object) -> str:
    return f"{place}.{key}" if place else str(key)


def _one_line(error: Exception) -> str:
    """Return the message of an error, and for one of YAML its line and how to correct it."""
    if not isinstance(error, yaml.MarkedYAMLError) or error.problem_mark is None:
        return " ".join(str(error).split())
    number, problem = error.problem_mark.line + 1, str(error.problem)
    fix = "check its quotes and brackets"
    if "mapping values" in problem:  # the line is read as a part of the previous value
        fix = "check the indentation of this line and the one before, and quote texts with `: `"
    elif "<block" in problem or "\\t" in problem:
        fix = "check the indentation: align the keys of a section with spaces"
    elif error.context_mark is not None:  # where the quote or the bracket opens
        number = error.context_mark.line + 1
    return f"line {number}: {problem}: {fix}"
