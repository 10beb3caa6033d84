"""The examples in the documentation: code runs, and links lead to files.

The recipes run in tests/guides.
"""

import io
import re
import shlex
import shutil
import sys
import textwrap
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any

import duckdb
import numpy as np
import pyarrow as pa
import pytest
import typer
import yaml

import nextscale
from docs.tools import reference_docs
from docs.tools.run_docs import apply_diff
from nextscale.infra import config
from nextscale.infra.schema import ERROR_TYPE
from nextscale.infra.sequence.layout import Text
from nextscale.infra.store.storage import Storage
from nextscale.operators.operator import apply
from nextscale.packing.cost import Coefficients
from nextscale.packing.members import Document
from nextscale.packing.packs import PackMetadata
from nextscale.packing.shards import PACK_INDEX, shard_name, write_shard
from nextscale.pipelines.recipes.kinds import check_kind
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.recipes.schema import OTHER_RECIPES
from nextscale.pipelines.sources.source import find_modality
from nextscale.tools.commands.cli import create_commands
from nextscale.tools.init.starter import StarterOptions, render_starter

ROOT = Path(__file__).parents[1]
GUIDES = sorted(path.relative_to(ROOT) for path in ROOT.glob("docs/guides/*.md"))
RUN_PAGES = [Path("README.md"), Path("CONTRIBUTING.md"), Path("docs/tutorial.md"), *GUIDES]
PATTERNS = ("*.md", "docs/**/*.md", "[a-z]*/README.md", "benchmarks/**/*.md", "[iot]*/*/README.md")
PAGES = sorted({path.relative_to(ROOT) for pattern in PATTERNS for path in ROOT.glob(pattern)})
OWN_OPERATOR = "docs/guides/own-operator.md"
# These keys complete the examples that show only some sections.
BASE = {"dataset": "d", "workspace": "w", "sources": [{"name": "s", "kind": "folder", "path": "p"}]}


def blocks(page: Path | str, language: str) -> list[str]:
    text = (ROOT / page).read_text(encoding="utf-8")
    return re.findall(rf"^```{language}\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)


def all_blocks(language: str) -> list[object]:
    return [
        pytest.param(block, id=f"{page}-{number}")
        for page in RUN_PAGES
        for number, block in enumerate(blocks(page, language))
    ]


@pytest.fixture(scope="module")
def folder(photos: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A working directory with the files that the examples name."""
    folder = tmp_path_factory.mktemp("examples")
    shutil.copytree(photos, folder / "my/photos")
    (folder / "photo.jpg").write_bytes((photos / "rocket.jpg").read_bytes())
    storage = Storage(str(folder / "workspace/demo/packs/demo-mixture"))
    shard = io.BytesIO()
    text = Text(np.arange(3, dtype=np.int32))
    packs = [(i, [Document(f"d{i}", 0, "text", "demo", (text,))]) for i in range(8)]
    index = write_shard(shard, shard_name(0), packs, Coefficients(1.0, 0.0, 0.0))
    storage.write(shard_name(0), shard.getvalue())
    storage.write_part("index.parquet", index, PACK_INDEX, "pack")
    metadata = PackMetadata("tokenizer", "text", 64, 100, 256, "fixed_length", 2_000, 0)
    storage.write("packs.json", metadata.to_json())
    (folder / "cc12m").mkdir()
    (folder / "cc12m.tsv").write_text("https://example.org/a.jpg\tA cat.\n", encoding="utf-8")

    source = {"name": "photos", "kind": "folder", "path": str(photos)}
    web = {"dataset": "web", "workspace": str(folder / "workspace/web"), "sources": [source]}
    nextscale.run(build_recipe(web | {"scores": []}))
    return folder


@pytest.mark.parametrize("page", RUN_PAGES, ids=str)
def test_commands_have_valid_arguments(page: Path) -> None:
    lines = "".join([*blocks(page, "bash"), *blocks(page, "sh")])
    # The pattern captures the arguments of "nextscale ..." and "python -m nextscale ...".
    for line in re.findall(r"(?m)(?:^|-m )nextscale (.*)", lines):
        command: Any = create_commands()
        arguments = shlex.split(line, comments=True)
        # The leading words select the subcommand.
        while hasattr(command, "commands"):
            command = command.commands[arguments.pop(0)]
        with suppress(typer.Exit):  # The option --schema exits.
            # This parses the arguments without running the command, and raises if they are invalid.
            command.make_context("nextscale", arguments)


def test_the_edits_of_the_tutorial_fit_the_starter(tmp_path: Path) -> None:
    (tmp_path / "photos.yaml").write_text(render_starter(find_modality("image"), StarterOptions()))
    for diff in blocks("docs/tutorial.md", "diff"):
        apply_diff(diff, tmp_path)
    recipe = build_recipe(config.read(tmp_path / "photos.yaml") | BASE)
    # The tutorial sets the level to 128 and `hold_out` to 0.1. `BASE` names the dataset "d".
    assert (recipe.tokens_name, recipe.hold_out) == ("d-128", 0.25)
    # The edits also create `strict.yaml`, which must be valid.
    config.load(OTHER_RECIPES[check_kind(tmp_path / "strict.yaml")], tmp_path / "strict.yaml")


@pytest.mark.integration
def test_the_generated_references_are_current() -> None:
    for name, text in reference_docs.pages().items():
        stored = (reference_docs.FOLDER / name).read_text(encoding="utf-8")
        assert stored == text, "run `python -m docs.tools.reference_docs`"


def without_httpfs(block: str, bucket: str) -> str:
    """Write the example's workspace to a bucket, and let the example read it through s3fs.

    DuckDB would download its extension httpfs, which also defines the secret's type.
    """
    source = {"name": "photos", "kind": "folder", "path": "my/photos"}
    web = {"dataset": "web", "workspace": f"{bucket}/web", "sources": [source], "scores": []}
    nextscale.run(build_recipe(web))
    register = (
        "import s3fs; duckdb.register_filesystem(s3fs.S3FileSystem(skip_instance_cache=True))"
    )
    block = re.sub(r".*INSTALL httpfs.*\n.*CREATE SECRET.*", register, block)
    return block.replace("s3://bucket", bucket)


@pytest.mark.filterwarnings("ignore:This DataLoader will create")
@pytest.mark.parametrize("block", all_blocks("python"))
def test_python_code_runs(
    block: str, folder: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    if "megatron.energon" in block:
        return  # tests/packing/test_webdataset_recipe.py runs this example on real packs.
    if "nextscale.write_packs" in block:
        # tests/pipelines/ray_data/test_examples.py runs this script on two nodes.
        assert block in (ROOT / "examples/ray_data_images.py").read_text(encoding="utf-8")
        return
    monkeypatch.chdir(folder)
    if "INSTALL httpfs" in block:
        block = without_httpfs(block, request.getfixturevalue("s3"))
    # Dataclasses look up their module by name.
    module = ModuleType("example")
    monkeypatch.setitem(sys.modules, "example", module)
    # The examples share DuckDB's default connection, and must not see each other's views.
    duckdb.set_default_connection(duckdb.connect())
    exec(block, vars(module))


def test_example_operators_write_their_columns(
    photos: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    module = ModuleType("my_lab")
    monkeypatch.setitem(sys.modules, "my_lab", module)
    source = "\n".join(blocks(OWN_OPERATOR, "python"))
    module.__file__ = str(tmp_path / "my_lab.py")
    Path(module.__file__).write_text(source, encoding="utf-8")
    exec(source, vars(module))
    recipe = build_recipe(BASE | yaml.safe_load(blocks(OWN_OPERATOR, "yaml")[1]))
    data = pa.array([(photos / "rocket.jpg").read_bytes()], pa.large_binary())
    batch = pa.table({"bytes": data, "caption": ["A rocket"], "error": pa.nulls(1, ERROR_TYPE)})
    for operator in recipe.score_operators(recipe.scores[0]):
        batch = apply(operator, batch)
    assert 0 < batch["bright_fraction"][0].as_py() < 1
    assert batch["caption_chars"].to_pylist() == [8]  # "A rocket" has 8 characters.


@pytest.mark.parametrize("page", PAGES, ids=str)
def test_links_lead_to_files(page: Path) -> None:
    text = (ROOT / page).read_text(encoding="utf-8")
    # The pattern captures the target of a Markdown link `[text](target)`, without its `#anchor`.
    for link in re.findall(r"\[[^\]]+\]\(([^)#]+)", text):
        assert "://" in link or (ROOT / page.parent / link).exists(), link


def test_the_common_errors_quote_messages_of_the_code() -> None:
    page = (ROOT / "docs/troubleshooting.md").read_text(encoding="utf-8")
    quotes = re.findall(r"(?m)^\| `(.+?)` \|", page)
    packages = ("infra", "operators", "pipelines", "tools")
    files = [file for package in packages for file in (ROOT / package).rglob("*.py")]
    code = "".join(file.read_text(encoding="utf-8") for file in files)
    # This joins the strings that continue on the next line.
    code = re.sub(r'"\n +f?"', "", code)
    assert len(quotes) == 10
    assert [quote for quote in quotes if quote not in code] == []


@pytest.mark.parametrize("name", ["images", "videos"])
def test_the_architecture_shows_the_dags_that_run(name: str) -> None:
    code = (ROOT / f"pipelines/{name}.py").read_text(encoding="utf-8")
    body = textwrap.dedent(code.rpartition('"""\n')[2])
    assert body in blocks("ARCHITECTURE.md", "python")
