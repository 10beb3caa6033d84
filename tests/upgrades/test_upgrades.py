"""Today's code continues a workspace that an earlier version has really written."""

import json
import re
import shutil
from pathlib import Path
from unittest.mock import patch

import pytest
import yaml

import nextscale
from nextscale.examples.own_tokenizer import MosaicNetwork
from nextscale.infra.errors import ConfigError, WorkspaceBusyError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import leases
from nextscale.infra.tables.migrations.formats import FORMAT, OLDEST_FORMAT
from nextscale.infra.tables.migrations.old_answers import PIXEL_KEYS
from nextscale.infra.tables.migrations.upgrade import needs_upgrade, upgrade_workspace
from nextscale.infra.tables.pins import list_pins
from nextscale.infra.tables.records import load_record
from nextscale.infra.training.log import LOG, read_log
from nextscale.operators.vlm.caption_style import FilledStyle, Style, draw_styles
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.plan import changes
from nextscale.pipelines.sources.labels import load_labels
from tests.answers import read_answers
from tests.pipelines.projects import command, select
from tests.processes import run_code
from tests.upgrades import earlier_workspace as earlier
from tests.upgrades.stand_in import SCORED_KEYS
from tests.upgrades.write_workspace import NUM_ANSWERS_BEFORE_STOP

pytestmark = pytest.mark.usefixtures("facts")


def list_files():
    return {path: path.read_bytes() for path in Path("workspace").rglob("*") if path.is_file()}


def select_photo(columns, number):
    return select(f"SELECT {columns} FROM results WHERE key LIKE '%/{number:05d}'")


@pytest.mark.parametrize("format_number", [7, 9, 10, 11])
@pytest.mark.parametrize("dataset", earlier.FINISHED)
@pytest.mark.promise
def test_a_finished_dataset_keeps_its_paid_results(dataset, facts, server):
    command("curate", f"{dataset}.yaml")
    assert server.answered == []
    assert earlier.read_results(dataset) == facts["results"][dataset]


@pytest.mark.parametrize("format_number", [7, 9, 10])
@pytest.mark.parametrize("dataset", ["stopped", "estimated"])
def test_an_unfinished_dataset_only_pays_for_the_missing_answers(dataset, facts, server):
    patterns = set(earlier.PATTERNS[dataset])
    paid = {number for _, number in facts["answered"]} & patterns
    assert set() < paid < patterns

    command("curate", f"{dataset}.yaml")
    assert sorted(number for _, number in server.answered) == sorted(patterns - paid)
    texts = [result["texts"][0] for result in earlier.read_results(dataset).values()]
    assert len(texts) == len(patterns)
    assert sum("old mosaic" in text for text in texts) == len(paid)


@pytest.mark.parametrize("format_number", [7, 9, 10])
def test_the_takedown_holds_when_its_tar_is_read_again(server):
    Path("photos/00000.tar").touch()
    command("curate", "photos.yaml")
    assert server.answered == []
    assert select("SELECT count(*) FROM results WHERE reason = 'forgotten'") == [1]
    captions = select("SELECT caption FROM samples WHERE source = 'photos' AND error IS NULL")
    assert len(captions) == len(earlier.PATTERNS["photos"]) - 1
    assert f"Alt text {earlier.FORGOTTEN}" not in captions


@pytest.mark.parametrize("format_number", [7, 8, 9, 10])
@pytest.mark.usefixtures("without_summaries")
def test_labels_and_overrides_apply_to_new_decisions(server):
    rule = {"name": "good", "keep": "quality = 4"}  # Only the earlier judge gives this score.
    command("curate", "photos.yaml", f"decide.rules={json.dumps([rule])}")
    assert server.answered == []
    assert select_photo("status, reason", earlier.DROPPED) == [("rejected", "override")]

    [recaptioned] = select_photo("sample_id", earlier.RECAPTIONED)
    assert earlier.read_results("photos")[recaptioned]["texts"] == [earlier.CORRECTED_CAPTION]
    [labelled] = select_photo("sample_id", earlier.LABELLED)
    assert load_labels(Storage("workspace"), "photos", earlier.LABEL) == {labelled: True}


@pytest.mark.parametrize("format_number", [8])
@pytest.mark.usefixtures("without_summaries")
@pytest.mark.promise
def test_overrides_early_rules_and_mixtures_run_no_network_again(facts, server):
    shards = earlier.read_shards()
    outcomes_sql = "SELECT key, status, reason, caption FROM results WHERE dataset = 'reviewed'"
    statuses = [row[:2] for row in select(outcomes_sql)]
    upgrade_workspace(Storage("workspace"), parallel_map)
    assert not Path("workspace/overrides").exists()
    with pytest.raises(ConfigError, match="only has what mixtures need"):
        load_record(Storage("workspace"), "documents/partial").require_all_documents()

    with patch.object(
        MosaicNetwork, "encode", side_effect=AssertionError("an image is encoded again")
    ):
        for recipe in ("reviewed", "best", "photos"):
            command("pack", f"{recipe}.yaml")
    assert not Path(SCORED_KEYS).exists()
    assert server.answered == []
    assert earlier.read_shards() == shards

    outcomes = select(outcomes_sql)
    assert [row[:2] for row in outcomes] == statuses
    overridden = [(row[1], row[3]) for row in outcomes if row[2] == "override"]
    assert overridden == [
        ("kept", f"Alt text {earlier.UNLICENSED[0]}"),
        ("rejected", f"Alt text {earlier.DROPPED_IN_FILE}"),
        ("kept", earlier.CORRECTED_CAPTION),
    ]


@pytest.mark.parametrize("format_number", [7, 9, 10])
def test_the_training_resumes_from_its_checkpoint_on_its_pinned_packs():
    command("workspace", "gc", "photos.yaml", "--days", "0")
    storage = Storage("workspace")
    [(pin, run)] = list_pins(storage, "packs/photos-64").items()
    pinned = nextscale.open_packs(storage.path(pin))
    documents = [document for number in range(len(pinned)) for document in pinned[number].documents]
    assert len(documents) == len(earlier.PATTERNS["photos"]) - 1  # Only the takedown applies.
    [first_step] = read_log(storage.path(f"{run}/{LOG}"))

    # DeepSpeed changes global state, so the training needs another process.
    code = "from nextscale.tools.commands.cli import main\n"
    code += "os.chdir(sys.argv[1])\nsys.exit(main(sys.argv[2:]))"
    overrides = ("train.steps=2", f"train.packs={storage.path(pin)}")
    run_code(code, Path.cwd(), "train", "photos.yaml", *overrides)
    steps = read_log(storage.path(f"{run}/{LOG}"))
    assert steps[0] == first_step
    assert [step["step"] for step in steps] == [1, 2]


def test_a_workspace_of_format_6_is_refused_and_stays_unchanged():
    for path in Path("workspace").rglob("_table.json"):
        path.write_text(json.dumps(json.loads(path.read_text()) | {"format": 6}))
    files = list_files()
    assert "has the format 6" in command("curate", "photos.yaml", status=2)
    assert list_files() == files


def copy_recipe(dataset):
    """Write a recipe in which neither the dataset nor its source has its earlier name."""
    recipe = yaml.safe_load(Path(f"{dataset}.yaml").read_text())
    recipe["sources"][0]["name"] = "renamed"
    Path("copy.yaml").write_text(yaml.safe_dump(recipe | {"dataset": "copy"}))
    return "copy.yaml"


@pytest.mark.parametrize("dataset", earlier.FINISHED)
@pytest.mark.usefixtures("without_summaries")
def test_earlier_results_serve_samples_with_new_names(dataset, server):
    output = command("curate", copy_recipe(dataset))
    assert output.count("upgrading") == 1
    assert not Path("workspace/responses").exists()
    assert server.answered == []
    assert select("SELECT count(*) FROM documents WHERE dataset = 'copy' AND error IS NULL") > [0]
    assert "upgrading" not in command("curate", "copy.yaml")


@pytest.mark.usefixtures("without_summaries")
def test_a_higher_limit_keeps_the_earlier_answers_and_another_prompt_is_counted(
    server, monkeypatch
):
    monkeypatch.setattr(changes, "MAX_REQUESTS", 0)
    output = command("curate", "stopped.yaml", "captions.operator.prompt=tags.txt", status=2)
    assert re.findall(r"redo (\d+) of its \d+ answers.*--yes", output) == [
        str(NUM_ANSWERS_BEFORE_STOP)
    ]
    command("curate", "photos.yaml", "captions.operator.max_tokens=300")
    assert server.answered == []


def test_a_takedown_reaches_the_earlier_answers(facts):
    [sample_id] = select_photo("sample_id", earlier.LABELLED)
    command("forget", "photos.yaml", "--where", f"sample_id = '{sample_id}'", "--verify")
    texts = [row["text"] for row in read_answers("workspace")]
    assert len(texts) == len(facts["answered"]) - 2 * 2  # Both takedowns remove two answers.
    assert not any(text.endswith(f"pattern {earlier.LABELLED}.") for text in texts)


@pytest.mark.usefixtures("without_summaries")
def test_a_takedown_reaches_an_earlier_answer_that_a_moved_image_uses(facts):
    number = next(
        number for _, number in facts["answered"] if number in earlier.PATTERNS["estimated"]
    )
    Path("estimated/00000.tar").rename("estimated/moved.tar")
    command("curate", "estimated.yaml")
    command("forget", "estimated.yaml", "--where", f"caption = 'Alt text {number}'")
    assert not any(row["text"].endswith(f"pattern {number}.") for row in read_answers("workspace"))


@pytest.mark.usefixtures("without_summaries")
def test_generated_images_are_upgraded_after_a_takedown(server):
    path = Path("workspace/samples/painted/_table.json")
    # A takedown has marked a table of samples as outdated in this way.
    path.write_text(json.dumps(json.loads(path.read_text()) | {"fingerprint": ""}))
    command("curate", copy_recipe("painted"))
    assert server.answered == []


@pytest.mark.usefixtures("without_summaries")
def test_an_upgraded_workspace_draws_caption_styles_by_id_as_before():
    styles = [{"name": name, "prompt": f"Describe it in a {name} way."} for name in ("new", "old")]
    command("curate", "stopped.yaml", f"captions.operator.styles={json.dumps(styles)}")
    candidates = [FilledStyle(Style(**style), "") for style in styles]
    for sample_id, style in select(
        "SELECT sample_id, style FROM captions WHERE dataset = 'stopped'"
    ):
        assert style == draw_styles(candidates, sample_id, seed=0, count=1)[0].style.name


@pytest.mark.promise
def test_an_upgrade_that_is_killed_before_any_change_loses_nothing(facts, monkeypatch):
    """A copy of the workspace before each change is what a kill at that moment would leave."""
    copies = []

    def copy_before(change):
        def run(storage, path, *data):
            if not path.startswith("leases"):
                ignored = shutil.ignore_patterns("leases", "packs", "train*")
                copy = f"copy-{len(copies)}"
                copies.append(shutil.copytree("workspace", copy, symlinks=True, ignore=ignored))
            return change(storage, path, *data)

        return run

    def read_store(workspace):
        upgrade_workspace(Storage(workspace), parallel_map)
        assert not needs_upgrade(Storage(workspace))
        rows = {repr(row) for row in read_answers(workspace)}
        return rows, Path(workspace, PIXEL_KEYS).read_text()

    with monkeypatch.context() as patch:
        patch.setattr(Storage, "writing", copy_before(Storage.writing))
        patch.setattr(Storage, "remove", copy_before(Storage.remove))
        expected = read_store("workspace")
    assert len(expected[0]) == len(facts["answered"]) - 2  # The takedown has removed two.
    assert len(copies) > 10
    for copy in copies:
        assert read_store(copy) == expected


def test_an_upgrade_is_refused_during_a_run_and_marks_all_sources():
    storage = Storage("workspace")
    with leases.use_workspace(storage), pytest.raises(WorkspaceBusyError):
        upgrade_workspace(storage, parallel_map)
    assert Path("workspace/responses").exists()
    upgrade_workspace(storage, parallel_map)
    records = Path("workspace/samples").glob("*/_table.json")
    assert {json.loads(path.read_text())["format"] for path in records} == {FORMAT}


def test_each_format_has_an_archive():
    archives = {path.name for path in earlier.ARCHIVES.glob("*.tar.xz")}
    names = (*range(OLDEST_FORMAT, FORMAT + 1), "10-tags")
    assert archives == {f"format-{name}.tar.xz" for name in names}


@pytest.mark.parametrize("format_number", [8])
@pytest.mark.usefixtures("without_summaries")
def test_only_compaction_drops_the_jpegs_and_it_keeps_the_packs(server):
    images = "SELECT unnest(segments) AS segment FROM documents WHERE dataset = 'photos'"
    count_jpegs = f"SELECT count(segment.image) FROM ({images})"
    shards = {path: path.read_bytes() for path in Path("workspace/packs").rglob("*.tar")}
    with patch.object(MosaicNetwork, "encode", side_effect=AssertionError("it is encoded again")):
        command("pack", "photos.yaml")
        [num_jpegs] = select(count_jpegs)
        command("workspace", "compact", "photos.yaml")
    assert select(count_jpegs) == [0]
    assert select(f"SELECT count(segment.source_file) FROM ({images})") == [num_jpegs] != [0]
    assert {path: path.read_bytes() for path in shards} == shards
    assert server.answered == []
