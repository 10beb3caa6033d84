"""The moving quotas of resampling never stop `pack`, but all else reaches the displaced samples."""

import re
from collections import Counter
from pathlib import Path

import pytest

import nextscale
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.stages.pack import remove_documents
from nextscale.pipelines.summary.mix import load_mix
from tests.pipelines.projects import command, select
from tests.pipelines.saved_projects import build_project, restore_project
from tests.pipelines.topic_pool import BALANCE, add_images, relabel, write_mixture, write_recipe

PACKS = "workspace/packs/pool-64"


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def packed_ids() -> list[str]:
    packs = nextscale.open_packs(PACKS)
    return sorted(record.doc_id for number in range(len(packs)) for record in packs[number].records)


def current_ids() -> list[str]:
    """Return the documents that a fresh workspace would pack."""
    return select("SELECT doc_id FROM results WHERE repeats > 0")


def displaced_samples() -> list[str]:
    return select("SELECT sample_id FROM results WHERE reason = 'quota_waived'")


@pytest.fixture(scope="module")
def grown_project(tmp_path_factory) -> Path:
    """A project that has packed a source of one subject, and again after others have arrived."""
    with build_project(tmp_path_factory) as folder:
        add_images("0", {"people": 60})
        command("pack", write_recipe())
        add_images("1", dict.fromkeys(("food", "cars", "maps", "ships"), 10))
        printed = command("pack", "pool.yaml")
    assert re.search(r"keeps 50 .* displaced", printed)
    assert re.search(r"warning: .* 60\.0% .*`topic people`.* 20\.0%", printed)
    return folder


@pytest.fixture
def displaced(grown_project, monkeypatch) -> set[str]:
    """Enter `grown_project`, and return the documents that resampling has displaced."""
    restore_project(grown_project, monkeypatch)
    return set(packed_ids()) - set(current_ids())


def test_displaced_documents_stay_until_they_are_removed(displaced) -> None:
    assert len(displaced) == 50
    assert select("SELECT doc_id FROM results WHERE status = 'kept'") == packed_ids()
    assert "| topic 1 | 20.0% | **60.0%** |" in Path(PACKS, "README.md").read_text()
    assert re.search(r" 50 samples .* displaced", command("status", "pool.yaml"))
    command("packs", "verify", "pool.yaml")
    command("report", "pool.yaml")
    assert "⚠ 60.0%" in Path("workspace/report-pool.html").read_text()

    assert "warning" not in command("pack", "pool.yaml", "pack.outdated=remove")
    assert packed_ids() == current_ids()
    assert not displaced_samples()
    assert "| topic 1 | 20.0% | 20.0% |" in Path(PACKS, "README.md").read_text()


@pytest.mark.usefixtures("without_summaries")
def test_a_displaced_document_that_returns_is_not_packed_twice(displaced) -> None:
    add_images("2", dict.fromkeys(("food", "cars", "maps", "ships"), 50))
    assert "displaced" not in command("pack", "pool.yaml")
    assert packed_ids() == current_ids()


@pytest.mark.usefixtures("without_summaries")
def test_rules_new_settings_and_takedowns_reach_displaced_documents(displaced) -> None:
    sample = displaced_samples()[0]
    write_recipe(rules=[{"name": "one", "keep": f"sample_id <> '{sample}'"}])
    assert " 1 packed documents" in command("pack", "pool.yaml", status=2)
    write_recipe(BALANCE | {"cap": 9})
    assert "max_lost=0.55" in command("pack", "pool.yaml", status=2)
    assert " 55 packed documents" in command("pack", "pool.yaml", "max_lost=0.55", status=2)

    command("pack", write_recipe())
    command("forget", "pool.yaml", "--where", f"sample_id = '{sample}'", "--yes")
    assert len(displaced - set(packed_ids())) == 1
    command("pack", "pool.yaml")
    assert "| topic 1 | 20.0% | **59.6%** |" in Path(PACKS, "README.md").read_text()


@pytest.mark.usefixtures("without_summaries")
def test_fewer_repeats_after_growth_do_not_stop_pack() -> None:
    add_images("0", {"people": 2, "food": 2})
    target = {"target": {"people": 0.5, "food": 0.5}, "max_repeats": 4}
    command("pack", write_recipe(BALANCE | target))
    add_images("1", {"food": 6})
    assert "keeps 2 samples" in command("pack", "pool.yaml")
    assert set(packed_ids()) == set(current_ids())


@pytest.mark.usefixtures("without_summaries")
def test_a_waiver_does_not_multiply_the_repeats_of_the_packs() -> None:
    add_images("0", {"people": 2, "food": 2})
    command("pack", write_recipe(), "pack.repeats=3")
    add_images("1", {"cars": 2})
    command("curate", "pool.yaml")
    command("pack", "pool.yaml", "pack.repeats=3")
    assert list(Counter(packed_ids()).values()) == [3] * 6


@pytest.mark.usefixtures("without_summaries")
def test_displaced_documents_survive_a_compaction_and_a_mixture(displaced) -> None:
    command("workspace", "compact", "pool.yaml")
    add_images("2", {"people": 5})
    command("pack", write_mixture("all"))
    assert " displaced" in command("pack", "pool.yaml")
    assert displaced <= set(packed_ids())


@pytest.mark.usefixtures("without_summaries")
def test_a_displaced_document_is_outdated_if_its_caption_changes(displaced) -> None:
    [key] = select(f"SELECT key FROM results WHERE sample_id = '{displaced_samples()[0]}'")
    relabel("0", [key], caption="A new caption.")
    assert " 1 packed documents" in command("pack", "pool.yaml", status=2)
    command("pack", "pool.yaml", "pack.outdated=keep")
    assert displaced <= set(packed_ids())


@pytest.mark.usefixtures("without_summaries")
@pytest.mark.parametrize(
    "balance", [{"keep_rates": {"children": 0}}, {"target": {"people": 0.5, "food": 0.5}}], ids=str
)
def test_a_sample_whose_topic_is_banned_now_leaves_the_packs(balance) -> None:
    add_images("0", {"people": 4, "food": 4})
    command("pack", write_recipe(BALANCE | balance))
    relabel("0", ["0 people 0"], subject="children")
    assert " 1 packed documents" in command("pack", "pool.yaml", status=2)
    command("pack", "pool.yaml", "pack.outdated=remove")
    assert set(packed_ids()) == set(current_ids())
    assert "children" not in select("SELECT topic FROM results WHERE status = 'kept'")


@pytest.mark.usefixtures("without_summaries")
def test_the_mix_has_todays_topics_and_the_recipes_shares() -> None:
    add_images("0", {"people": 10, "food": 10})
    add_images("small", {"maps": 20}, side=32)
    target = {"maps": 0.4, "people": 0.3, "food": 0.3}
    assert "topic `maps`" in command("pack", write_recipe(BALANCE | {"target": target}))
    relabel("0", [f"0 food {number}" for number in range(6)], subject="people")
    relabel("0", ["0 food 6"], subject=None)
    # No sample has arrived, so those that the new labels push out of their quotas are lost.
    assert "mostly for `balance:maps`" in command("pack", "pool.yaml", status=2)
    command("pack", "pool.yaml", "max_lost=0.3")

    shares = load_mix(Storage("workspace"), "packs/pool-64")
    topics = {share.name: share.texts for share in shares if share.kind == "topic"}
    assert topics == {
        "people": ("30.0%", "80.0%"),
        "food": ("30.0%", "15.0%"),
        "maps": ("40.0%", "0.0%"),
        "(none)": ("–", "5.0%"),
    }


@pytest.mark.usefixtures("without_summaries")
def test_a_takedown_removes_the_topic_of_a_sample_from_the_mix() -> None:
    add_images("0", {"people": 8, "Zelda": 1})
    best = {"name": "all", "top": 1, "by": "width", "within": BALANCE["by"]}
    command("pack", write_recipe(rules=[best]), "pack.repeats=2")
    assert "Zelda" in Path(PACKS, "_mix.json").read_text()
    command("forget", "pool.yaml", "--where", "metadata ->> 'subject' = 'Zelda'", "--yes")
    command("pack", "pool.yaml", "pack.repeats=2")
    files = (path for path in Path("workspace/packs").rglob("*") if path.is_file())
    assert not [path for path in files if b"Zelda" in path.read_bytes()]
    for path in Path("workspace").glob("*decisions/**/*.json"):
        assert "Zelda" not in path.read_text()


@pytest.mark.usefixtures("without_summaries")
def test_a_displaced_document_is_outdated_if_it_is_held_out(displaced) -> None:
    command("pack", write_recipe(hold_out=0.3), "max_lost=0.3")
    held_out = "SELECT doc_id FROM results SEMI JOIN held_out USING (sample_id)"
    assert displaced & set(select(held_out))
    assert set(packed_ids()).isdisjoint(select(held_out))


@pytest.mark.usefixtures("without_summaries")
def test_documents_whose_removal_was_interrupted_are_not_kept_for_their_packs(
    displaced, monkeypatch
) -> None:
    def interrupt(*_):
        raise KeyboardInterrupt

    removed = set(displaced_samples())
    with monkeypatch.context() as patch:
        patch.setattr(remove_documents, "_remove_repeats", interrupt)
        command("pack", "pool.yaml", "pack.outdated=remove", status=130)
    add_images("2", {"food": 1})
    command("curate", "pool.yaml")
    assert removed.isdisjoint(displaced_samples())
