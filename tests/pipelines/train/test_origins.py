"""Traces and pins record what a run has read, and from which models it starts."""

import json
import re
import shutil
from pathlib import Path

import pytest

import nextscale
from nextscale.infra.training.log import read_log
from tests.pipelines.projects import TINY_MODEL, command, save_image, save_recipe, save_rows, select

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("without_summaries")]
SETTINGS = {"epochs": 100, "zero_stage": 0, "num_threads": 1, "model": TINY_MODEL}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(packs, output, steps, **settings):
    settings |= {"kind": "decoder_training", "output": output, "steps": steps} | SETTINGS
    Path("training.yaml").write_text(json.dumps(settings | {"packs": f"workspace/packs/{packs}"}))
    command("train", "training.yaml")


def pack_texts(name, num_texts, *changes, **sections):
    """Pack texts, of which each fills one pack."""
    rows = ({"text": f"Text {number} of {name}. " + "word " * 40} for number in range(num_texts))
    save_rows(f"{name}/rows.jsonl", rows)
    sections |= {"tokenize": {}, "pack": {"packing": {"tokens_per_pack": 64}}}
    recipe = save_recipe(name, "jsonl", media="text", **sections)
    command("pack", recipe, *changes)
    return recipe


@pytest.mark.nightly
def test_forget_names_the_later_stages_that_have_seen_a_sample():
    # Each text fills one pack, so the two steps of `first` read one text of `web` each.
    web = pack_texts("web", 2)
    pack_texts("manuals", 1)
    train("web-256", "first", 2, checkpoint_every=1)
    for step in (1, 2):
        command("model", "export", f"first/checkpoints/step-{step:08d}", f"model-{step}")
    shutil.move("model-2", "moved")

    # `early` starts from step 1 of `first`. `second` starts from step 2, and `third` from `second`.
    train("manuals-256", "early", 1, initialise_from="model-1")
    train("manuals-256", "second", 1, initialise_from="moved")
    command("model", "export", "second/checkpoints/step-00000001", "model-3")
    train("manuals-256", "third", 1, initialise_from="model-3")
    # The card of the last checkpoint names the run at the start of the chain.
    [first_id] = select("SELECT run_id FROM training_runs WHERE starts_from IS NULL")
    assert first_id in Path("third/checkpoints/step-00000001/README.md").read_text()

    # `third` has inherited the sample of step 2, even though `second` is released.
    command("workspace", "gc", web, "--release", "second")
    [sample] = select("SELECT sample_id FROM training_samples WHERE step = 2")
    output = command("forget", web, "--where", f"sample_id = '{sample}'")
    assert [name for name in ("first", "early", "third") if f"/{name}" in output] == [
        "first",
        "third",
    ]


def test_a_component_with_chats_has_the_name_of_its_dataset():
    save_image("photos/a.png", 0, caption="A pattern.")
    photos = save_recipe("photos", tokenize={"operator": {"level": 64}})
    components = [{"name": "other", "recipe": photos, "share": 1, "chat": True}]
    mixture = {"kind": "mixture", "name": "m", "workspace": "workspace", "components": components}
    Path("mixture.yaml").write_text(json.dumps(mixture))
    command("pack", "mixture.yaml")
    train("m", "run", 1, restrict_text_vocabulary=True)

    # The join only finds the sample if its dataset is `photos`, and not the component `other`.
    keys = "SELECT key FROM training_samples JOIN results USING (dataset, sample_id)"
    assert select(keys) == ["a.png"]


@pytest.mark.nightly
@pytest.mark.parametrize("hold_out", [0, 0.15])
def test_a_run_on_a_pin_keeps_its_validation_packs(hold_out):
    # The weights stay the same, so only other documents can change the validation loss.
    settings = SETTINGS | {"steps": 1, "learning_rate": 1e-12, "restrict_text_vocabulary": True}
    web = pack_texts("web", 24, hold_out=hold_out, train=settings)
    command("train", web)
    [(run, pin)] = select("SELECT training_run, pin FROM training_runs")

    # Another split replaces the packs, and garbage is collected.
    command("pack", web, "hold_out=0.5", "max_lost=0.5", "--yes")
    command("workspace", "gc", web, "--days", 0)

    # The run resumes on its pinned packs.
    pin = Path("workspace", pin).resolve()
    output = command("train", web, "hold_out=0.5", f"train.packs={pin}", "train.steps=2")
    first_validation, second_validation = (
        entry.get("validation") for entry in read_log(f"workspace/{run}/log.jsonl")
    )
    if not hold_out:
        # The pinned packs had no validation packs, so the run does not use the new ones.
        assert (second_validation, "not validated" in output) == (None, True)
        return
    assert second_validation["loss"] == pytest.approx(first_validation["loss"], abs=1e-6)
    validation = nextscale.open_packs(str(pin).replace("web-256", "web-256-validation"))
    # Each of the 24 texts fills one pack.
    assert len(validation) + len(nextscale.open_packs(pin)) == 24


def test_forget_still_names_a_run_whose_folder_another_run_has_reused():
    web = pack_texts("web", 2)
    pack_texts("manuals", 1)
    # The arguments of `train` are the packs, the output folder and the number of steps.
    train("web-256", "run", 2, restrict_text_vocabulary=True)
    [run_id] = select("SELECT run_id FROM training_runs")

    # The run is archived, and a run on other data takes its folder.
    shutil.move("run", "archive")
    train("manuals-256", "run", 1, restrict_text_vocabulary=True)
    output = command("forget", web, "--where", "source = 'web'")
    # The output lists only the first run, whose models have seen the samples from step 1 on.
    assert re.findall(r"run id (\w+)", output) == [run_id]
    assert re.search(rf"step 1 .*{run_id}", output)

    # Releasing the folder removes the traces of both runs.
    command("workspace", "gc", web, "--release", "run")
    assert not list(Path("workspace").glob("traces/*/*"))
