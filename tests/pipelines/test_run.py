"""Pools are checked before any work, and files may change during it."""

import ast
import inspect
import json
import pkgutil
import shutil
from dataclasses import replace

import pytest

from nextscale.infra.errors import ConfigError, WorkspaceBusyError
from nextscale.infra.store.part_files import PARQUET_SUFFIXES
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import leases
from nextscale.infra.tables.names import STAGES, stage_of
from nextscale.infra.tables.records import Part, TableRecord, load_record, runs_of
from nextscale.operators.vlm.caption import Caption
from nextscale.pipelines import run
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.plan import guard
from nextscale.pipelines.recipes.images import Captions, ImageDocuments
from nextscale.pipelines.recipes.load import build_recipe, load_recipe, recipe_class
from nextscale.pipelines.recipes.sections import Pack
from nextscale.pipelines.run import curate, outdated_tables, require_pools
from nextscale.pipelines.sources.listing import Listing
from nextscale.pipelines.sources.registry import MODALITIES
from nextscale.pipelines.stages.extract_codes import extract_codes
from tests.source_modules import MODALITY_FOLDERS


@pytest.mark.integration
@pytest.mark.usefixtures("in_stages")
def test_files_that_change_during_a_run_are_read_again(tmp_path, photos, monkeypatch):
    source = tmp_path / "source"
    source.mkdir()
    (source / "a.txt").write_text("The latest image.")
    recipe = {
        "dataset": "d",
        "workspace": str(tmp_path / "workspace"),
        "sources": [{"name": "s", "kind": "folder", "path": str(source)}],
        "scores": [{"name": "clarity", "operators": ["clarity"]}],
        "tokenize": {},
    }
    replacements = iter(["coffee.png", "chelsea.png"])
    tokenized = []

    def materialize_and_replace(storage, table, *arguments):
        record = materialize(storage, table, *arguments)
        if table.table == "documents/d":
            shutil.copy(photos / next(replacements), source / "a.png")
        return record

    shutil.copy(photos / "astronaut.png", source / "a.png")
    # The image is replaced after each curation. Tokenization only records the documents it gets.
    monkeypatch.setattr(run, "compare_recipe", lambda *_: [])
    monkeypatch.setattr(guard, "materialize", materialize_and_replace)
    monkeypatch.setattr(
        extract_codes, "update_tokens", lambda _, record, __: tokenized.append(record) or []
    )
    storage = Storage(run.run(build_recipe(recipe)).workspace)
    [document] = storage.read_table(tokenized[0].path(0)).to_pylist()
    # The first image was square and would be 256 pixels wide, so this is a replacement.
    assert document["segments"][1]["width"] > 256


@pytest.mark.usefixtures("ray_session")
def test_pools_and_vllm_are_checked_before_the_work(curated):
    # Each of two engines would need four GPUs, but the Ray session has only two in total.
    engine_options = {"tensor_parallel_size": 4}
    caption = Caption(engine="vllm", model="m", engine_kwargs=engine_options, engines=2)
    require_pools(curated, outdated_tables(curated))
    recipe = replace(curated, captions=Captions(operator=caption))
    with pytest.raises(ConfigError, match="needs 2 workers with 4 GPUs, but only 0 fit"):
        require_pools(recipe, outdated_tables(recipe))
    require_pools(recipe, [])  # Existing captions do not need an engine.

    # A pool that needs more CPUs than the session has is refused too.
    wide_pool = ImageDocuments(pool=Pool(num_cpus=90))
    with pytest.raises(ConfigError, match=r"documents\.pool needs 1 worker with 90 CPUs"):
        require_pools(replace(curated, documents=wide_pool), [])


@pytest.fixture
def texts(tmp_path, in_stages):
    """Returns a recipe of three texts with changes. It runs in this process."""
    (tmp_path / "texts").mkdir()
    lines = [json.dumps({"text": f"This is text number {number}."}) for number in range(3)]
    (tmp_path / "texts/a.jsonl").write_text("\n".join(lines))
    tree = {"media": "text", "dataset": "d", "workspace": str(tmp_path / "workspace")}
    tree["sources"] = [{"name": "s", "kind": "jsonl", "path": str(tmp_path / "texts")}]
    return lambda **changes: build_recipe(tree | changes)


def test_a_run_holds_its_lease_between_tables(texts, monkeypatch):
    recipe = texts()
    checked_tables = []

    def try_to_lock(storage, table, *options):
        with pytest.raises(WorkspaceBusyError), leases.lock_workspace(storage):
            pass
        checked_tables.append(table.table)
        return materialize(storage, table, *options)

    # Before each table, another attempt to lock the workspace must fail.
    monkeypatch.setattr("nextscale.pipelines.plan.guard.materialize", try_to_lock)
    assert list(run.run(recipe).tables) == checked_tables
    assert not leases.list_leases(recipe.storage)


def test_the_gate_of_the_first_group_applies(texts):
    # Only the first of the three texts passes the gate.
    scores = [{"name": "g", "gate": "table_row LIKE '%#0'", "operators": ["minhash"]}]
    # `tables` has the number of rows of each table.
    assert run.run(texts(scores=scores)).tables["scores/s/g"] == 1


@pytest.mark.integration
def test_a_run_does_not_delete_tables_of_other_settings(texts, photos, tmp_path):
    (tmp_path / "images").mkdir()
    for name in ("chelsea.png", "chelsea.txt"):
        shutil.copy(photos / name, tmp_path / "images")
    images = {
        "media": "image",
        "sources": [{"name": "s", "kind": "folder", "path": str(tmp_path / "images")}],
        "scores": [{"name": "g", "operators": ["clarity"]}],
    }

    # The first run has caption rules and a second noise variant, whose table ends in "-r1".
    rules = {"rules": [{"name": "long", "keep": "len(text) > 3"}]}
    recipe = texts(**images, captions=rules, tokenize={"noise_variants": 2})
    run.run(recipe)
    storage = recipe.storage
    files = {
        path
        for path, *_ in storage.find()
        if "/current." not in path and path.endswith(PARQUET_SUFFIXES)
    }

    # A run without the caption rules and noise variants keeps their files.
    run.run(texts(**images, tokenize={}))
    assert files <= {path for path, *_ in storage.find()}
    # The caption decisions are hidden, because the results would otherwise apply them.
    assert load_record(storage, "caption_decisions/d") is None

    # Returning to the first settings does not tokenize the noise variant again.
    assert run.run(recipe).tables["tokens/d-256-r1"] == 1
    assert len(list(runs_of(storage, "tokens/d-256-r1"))) == 1


@pytest.mark.integration
def test_packs_are_outdated_if_a_rule_rejects_everything(texts):
    recipe = texts(tokenize={}, pack={})
    assert run.run(recipe).packs
    with pytest.raises(ConfigError, match="since rejected"):
        run.run(replace(recipe, decide={"rules": [{"name": "none", "keep": "false"}]}))


def test_recipes_built_in_python_are_validated_and_normalised(texts, tmp_path, monkeypatch):
    recipe = texts()
    with pytest.raises(ConfigError, match="outdated` is 'Keep': choose one of"):
        replace(recipe, pack=Pack(outdated="Keep"))
    with pytest.raises(ConfigError, match="expected a list"):
        replace(recipe, sources=recipe.sources[0])

    # A dictionary becomes a `Source`, with the recipe's modality and an absolute path.
    monkeypatch.chdir(tmp_path)
    [source] = replace(recipe, sources=[{"name": "a", "kind": "parquet", "path": "rows"}]).sources
    assert (source.media, source.path) == ("text", str(tmp_path / "rows"))


@pytest.mark.parametrize("media", MODALITIES)
def test_a_dag_is_a_straight_list_of_the_stages_that_messages_name(media):
    build = pkgutil.resolve_name(recipe_class(media).dag)
    [function] = ast.parse(inspect.getsource(build)).body
    calls = [statement.value for statement in function.body[1:]]  # The first is the docstring.
    names = [call.func.id for call in calls]
    assert names == [stage for stage in STAGES if stage in names]
    for name in names:
        # Each stage has a file or a folder of its name, in `stages` or in a modality's folder.
        folder, file = build.__globals__[name].__module__.split(".")[2:4]
        assert folder == "stages" or folder in MODALITY_FOLDERS
        assert file == name


@pytest.mark.parametrize("name", ["demo", "demo_clips", "edits", "texts", "web_documents"])
def test_each_table_is_labelled_with_the_stage_that_writes_it(name):
    recipe = load_recipe(name)
    listings = {source.name: Listing() for source in recipe.sources}
    labels = []

    def describe(storage, table):
        callers = [frame.function for frame in inspect.stack(0)]
        stage = callers[callers.index("build") - 1]
        labels.append((stage, stage_of(table.table, [record.table for record in table.inputs])))
        return TableRecord(table.table, "", "", "", parts=(Part(file="", num_rows=0),))

    curate(recipe, describe, listings)
    assert len(set(labels)) >= 4
    assert all(stage == label for stage, label in labels)
