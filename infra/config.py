"""Convert YAML and ``key=value`` overrides to frozen dataclasses, and check every key and type.

    config = load(TrainConfig, "train.yaml", ["learning_rate=1e-4"])

Overrides take precedence over the YAML file, which takes precedence over defaults. Paths in the
file are relative to the file. Paths in overrides are relative to the current folder (see
`recipe_paths`).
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
from collections.abc import Hashable, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

import msgspec
import yaml

from nextscale.infra.errors import ConfigError, WrongValueError
from nextscale.infra.plugins import Plugin
from nextscale.infra.recipe_paths import (
    PathField,
    YamlString,
    as_written,
    attach_folder,
    resolve_files,
    suggest_similar_path,
)
from nextscale.infra.text import read_text

Overrides = Sequence[str] | Mapping[str, Any]
"""Changes to a YAML file: strings like ``documents.level=512``, or a dict with such dotted keys."""
MAX_DEPTH = 50  # Levels of sections and lists in a recipe.
MAX_ALIAS_SIZE = 1_000_000  # Characters and items that YAML aliases may add to a recipe.
# In built-in classes, fields with these names are times, sizes or limits.
NON_NEGATIVE_FIELD = re.compile(r"(max|min|num)_\w+|\w+_(s|days|bytes|hour|tokens)")
# The settings of a dataset's recipe for the terms of the paper, which people try as keys.
SETTING_BY_TERM = {
    **dict.fromkeys(("resample", "resampling", "topic_resampling"), "decide.balance"),
    **dict.fromkeys(("recaption", "recaptioning", "vlm"), "captions.operator"),
    **dict.fromkeys(("raft", "optical_flow"), "frames.flow"),
    **dict.fromkeys(("siglip", "siglip2"), "encoder"),
    **dict.fromkeys(("reweighting", "scale_reweighting"), "train.scale_alpha"),
    "self_correction": "tokenize.operator.rate",
    "resolution": "documents.level",
}
# A similar key is not enough advice for these former keys, because their values may not fit it.
ADVICE_BY_FORMER_KEY = {
    "frames.min_change": "its scale changed in 0.4.0. Remove it if you chose its value for an "
    "earlier version, or else rename it to `min_new_content`",
}


class _Loader(yaml.SafeLoader):
    """A safe YAML loader that rejects duplicate keys and huge trees, and reads 1e-3 as a number."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self._remaining_size = len(text) + MAX_ALIAS_SIZE

    def construct_document(self, node: yaml.Node) -> Any:
        self._check_node(node, depth=0)  # This must precede merge keys, which copy nodes.
        return super().construct_document(node)

    def construct_object(self, node: yaml.Node, deep: bool = False) -> Any:
        try:
            return super().construct_object(node, deep)
        except ValueError, KeyError, AttributeError:  # For example, 2024-13-01 looks like a date.
            problem = f"{node.value!r:.200} is not a valid {node.tag.rpartition(':')[2]}"
            line_number = node.start_mark.line + 1
            raise yaml.YAMLError(f"line {line_number}: {problem}: put it in quotes") from None

    def _check_node(self, node: yaml.Node, depth: int) -> None:
        """Raise YAMLError for a duplicate key, or if a node exceeds a limit with its aliases."""
        self._remaining_size -= len(node.value)
        if self._remaining_size < 0:
            raise yaml.YAMLError(f"aliases repeat over {MAX_ALIAS_SIZE:,} characters: use fewer")
        if depth > MAX_DEPTH:
            raise RecursionError  # PyYAML raises the same error for much deeper nesting.

        if isinstance(node, yaml.SequenceNode):
            for item in node.value:
                self._check_node(item, depth + 1)
        elif isinstance(node, yaml.MappingNode):
            keys = set()
            for key_node, item in node.value:
                self._check_node(key_node, depth + 1)
                self._check_node(item, depth + 1)
                key = "<<" if key_node.value == "<<" else self.construct_object(key_node)
                if not isinstance(key, Hashable):
                    continue  # PyYAML reports such a key.
                if key in keys:
                    line_number = key_node.start_mark.line + 1
                    raise yaml.YAMLError(f"line {line_number}: duplicate key `{key}`: remove one")
                keys.add(key)


_EXPONENT = re.compile(r"^[-+]?(\d+\.?\d*|\.\d+)[eE][-+]?\d+$")
_Loader.add_implicit_resolver("tag:yaml.org,2002:float", _EXPONENT, list("-+.0123456789"))


def load[T](cls: type[T], path: str | Path, overrides: Overrides = ()) -> T:
    """Create the dataclass ``cls`` from a YAML file and its overrides.

    The key ``kind`` is ignored, because it only serves to choose ``cls``. Raises ConfigError if the
    file is unreadable or invalid.
    """
    tree = read(path, overrides)
    tree.pop("kind", None)
    return build(cls, tree)


def read(path: str | Path, overrides: Overrides = ()) -> dict[str, Any]:
    """Read a YAML file as nested dicts and lists, and apply the overrides. Raises ConfigError."""
    path = Path(path)
    try:
        tree = _parse_yaml(read_text(path))
    except FileNotFoundError:
        message = f"recipe {path} does not exist: check the path{suggest_similar_path(path)}"
        raise ConfigError(message) from None
    except (yaml.YAMLError, OSError) as error:
        raise ConfigError(f"recipe {path} is not readable YAML: {_describe_error(error)}") from None
    if not isinstance(tree, dict):
        raise ConfigError(
            f"recipe {path} contains {type(tree).__name__}, expected `key: value` lines"
        )

    # Tag all strings with the file's folder, against which relative paths are resolved later.
    return with_overrides(attach_folder(tree, path), overrides)


def with_overrides(tree: dict[str, Any], overrides: Overrides) -> dict[str, Any]:
    """Apply overrides to parsed YAML in place, and return it. Raises ConfigError."""
    if isinstance(overrides, str):
        overrides = [overrides]
    if isinstance(overrides, Mapping):
        for key, value in overrides.items():
            _apply_override(tree, key, value)
    else:
        for override in overrides:
            key, value = _parse_override(override)
            _apply_override(tree, key, value)
    return tree


def field_types(cls: type, *, with_annotations: bool = True) -> Mapping[str, Any]:
    """Return the type of each field of a dataclass, by default with its `Annotated` extras."""
    return _cached_type_hints(cls, include_extras=with_annotations)


# Each section of each recipe needs the types of its fields.
_cached_type_hints = lru_cache(maxsize=512)(typing.get_type_hints)


def derived[T](default: T) -> T:
    """Declare a dataclass field that nextscale sets, and that users therefore do not write."""
    return dataclasses.field(default=default, metadata={"is_derived": True})


def written_fields(cls: type) -> list[dataclasses.Field[Any]]:
    """Return the fields of a dataclass that users may write."""
    fields = dataclasses.fields(cls)
    return [field for field in fields if field.init and not field.metadata.get("is_derived")]


def build[T](cls: type[T], tree: Mapping[str, Any], place: str = "", **derived_values: Any) -> T:
    """Create a dataclass from parsed YAML, and check all keys and types.

    Args:
        cls: The dataclass. Besides scalars, its fields may be dataclasses, tuples, lists, dicts
            with string keys, Literals and ``X | None``.
        tree: The values of the fields, as nested dicts and lists.
        place: The dotted key of ``tree`` in its recipe, for error messages.
        **derived_values: The values of `derived` fields, which ``tree`` may not contain.

    Raises:
        ConfigError: A key is unknown or missing, or a value is invalid.
    """
    hints = field_types(cls)
    fields = {field.name: field for field in written_fields(cls)}
    for key in tree:
        if key not in fields:
            hint = _suggest_key(cls, str(key), place)
            raise ConfigError(f"unknown key `{_dotted_key(place, key)}`: {hint}")

    values = dict(derived_values)
    for name, field in fields.items():
        where = _dotted_key(place, name)
        if name in tree:
            is_built_in = cls.__module__.startswith("nextscale.")
            value = tree[name] if is_built_in else resolve_files(tree[name])
            values[name] = convert(value, hints[name], where)
            _check_size(cls, name, values[name], where)
        elif field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING:
            raise ConfigError(f"`{where}` is missing: add it to the recipe")

    try:
        return cls(**values)
    except ValueError as error:  # `__post_init__` does not know the section's key, so add it.
        raise ConfigError(f"`{place}`: {error}" if place else str(error)) from None


def _check_size(cls: type, name: str, value: object, where: str) -> None:
    """Raise ConfigError if a built-in class has a negative size, such as `max_x` or `x_s`."""
    is_size = NON_NEGATIVE_FIELD.fullmatch(name) and cls.__module__.startswith("nextscale.")
    if is_size and isinstance(value, int | float) and not value >= 0:
        raise ConfigError(f"`{where}` is {value}: use at least 0")


def _suggest_key(cls: type, key: str, place: str) -> str:
    """Return advice for a ``key`` that the dataclass of the section at ``place`` does not have."""
    if advice := ADVICE_BY_FORMER_KEY.get(_dotted_key(place, key)):
        return advice
    if key in SETTING_BY_TERM and cls.__module__.startswith("nextscale."):
        return f"did you mean `{SETTING_BY_TERM[key]}`?"

    hints = field_types(cls, with_annotations=False)
    names = [field.name for field in written_fields(cls)]
    similar_keys = difflib.get_close_matches(key, names, n=1)
    if similar_keys:
        return f"did you mean `{similar_keys[0]}`?"

    for name in names:  # The key may belong one level deeper.
        for section in (hints[name], *typing.get_args(hints[name])):
            has_key = key in getattr(section, "__dataclass_fields__", ())
            if has_key and typing.get_origin(hints[name]) not in (tuple, list, dict):
                return f"did you mean `{_dotted_key(place, name)}.{key}`?"
    return f"known keys: {', '.join(names) or '-'}"


def check_range(
    settings: object, names: Sequence[str], minimum: float, maximum: float = math.inf
) -> None:
    """Raise ConfigError unless the named fields are finite and within a range.

    Args:
        settings: The object that has the fields.
        names: The fields to check. A field whose value is None is skipped.
        minimum: The smallest allowed value.
        maximum: The largest allowed value.
    """
    for name in names:
        value = getattr(settings, name)
        if value is not None and not (minimum <= value <= maximum and value < math.inf):
            allowed = f"at least {minimum}" if maximum == math.inf else f"{minimum} to {maximum}"
            raise ConfigError(f"{name} is {value}: use {allowed}")


def check_positive(settings: object, *names: str) -> None:
    """Raise ConfigError unless each named field is a finite positive number or None."""
    for name in names:
        value = getattr(settings, name)
        if value is not None and not 0 < value < math.inf:
            raise ConfigError(f"{name} is {value}: use a positive number")


def as_dict(config: Any) -> Any:
    """Return a configuration dataclass as JSON values, with paths as written in the recipe."""
    values = as_written(dataclasses.asdict(config))
    return json.loads(json.dumps(values, default=str))


def _parse_yaml(text: str) -> Any:
    """Return the value of a YAML text. Raises YAMLError."""
    try:
        return yaml.load(text, _Loader)
    except RecursionError:
        raise yaml.YAMLError(
            f"values are nested too deeply: use up to {MAX_DEPTH} levels"
        ) from None


def _parse_override(override: str) -> tuple[str, Any]:
    """Split ``key=value``, and parse the value as YAML."""
    key, equals_sign, value_text = override.partition("=")
    if not equals_sign or not key:
        raise ConfigError(f"override `{override}` is not of the form key=value")
    try:
        return key, _parse_yaml(value_text)
    except yaml.YAMLError as error:
        raise ConfigError(f"override `{override}`: {_describe_error(error)}") from None


def _apply_override(tree: dict[str, Any], key: str, value: Any) -> None:
    """Set the value at a dotted key of ``tree`` in place, and create missing sections.

    A list item is addressed by its ``name``, as in ``sources.laion.path``.
    """
    *parents, leaf = key.split(".")
    node: Any = tree
    for parent in parents:
        if isinstance(node, list):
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
    """Check a parsed YAML value against a type hint, and convert it to this type.

    Args:
        value: A scalar, list or dict, or an object that a Python caller has already created.
        hint: The type annotation of the field. `build` lists the supported types.
        where: The dotted key of the value, for error messages.

    Raises:
        ConfigError: The value does not fit the type.
    """
    generic_type = typing.get_origin(hint)
    args = typing.get_args(hint)
    if hint is Any:
        return value

    # In Annotated[T, annotation], args[1] is the annotation. It declares a path or a plugin.
    if generic_type is typing.Annotated:
        if isinstance(args[1], PathField):
            text = convert(value, str, where)
            return args[1].resolve(value) if isinstance(value, YamlString) else text
        [plugin] = [annotation for annotation in args[1:] if isinstance(annotation, Plugin)]
        return _build_plugin(value, plugin, where)

    if generic_type is types.UnionType or generic_type is typing.Union:
        return _convert_union(value, args, where)

    if generic_type is typing.Literal:
        # In Python, True equals 1. A recipe must not use one for the other.
        if (value, type(value) is bool) not in [(choice, type(choice) is bool) for choice in args]:
            raise _wrong_value(where, value, f"choose one of {', '.join(map(str, args))}")
        return args[args.index(value)]

    if dataclasses.is_dataclass(hint):
        if isinstance(hint, type) and isinstance(value, hint):  # A Python caller has created it.
            check_fields(value, where)
            return value
        if not isinstance(value, Mapping):
            raise _wrong_value(where, value, "expected a section of `key: value` lines")
        return build(typing.cast(type[Any], hint), value, where)

    if generic_type in (tuple, list):
        if not isinstance(value, list | tuple):
            raise _wrong_value(where, value, "expected a list")
        if generic_type is list or args[-1] is Ellipsis:
            items = [convert(item, args[0], f"{where}[{i}]") for i, item in enumerate(value)]
            return generic_type(items)
        if len(value) != len(args):
            raise ConfigError(f"`{where}` has {len(value)} values: expected {len(args)}")
        return tuple(convert(item, args[i], f"{where}[{i}]") for i, item in enumerate(value))

    if generic_type is dict:
        if not isinstance(value, Mapping):
            raise _wrong_value(where, value, "expected `key: value` lines")
        return {
            str(key): convert(item, args[1], _dotted_key(where, key)) for key, item in value.items()
        }

    return _convert_scalar(value, hint, where)


def _convert_union(value: Any, member_types: tuple[Any, ...], where: str) -> Any:
    """Convert a value to the first member of a union type that accepts it (see `convert`)."""
    if value is None and type(None) in member_types:
        return None

    options = [member for member in member_types if member is not type(None)]
    errors = []
    for option in options:
        try:
            return convert(value, option, where)
        except ConfigError as error:
            errors.append(error)

    # No member fits. For `bool | Literal[...]`, list all choices instead of just "expected bool".
    if options[0] is bool and typing.get_origin(options[-1]) is typing.Literal:
        words = ", ".join(typing.get_args(options[-1]))
        raise _wrong_value(where, value, f"choose one of true, false, {words}")
    raise errors[0]


def _convert_scalar(value: Any, hint: Any, where: str) -> Any:
    """Convert a value to a plain type such as int, float or str (see `convert`)."""
    if typing.get_origin(hint) is not None or not isinstance(hint, type):
        raise ConfigError(
            f"`{where}` has the type {hint}, which cannot be read from a recipe: declare it as "
            "str, int, float, bool, or a tuple or dict of these"
        )

    # YAML 1.1 reads 1e-4, which has no dot, as a string. msgspec also rejects floats of NumPy.
    if hint is float and isinstance(value, str | float):
        try:
            value = float(value)
        except ValueError:
            raise _wrong_value(where, value, "expected a number") from None
    if value != value:  # Only NaN differs from itself.
        raise ConfigError(f"`{where}` is nan: use a number")

    try:
        return msgspec.convert(str(value) if isinstance(value, YamlString) else value, hint)
    except msgspec.ValidationError:
        # A fingerprint would contain the absolute form of a Path, instead of the path as written.
        fix = "declare the field as str, not Path" if hint is Path else f"expected {hint.__name__}"
        raise _wrong_value(where, value, fix) from None


def check_fields(section: Any, where: str = "") -> None:
    """Check a built-in dataclass that was created in Python like a recipe's section, recursively.

    Raises ConfigError if a scalar, a choice or a list of names is invalid. Other fields may contain
    objects that no recipe can express.
    """
    class_ = type(section)
    if not (class_.__module__.startswith("nextscale.") and dataclasses.is_dataclass(class_)):
        return

    hints = field_types(class_, with_annotations=False)
    for field in dataclasses.fields(class_):
        value = getattr(section, field.name)
        place = _dotted_key(where, field.name)
        if isinstance(value, os.PathLike):
            value = os.fspath(value)
        if getattr(value, "shape", None) == ():  # This is a scalar of NumPy.
            value = value.item()
        if _is_plain(hints[field.name]):
            converted = convert(value, hints[field.name], place)
            # `convert` parses a number in a string, but the object would keep the string.
            if isinstance(value, str) and not isinstance(converted, str):
                raise _wrong_value(place, value, "expected a number")
            _check_size(class_, field.name, value, place)
        for item in value if isinstance(value, tuple) else (value,):
            check_fields(item, place)


def _is_plain(hint: Any) -> bool:
    """Return whether a type is a scalar, a choice or a list of names, which may be optional."""
    if typing.get_origin(hint) in (types.UnionType, typing.Union):
        return all(map(_is_plain, typing.get_args(hint)))
    is_choice = typing.get_origin(hint) is typing.Literal
    return is_choice or hint in (int, float, bool, str, type(None), tuple[str, ...])


def _build_plugin(value: Any, plugin: Plugin, where: str) -> Any:
    """Create the plugin that a recipe names, as in ``clarity`` or ``{use: clarity, ...}``."""
    if hasattr(value, plugin.method) and not isinstance(value, type):
        check_fields(value, where)  # A Python caller has already created the object.
        plugin.check_object(value, where)
        return value
    parameters = {"use": value} if isinstance(value, str) else value
    if not isinstance(parameters, Mapping) or not isinstance(parameters.get("use"), str):
        raise _wrong_value(where, value, "expected a name, or `use: name` and parameters")

    name = parameters["use"]
    try:
        class_ = plugin.find(name)
    except ValueError as error:
        raise ConfigError(f"`{where}`: {error}") from None

    arguments = {key: item for key, item in parameters.items() if key != "use"}
    # A plain function is wrapped in a class, which receives the function's import path.
    if class_ is plugin.function_class:
        arguments["function"] = name
    created: Any = build(class_, arguments, where)
    plugin.check_object(created, where)
    return created


def _wrong_value(where: str, value: object, fix: str) -> WrongValueError:
    return WrongValueError(f"`{where}` is {value!r:.200}: {fix}", value)


def _dotted_key(place: str, key: object) -> str:
    return f"{place}.{key}" if place else str(key)


def _describe_error(error: Exception) -> str:
    """Return an error as one line. For a YAML syntax error, add the line number and a fix."""
    if not isinstance(error, yaml.MarkedYAMLError) or error.problem_mark is None:
        return " ".join(str(error).split())

    line_number = error.problem_mark.line + 1
    problem = str(error.problem)
    fix = "check its quotes and brackets"
    if "mapping values" in problem:  # YAML has read the line as part of the previous value.
        fix = "check the indentation of this line and the one before, and quote texts with `: `"
    elif "<block" in problem or "\\t" in problem:
        fix = "check the indentation: align the keys of a section with spaces"
    elif error.context_mark is not None:  # This is where the quote or bracket opens.
        line_number = error.context_mark.line + 1
    return f"line {line_number}: {problem}: {fix}"
