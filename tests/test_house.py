"""Rules for the code of all packages: imports, names, sizes, exceptions and tests."""

import ast
import subprocess
import sys
from collections import Counter
from functools import cache
from pathlib import Path
from statistics import median

import pytest

ROOT = Path(__file__).parents[1]
MAY_IMPORT = {
    "infra": set(),
    "operators": {"infra"},
    "tokenize_offline": {"infra"},
    "packing": {"infra"},
    "trainer": {"packing", "infra"},
    "pipelines": {"operators", "tokenize_offline", "packing", "trainer", "infra"},
}
FORBIDDEN_NAMES = {"utils", "common", "helpers", "base", "util", "misc", "helper"}
MAX_FILE_LINES, MAX_MEDIAN_LINES, MAX_LINES = 350, 150, 48_000
# The child process returns any exception to its parent, which raises it.
CATCHES_ALL = {ROOT / "infra/video/process.py"}
HEAVY = "ray torch duckdb cv2 PIL open_clip transformers deepspeed numba".split()
LIGHT = {
    # module: heavy packages that it may import
    "packing.reader": ("torch",),
    "trainer.train": ("torch",),
    "infra.sequence.layout": (),
    "infra.sequence.schedules": (),
    "pipelines.cli": (),
    "pipelines.train.train": (),  # `nextscale train` only needs the extra `train`
    "pipelines.train.page": (),
}


def modules(package: str) -> list[Path]:
    return sorted((ROOT / package).rglob("*.py"))


def module_name(path: Path) -> str:
    return ".".join(("nextscale", *path.relative_to(ROOT).with_suffix("").parts))


PRODUCT = [path for package in MAY_IMPORT for path in modules(package)]


@cache
def tree(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"))


def imported(path: Path) -> set[str]:
    """Return all modules that a file imports, at the top or in functions."""
    names = set()
    for node in ast.walk(tree(path)):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: replace the relative import"
            names |= {f"{node.module}.{alias.name}" for alias in node.names}
    wrong = {name for name in names if name.partition(".")[0] in MAY_IMPORT}
    assert not wrong, f"{path} imports {wrong}: write nextscale.…"
    return {name.removeprefix("nextscale.") for name in names}


def test_imports_between_packages() -> None:
    for package, allowed in MAY_IMPORT.items():
        assert modules(package)
        for path in modules(package):
            names = {name.partition(".")[0] for name in imported(path)}
            wrong = names & (MAY_IMPORT.keys() | {"tests"}) - allowed - {package}
            assert not wrong, f"{path.relative_to(ROOT)} imports {wrong}"
            if package != "pipelines" and path != ROOT / "infra/cluster.py":
                assert "ray" not in names, f"{path.relative_to(ROOT)} imports Ray"


def test_names() -> None:
    packages = {path.parent.name for path in ROOT.glob("*/__init__.py")}
    assert packages == MAY_IMPORT.keys()
    for path in PRODUCT:
        assert path.stem not in FORBIDDEN_NAMES, f"{path}: name the file after its content"
        if path.stem != "__init__":
            assert ast.get_docstring(tree(path)), f"{path}: add a docstring"


def test_sizes() -> None:
    lines = {path: len(path.read_text(encoding="utf-8").splitlines()) for path in PRODUCT}
    large = {str(path): count for path, count in lines.items() if count > MAX_FILE_LINES}
    assert not large, "split these files"
    assert median(count for count in lines.values() if count) < MAX_MEDIAN_LINES
    assert sum(lines.values()) <= MAX_LINES


def test_every_operator_and_every_module_of_infra_has_a_test_file() -> None:
    for path in [*modules("infra"), *filter(has_operator, modules("operators"))]:
        if path.stem != "__init__":
            test = ROOT / "tests" / path.relative_to(ROOT).with_name(f"test_{path.name}")
            assert test.exists(), f"{path.relative_to(ROOT)} needs {test.relative_to(ROOT)}"


def has_operator(path: Path) -> bool:
    """Return whether a file defines a class with ``reads``, ``writes`` and ``__call__``."""
    for node in ast.walk(tree(path)):
        if isinstance(node, ast.ClassDef):
            names = {item.name for item in node.body if isinstance(item, ast.FunctionDef)}
            names |= {
                item.target.id
                for item in node.body
                if isinstance(item, ast.AnnAssign) and isinstance(item.target, ast.Name)
            }
            if {"__call__", "reads", "writes"} <= names:
                return True
    return False


def test_broad_exception_handlers_raise() -> None:
    for path in PRODUCT:
        for node in ast.walk(tree(path)):
            if isinstance(node, ast.ExceptHandler) and path not in CATCHES_ALL:
                caught = set() if node.type is None else {ast.unparse(node.type)}
                is_broad = not caught or caught & {"Exception", "BaseException"}
                raises = isinstance(node.body[-1], ast.Raise)
                assert not is_broad or raises, f"{path}, line {node.lineno}: catch fewer exceptions"


def loaded_packages(code: str, *arguments: str) -> set[str]:
    """Run code in another process and return the heavy packages that it imported."""
    code = f"import sys\n{code}\nprint('LOADED', *({set(HEAVY)} & sys.modules.keys()))"
    done = subprocess.run(
        [sys.executable, "-c", code, *arguments], cwd=ROOT, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    [line] = [line for line in done.stdout.splitlines() if line.startswith("LOADED")]
    return set(line.split()[1:])


def test_light_modules_stay_light() -> None:
    """The modules are imported in order of weight, so that one process checks all of them."""
    code = "\n".join(
        f"import nextscale.{module}\n"
        f"loaded = {set(HEAVY) - set(allowed)} & sys.modules.keys()\n"
        f"assert not loaded, ('{module}', loaded)"
        for module, allowed in sorted(LIGHT.items(), key=lambda item: len(item[1]))
    )
    assert loaded_packages(code) <= {"torch"}


def test_operators_are_imported_without_torch() -> None:
    """Recipes import all operators, so commands that only read tables would wait for PyTorch."""
    operators = [module_name(path) for path in modules("operators") if has_operator(path)]
    assert len(operators) > 20
    names = ", ".join(operators)
    assert not loaded_packages(f"import {names}") & {"torch", "ray", "transformers"}


@pytest.mark.slow
def test_only_pipelines_and_the_cluster_start_ray() -> None:
    names = [
        module_name(path)
        for path in PRODUCT
        if path.relative_to(ROOT).parts[0] != "pipelines"
        and path.stem != "__init__"
        and path != ROOT / "infra/cluster.py"
    ]
    assert "ray" not in loaded_packages(f"import {', '.join(names)}")


# Names that two modules still use for different concepts. Do not add any.
AMBIGUOUS_NAMES = set(
    "Part Cut ImageFeatures Block Measures Pack Rows Outcome Bar Line Table".split()
)


def test_a_class_name_has_one_meaning() -> None:
    names = Counter(
        node.name
        for path in PRODUCT
        for node in tree(path).body
        if isinstance(node, ast.ClassDef) and not node.name.startswith("_")
    )
    ambiguous = {name for name, count in names.items() if count > 1}
    assert not ambiguous - AMBIGUOUS_NAMES, "rename these classes"
