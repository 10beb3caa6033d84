"""A modality is one object: a new one needs only its registration, and nothing tests its name."""

import ast
import pkgutil
import re
from collections.abc import Callable
from pathlib import Path

import pytest

from nextscale.examples.programs import REGISTRATION
from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.recipes.load import load_recipe, recipe_class
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.recipes.schema import recipe_schema
from nextscale.pipelines.run import check
from nextscale.pipelines.sources.registry import MODALITIES
from nextscale.pipelines.sources.source import Modality, Source, all_modalities
from nextscale.pipelines.stages.hold_out.hold_out import held_out_table
from nextscale.tools.init.init import create_recipe
from nextscale.tools.reports.explain import explain
from nextscale.tools.reports.report import write_report
from nextscale.tools.reports.stats import dataset_stats
from tests.source_modules import ROOT, modules, parse_module


@pytest.mark.integration
def test_a_new_modality_only_needs_its_registration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, curate_here: Callable[[Recipe], TableRecord]
) -> None:
    """The example modality curates .py and .c files as texts."""
    monkeypatch.setitem(MODALITIES, "program", REGISTRATION.modality)
    monkeypatch.chdir(tmp_path)
    kept = {"add.py": "def add(a, b):\n    return a + b", "main.c": "int main() { return 0; }"}
    others = {"twin.py": kept["add.py"], "stub.py": "pass", "logo.png": "not read"}
    Path("code").mkdir()
    for name, content in (kept | others).items():
        Path("code", name).write_text(content)

    recipe = load_recipe(create_recipe("programs", "code").path)
    check(recipe)
    curate_here(recipe)

    with catalog.connect(recipe.storage) as con:
        reasons = con.sql("SELECT reason FROM results ORDER BY ALL").fetchall()
        texts = con.sql("SELECT segments[1].text FROM documents").fetchall()
        assert con.sql("SELECT DISTINCT media FROM samples").fetchall() == [("program",)]
    # One of the two identical files is a copy, stub.py is too short, and two files are kept.
    assert reasons == [("copy",), ("short",), (None,), (None,)]
    assert sorted(text for (text,) in texts) == sorted(kept.values())

    # Statistics, explanations, the report, the held-out split and the schema all work.
    assert re.search(r"kept\s+2\b", str(dataset_stats(recipe)))
    assert "short" in "\n".join(explain(recipe.storage, "stub.py"))
    page = Path(write_report(recipe)).read_text()
    assert "Source code" in page
    assert "int main() { return 0; }" in page
    assert held_out_table(recipe).materialize(recipe.storage).num_rows == 0
    assert "program" in recipe_schema()["$defs"]

    # Error messages name the new modality.
    with pytest.raises(ConfigError, match=r"`program`.* folder .*webdataset"):
        Source(name="s", kind="csv", path="code", media="program")
    with pytest.raises(ConfigError, match=r"export .* images.*`program`"):
        recipe.require_modality("export", "image")


@pytest.mark.parametrize("modality", all_modalities(), ids=MODALITIES)
def test_the_registration_recipe_and_starter_of_a_modality_agree(modality: Modality) -> None:
    class_ = recipe_class(modality.name)
    assert MODALITIES[modality.name].endswith(f":{type(modality).__name__}")
    assert class_.media == modality.name
    assert callable(pkgutil.resolve_name(class_.dag))
    # The starter recipe names its modality in a line "media: ...". The default is image.
    starter_media = re.findall(r"(?m)^media: (\w+)", modality.starter.read_text(encoding="utf-8"))
    assert (starter_media or ["image"]) == [modality.name]


NAMES = {word for modality in all_modalities() for word in (modality.name, modality.plural)}
CLASSES = {type(modality).__name__ for modality in all_modalities()}
CLASSES |= {modality.recipe.partition(":")[2] for modality in all_modalities()}
NAMES_A_MODALITY = re.compile(r"media\b|modality\.(name|plural)|starter")


def conditions_on_media(module: ast.AST) -> list[int]:
    """Return lines that compare with a modality's name, test its class, or look values up by it.

    An assertion is not a condition: it tells the type checker what was checked before.
    """
    nodes = list(ast.walk(module))
    asserted = {node.test for node in nodes if isinstance(node, ast.Assert)}
    lines = []
    for node in nodes:
        match node:
            case ast.Compare() | ast.Match():
                values = {n.value for n in ast.walk(node) if isinstance(n, ast.Constant)}
                subject = node.subject if isinstance(node, ast.Match) else node
                if values & NAMES and NAMES_A_MODALITY.search(ast.unparse(subject)):
                    lines.append(node.lineno)
            case ast.Call(ast.Name("isinstance" | "issubclass"), [_, classes]):
                if CLASSES & {*re.findall(r"\w+", ast.unparse(classes))} and node not in asserted:
                    lines.append(node.lineno)
            case ast.Dict(keys):
                if (
                    len(
                        {key.value for key in keys if isinstance(key, ast.Constant)} & {*MODALITIES}
                    )
                    > 2
                ):
                    lines.append(node.lineno)
    return lines


@pytest.mark.parametrize(
    "code",
    [
        'source.media == "video"',
        'row["media"] not in ("web", "conversation")',
        'recipe.modality.name != "image"',
        "isinstance(recipe, VideoRecipe)",
        '{"image": 1, "video": 2, "text": 3}',
    ],
)
def test_conditions_on_media_are_found(code: str) -> None:
    # The result lists the numbers of the lines with a condition.
    assert conditions_on_media(ast.parse(code)) == [1]


def test_only_the_registry_branches_on_the_name_of_a_modality() -> None:
    files_with_conditions = [
        str(path.relative_to(ROOT))
        for path in (*modules("pipelines"), *modules("tools"), *modules("infra"))
        # This module runs before a modality can be imported.
        if path != ROOT / "tools/commands/extras.py"
        for _ in conditions_on_media(parse_module(path))
    ]
    assert not files_with_conditions, "ask `source.modality` or `recipe.modality` instead"
