"""All commands name a workspace in the same ways, and recipes of `init` can share one."""

from pathlib import Path

import pytest

from nextscale.tools.commands.cli import main
from tests.pipelines.small_tables import png

SPELLINGS = (
    ["workspace=shared"],
    ["-w", "shared"],
    ["--workspace", "shared"],
    ["--workspace=shared"],
)


def init(name, num_images, *options):
    """Write images and their recipe NAME.yaml, without rules and models."""
    Path(name).mkdir()
    for number in range(num_images):
        Path(name, f"{number}.png").write_bytes(png(number))
        Path(name, f"{number}.txt").write_text("A pattern of squares.")
    assert main(["init", "images", name, "--offline", "-o", f"recipes/{name}.yaml", *options]) == 0
    return [
        f"recipes/{name}.yaml",
        "scores=[]",
        "duplicates=null",
        "decide={}",
        "documents.level=64",
    ]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_each_spelling_finds_the_same_tables(capsys):
    recipe = init("cats", 2)
    assert main(["curate", *recipe, "-w", "shared"]) == 0
    for spelling in SPELLINGS:
        capsys.readouterr()
        query = "SELECT 'rows: ' || count(*) FROM results"
        assert main(["sql", recipe[0], query, *spelling]) == 0
        assert main(["sql", *spelling, query]) == 0
        assert capsys.readouterr().out.count("rows: 2") == 2
        assert main(["stats", *spelling, *recipe]) == 0

    # The workspace of the command line also wins for commands that take packs.
    assert main(["packs", "verify", recipe[0], "workspace=shared"]) == 2
    assert str(Path("shared/packs").resolve()) in capsys.readouterr().err


def test_two_recipes_of_init_share_the_workspace_that_they_store(capsys):
    for name, num_images in (("cats", 3), ("dogs", 1)):
        assert main(["curate", *init(name, num_images, "workspace=shared")]) == 0
    capsys.readouterr()
    query = "SELECT source, count(*) FROM samples GROUP BY 1 ORDER BY 1"
    assert main(["sql", "-w", "shared", query, "--format", "csv"]) == 0
    assert capsys.readouterr().out.split()[1:] == ['"cats",3', '"dogs",1']
