"""Each output is balanced over the samples that it can use, and all outputs share their work."""

import json
import shutil
from collections import Counter
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.pipelines.mixtures.recipe import MixtureComponent
from tests.answers import CountingServer
from tests.pipelines.mix_audit import project
from tests.pipelines.projects import command, save_image, save_recipe, save_rows, select
from tests.pipelines.topic_pool import (
    BALANCE,
    BEAUTY,
    add_images,
    count_subjects,
    packed_keys,
    write_mixture,
    write_recipe,
)

OTHERS = ("food", "plants", "cars")
KEPT = "SELECT key FROM results WHERE status = 'kept'"


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def server():
    with CountingServer().serving() as counting_server:
        yield counting_server


@pytest.fixture
def encoded(monkeypatch) -> list[int]:
    """The number of images in each batch that the tokenizer encodes."""
    return project.count_encoded(monkeypatch)


def exported_subjects(*options: str) -> Counter[str]:
    command("export", "pool.yaml", "--format", "parquet", "--output", "export", *options)
    tables = map(pq.read_table, Path("export/data").glob("[0-9]*.parquet"))
    return count_subjects([key for table in tables for key in table["key"].to_pylist()])


def test_a_cap_limits_the_captions_of_lower_levels_and_exports(server) -> None:
    add_images("large", {"people": 3, "food": 8}, side=128)
    add_images("small", {"people": 20, "food": 2})
    add_images("tiny", {"icons": 8}, side=32)
    write_recipe(BALANCE | {"cap": 5}, documents={"level": 128}, captions=server.captions())
    printed = command("pack", "pool.yaml")
    assert "resample the 11 samples that reach level 128, and use 8" in printed
    assert server.take_count() == 15
    assert count_subjects(packed_keys("pool-128")) == {"people": 3, "food": 5}
    assert exported_subjects() == {"people": 5, "food": 5, "icons": 5}

    kept = select(KEPT)
    command("pack", write_mixture("low", level=64))
    assert count_subjects(packed_keys("low")) == {"people": 5, "food": 5}
    assert (server.take_count(), select(KEPT)) == (0, kept)


@pytest.mark.usefixtures("without_summaries")
def test_each_level_has_its_own_quotas(server) -> None:
    add_images("large", {"landscapes": 12, "people": 2} | dict.fromkeys(OTHERS, 2), side=128)
    add_images("small", {"people": 40} | dict.fromkeys(OTHERS, 6))
    command("pack", write_recipe(documents={"level": 128}, captions=server.captions()))
    assert set(count_subjects(packed_keys("pool-128")).values()) == {2}
    assert set(exported_subjects("--images", "level").values()) == {2}
    assert server.take_count() == 5 * 8

    command("pack", write_mixture("low", level=64))
    assert list(count_subjects(packed_keys("low")).values()) == [8] * 5
    assert server.take_count() == 0
    command("packs", "verify", "low", "-w", "workspace")


def test_large_files_get_their_share_of_a_topic_and_explain_shows_the_cap() -> None:
    add_images("large", {"people": 10}, side=256)
    add_images("small", {"people": 40, "food": 10})
    command("curate", write_recipe(BALANCE | {"cap": 10, "level": 64}))
    kept = Counter(key.rsplit(" ", 1)[0] for key in select(KEPT))
    assert kept["large people"] + kept["small people"] == 10
    assert kept["large people"] <= 6

    dropped = select("SELECT sample_id FROM results WHERE reason = 'balance:people'")[0]
    assert "a cap of 10 for the 50 samples" in command("explain", dropped, "-w", "workspace")


def test_no_sample_stays_kept_for_packs_that_do_not_exist() -> None:
    add_images("good", {"people": 20, "food": 5}, beauty=6)
    add_images("plain", {"food": 15})
    balance = BALANCE | {"share": 0.5}
    command("curate", write_recipe(balance))
    write_recipe(balance, [{"name": "good", "keep": f"{BEAUTY} >= 6"}], max_lost=1)
    command("pack", write_mixture("mix"))
    assert sorted(select(KEPT)) == sorted(packed_keys("mix"))


def test_images_without_a_caption_are_not_counted() -> None:
    add_images("0", {"people": 30} | dict.fromkeys(("food", "cars", "maps", "ships"), 5))
    add_images("untitled", {"maps": 25, "ships": 25}, caption="")
    printed = command("curate", write_recipe())
    assert set(count_subjects(select(KEPT)).values()) == {5}
    assert "The largest topic has 60.0% before (people), and 20.0% after" in printed


def test_a_condition_is_balanced_without_changing_other_outputs(server, encoded) -> None:
    add_images("good", {"landscapes": 10, "people": 5} | dict.fromkeys(OTHERS, 4), beauty=6)
    add_images("plain", {"people": 55} | dict.fromkeys(OTHERS, 6))
    write_recipe(captions=server.captions(), hold_out=0.1)
    command("pack", write_mixture("all"))
    earlier = Path("workspace/packs/all/_table.json").read_text()

    printed = command("pack", write_mixture("best", where=f"{BEAUTY} >= 6"))
    best = packed_keys("best") + packed_keys("best-validation")
    assert list(count_subjects(best).values()) == [4] * 5
    assert all(key.startswith("good") for key in best)
    assert " where - " in printed
    waived = select("SELECT key FROM results WHERE reason = 'quota_waived'")
    assert waived
    assert set(waived) <= set(best)
    assert server.take_count() == sum(encoded) == 5 * 10 + len(waived)

    command("pack", "all.yaml")
    assert Path("workspace/packs/all/_table.json").read_text() == earlier
    command("pack", "pool.yaml")
    own = packed_keys("pool-64") + packed_keys("pool-64-validation")
    assert list(count_subjects(own).values()) == [10] * 5
    assert exported_subjects().total() == len(packed_keys("pool-64"))
    assert "rows in" not in command("pack", "best.yaml").partition("recaption")[2]
    assert (server.take_count(), sum(encoded)) == (0, 5 * 10 + len(waived))

    for name in ("best", "best-validation"):
        shutil.rmtree(Path("workspace/packs", name))
    command("curate", "pool.yaml")
    assert len(select(KEPT)) == 5 * 10


@pytest.mark.usefixtures("without_summaries")
def test_a_mixture_follows_when_the_held_cut_offs_are_computed_again() -> None:
    add_images("0", {"people": 4}, beauty=6)
    write_recipe(rules=[{"name": "best", "top": 0.5, "by": BEAUTY}])
    recipe = json.loads(Path("pool.yaml").read_text())
    recipe["decide"]["hold_cuts"] = True
    Path("pool.yaml").write_text(json.dumps(recipe))
    command("pack", write_mixture("all"))
    add_images("1", {"people": 4})
    command("pack", "all.yaml")
    assert len(packed_keys("all")) == 2
    command("curate", "pool.yaml", "decide.hold_cuts=false")
    command("pack", "all.yaml")
    assert len(packed_keys("all")) == 4


def test_a_level_is_refused_without_sizes() -> None:
    add_images("0", {"people": 1})
    recipe = write_recipe(BALANCE | {"level": 64})
    assert "decide.balance.level" in command("curate", recipe, "scores=[]", status=2)


@pytest.mark.usefixtures("without_summaries")
def test_edits_are_balanced_over_those_that_reach_the_level() -> None:
    rows = []
    for number in range(12):
        side = 32 if 4 <= number < 10 else 64
        for name, seed in (("in", number), ("out", 100 + number)):
            save_image(f"edits/{name}{number}.png", seed, side)
        files = {"in": f"in{number}.png", "out": f"out{number}.png"}
        rows.append(files | {"do": "Change it.", "subject": "food" if number < 4 else "people"})
    save_rows("edits/rows.jsonl", rows)
    source = {"columns": {"images": ["in", "out"], "instruction": "do"}}
    decide = {"balance": BALANCE | {"cap": 2}}
    command("curate", save_recipe("edits", "pairs", source, media="pair", decide=decide))
    assert (
        select("SELECT topic FROM results WHERE doc_id IS NOT NULL")
        == ["food"] * 2 + ["people"] * 2
    )


@pytest.mark.usefixtures("without_summaries")
def test_the_best_of_each_topic_are_ranked_among_the_usable_samples() -> None:
    add_images("large", {"landscapes": 8}, side=128, beauty=6)
    add_images("plain", {"people": 6}, side=128)
    add_images("small", {"people": 6}, beauty=7)
    write_recipe(None, rules=[{"name": "one", "keep": "key <> 'plain people 5'"}])
    command("pack", write_mixture("best", level=128, top=0.25, by=BEAUTY, within=BALANCE["by"]))
    expected = ["large landscapes 6", "large landscapes 7", "plain people 3", "plain people 4"]
    assert sorted(packed_keys("best")) == expected


@pytest.mark.parametrize(
    "settings", [{"top": 0.5}, {"by": "aesthetic"}, {"within": "topic"}, {"top": 2, "by": "width"}]
)
def test_a_component_needs_a_fraction_and_a_score(settings) -> None:
    with pytest.raises(ConfigError, match="top"):
        MixtureComponent(name="best", recipe="pool.yaml", share=1, **settings)


@pytest.mark.usefixtures("without_summaries")
def test_new_names_select_the_same_images(server) -> None:
    add_images("0", {"people": 30, "food": 5})
    command("curate", write_recipe(BALANCE | {"cap": 5}, captions=server.captions()))
    kept = select(KEPT)
    assert server.take_count() == 10
    command("curate", "pool.yaml", "sources.pool.name=moved")
    assert (server.take_count(), select(KEPT)) == (0, kept)
