"""Classes and functions that a recipe names: built-in names, import paths, and clear mistakes."""

import importlib
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from nextscale.infra.loaded_code import source_of
from nextscale.infra.plugins import is_built_in, load, top_module
from nextscale.infra.tables.records import canonical
from nextscale.operators.image.clarity import Clarity
from nextscale.operators.operator import FunctionOperator, NamedOperator

[PLUGIN] = NamedOperator.__metadata__  # type: ignore[attr-defined]
MODULE = """
from dataclasses import dataclass

@dataclass(frozen=True)
class Faces:
    min_px: int = 40

    def __call__(self, batch):
        return batch

class NotADataclass:
    def __call__(self, batch):
        return batch

@dataclass(frozen=True)
class NotCallable:
    pass

def count_faces(batch):
    return batch

LIMIT = 3
"""


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The working directory. Modules in it are removed from this process after the test."""
    monkeypatch.chdir(tmp_path)
    yield tmp_path
    for path in tmp_path.iterdir():
        sys.modules.pop(path.stem, None)


def test_built_in_classes_have_the_names_of_their_files() -> None:
    assert PLUGIN.find("clarity") is Clarity
    names = PLUGIN.names()
    assert {"clarity", "aesthetics", "topics", "image_embedding"} <= set(names)
    # These modules do not define a named operator.
    assert not {"operator", "results", "raft"} & set(names)


def test_modules_in_the_working_directory_are_found(folder: Path) -> None:
    # `MODULE` defines the dataclass `Faces` and the function `count_faces`.
    (folder / "own_faces.py").write_text(MODULE)
    (folder / "own_lab").mkdir()
    (folder / "own_lab/faces.py").write_text(MODULE)
    class_ = PLUGIN.find("own_faces:Faces")
    assert class_(min_px=3).min_px == 3
    assert not is_built_in(class_)
    assert is_built_in(Clarity)

    # A plain function is wrapped in a `FunctionOperator`.
    assert PLUGIN.find("own_faces:count_faces") is FunctionOperator
    assert top_module(class_).__name__ == "own_faces"
    assert top_module(load("own_lab.faces:Faces")).__name__ == "own_lab"
    # The folder comes last, so that it does not shadow installed packages.
    assert sys.path[-1] == str(folder)


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("clartiy", "unknown operator `clartiy`: did you mean `clarity`?"),
        ("xyzzy", "`xyzzy`: see .*operators.md.* Name your own by its import path"),
        ("results", "unknown operator `results`"),
        ("no_such_module:Faces", "cannot import `no_such_module` .*install it, or move it next"),
        (":Faces", "cannot import ``"),
        ("own_faces:Facse", "`own_faces` does not define `Facse`: did you mean `Faces`?"),
        ("json:Faces", r"`json` does not define `Faces`: rename yours if .*json/__init__\.py"),
        ("own_faces:NotADataclass", r"decorate the class with @dataclass\(frozen=True\)"),
        ("own_faces:NotCallable", "is not a dataclass with a method `__call__`"),
        ("own_faces:LIMIT", "is not a dataclass with a method `__call__`"),
        ("own_typo:Faces", r"cannot import `own_typo`: SyntaxError: .*own_typo\.py, line 1"),
        ("own_bug:Faces", r"cannot import `own_bug`: ZeroDivisionError: .*own_bug\.py, line 2"),
    ],
)
def test_an_invalid_operator_name_is_explained_in_one_line(
    folder: Path, name: str, message: str
) -> None:
    (folder / "own_faces.py").write_text(MODULE)
    (folder / "own_typo.py").write_text("def f(:\n")
    (folder / "own_bug.py").write_text("\n1 / 0\n")
    with pytest.raises(ValueError, match=message) as error:
        PLUGIN.find(name)
    assert "\n" not in str(error.value)


def test_editing_a_class_changes_its_specification(folder: Path) -> None:
    specs = []
    # Each entry is the name of a module and a line that is added to its class `Faces`.
    edits = [("own_a", ""), ("own_b", ""), ("own_a", "# edited"), ("own_a", "version = 1")]
    for module, edit in edits:
        path = folder / f"{module}.py"
        path.write_text(MODULE.replace("min_px: int = 40", f"min_px: int = 40\n    {edit}"))
        importlib.invalidate_caches()
        # An edited module is refused until it has been reloaded.
        if edit:
            with pytest.raises(ValueError, match="has changed since `own_a` was imported"):
                canonical(load(f"{module}:Faces")())
            importlib.reload(sys.modules[module])
        class_ = load(f"{module}:Faces")
        assert source_of(class_) == path.read_text()
        specs.append(canonical(class_()))
    assert len(set(specs)) == len(specs)
    assert '"source"' in specs[0]
    # An explicit version replaces the digest of the source.
    assert '"source"' not in specs[-1]
