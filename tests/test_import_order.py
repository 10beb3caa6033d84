"""Imports inside a package: no cycles, and from higher folders to lower ones only."""

import ast
from collections.abc import Mapping
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PACKAGES = ("infra", "operators", "tokenize_offline", "packing", "trainer", "pipelines")
# Folders of pipelines/ from the lowest to the highest; all others are commands, above these.
LEVELS = {
    "pages": 0,
    "engine": 0,
    "sources": 1,
    "decisions": 2,
    "duplicates": 2,
    "recipes": 3,
    "curate": 4,
}
COMMANDS = 5


def imports_of(package: str) -> dict[str, set[str]]:
    """Return the modules of the same package that each module imports."""
    paths = {
        ".".join(("nextscale", *path.relative_to(ROOT).with_suffix("").parts)): path
        for path in (ROOT / package).rglob("*.py")
    }
    modules = {name.removesuffix(".__init__"): path for name, path in paths.items()}
    graph: dict[str, set[str]] = {}
    for module, path in modules.items():
        found = set()
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Import):
                found |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                names = {f"{node.module}.{alias.name}" for alias in node.names}
                found |= {name if name in modules else str(node.module) for name in names}
        graph[module] = found & modules.keys()
    return graph


def folder_of(module: str) -> str:
    """Return the folder of a module, or the module itself if it is not in a folder."""
    return module.split(".")[2] if module.count(".") > 1 else module


def find_cycle(graph: Mapping[str, set[str]]) -> list[str]:
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return list(error.args[1])
    return []


@pytest.mark.parametrize("package", PACKAGES)
def test_no_import_cycles(package: str) -> None:
    graph = imports_of(package)
    assert len(graph) > 1
    assert not find_cycle(graph), "modules import each other"
    folders: dict[str, set[str]] = {}
    for module, imported in graph.items():
        folders.setdefault(folder_of(module), set()).update(map(folder_of, imported))
    for name, imported in folders.items():
        imported.discard(name)
    assert not find_cycle(folders), "folders import each other"


def test_pipelines_import_downwards() -> None:
    for module, imported in imports_of("pipelines").items():
        for other in imported:
            if module.count(".") > 2 and other.count(".") > 2:
                level, below = (LEVELS.get(folder_of(name), COMMANDS) for name in (module, other))
                assert below <= level, f"{module} imports {other}, which is in a higher folder"


def test_cycles_are_found() -> None:
    assert find_cycle({"a": {"b"}, "b": {"c"}, "c": set()}) == []
    assert set(find_cycle({"a": {"b"}, "b": {"c"}, "c": {"a"}})) == {"a", "b", "c"}
