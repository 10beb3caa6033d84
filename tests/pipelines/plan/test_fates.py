"""Only an arrival displaces a sample, losses add up, and all commands tell the same fates."""

import json
import re
import shutil
from pathlib import Path

import pytest

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import load_record
from nextscale.tools.reports.outdated_packs import describe_outdated, find_outdated
from tests.pipelines.projects import COPY_RULE, command, save_image, save_recipe, save_rows, select

MOSAIC = {"tokenizer": "nextscale.examples.own_tokenizer:Mosaic", "tokenize": {}, "pack": {}}
SCORE = "(metadata->>'score')::DOUBLE"
NIGHTLY = ("pack", "notes.yaml", "pack.outdated=remove")

pytestmark = pytest.mark.usefixtures("without_summaries")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_notes(numbers, text=lambda number: f"Note {number}", score=lambda number: 1):
    rows = [{"id": number, "text": text(number), "score": score(number)} for number in numbers]
    save_rows("notes/0.jsonl", rows)


def write_recipe(*rules, **sections):
    sections |= {"media": "text", "tokenize": {}, "pack": {}, "decide": {"rules": rules}}
    return save_recipe("notes", "jsonl", {"key_column": "id"}, **sections)


def describe_packs(table, dataset):
    storage = Storage("workspace")
    return describe_outdated(storage, dataset, load_record(storage, table))


@pytest.mark.parametrize("num_new", [0, 20])
@pytest.mark.parametrize("accident", ["placeholder", "score"])
def test_a_rule_about_duplicates_excuses_no_accident_even_if_samples_arrive(accident, num_new):
    write_notes(range(20))
    write_recipe({"name": "rule", "keep": f"NOT exact_duplicate AND {SCORE} > 0"}, duplicates={})
    command(*NIGHTLY)

    if accident == "placeholder":
        write_notes(range(20 + num_new), text=lambda n: "Forbidden" if n < 16 else f"Note {n}")
    else:
        write_notes(range(20 + num_new), score=lambda number: int(number >= 15))
    assert "would lose 15 of its 20 samples" in command(*NIGHTLY, status=2)


def test_a_refused_placeholder_does_not_turn_later_deletions_into_renames():
    write_notes(range(20))
    write_recipe({"name": "rule", "keep": "NOT exact_duplicate"}, duplicates={})
    command(*NIGHTLY)
    write_notes(range(20), text=lambda number: "Forbidden" if number < 16 else f"Note {number}")
    command(*NIGHTLY, status=2)
    write_notes(range(20))
    command(*NIGHTLY)

    write_notes(range(8, 20))
    assert "would lose 8 of its 20 samples" in command(*NIGHTLY, "--yes", status=2)


def test_the_rounds_of_a_mixture_count_as_one_run_when_losses_add_up():
    components = [{"name": "notes", "recipe": "notes.yaml", "share": 1}]
    components.append({"name": "pool", "recipe": "pool.yaml", "share": 1000})
    mixture = {"kind": "mixture", "name": "mix", "workspace": "workspace", "components": components}
    Path("mix.yaml").write_text(json.dumps(mixture))
    write_notes(range(200))
    write_recipe()
    save_recipe("pool", **MOSAIC)

    for night in range(3):
        shutil.rmtree("pool", ignore_errors=True)
        for number in range(4 * night, 20 + 4 * night):
            save_image(f"pool/{number}.png", number, caption="Hues")
        output = command("pack", "mix.yaml", status=2 if night == 2 else 0)
    assert "would lose 6 of its 20 samples" in output
    assert "in this run and the 1 before it" in output


def test_scores_that_swap_a_ranking_are_a_loss_but_a_new_ranking_is_none():
    write_notes(range(20), score=lambda number: number)
    write_recipe({"name": "best", "top": 0.5, "by": SCORE})
    command(*NIGHTLY)

    write_notes(range(20), score=lambda number: -number)
    assert "would lose 10 of its 10 samples" in command(*NIGHTLY, status=2)
    write_recipe({"name": "best", "top": 0.5, "by": f"2 * {SCORE}"})
    command(*NIGHTLY)


@pytest.mark.parametrize("num_new", [0, 8])
def test_losses_add_up_until_a_run_has_consent(num_new):
    def lose_a_fifth(night):
        write_notes(range(8 * night, 40 + num_new * night))

    lose_a_fifth(0)
    write_recipe()
    command(*NIGHTLY)
    lose_a_fifth(1)
    command(*NIGHTLY)

    lose_a_fifth(2)
    printed = command(*NIGHTLY, status=2)
    # In each of the two runs, new samples make up for two lost ones.
    assert f"lose {12 if num_new else 16} of its 40 samples" in printed
    command(*NIGHTLY, *re.findall(r"max_lost=[\d.]+", printed))
    write_notes(range(21, 40 + 2 * num_new))
    command(*NIGHTLY)


@pytest.mark.nightly
def test_samples_that_return_or_whose_versions_have_expired_are_not_added():
    write_recipe()
    for numbers in (range(40), range(8, 40), range(40), range(32)):
        write_notes(numbers)
        command(*NIGHTLY)
    write_notes(range(26))
    command(*NIGHTLY, status=2)
    command("workspace", "gc", "notes.yaml", "--days", "0")
    command(*NIGHTLY)


@pytest.mark.nightly
def test_a_dataset_that_has_grown_adds_up_the_losses_of_its_new_samples():
    write_recipe()
    for size in (5, 40, 32):
        write_notes(range(size))
        command(*NIGHTLY)
    write_notes(range(26))
    assert "lose 14 of its 40 samples" in command(*NIGHTLY, status=2)


def test_since_and_the_report_name_each_fate_and_its_advice_updates_the_packs():
    for number in range(9):
        save_image(f"pool/{number}.png", number, caption="Colours")
    rules = [COPY_RULE, {"name": "word", "keep": "caption <> 'Spam'"}]
    recipe = save_recipe("pool", duplicates={}, decide={"rules": rules}, **MOSAIC)
    component = {"name": "all", "recipe": recipe, "share": 1}
    mixture = {"kind": "mixture", "name": "mix", "workspace": "workspace"}
    Path("mix.yaml").write_text(json.dumps(mixture | {"components": [component]}))
    command("pack", recipe, "--tag", "v1")
    command("pack", "mix.yaml")

    Path("pool/0.png").unlink()
    Path("pool/1.txt").write_text("Spam")
    save_image("pool/larger.png", 2, side=96, caption="Colours")
    for number in (3, 4):
        save_image(f"pool/{number}.png", 100 + number)
    for number in (5, 6, 7):
        Path(f"pool/{number}.txt").write_text("Other colours")
    command("curate", recipe)
    assert command("stats", recipe, "--since", "v1").splitlines()[1] == (
        "pool: 1 added, 1 deleted, 2 replaced, 1 newly rejected, 0 newly kept, 3 recaptioned, "
        "1 displaced, 0 withdrawn"
    )

    storage = Storage("workspace")
    for table in ("packs/mix", "packs/pool-64"):
        assert describe_packs(table, "pool") == (
            "it has 3 samples that the dataset no longer keeps and 2 replaced samples and "
            "3 recaptioned samples, and the dataset has gained 1 sample"
        )
        outdated = find_outdated(storage, load_record(storage, table), "packs/pool-128")
        command("pack", outdated.recipe or recipe, *outdated.overrides.split())
        assert not describe_packs(table, "pool")


@pytest.mark.nightly
def test_a_corrected_caption_outdates_the_packs_even_without_earlier_versions():
    save_image("pool/0.png", 0, caption="Colours")
    command("pack", save_recipe("pool", **MOSAIC))
    Path("overrides.csv").write_text("sample,decision,caption\n0.png,keep,Blurred colours\n")
    command("curate", save_recipe("pool", overrides="overrides.csv", **MOSAIC))
    assert describe_packs("packs/pool-64", "pool") == "it has 1 recaptioned sample"
    command("workspace", "gc", "pool.yaml", "--days", "0")
    assert describe_packs("packs/pool-64", "pool")


def test_since_shows_each_passage_of_a_long_setting_that_differs():
    words = [f"'word{number}'" for number in range(120)]
    write_notes(range(3))
    write_recipe({"name": "rule", "keep": f"key NOT IN ({', '.join(words)})"})
    command("curate", "notes.yaml", "--tag", "v1")
    words[80] = "'middle'"
    write_recipe({"name": "rule", "keep": f"key NOT IN ({', '.join(words)}) AND true"})
    lines = command("stats", "notes.yaml", "--since", "v1").splitlines()
    middle, end = (line for line in lines if "rule.keep" in line)
    assert re.search(r"word79', 'word80', 'word81.* -> .*word79', 'middle', 'word81", middle)
    assert end.endswith('AND true"')
    assert max(len(middle), len(end)) < 300


def test_since_ignores_the_order_of_an_operators_keys():
    write_notes(range(3))
    write_recipe()
    Path("quotes.txt").write_text("No note has these words in it.")
    operators = "scores=[{name: words, operators: [{use: reference_texts, paths: [quotes.txt]}]}]"
    command("curate", "notes.yaml", operators, "--tag", "v1")

    assert "settings: no change" in command("stats", "notes.yaml", operators, "--since", "v1")


def test_a_copy_that_a_person_keeps_is_not_counted_against_the_drop_of_its_original():
    for name, side in (("original", 96), ("kept", 80), ("other", 64)):
        save_image(f"pool/{name}.png", 0, side=side, caption="Colours")
    Path("overrides.csv").write_text("original.png,drop\nkept.png,keep\n")
    command("curate", save_recipe("pool", overrides="overrides.csv"))
    assert select("SELECT key, status, len(failed_rules) FROM results") == [
        ("kept.png", "kept", 0),
        ("original.png", "rejected", 1),
        ("other.png", "rejected", 1),
    ]
