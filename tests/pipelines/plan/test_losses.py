"""What counts as a loss, for a dataset with and without packs, and for large ones."""

import hashlib
import json
import re
from pathlib import Path

import pytest

import nextscale
from nextscale.pipelines.plan import losses
from tests.answers import draw_png, write_tar
from tests.pipelines.projects import command, save_image, save_recipe, save_rows, select

MOSAIC = {"tokenizer": "nextscale.examples.own_tokenizer:Mosaic", "tokenize": {}, "pack": {}}

pytestmark = pytest.mark.usefixtures("without_summaries")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_pool(**sections):
    for number in range(4):
        write_tar(f"pool/{number}.tar", range(5 * number, 5 * number + 5))
    return save_recipe("pool", "webdataset", **MOSAIC, **sections)


def write_texts(name, lengths):
    save_rows(f"{name}/0.jsonl", [{"text": f"{n} " + "word " * n} for n in lengths])
    return save_recipe(name, "jsonl", media="text", tokenize={}, pack={})


def count_packed():
    packs = nextscale.open_packs("workspace/packs/mix")
    return sum(len(packs[number].records) for number in range(len(packs)))


def with_rule(condition):
    return f"decide.rules={json.dumps([{'name': 'rule', 'keep': condition}])}"


def test_without_packs_or_exports_only_missing_files_are_a_loss():
    recipe = write_pool()
    command("curate", recipe)
    for change in (with_rule("key < '1'"), with_rule("true"), "sources.pool.key_column=number"):
        command("curate", recipe, change)
    command("curate", recipe)

    for number in range(3):
        Path(f"pool/{number}.tar").write_bytes(Path(f"pool/{number}.tar").read_bytes()[:600])
    assert "lose 15 of its 20 samples" in command("curate", recipe, "--yes", status=2)


def test_a_blocklist_is_no_loss():
    recipe = write_pool()
    command("pack", recipe)
    hashes = (hashlib.sha256(draw_png(number)).hexdigest() for number in range(15))
    Path("list.txt").write_text("\n".join(hashes))
    blocked = ("blocklist.sha256=[list.txt]", "pack.outdated=remove")
    assert "max_lost" not in command("pack", recipe, *blocked, status=2)
    command("forget", recipe, blocked[0], "--where", "blocked IS NOT NULL")
    command("pack", recipe, *blocked)
    assert select("SELECT count(*) FROM documents") == [5]


@pytest.mark.parametrize("change", ["pack.packing.tokens_per_pack=64", "hold_out=0.5"])
def test_settings_that_empty_the_packs_are_a_loss_before_any_shard_is_written(change):
    # Unlike plain texts, chats are not cut to fit a pack.
    save_rows(
        "notes/0.jsonl", [{"prompt": f"{n}", "response": "word " * n} for n in range(20, 220, 10)]
    )
    recipe = save_recipe("notes", "jsonl", media="text", tokenize={}, pack={})
    command("pack", recipe)
    shards = set(Path("workspace").rglob("*.tar"))
    printed = command("pack", recipe, change, "--yes", status=2)
    assert "would lose" in printed
    [amount] = re.findall(r"max_lost=[\d.]+", printed)
    assert set(Path("workspace").rglob("*.tar")) == shards
    command("pack", recipe, change, amount)

    save_rows("notes/1.jsonl", [{"text": "Growth does not count that loss again."}])
    command("pack", recipe, change)


@pytest.mark.parametrize("change", ["where", "component"])
def test_a_mixture_that_drops_samples_needs_the_amount_that_status_prints(change):
    def write_mixture(*components):
        mixture = {"kind": "mixture", "name": "mix", "workspace": "workspace"}
        Path("mix.yaml").write_text(json.dumps(mixture | {"components": components}))

    first, second = (
        {"name": name, "recipe": write_texts(name, range(start, start + 10)), "share": 1}
        for name, start in (("a", 20), ("b", 30))
    )
    write_mixture(first | {"where": "true"}, second)
    command("pack", "mix.yaml")
    if change == "where":
        write_mixture(first | {"where": "table_row LIKE '%#0'"}, second)
    else:
        write_mixture(second)
    line = f"packs/mix would lose {9 if change == 'where' else 10} of its {count_packed()} samples"
    assert line in command("status", "mix.yaml")
    printed = command("pack", "mix.yaml", "--yes", status=2)
    assert line in printed
    command("pack", "mix.yaml", *re.findall(r"max_lost=[\d.]+", printed))


def test_a_mixture_loses_what_a_small_component_leaves_beyond_the_other_shares():
    def write_mixture(**lengths):
        components = [
            {"name": name, "recipe": write_texts(name, values), "share": 1}
            for name, values in lengths.items()
        ]
        mixture = {"kind": "mixture", "name": "mix", "workspace": "workspace"}
        Path("mix.yaml").write_text(json.dumps(mixture | {"components": components}))

    write_mixture(a=range(20, 50))
    command("pack", "mix.yaml")
    write_mixture(a=range(20, 50), b=range(30, 32))
    printed = command("pack", "mix.yaml", "--yes", status=2)
    assert "mostly for `share`" in printed
    assert count_packed() == 30
    command("pack", "mix.yaml", "max_lost=1")
    assert f"lose {30 - count_packed()} of its 30" in printed

    write_mixture(a=range(20, 60), b=range(30, 33))  # What was never packed is no loss.
    command("pack", "mix.yaml")


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["quota", "top", "duplicates"])
def test_samples_that_growth_displaces_are_no_loss_but_a_stricter_rule_is(kind):
    sections = {
        "quota": {"decide": {"balance": {"by": "source", "cap": 10}}},
        "top": {"decide": {"rules": [{"name": "rule", "top": 0.5, "by": "width"}]}},
        "duplicates": {
            "duplicates": {},
            "decide": {"rules": [{"name": "rule", "keep": "NOT perceptual_duplicate"}]},
        },
    }
    for number in range(12):
        save_image(f"pool/a{number}.png", number, caption="Colours")
    recipe = save_recipe("pool", **MOSAIC, **sections[kind])
    command("pack", recipe)
    kept = "SELECT key FROM results WHERE status = 'kept'"
    before = set(select(kept))

    for number in range(24):
        save_image(f"pool/b{number}.png", number, side=80, caption="Colours")
    assert "max_lost" not in command("pack", recipe, "pack.outdated=remove")
    assert len(before - set(select(kept))) >= 5
    printed = command("pack", recipe, with_rule("key LIKE '%b1.png'"), status=2)
    assert "mostly for `rule`" in printed
    assert "pack.outdated=remove to accept" in printed


def test_a_removed_source_and_a_larger_split_stop_before_any_table_changes():
    recipe = write_pool()
    write_tar("more/0.tar", range(20, 40))
    sources = [{"name": name, "kind": "webdataset", "path": name} for name in ("pool", "more")]
    both = f"sources={json.dumps(sources)}"
    command("pack", recipe, both)
    assert "lose 20 of its 40" in command("pack", recipe, status=2)
    assert select("SELECT count(*) FROM results") == [40]

    write_tar("more/1.tar", range(40, 45))
    for name, status in (("status", 0), ("pack", 2)):
        printed = command(name, recipe, both, "hold_out=0.5", status=status)
        assert "lose about 20 of its 40 samples, because hold_out is larger" in printed
    assert select("SELECT count(*) FROM scores") == [40]


def test_a_large_dataset_is_estimated_from_some_ids(monkeypatch):
    for number in range(4):
        save_rows(f"notes/{number}.jsonl", [{"text": f"{number} {n}"} for n in range(1000)])
    recipe = save_recipe("notes", "jsonl", media="text")
    command("curate", recipe)
    monkeypatch.setattr(losses, "MAX_SAMPLES", 1000)
    monkeypatch.setattr(losses, "GLANCE_SAMPLES", 500)
    Path("notes/0.jsonl").unlink()
    Path("notes/1.jsonl").unlink()
    printed = command("curate", recipe, status=2)
    [counts] = re.findall(r"lose about ([\d,]+) of its ([\d,]+)", printed)
    assert [int(count.replace(",", "")) for count in counts] == pytest.approx([2000, 4000], 0.15)


def test_changed_files_repeat_gpu_time_but_touched_ones_do_not():
    recipe = write_pool()
    command("curate", recipe)
    [run] = Path("workspace/runs").glob("*-scores-*.json")
    run.write_text(json.dumps(json.loads(run.read_text()) | {"gpu_s": 7200}))
    for path in Path("pool").iterdir():
        path.touch()
    command("curate", recipe)

    write_tar("pool/0.tar", range(5), draw=lambda number: draw_png(number + 100))
    line = "scores/pool/hashes would redo 5 of its 20 rows (0:30:00 hours of GPU time)"
    assert line in command("curate", recipe, status=2)
    assert line in command("status", recipe)
    command("curate", recipe, "--yes")
