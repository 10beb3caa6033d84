"""The packages of nextscale, their modules, and the syntax trees of these modules."""

import ast
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[1]
MAY_IMPORT = {
    "infra": set(),
    "operators": {"infra"},
    "tokenize_offline": {"operators", "infra"},
    "packing": {"infra"},
    "trainer": {"packing", "infra"},
    "pipelines": {"operators", "tokenize_offline", "packing", "trainer", "infra"},
    "tools": {"pipelines", "operators", "tokenize_offline", "packing", "trainer", "infra"},
    "lab": {"tools", "pipelines", "operators", "tokenize_offline", "packing", "trainer", "infra"},
}
# The optional folders of pipelines/, each with the other optional folders that it needs.
FEATURES = {
    "texts": set(),
    "web": {"texts"},
    "conversations": {"texts", "web"},
    "edits": set(),
    "mixtures": set(),
}
MODALITY_FOLDERS = FEATURES.keys() - {"mixtures"}


def modules(package: str) -> list[Path]:
    """Return the modules of a package, without the scripts that create its bundled weights."""
    return sorted(path for path in (ROOT / package).rglob("*.py") if path.parent.name != "weights")


PRODUCT = [path for package in MAY_IMPORT for path in modules(package)]


@cache
def parse_module(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"))
