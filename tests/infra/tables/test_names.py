"""The names of tables are defined once, and are those of existing workspaces."""

import ast
import re

import pytest

from nextscale.infra.tables.names import Tables, parse_table
from tests.source_modules import PRODUCT, ROOT, parse_module

# This matches the start of a path, but not a unit such as tokens/s or a sentence.
WRITTEN_OUT = re.compile(rf"\^?/?({'|'.join(Tables)})/(?!s\b)\S*")
# Their "samples/…" are tags of images in TensorBoard.
WRITE_TAGS = ("lab/diffusion/training.py", "lab/tokenizer_training/train.py")


def written_out(module: ast.AST) -> list[int]:
    """Return the lines that write out the path of a table, or split one."""
    lines = []
    for node in ast.walk(module):
        match node:
            case ast.Constant(str(text)) if WRITTEN_OUT.fullmatch(text):
                lines.append(node.lineno)
            case ast.Call(
                ast.Attribute(ast.Attribute(attr="table"), "split" | "partition" | "rpartition"),
                [ast.Constant("/")],
            ):
                lines.append(node.lineno)
    return lines


def test_table_names_stay_compatible_with_existing_workspaces() -> None:
    assert Tables.CAPTION_DECISIONS.of("demo") == "caption_decisions/demo"
    assert Tables.SCORES.of("photos", "cheap") == "scores/photos/cheap"
    assert parse_table("scores/photos/cheap") == ("scores", "photos", "cheap")
    assert parse_table("packs/demo-256") == ("packs", "demo-256", "")
    assert Tables.PACKS.includes("packs/demo-256")
    assert not Tables.DECISIONS.includes("caption_decisions/demo")
    assert Tables.PACKS.name_in("packs/demo") == Tables.PACKS.name_in("demo") == "demo"


@pytest.mark.parametrize(
    "code", ['f"documents/{dataset}"', 'name.startswith("tokens/")', 'record.table.split("/")[1]']
)
def test_hard_coded_table_paths_are_detected(code: str) -> None:
    # `written_out` returns the numbers of the lines that hard-code or split a table's path.
    assert written_out(ast.parse(code)) == [1]


@pytest.mark.integration
def test_the_product_does_not_hard_code_table_paths() -> None:
    violations = [
        f"{path.relative_to(ROOT)}:{line}"
        for path in PRODUCT
        if str(path.relative_to(ROOT)) not in WRITE_TAGS
        for line in written_out(parse_module(path))
    ]
    assert not violations, "use `Tables` and `parse_table` of infra/tables/names.py"
