"""A changed prompt does not silently replace the answers of a model."""

import io
import time

import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.tables import records
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.pipelines.curate import paid_answers
from nextscale.pipelines.recipes.load import build_recipe

ENDPOINT = {"engine": "openai", "base_url": "http://localhost:1/v1", "model": "m"}


@pytest.fixture
def recipe(tmp_path):
    """Return a recipe whose captions have these parameters."""

    def build(**operator):
        return build_recipe(
            {
                "dataset": "photos",
                "workspace": str(tmp_path),
                "sources": [{"name": "a", "kind": "folder", "path": str(tmp_path)}],
                "captions": {"operator": operator},
            }
        )

    return build


def store_captions(recipe, count):
    part = (Part("a.parquet", count),)
    record = TableRecord("captions/photos", str(count), "spec", "sample_id", part)
    operators = {"operators": [recipe.captions.operator]}
    records.finish(recipe.storage, record, operators, (), time.time())


def test_ask_only_if_answers_are_replaced(recipe, monkeypatch):
    stored, changed = recipe(**ENDPOINT), recipe(**ENDPOINT, max_tokens=99)
    monkeypatch.setattr("sys.stdin", io.StringIO())  # not a terminal
    paid_answers.confirm_replacement(stored)  # nothing is stored
    store_captions(stored, 5_000)
    paid_answers.confirm_replacement(stored)
    paid_answers.confirm_replacement(recipe(**ENDPOINT | {"base_url": "http://other:1/v1"}))
    with pytest.raises(ConfigError, match="5,000 of its answers would"):
        paid_answers.confirm_replacement(changed)
    paid_answers.confirm_replacement(changed, yes=True)
    store_captions(stored, 50)
    paid_answers.confirm_replacement(changed)
    store_captions(recipe(), 5_000)  # given captions cost nothing
    paid_answers.confirm_replacement(changed)


def test_generated_images_are_not_replaced_silently(tmp_path):
    def build(model):
        source = {"name": "a", "kind": "parquet", "path": str(tmp_path)}
        operator = {"base_url": "http://localhost:1/v1", "model": model}
        tree = {"dataset": "d", "workspace": str(tmp_path), "sources": [source]}
        return build_recipe(tree | {"generate": {"operator": operator}})

    recipe, part = build("painter"), (Part("a.parquet", 5_000),)
    record = TableRecord("samples/a", "1", "spec", "sample_id", part)
    operators = {"operators": [recipe.generate.operator]}
    records.finish(recipe.storage, record, operators, (), time.time())
    assert paid_answers.count_replaced(recipe) == 0
    assert paid_answers.count_replaced(build("other")) == 5_000


@pytest.mark.parametrize(("answer", "continues"), [("y", True), ("", False), ("no", False)])
def test_answers_on_a_terminal(recipe, monkeypatch, answer, continues):
    store_captions(recipe(**ENDPOINT), 5_000)
    monkeypatch.setattr("sys.stdin.isatty", lambda: True, raising=False)
    monkeypatch.setattr("builtins.input", lambda question: answer)
    changed = recipe(**ENDPOINT, max_tokens=99)
    if continues:
        paid_answers.confirm_replacement(changed)
    else:
        with pytest.raises(ConfigError, match="nothing was changed"):
            paid_answers.confirm_replacement(changed)
