"""Detect custom code whose file was edited after this process imported it.

Fingerprints must describe the code that really runs. Otherwise, results of the old code would be
stored as results of the new code. A run therefore stops if a module differs from its file.

The source of a class or function is stored when it is first seen. A user may have imported it long
before, and Python does not keep the text. The file is therefore first compared with the traces of
the import: the bytecode cache, and the loaded functions and constants.
"""

import ast
import inspect
import os
import struct
import sys
import tokenize
from collections import Counter
from collections.abc import Iterator
from importlib.machinery import SourceFileLoader
from types import CodeType, ModuleType
from typing import Any
from weakref import WeakKeyDictionary

from nextscale.infra.errors import ConfigError

_loaded_sources: WeakKeyDictionary[Any, str] = WeakKeyDictionary()


def source_of(value: Any) -> str:
    """Return the source of the module that defines a class or function, as it was when imported.

    Raises ConfigError if the module has no file, or if the file was edited after the import.
    """
    # On first use, this check also stores the source in `_loaded_sources`.
    require_current(value)
    if value not in _loaded_sources:
        raise ConfigError(
            f"cannot read the source of `{value.__module__}`: write the code to a file, or give "
            "the class a `version`"
        )
    return _loaded_sources[value]


def require_current(value: Any) -> None:
    """Raise ConfigError if the module of a class or function was edited after it was loaded.

    The old code cannot just continue to run, because new workers would import the edited file.
    """
    name = value.__module__
    if name == "__main__" and value in _loaded_sources:
        return  # Workers receive the code of a script from the driver.

    module = sys.modules.get(name)
    source = None if module is None else _read_source(module, value)
    if module is None or source is None:
        return

    # On first use, remember the file's text if it fits the loaded code. Later calls compare the
    # file with this text. If it did not fit, nothing is stored, and the comparison fails too.
    if value not in _loaded_sources and _matches_source(module, value, source):
        _loaded_sources[value] = source
    if _loaded_sources.get(value) != source:
        raise ConfigError(
            f"{module.__file__} has changed since `{name}` was imported: save it again and restart "
            f"Python, or call importlib.reload(sys.modules[{name!r}]) and open the recipe again"
        )


def _read_source(module: ModuleType, value: Any) -> str | None:
    """Return the text in the module's file, or None if ``value`` does not come from a file."""
    path = getattr(module, "__file__", None)
    # Some notebooks set `__file__`, although their cells are not read from it.
    if module.__name__ == "__main__" and any(
        code.co_filename != path for code in _loaded_functions(module, value)
    ):
        return None
    try:
        if path and path.endswith(".py") and os.path.isfile(path):
            with tokenize.open(path) as file:  # `inspect` may return a cached text.
                return file.read()
        return inspect.getsource(module)
    except OSError, TypeError:
        return None


def _matches_source(module: ModuleType, value: Any, source: str) -> bool:
    """Return whether a loaded module can have been compiled from ``source``.

    ``value`` is the class or function of the module that is about to be used. If in doubt, the
    result is True.
    """
    is_installed = "site-packages" in str(module.__file__)
    if is_installed or type(module.__loader__) is not SourceFileLoader:
        return True  # Another compiler or an import hook may have produced different bytecode.

    try:
        tree = ast.parse(source)
        compiled = set(_nested_code(compile(source, "", "exec", dont_inherit=True)))
    except SyntaxError:
        return False

    # A reload keeps functions that were deleted from the file, so compare only the current ones.
    names = {code.co_qualname for code in compiled} - {"<lambda>"}
    for item in (value, *vars(module).values()):
        for code in _loaded_functions(module, item):
            if code.co_qualname in names and code not in compiled:
                return False

    if module.__name__ == "__main__":
        return True
    if isinstance(value, type):
        current = vars(module).get(value.__qualname__)
        if isinstance(current, type) and current is not value:
            return False  # The class is from before a reload.

    variables = (node for node in ast.walk(tree) if isinstance(node, ast.Name))
    assignments = Counter(node.id for node in variables if isinstance(node.ctx, ast.Store))
    return _constants_match(module, tree.body, assignments) and not _has_outdated_bytecode(module)


def _nested_code(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object and the code of all functions and classes inside it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _nested_code(constant)


def _loaded_functions(module: ModuleType, value: Any) -> Iterator[CodeType]:
    """Yield the code of a function, or of the methods of a class, if the module defines them."""
    members = list(vars(value).values()) if isinstance(value, type) else [value]
    for member in members:
        function = member.fget if isinstance(member, property) else member
        if isinstance(member, staticmethod | classmethod):
            function = member.__func__
        # A plain `getattr` would load lazy modules.
        function = inspect.getattr_static(function, "__wrapped__", function)
        is_from_module = inspect.isfunction(function) and function.__globals__ is vars(module)
        # `@dataclass` generates methods with `__create_fn__`, and the file does not contain them.
        if is_from_module and "__create_fn__" not in function.__code__.co_qualname:
            yield function.__code__


def _constants_match(owner: Any, statements: list[ast.stmt], assignments: Counter[str]) -> bool:
    """Return whether the loaded constants and dataclass defaults equal the literals in the source.

    Args:
        owner: The loaded module or class.
        statements: Its parsed body in the current file.
        assignments: How often the file assigns each name. Only names that are assigned once are
            compared, because the others may have changed at run time.
    """
    for statement in statements:
        match statement:
            case ast.ClassDef(name=name, body=body):
                if not _constants_match(getattr(owner, name, None), body, assignments):
                    return False
            case (
                ast.Assign(targets=[ast.Name(id=name)], value=ast.Constant(value=constant))
                | ast.AnnAssign(target=ast.Name(id=name), value=ast.Constant(value=constant))
            ):
                # A lowercase variable of a module may be state, such as a counter.
                is_constant = name.isupper() or name in getattr(owner, "__dataclass_fields__", ())
                loaded = getattr(owner, name, None)
                is_plain = type(loaded) in (bool, int, float, str)
                if is_constant and is_plain and assignments[name] == 1 and loaded != constant:
                    return False
    return True


def _has_outdated_bytecode(module: ModuleType) -> bool:
    """Return whether the module's file has changed since its .pyc file was written (PEP 552)."""
    cached = getattr(module.__spec__, "cached", None)
    if sys.dont_write_bytecode or not cached or not os.access(os.path.dirname(cached), os.W_OK):
        return False  # Imports do not update the cache.

    try:
        with open(cached, "rb") as file:
            flags, modified_s, size = struct.unpack("<4xIII", file.read(16))
    except OSError, struct.error:
        return False
    status = os.stat(str(module.__file__))
    if flags:
        return False  # This cache stores a hash instead of a time and size.
    return (modified_s, size) != (int(status.st_mtime) % 2**32, status.st_size)
