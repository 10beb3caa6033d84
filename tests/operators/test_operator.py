"""How recipes name operators, and how mistakes in custom operators are reported."""

import importlib
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError, PluginError
from nextscale.infra.tables.records import canonical
from nextscale.operators.image.clarity import Clarity
from nextscale.operators.operator import (
    FunctionOperator,
    NamedOperator,
    Operator,
    apply,
    check_declaration,
    name_of,
)

BATCH = pa.table({"sample_id": ["a", "b", "c"], "x": [1, 2, 3], "not_read": [4, 5, 6]})


@dataclass(frozen=True)
class Section:
    operators: tuple[NamedOperator, ...]


@dataclass(frozen=True)
class Add(Operator):
    """Returns what ``result`` makes of the batch."""

    reads: ClassVar[tuple[str, ...]] = ("x",)
    writes: ClassVar[pa.Schema] = pa.schema([("y", pa.int64())])
    result: Callable[[pa.Table], Any]

    def __call__(self, batch: pa.Table) -> Any:
        return self.result(batch)


def build_operator(value: Any) -> Operator:
    [operator] = build(Section, {"operators": [value]}).operators
    return operator


def test_a_recipe_names_an_operator_with_or_without_parameters() -> None:
    assert build_operator("clarity") == Clarity()
    assert build_operator({"use": "clarity", "short_side": 64}) == Clarity(short_side=64)

    # A misspelled parameter and a value that is not a name are refused.
    with pytest.raises(ConfigError, match=r"unknown key `operators\[0\]\.short_sid`: did you mean"):
        build_operator({"use": "clarity", "short_sid": 64})
    with pytest.raises(
        ConfigError, match=r"`operators\[0\]` is 3: expected a name, or `use: name`"
    ):
        build_operator(3)


def test_a_function_with_declared_columns_becomes_an_operator(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)

    # The recipe names a function in a module of the user, which writes y = 2 x.
    code = "def double(batch):\n    y = [2 * x for x in batch['x'].to_pylist()]\n"
    code += "    return batch.append_column('y', [y])\n"
    (tmp_path / "own_double.py").write_text(code)
    settings = {"use": "own_double:double", "reads": ["x"]}
    operator = build_operator({**settings, "columns": {"y": "int64"}})
    assert isinstance(operator, FunctionOperator)
    assert (name_of(operator), operator.reads) == ("own_double:double", ("x",))
    assert apply(operator, BATCH)["y"].to_pylist() == [2, 4, 6]

    # Editing the function changes its description, so that its scores are computed again.
    old_description = canonical(operator)
    (tmp_path / "own_double.py").write_text(f"{code}\nEDITED = True\n")
    with pytest.raises(ConfigError, match="has changed since `own_double` was imported"):
        canonical(operator)
    importlib.reload(sys.modules["own_double"])
    edited = build_operator({**settings, "columns": {"y": "int64"}})
    assert canonical(edited) != old_description

    # Wrong or missing column declarations are refused.
    for columns, message in (
        ({"y": "int46"}, "column `y` has the unknown type 'int46': use an Arrow type"),
        ({}, "`columns` is empty"),
    ):
        with pytest.raises(ConfigError, match=message):
            build_operator({**settings, "columns": columns})
    with pytest.raises(ConfigError, match=r"`operators\[0\]\.columns` is missing: add it"):
        build_operator(settings)


@pytest.mark.parametrize(
    ("result", "message"),
    [
        (lambda batch: None, "returned NoneType: return a pyarrow.Table"),
        (lambda batch: batch[:1], "returned 1 rows for 3: keep every row"),
        (lambda batch: batch, "did not write its column `y`"),
        (
            lambda batch: batch.append_column("y", [["a"] * 3]),
            "wrote `y` as string, but declares int",
        ),
        (
            lambda batch: pa.table({"sample_id": batch["sample_id"], "y": [1, 2, 3]}),
            "removed .* `x`",
        ),
        (lambda batch: batch.append_column("y", [[1, 2, 3]])[::-1], "changed the order of the row"),
        # The message of an exception ends with its location, as in "(file.py, line 7)".
        (lambda batch: batch["x"] / 0, r"failed: TypeError: .*\(\w+\.p\w+, line \d+\)"),
        (lambda batch: batch["not_read"], r"failed: KeyError: .*line \d+\): add .* to `reads`"),
    ],
)
def test_a_wrong_result_names_the_operator(result: Callable[..., Any], message: str) -> None:
    """`Add` reads `x`, declares the int64 column `y`, and returns `result(batch)`."""
    with pytest.raises(PluginError, match=f"operator .*test_operator:Add {message}"):
        apply(Add(result), BATCH)


def test_a_crash_on_a_failed_row_reports_the_error_of_that_row() -> None:
    """The real cause may be an expired token, and not the operator."""
    error = {"stage": "read", "type": "denied", "message": "the token has expired"}
    batch = pa.table({"sample_id": ["a", "b"], "x": [1, None], "error": [None, error]})
    message = "NoneType.*the values of failed rows are null, here because the token has expired"

    # The sum raises a TypeError, because `x` is None in the failed row.
    with pytest.raises(PluginError, match=message):
        apply(Add(lambda batch: sum(batch["x"].to_pylist())), batch)


def test_wrong_declarations_of_reads_and_writes_are_refused() -> None:
    check_declaration(Clarity())
    for name, value, message in (
        ("reads", "image", "`reads` is 'image', expected a tuple"),
        ("writes", ["y"], r"`writes` is \['y'\], expected a pyarrow.Schema"),
        ("writes", None, "`writes` is None"),
    ):
        # This creates a subclass of `Add` in which one attribute has the wrong value.
        operator = type("Wrong", (Add,), {name: value})(lambda batch: batch)
        with pytest.raises(ValueError, match=message):
            check_declaration(operator)


@pytest.mark.parametrize("type_", ["float16", "float32", "float64"])
def test_a_score_that_is_not_a_number_is_missing(type_: str) -> None:
    scores = pa.array(np.array([0.5, np.nan, np.inf], type_))
    writes = pa.schema([pa.field("y", scores.type)])

    # This subclass of `Add` declares `y` with the float type, and writes the scores to it.
    score = type("Score", (Add,), {"writes": writes})
    operator = score(lambda batch: batch.append_column(writes[0], scores))
    assert apply(operator, BATCH)["y"].to_pylist() == [0.5, None, None]
