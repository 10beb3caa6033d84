"""A run continues on a later mixture, which leaves out the documents that were already read."""

import json
import re
from pathlib import Path

import pytest

import nextscale
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import traces
from nextscale.infra.training.log import read_log
from tests.pipelines.projects import TINY_MODEL, command, save_recipe, save_rows, select
from tests.pipelines.saved_projects import build_project, restore_project

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("without_summaries")]
NUM_TEXTS = 24
DOCUMENTS = "SELECT step, doc_id FROM training_documents WHERE training_run = '{}'"


def save_mixture(name, *exclude, folder="."):
    """Write the recipe of a mixture with all texts, of which two fill a pack."""
    root = Path.cwd()
    mixture = {"kind": "mixture", "name": name, "workspace": str(root / "workspace")}
    mixture["components"] = [{"name": "web", "recipe": str(root / "web.yaml"), "share": 1}]
    mixture["packing"] = {"strategy": "fixed_length", "tokens_per_pack": 64}
    path = Path(folder, f"{name}.yaml")
    path.write_text(json.dumps(mixture | {"exclude": exclude}))
    return path


def train(packs, output, steps, **settings):
    settings |= {"kind": "decoder_training", "packs": f"workspace/packs/{packs}", "steps": steps}
    settings |= {"output": f"workspace/{output}", "model": TINY_MODEL, "zero_stage": 0}
    settings |= {"checkpoint_every": 2, "keep_checkpoints": 9, "num_threads": 1}
    Path("training.yaml").write_text(json.dumps(settings))
    command("train", "training.yaml")


def read_ids(name, num_packs=None):
    """Return the ids of the documents in each of the first packs, from the shards."""
    packs = nextscale.open_packs(f"workspace/packs/{name}")
    numbers = range(num_packs or len(packs))
    return [[document.doc_id for document in packs[number].documents] for number in numbers]


def join(ids_by_pack):
    return sorted(doc_id for ids in ids_by_pack for doc_id in ids)


def list_steps(name, first_step, last_step):
    """Return the (step, doc_id) pairs of a run that reads one pack per step, in stored order."""
    ids_by_pack = read_ids(name, last_step - first_step + 1)
    steps = enumerate(ids_by_pack, first_step)
    return sorted((step, doc_id) for step, ids in steps for doc_id in ids)


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    """A folder in which run `one` takes 4 steps, and `two` continues from step 2 to step 5."""
    with build_project(tmp_path_factory) as folder:
        texts = (f"Text {number:02d}. " + "word " * 20 for number in range(NUM_TEXTS))
        save_rows("web/rows.jsonl", ({"text": text} for text in texts))
        save_recipe("web", "jsonl", media="text", tokenize={})
        command("pack", save_mixture("early"))
        train("early", "one", 4)
        command("pack", save_mixture("late", {"run": "workspace/one", "until_step": 2}))
        train("late", "two", 5, continue_from="workspace/one/checkpoints/step-00000002")
    return folder


@pytest.fixture(autouse=True)
def restored_project(project, monkeypatch):
    restore_project(project, monkeypatch)


def test_the_views_list_the_steps_and_documents_of_both_runs():
    runs = select("SELECT training_run, pack_set, run_id, starts_from FROM training_runs")
    assert [run[:2] for run in runs] == [("one", "early"), ("two", "late")]
    assert [run[3] for run in runs] == [None, runs[0][2]]

    for run, packs, first_step, last_step in (("one", "early", 1, 4), ("two", "late", 3, 5)):
        condition = f"WHERE training_run = '{run}'"
        expected = list_steps(packs, first_step, last_step)
        assert len(expected) == 2 * (last_step - first_step + 1)
        assert select(DOCUMENTS.format(run)) == expected
        samples = f"training_samples JOIN results USING (dataset, sample_id) {condition}"
        assert select(f"SELECT step, results.doc_id FROM {samples}") == expected

        log = read_log(f"workspace/{run}/log.jsonl")
        assert [entry["step"] for entry in log] == list(range(first_step, last_step + 1))
        assert select(f"SELECT step, loss FROM training_steps {condition}") == [
            (entry["step"], pytest.approx(entry["loss"])) for entry in log
        ]


@pytest.mark.parametrize(("step", "reaches_continuation"), [(2, True), (3, False)])
def test_forget_names_the_continuation_if_its_checkpoint_has_seen_the_sample(
    step, reaches_continuation
):
    # `two` starts from step 2 of `one`, and has not read this sample itself.
    sample, *_ = select(
        f"SELECT sample_id FROM training_samples WHERE training_run = 'one' AND step = {step} "
        "EXCEPT SELECT sample_id FROM training_samples WHERE training_run = 'two'"
    )
    output = command("forget", "web.yaml", "--where", f"sample_id = '{sample}'")
    assert "one/checkpoints/step-00000004" in output
    for name in ("step-00000004", "step-00000005"):
        assert (f"two/checkpoints/{name}" in output) == reaches_continuation


def test_a_mixture_leaves_out_exactly_the_documents_up_to_the_step():
    assert len(join(read_ids("early"))) == NUM_TEXTS
    assert join(read_ids("late")) == join(read_ids("early")[2:])


def test_an_excluded_run_includes_its_earlier_stages():
    # The weights of `two` have not seen the steps 3 and 4 of `one`.
    used = join(read_ids("early", 2) + read_ids("late", 2))
    output = command("pack", save_mixture("last", {"run": "two", "until_step": 4}))
    assert join(read_ids("last")) == sorted(set(join(read_ids("early"))).difference(used))
    assert "used before" in output


def test_an_excluded_run_needs_the_traces_of_its_earlier_stages():
    traces.remove_trace(Storage("workspace"), "one")
    output = command("pack", save_mixture("last", {"run": "two", "until_step": 4}), status=2)
    assert re.search("two continues the run .* no trace", output)


def test_a_mixture_stays_up_to_date_while_the_run_continues():
    files = sorted(Path("workspace/packs/late").rglob("*"))
    train("early", "one", 6)
    command("pack", "late.yaml")
    assert sorted(Path("workspace/packs/late").rglob("*")) == files

    command("pack", save_mixture("late", {"run": "one", "until_step": 6}), "max_lost=0.4")
    assert join(read_ids("late")) == join(read_ids("early")[6:])


def test_the_folder_of_a_run_is_relative_to_the_recipe():
    Path("recipes").mkdir()
    exclusion = {"run": "../workspace/one", "until_step": 3}
    command("pack", save_mixture("other", exclusion, folder="recipes"))
    assert join(read_ids("other")) == join(read_ids("early")[3:])


def test_wrong_exclusions_are_rejected_before_packing():
    for exclusion, pattern in (
        ({"run": "three", "until_step": 1}, "three .* one, two"),
        ({"run": "one"}, "until_step .*missing.* one .* step 4:"),
        ({"run": "one", "until_step": 5}, "until_step .*5.* one .* step 4:"),
        ({"run": "one", "until_step": 0}, "until_step .*0: .* 1"),
        ({"packs": "early", "until_step": 2}, "`until_step` .* `run`"),
        ({"packs": "early", "run": "one"}, "`packs` or `run`"),
    ):
        assert re.search(pattern, command("pack", save_mixture("other", exclusion), status=2))
    assert not Path("workspace/packs/other").exists()

    # The step that the message states is accepted.
    command("pack", save_mixture("other", {"run": "one", "until_step": 4}))
    assert join(read_ids("other")) == join(read_ids("early")[4:])
