"""The packs of a recipe follow its decisions, and `status` shows when they do not."""

import json
from collections import Counter

import pytest

import nextscale
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import run
from nextscale.pipelines.stages.pack.write_packs import PackTable
from nextscale.tools.workspace.status import status
from nextscale.tools.workspace.verify import find_errors, load_phase

BALANCED = {"balance": {"by": "source", "target": {"common": 0.5, "rare": 0.5}, "max_repeats": 4}}


@pytest.fixture
def make_recipe(tmp_path, monkeypatch):
    """Returns recipes for 8 common and 2 rare texts."""
    monkeypatch.setattr(PackTable, "_write_codebook", lambda *_: None)
    sources = []
    for name, count in (("common", 8), ("rare", 2)):
        lines = (json.dumps({"text": f"Text {n} is {name}."}) for n in range(count))
        (tmp_path / name).mkdir()
        (tmp_path / name / "texts.jsonl").write_text("\n".join(lines))
        sources.append({"name": name, "kind": "jsonl", "path": str(tmp_path / name)})
    tree = {
        "media": "text",
        "dataset": "texts",
        "workspace": str(tmp_path / "workspace"),
        "sources": sources,
        "scores": [{"name": "all", "operators": ["minhash"]}],
        "tokenize": {},
        "pack": {},
    }
    return lambda **changes: build_recipe(tree | changes)


def pack_and_count(recipe):
    packs = nextscale.open_packs(run(recipe).packs)
    phase = load_phase(recipe.storage, recipe.tokens_name)
    assert list(find_errors(recipe.storage, phase, Counter())) == []
    return Counter(d.source for number in range(len(packs)) for d in packs[number].documents)


def test_packs_follow_when_balancing_is_removed_and_restored(make_recipe):
    # Balancing repeats each of the 2 rare texts 4 times.
    balanced_recipe = make_recipe(decide=BALANCED)
    assert pack_and_count(balanced_recipe) == {"common": 8, "rare": 8}

    # Without balancing, the repeats stay until the recipe asks to remove them.
    keeping_recipe = make_recipe(pack={"outdated": "keep"})
    assert pack_and_count(keeping_recipe) == {"common": 8, "rare": 8}
    # The last row of `status` describes the packs.
    assert "2 outdated documents" in status(keeping_recipe)[-1].reason
    assert pack_and_count(make_recipe(pack={"outdated": "remove"})) == {"common": 8, "rare": 2}

    # With balancing again, `status` shows that the packs must be updated.
    assert status(balanced_recipe)[-1].state != "done"
    run(balanced_recipe, "tokenize")
    assert status(balanced_recipe)[-1].state == "outdated"
    assert pack_and_count(balanced_recipe) == {"common": 8, "rare": 8}
    assert status(balanced_recipe)[-1].state == "done"


def test_validation_packs_are_removed_when_nothing_is_held_out_any_more(make_recipe):
    run(make_recipe(hold_out=0.4))
    recipe = make_recipe()
    # All 8 common and 2 rare texts are now in the training packs.
    assert pack_and_count(recipe).total() == 10
    assert load_record(recipe.storage, f"packs/{recipe.validation_name}") is None
