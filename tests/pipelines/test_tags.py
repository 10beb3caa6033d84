"""A tag keeps its tables, packs and recipe through all later runs, except for takedowns."""

import hashlib
import json
import re
from pathlib import Path
from unittest import mock

import duckdb
import pytest

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.recipes.tagged import freeze_recipes
from nextscale.tools.commands.cli import main
from tests.pipelines.projects import command
from tests.pipelines.topic_pool import BEAUTY, add_images, write_mixture, write_recipe

ROWS = "SELECT key, status, reason, caption, num_tokens FROM results ORDER BY key"
GOOD = {"name": "good", "keep": f"{BEAUTY} >= 6"}


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    add_images("good", {"people": 6, "food": 4}, beauty=6, caption="A red fox, by a barn.")
    add_images("plain", {"people": 3}, caption="Foxglove in 東京.")


def query(place, sql=ROWS):
    with nextscale.connect(place) as con:
        return con.sql(sql).fetchall()


def read_packs(path):
    packs = nextscale.open_packs(path)
    return [record.doc_id for i in range(len(packs)) for record in packs[i].records]


def read_export(recipe, folder):
    command("export", recipe, "--format", "parquet", "-o", folder)
    return duckdb.sql(f"SELECT key, caption FROM '{folder}/data/*.parquet' ORDER BY 1").fetchall()


def change_everything():
    add_images("new", {"cars": 2}, beauty=7)
    write_recipe(None, [GOOD], max_lost=1, hold_out=0.2)
    command("pack", "pool.yaml", "pack.outdated=remove")


@pytest.mark.integration
def test_only_a_takedown_changes_a_tag():
    command("pack", write_recipe(None, hold_out=0.2), "--tag", "v1")
    rows, exported = query("pool.yaml"), read_export("pool.yaml", "then")
    tables = ("workspace/packs/pool-64", "workspace/packs/pool-64-validation")
    packed = [read_packs(table) for table in tables]
    assert len(rows) == sum(map(len, packed)) == 13

    change_everything()
    command("workspace", "compact", "pool.yaml", "pack.outdated=remove")
    command("pack", "pool.yaml", "pack.packing.seed=5", "--yes")
    command("workspace", "gc", "pool.yaml", "--days", "0")
    assert query("pool.yaml") != rows == query("pool.yaml@v1")
    assert [read_packs(f"{table}@v1") for table in tables] == packed
    assert read_export("pool.yaml@v1", "now") == exported
    assert "good" not in command("stats", "pool.yaml@v1").partition("score")[0]
    assert "kept" in command("explain", "pool.yaml@v1", "plain people 0")
    assert command("report", "pool.yaml@v1").count("report-pool@v1.html") == 1

    changes = command("stats", "pool.yaml", "--since", "v1")
    assert re.search(r"pool +13 +12 +2 +3 ", changes)
    assert re.search(r"good +0 +3 +3 +0", changes)
    assert re.search(r"packed, by source.*\n(.*\n)?pool +\d+ +\d+", changes)
    assert "decide.rules.good.keep: not set ->" in changes

    command("forget", "pool.yaml", "--where", "key = 'plain people 0'", "--verify", "--keep-copies")
    left = [row for row in rows if row[0] != "plain people 0"]
    [tombstone, *others] = query("pool.yaml@v1")
    assert (tombstone[1:], others) == (("rejected", "forgotten", None, None), left)
    assert sum(len(read_packs(f"{table}@v1")) for table in tables) == 12
    assert read_export("pool.yaml@v1", "now") == [r for r in exported if r[0] != "plain people 0"]
    with duckdb.connect() as con:
        con.execute(Path("workspace/tags/v1/catalog.sql").read_text())
        assert con.sql(ROWS.replace("results", "v1.results")).fetchall() == [tombstone, *left]

    Path("pool/plain.parquet").unlink()
    with pytest.raises(nextscale.NextscaleError, match=r"plain\.parquet"):
        nextscale.open("pool.yaml@v1").export("parquet", output="gone")

    folder = Path(nextscale.open_packs(f"{tables[0]}@v1").storage.root)
    command("workspace", "gc", "pool.yaml", "--release", "v1")
    assert not list(folder.rglob("*.*"))
    with pytest.raises(ConfigError, match="has no tag `v1`"):
        query("pool.yaml@v1")


@pytest.mark.integration
def test_a_tag_of_a_mixture_keeps_its_datasets_and_cannot_be_written(capsys):
    write_recipe(None)
    command("pack", write_mixture("mix"), "--tag", "v1")
    rows, packed = query("mix.yaml"), read_packs("workspace/packs/mix")
    change_everything()
    command("pack", "mix.yaml", "max_lost=1", "--tag", "v2")
    command("workspace", "gc", "mix.yaml", "--days", "0")
    assert query("mix.yaml@v1") == query("pool.yaml@v1") == rows
    assert read_packs("workspace/packs/mix@v1") == packed != read_packs("workspace/packs/mix@v2")
    assert query("mix.yaml", "SELECT tag, packs FROM tags") == [
        ("v1", "packs/mix@v1"),
        ("v2", "packs/mix@v2"),
    ]
    left = "SELECT count(*) FROM v1.results ANTI JOIN v2.pack_plan USING (doc_id)"
    assert re.search(r" 3 │", command("sql", "mix.yaml", f"{left} WHERE key LIKE 'plain%'"))
    assert "images" in command("stats", "mix.yaml@v1")
    Path("list.txt").write_text("field of colours")
    counts = "SELECT (SELECT kept FROM v1.count_concepts('list')) || '/' || count(*) FROM v1.scores"
    assert "0/13" in command("sql", "mix.yaml", counts, "--table", "list.txt")

    for words, problem in [
        (["pack", "mix.yaml@v1"], "is frozen"),
        (["curate", "pool.yaml@v1"], "is frozen"),
        (["forget", "pool.yaml@v1", "--where", "true"], "is frozen"),
        (["workspace", "gc", "pool.yaml@v1"], "is frozen"),
        (["status", "mix.yaml@v1"], "is frozen"),
        (["export", "pool.yaml@v1"], "run `nextscale export mix.yaml@v1`"),
        (["pack", "mix.yaml", "--tag", "v1"], "already has the tag"),
        (["pack", "mix.yaml", "--tag", "v1.0"], "as in v1_2"),
        (["stats", "mix.yaml@v3"], "choose one of v1, v2"),
    ]:
        assert main(words) == 2
        assert problem in capsys.readouterr().err


@pytest.mark.nightly
def test_a_tag_on_s3_outlives_its_packs(s3):
    write_recipe(None, workspace=s3)
    command("pack", "pool.yaml", "--tag", "v1")
    rows, packed = query("pool.yaml"), read_packs(f"{s3}/packs/pool-64")
    write_recipe(None, [GOOD], max_lost=1, workspace=s3)
    command("pack", "pool.yaml", "pack.outdated=remove")
    command("workspace", "gc", "pool.yaml", "--days", "0")
    assert query("pool.yaml") != rows == query("pool.yaml@v1")
    assert read_packs(f"{s3}/packs/pool-64") != packed == read_packs(f"{s3}/packs/pool-64@v1")


@pytest.mark.integration
def test_a_tag_neither_keeps_nor_exports_a_blocklisted_image():
    command("pack", write_recipe(None), "--tag", "v1")
    [(image,)] = duckdb.sql("SELECT image FROM 'pool/plain.parquet' LIMIT 1").fetchall()
    Path("listed.txt").write_text(hashlib.sha256(image).hexdigest())
    command("curate", write_recipe(None, blocklist={"sha256": "listed.txt"}), status=2)
    assert len(read_packs("workspace/packs/pool-64@v1")) == 12
    assert "on a blocklist" in command("export", "pool.yaml@v1", status=2)
    command("forget", "pool.yaml", "--where", "blocked IS NOT NULL", "--keep-copies")
    assert len(read_export("pool.yaml@v1", "out")) == 12


@pytest.mark.integration
def test_a_run_that_is_killed_while_it_tags_leaves_no_tag():
    write_json = Storage.write_json

    def kill(storage, path, value):
        if path.endswith("_tag.json"):
            raise KeyboardInterrupt
        write_json(storage, path, value)

    with mock.patch.object(Storage, "write_json", kill), pytest.raises(KeyboardInterrupt):
        nextscale.run(write_recipe(None), "pack", tag="v1")
    with pytest.raises(ConfigError, match="has no tag"):
        query("pool.yaml@v1")

    command("curate", "pool.yaml", "--tag", "v1")
    assert query("pool.yaml@v1", "SELECT packs FROM tags") == [(None,)]
    with pytest.raises(nextscale.NextscaleError, match="does not exist"):
        read_packs("workspace/packs/pool-64@v1")


def test_a_tag_has_the_prompts_of_its_recipe_and_no_credentials():
    Path("prompt.txt").write_text("Describe the barn.")
    recipe = {
        "sources": [
            {"path": "sftp://me:hunter2@host/a"},
            {"path": "https://h/a?Signature=hunter2"},
        ],
        "scores": [{"operators": [{"use": "mine:Score", "api_key": "hunter2"}]}],
        "captions": {"operator": {"prompt": "prompt.txt", "api_key_env": "MY_KEY"}},
    }
    Path("r.yaml").write_text(json.dumps(recipe))
    frozen = freeze_recipes("r.yaml")["r.yaml"]
    assert frozen["captions"]["operator"] == {
        "prompt": "Describe the barn.",
        "api_key_env": "MY_KEY",
    }
    assert "hunter2" not in json.dumps(frozen)


@pytest.mark.integration
def test_a_query_on_a_recipe_only_sees_its_dataset_and_prints_all_rows():
    command("pack", write_recipe(None))
    other = json.loads(json.dumps(nextscale.infra.config.read("pool.yaml")))
    other |= {"dataset": "other", "sources": [other["sources"][0] | {"name": "second"}]}
    Path("other.yaml").write_text(json.dumps(other | {"prices": {"cpu_hour": 3600}}))
    command("pack", "other.yaml")
    for view in ("samples", "results", "outcomes", "documents", "tokens", "pack_plan"):
        counts = [
            query(place, f"SELECT count(*) FROM {view}") for place in ("pool.yaml", "workspace")
        ]
        assert counts == [[(13,)], [(26,)]], view
    assert query("pool.yaml", "SELECT sum(cost) FROM runs") == [(None,)]
    assert query("other.yaml", "SELECT sum(cost) FROM runs")[0][0] > 0
    assert "26" in command("sql", "pool.yaml", "SELECT count(*) FROM results", "-w", "workspace")
    command("curate", "other.yaml", "--tag", "v1")
    assert "13" in command("sql", "other.yaml", "SELECT count(*) FROM v1.results")
    assert "no table" in command("sql", "pool.yaml", "FROM v1.results", status=2)
    printed = command("sql", "pool.yaml", "SELECT 'row' || range FROM range(10_001)")
    assert len(set(re.findall(r"row\d+", printed))) == 10_001


def test_concepts_are_counted_as_whole_words():
    command("pack", write_recipe(None, [GOOD], hold_out=0.2))
    num_packed = len(read_packs("workspace/packs/pool-64"))
    Path("list.txt").write_text("Fox\nred fox\nfox by\nred barn\n東京\nfoxglove\n")
    sql = "FROM count_concepts('list')"
    command("sql", "pool.yaml", sql, "--table", "list.txt", "-o", "counts.json")
    printed = Path("counts.json").read_text()
    counts = {
        row.pop("concept"): tuple(row.values()) for row in map(json.loads, printed.splitlines())
    }
    expected = dict.fromkeys(("Fox", "red fox", "fox by"), (10, 10, num_packed))
    assert counts == expected | {"red barn": (0, 0, 0), "東京": (3, 0, 0), "foxglove": (3, 0, 0)}
    assert num_packed < 10
