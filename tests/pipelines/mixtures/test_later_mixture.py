"""A later mixture has its own seed, and can exclude the documents of earlier packs.

Every text starts with its number, which the tests decode from the packs.
"""

import json
import re
import shutil
from collections import Counter
from pathlib import Path

import pytest

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.mixtures import components, needed
from nextscale.pipelines.mixtures.dag import mix
from nextscale.pipelines.mixtures.needed import select_needed
from nextscale.pipelines.mixtures.recipe import load_mixture
from nextscale.pipelines.recipes.training import train_config
from nextscale.pipelines.run import compare_recipe, curate
from nextscale.pipelines.stages.pack.spec import PackComponent
from nextscale.pipelines.stages.pack.write_packs import PackTable
from nextscale.pipelines.texts.recipe import TextRecipe
from nextscale.tokenize_offline import text
from tests.pipelines.projects import command, save_image, save_recipe, save_rows

pytestmark = pytest.mark.usefixtures("without_summaries")
FIRST = [{"packs": "first"}]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(PackTable, "_write_codebook", lambda *_: None)


def save_texts(num_texts, **sections):
    """Write a dataset whose source has four parts. The metadata `n` is a text's number."""
    part_rows = num_texts // 4
    for start in range(0, num_texts, part_rows):
        rows = [{"text": f"{n:03d} is a number.", "n": n} for n in range(start, start + part_rows)]
        save_rows(f"texts/{start:03d}.jsonl", rows)
    save_recipe("texts", "jsonl", {"part_files": 1}, media="text", tokenize={}, **sections)


def save_mixture(name, component=None, **settings):
    components = [{"name": "texts", "recipe": "texts.yaml", "share": 1} | (component or {})]
    tree = {"kind": "mixture", "name": name, "workspace": "workspace", "components": components}
    tree["packing"] = {"tokens_per_pack": 100}
    Path(f"{name}.yaml").write_text(json.dumps(tree | settings))
    return f"{name}.yaml"


def packed(name):
    """Return how often packs contain each text, by its number."""
    packs = nextscale.open_packs(f"workspace/packs/{name}")
    documents = (d for i in range(len(packs)) for d in packs[i].documents)
    return Counter(int(text.load().decode(d.segments[0].ids.tolist())[:3]) for d in documents)


def below(number):
    return {"where": f"(metadata->>'n')::INT < {number}"}


@pytest.mark.nightly
def test_mixtures_draw_independently_unless_they_have_the_same_seed():
    save_texts(400)
    for name in ("first", "second"):
        mix(save_mixture(name, num_tokens=800))
    # A text has 8 tokens. Two draws of 100 out of 400 share 25 texts, with a deviation of 3.8.
    assert len(packed("first")) == len(packed("second")) == 100
    assert 13 <= len(packed("first") & packed("second")) <= 37

    for name in ("first", "second"):
        mix(f"{name}.yaml", {"packing.seed": 7})
    assert packed("first") == packed("second")


def count_tokenized():
    """Return how many documents all runs so far have built, and how many they have tokenized."""
    query = """SELECT coalesce(sum(rows_computed), 0) FROM runs WHERE starts_with("table", ?)"""
    with catalog.connect(Storage("workspace"), query=query) as con:
        return [con.execute(query, [kind]).fetchone()[0] for kind in ("documents/", "tokens/")]


def test_mixtures_only_tokenize_what_they_select_and_do_not_undo_each_other():
    save_texts(80)
    first = mix(save_mixture("first", below(16)))
    assert count_tokenized() == [16, 16]
    assert first.removals == {"texts": {"where": 64, "packed": 16}}

    mix(save_mixture("stricter", below(8)))
    assert count_tokenized() == [16, 16]
    mix(save_mixture("other", {"where": "(metadata->>'n')::INT >= 70"}))
    assert count_tokenized() == [26, 26]
    mix(save_mixture("looser", below(30)))
    assert count_tokenized() == [40, 40]
    assert packed("looser") == Counter(range(30))

    # The first packs are still up to date, although the table of their tokens has grown.
    assert "no errors" in command("packs", "verify", "first.yaml")
    assert mix("first.yaml").packs == first.packs
    by_tokens = save_mixture("stored", {"recipe": None, "tokens": "texts-256"})
    with pytest.raises(ConfigError, match=r"documents/texts .*`recipe`.*`tokens`"):
        mix(by_tokens)

    command("run", "texts.yaml", "--until", "tokenize")
    assert count_tokenized() == [80, 80]
    assert mix("first.yaml").packs == first.packs
    mix(by_tokens)
    assert packed("stored") == Counter(range(80))


@pytest.mark.integration
def test_a_budget_tokenizes_few_more_documents_than_it_packs(monkeypatch):
    monkeypatch.setattr(TextRecipe, "samples_per_part", 100)
    monkeypatch.setattr(needed, "TEXTS_AHEAD", 0)
    by = "((metadata->>'n')::INT % 4 = 0)::VARCHAR"
    balance = {"by": by, "target": {"true": 0.5, "false": 0.5}, "max_repeats": 3}
    scores = [{"name": "s", "operators": ["minhash"]}]
    save_texts(800, decide={"balance": balance}, scores=scores, hold_out=0.02)
    settings = {"num_tokens": 1200, "packing": {"tokens_per_pack": 1000, "seed": 5}}
    result = mix(save_mixture("budget", below(600), **settings))
    num_used = len(packed("budget") + packed("budget-validation"))
    assert num_used <= count_tokenized()[1] <= 1.1 * num_used
    assert sum(result.removals["texts"].values()) == 800
    assert result.removals["texts"]["where"] == 200
    for name in ("budget", "budget-validation"):
        command("packs", "verify", f"workspace/packs/{name}", status=0)
    mixture, _ = load_mixture("budget.yaml", {"train.steps": 1})
    assert train_config(mixture).validation_packs.endswith("workspace/packs/budget-validation")

    # The reference takes its documents from all tokens, with a plain condition on the decisions.
    command("run", "texts.yaml", "--until", "tokenize")
    with monkeypatch.context() as patch:
        patch.setattr(components, "_selective_components", lambda *_: [])
        reference = mix(save_mixture("reference", below(600), **settings))
    assert packed("reference") == packed("budget")
    assert packed("reference-validation") == packed("budget-validation")
    # Packs that were written from all tokens stay, as do those of the prefix.
    assert mix("reference.yaml").packs == reference.packs
    assert mix("budget.yaml").packs == result.packs


@pytest.mark.integration
def test_tokenizing_texts_ahead_saves_rounds_and_keeps_the_shards(monkeypatch):
    def pack(num_ahead):
        """Return the shards, the number of tokenized texts, and how many phases that took."""
        shutil.rmtree("workspace", ignore_errors=True)
        monkeypatch.setattr(needed, "TEXTS_AHEAD", num_ahead)
        mix(save_mixture("budget", num_tokens=1200))
        shards = [path.read_bytes() for path in sorted(Path("workspace/packs").rglob("*.tar"))]
        query = """SELECT count(*) FROM runs WHERE "table" LIKE 'tokens/%' AND rows_computed > 0"""
        with catalog.connect(Storage("workspace"), query=query) as con:
            [(num_phases,)] = con.execute(query).fetchall()
        return shards, count_tokenized()[1], num_phases

    save_texts(400)
    shards, num_tokenized, num_phases = pack(num_ahead=0)
    assert shards
    assert num_tokenized < 170
    assert num_phases > 1

    shards_ahead, num_tokenized, num_phases = pack(num_ahead=250)
    assert shards_ahead == shards
    assert 220 < num_tokenized < 280
    assert num_phases == 1


@pytest.mark.integration
def test_growth_and_moved_files_keep_the_tokens_of_another_mixture():
    save_texts(40)
    mix(save_mixture("first", below(8)))
    save_rows("texts/new.jsonl", [{"text": "900 is a number.", "n": 900}])
    shutil.move("texts/000.jsonl", "texts/moved.jsonl")
    mix(save_mixture("other", {"where": "(metadata->>'n')::INT >= 38"}))
    assert packed("other") == Counter([38, 39, 900])
    mix("first.yaml")
    assert packed("first") == Counter(range(8))
    assert count_tokenized()[1] == 11


@pytest.mark.integration
def test_a_mixture_a_retry_and_the_datasets_own_run_repeat_no_work():
    save_texts(8)
    command("run", "texts.yaml", "--until", "tokenize")
    save_rows("texts/new.jsonl", [{"text": f"{n} is a number.", "n": n} for n in range(100, 106)])
    mix(save_mixture("first", below(102)))
    command("workspace", "retry", "texts.yaml")
    assert count_tokenized() == [10, 10]
    command("run", "texts.yaml", "--until", "tokenize")
    assert count_tokenized() == [14, 14]
    save_rows("texts/newer.jsonl", [{"text": "200 is a number.", "n": 200}])
    mix("first.yaml")
    assert count_tokenized() == [14, 14]


@pytest.mark.integration
def test_a_mixture_notices_documents_that_newly_have_its_task():
    for number in range(8):
        save_image(f"photos/{number}.png", number, 64, f"Pattern number {number}.")
    component = {"recipe": "photos.yaml", "tasks": ["i2t"], "where": "width > 0"}
    mixture = save_mixture("captions", component, packing={"tokens_per_pack": 400})
    counts = []
    for inversion in (0.5, 1.0):
        save_recipe("photos", tokenize={}, documents={"level": 64, "inversion": inversion})
        counts.append(mix(mixture).removals["texts"]["packed"])
    assert counts[0] < counts[1] == 8


def test_a_mixture_builds_the_documents_of_a_task_that_an_earlier_one_has_left_out():
    for number in range(4):
        save_image(f"photos/{number}.png", number, 64, f"Pattern number {number}.")
    sections = {"scores": [], "tokenize": {}, "documents": {"level": 64, "inversion": 0.5}}
    recipe = nextscale.load_recipe(save_recipe("photos", **sections))
    # Nothing is tokenized. The documents have the parts that their tokens would have.
    tokens = curate(recipe)
    all_documents = compare_recipe(recipe, with_tokens=False)[-1].table

    def build_tasks(task):
        component = PackComponent("photos", tokens, tasks=(task,))
        record = materialize(recipe.storage, select_needed(recipe, all_documents, [component]))
        return set(recipe.storage.read_table(record.path(0))["task"].to_pylist())

    assert build_tasks("i2t") == {"i2t"}
    assert build_tasks("t2i") == {"t2i"}


@pytest.mark.integration
def test_a_rule_without_media_does_not_hide_that_a_copy_was_used():
    save_texts(8)
    mix(save_mixture("first", below(4)))
    save_rows("texts/new.jsonl", [{"text": "000 is a number.", "n": 100}])
    rules = [{"name": "late", "keep": "(metadata->>'n')::INT >= 2"}]
    later = json.loads(Path("texts.yaml").read_text())
    later |= {"dataset": "best", "duplicates": {}, "decide": {"rules": rules}}
    Path("best.yaml").write_text(json.dumps(later))
    mix(save_mixture("second", {"recipe": "best.yaml"}, exclude=FIRST))
    assert packed("second") == Counter(range(4, 8))


def test_a_later_mixture_has_exactly_the_unused_documents():
    save_texts(40)
    mix(save_mixture("first", num_tokens=80))
    mix(save_mixture("second", num_tokens=120, exclude=FIRST))
    third = save_mixture("third", exclude=[*FIRST, {"packs": "packs/second"}])
    output = command("pack", third)
    assert packed("first") + packed("second") + packed("third") == Counter(range(40))
    assert re.search(r"40 documents - 25 used .* = 15 packed", output)
    for name in ("second", "third"):
        assert "no errors" in command("packs", "verify", f"{name}.yaml")


def test_another_recipe_for_the_source_leaves_out_used_samples_and_their_copies():
    save_texts(8)
    mix(save_mixture("first", below(5)))

    # The later recipe keeps new copies of the texts 2 and 6 instead of their originals.
    save_rows("texts/new.jsonl", [{"text": f"{n:03d} is a number.", "n": 100} for n in (2, 6)])
    duplicates = {"prefer": ["(metadata->>'n')::INT"]}
    rules = [{"name": "copy", "keep": "NOT exact_duplicate"}]
    later = json.loads(Path("texts.yaml").read_text())
    later |= {"dataset": "best", "duplicates": duplicates, "decide": {"rules": rules}}
    Path("best.yaml").write_text(json.dumps(later))
    result = mix(save_mixture("second", {"recipe": "best.yaml"}, exclude=FIRST))
    assert packed("second") == Counter(range(5, 8))
    assert result.removals == {"texts": {"used before": 5, "packed": 3}}
    command("packs", "verify", "second.yaml")


def test_repeats_epochs_and_where_apply_to_the_unused_documents(monkeypatch):
    # Each of the four source parts is divided into two parts of tokens.
    monkeypatch.setattr(TextRecipe, "samples_per_part", 5)
    # Balancing repeats each text with a multiple of 4 three times, also among the first 36.
    by = "((metadata->>'n')::INT % 4 = 0)::VARCHAR"
    balance = {"by": by, "target": {"true": 0.5, "false": 0.5}, "max_repeats": 3}
    save_texts(40, decide={"balance": balance})
    # The first mixture uses all of the source's first part, and some of the second part.
    mix(save_mixture("first", below(13)))
    result = mix(save_mixture("second", below(36) | {"max_epochs": 2}, exclude=FIRST))
    assert len(result.table.components[0].tokens.parts) == 8
    assert packed("second") == {n: 2 if n % 4 else 6 for n in range(13, 36)}
    assert result.removals == {"texts": {"where": 4, "used before": 13, "packed": 23}}
    command("packs", "verify", "second.yaml")


def test_a_document_that_earlier_packs_have_rejected_is_not_used():
    save_texts(8)
    save_rows("texts/long.jsonl", [{"prompt": "Why?", "response": " word" * 200}])  # It is not cut.
    mix(save_mixture("first"))
    mix(save_mixture("second", exclude=FIRST, packing={"tokens_per_pack": 300}))
    [[document]] = (pack.documents for pack in nextscale.open_packs("workspace/packs/second"))
    assert sum(len(segment.ids) for segment in document.segments) > 200


def test_a_later_mixture_is_only_packed_again_if_the_earlier_one_changes():
    save_texts(20)
    mix(save_mixture("first", below(5)))
    second = mix(save_mixture("second", exclude=FIRST)).packs
    runs = Storage("workspace").names("runs")
    mix("first.yaml")
    assert mix("second.yaml").packs == second
    assert Storage("workspace").names("runs") == runs

    mix(save_mixture("first", below(12)))
    output = command("packs", "verify", "second.yaml", status=2)
    assert re.search(r"packs/second .* excludes packs/first", output)
    assert re.search(r"lose 7 of its 15.*exclude", command("pack", "second.yaml", status=2))
    mix("second.yaml", {"max_lost": 0.5})
    assert packed("second") == Counter(range(12, 20))


def test_forgotten_documents_leave_both_mixtures():
    save_texts(20)
    mix(save_mixture("first", below(5)))
    mix(save_mixture("second", exclude=FIRST))
    command("forget", "texts.yaml", "--where", "metadata->>'n' IN ('2', '7')", "--verify")
    remaining = Counter(n for n in range(5, 20) if n != 7)
    assert packed("second") == remaining
    command("packs", "verify", "second.yaml")

    # The purged plan of the first mixture still names its other documents.
    assert mix("second.yaml").removals["texts"]["used before"] == 4
    assert packed("second") == remaining
    command("packs", "verify", "second.yaml")


def test_validation_packs_ignore_exclude():
    save_texts(40, hold_out=0.3)
    mix(save_mixture("first", num_tokens=80))
    mix(save_mixture("second", exclude=[*FIRST, {"packs": "first-validation"}]))
    held_out = packed("first-validation")
    assert packed("second-validation") == held_out
    assert packed("first") + packed("second") + held_out == Counter(range(40))
    command("packs", "verify", "second-validation", "-w", "workspace")


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ({"packs": "frist"}, "packs/frist does not exist: pack it first"),
        ({"packs": "second"}, "exclude names second, which this mixture replaces"),
        ({"packs": "packs/second"}, "exclude names second, which this mixture replaces"),
        ({"run": "out", "until_step": 1}, "the run out has no trace"),
        ({}, "needs either `packs` or `run`"),
        ({"packs": "first", "run": "out"}, "needs either `packs` or `run`"),
        ({"packs": "first", "until_step": 1}, "`until_step` needs a `run`"),
    ],
)
def test_invalid_exclusions_are_reported_before_any_work(entry, message):
    save_texts(4)
    with pytest.raises(ConfigError, match=message):
        mix(save_mixture("second", exclude=[entry]))
    assert not Path("workspace/samples").exists()


def test_too_few_unused_documents_are_reported():
    save_texts(8)
    mix(save_mixture("first", below(6)))
    with pytest.raises(ConfigError, match=r"component texts: .*`exclude`"):
        mix(save_mixture("second", below(6), exclude=FIRST))
    # The two unused texts have 8 tokens each.
    with pytest.raises(ConfigError, match=r"max_epochs 1 .* 16\."):
        mix(save_mixture("second", num_tokens=40, exclude=FIRST))
