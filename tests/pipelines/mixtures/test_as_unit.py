"""A mixture is encoded, exported, priced and cleaned as a whole."""

import json
import re
import shutil
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import nextscale
from nextscale.operators.operator import Operator
from nextscale.pipelines.mixtures import components, extents, needed
from nextscale.pipelines.mixtures.checks import load_recipes
from nextscale.pipelines.mixtures.dag import mix
from nextscale.pipelines.mixtures.recipe import load_mixture
from tests.pipelines import mixture_datasets as datasets
from tests.pipelines.mix_audit.project import TOKENIZER
from tests.pipelines.projects import command, exported_texts, save_recipe, save_rows, select

pytestmark = pytest.mark.usefixtures("without_summaries")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in datasets.SOURCES:
        Path(name).mkdir()


@dataclass(frozen=True)
class Embedding(Operator):
    version = 1
    reads = ("image", "error")
    writes = pa.schema([("embedding", pa.list_(pa.float32()))])

    def __call__(self, batch):
        return batch.append_column(
            self.writes[0], pa.array([[1]] * len(batch), self.writes[0].type)
        )


def write_mixture(shares, name="mix", **settings):
    """Write a mixture. ``shares`` has the share of each dataset, or all fields of its component."""
    listed = [
        {"name": dataset, "recipe": f"{dataset}.yaml"}
        | (share if isinstance(share, dict) else {"share": share})
        for dataset, share in shares.items()
    ]
    tree = {"kind": "mixture", "name": name, "workspace": "workspace", "components": listed}
    tree |= {"tokenizer": TOKENIZER, "packing": {"tokens_per_pack": 600, "seed": 3}}
    Path(f"{name}.yaml").write_text(json.dumps(tree | settings))
    return f"{name}.yaml"


def read_uses(name):
    """Return how often the shards of some packs have each document, by its source and id."""
    packs = nextscale.open_packs(f"workspace/packs/{name}")
    documents = (document for number in range(len(packs)) for document in packs[number].documents)
    return Counter((document.source, document.doc_id) for document in documents)


def read_captions(name, source):
    captions = dict(select("SELECT doc_id, caption FROM results WHERE doc_id IS NOT NULL"))
    uses = read_uses(name).elements()
    return sorted(captions[doc_id] for own_source, doc_id in uses if own_source == source)


def save_texts(name, num_texts, **sections):
    rows = [{"text": f"The {name} text {n}. " * (1 + n * n % 7)} for n in range(num_texts)]
    save_rows(f"{name}/rows.jsonl", rows)
    return save_recipe(name, "jsonl", media="text", tokenize={}, **sections)


@pytest.mark.nightly
def test_photos_edits_and_clips_are_only_encoded_if_they_are_packed():
    datasets.write_texts(range(20))
    datasets.write_photos(range(12))
    datasets.write_edits([(20 + n, 40 + n) for n in range(10)])
    datasets.write_clips(range(60, 65))
    shares = {"texts": 6, "photos": 5, "edits": 7, "clips": 4}
    for dataset in shares:
        datasets.write_recipe(dataset)
    mix(write_mixture(shares))
    packed = Counter(source for source, _ in read_uses("mix"))
    assert packed["texts"] == 20
    assert packed.total() < 20 + (12 + 10 + 5) / 2
    assert dict(select("SELECT dataset, count(*) FROM tokens GROUP BY ALL")) == packed


@pytest.mark.integration
@pytest.mark.parametrize("num_steps", [1, 3])
def test_a_second_run_may_overtake_a_run_of_the_same_mixture(monkeypatch, num_steps):
    monkeypatch.setattr(extents, "MIN_TEXTS", 1)
    monkeypatch.setattr(needed, "TEXTS_AHEAD", 0)
    save_texts("few", 4)
    save_texts("many", 40)
    write_mixture({"many": 3, "few": 2})
    tokenize = components._tokenize
    steps = []
    second_uses = Counter()

    def tokenize_and_fall_behind(*arguments, yes):
        tokenize(*arguments, yes=yes)
        steps.append(arguments)
        if len(steps) == num_steps:
            mix("mix.yaml")
            second_uses.update(read_uses("mix"))

    monkeypatch.setattr(components, "_tokenize", tokenize_and_fall_behind)
    mix("mix.yaml")

    assert read_uses("mix") == second_uses
    assert second_uses.total() > 4
    assert "outdated" not in command("status", "mix.yaml")


@pytest.mark.parametrize("max_epochs", [1, pytest.param(3, marks=pytest.mark.nightly)])
def test_shares_without_a_budget_pack_the_documents_of_all_tokens(monkeypatch, max_epochs):
    monkeypatch.setattr(extents, "MIN_TEXTS", 1)
    monkeypatch.setattr(needed, "TEXTS_AHEAD", 0)
    save_texts("few", 12)
    save_texts("many", 400)
    shares = {"many": 3, "few": {"share": 2, "max_epochs": max_epochs}}
    result = mix(write_mixture(shares))
    uses = read_uses("mix")
    [num_tokenized] = select("SELECT count(*) FROM tokens")
    assert len(uses) <= num_tokenized <= 1.2 * len(uses)
    assert result.packs.metadata["components"][1]["epochs"] == max_epochs
    assert mix("mix.yaml").packs == result.packs

    monkeypatch.setattr(components, "_selective_components", lambda *_: [])
    mix(write_mixture(shares, "reference"))
    assert select("SELECT count(*) FROM tokens") == [412]
    assert read_uses("reference") == uses


@pytest.mark.integration
def test_the_export_of_a_mixture_and_of_its_tag_has_what_their_packs_have():
    datasets.write_photos(range(16))
    datasets.write_edits([(20 + n, 40 + n) for n in range(3)])
    datasets.write_texts(range(30))
    # No pack depends on the second group, so the tag lacks it.
    scores = [{"name": "files", "operators": ["clarity"]}]
    scores.append({"name": "vectors", "operators": [f"{__name__}:Embedding"]})
    datasets.write_recipe("photos", hold_out=0.3, hold_out_by="key", scores=scores)
    datasets.write_recipe("edits")
    datasets.write_recipe("texts")
    mixture = write_mixture({"photos": 3, "edits": 3, "texts": 1}, max_lost=1)
    command("pack", mixture, "--tag", "v1")
    trained, held_out = (read_captions(name, "photos") for name in ("mix", "mix-validation"))
    assert held_out
    assert len(trained) + len(held_out) < 16

    datasets.write_edits([(20 + n, 40 + n) for n in range(5)])
    assert "run `nextscale pack mix.yaml`" in command("export", mixture, status=2)
    command("pack", mixture)
    printed = command("export", mixture, "--format", "folder", "-o", "now")
    assert "component texts has texts, so it is not exported" in printed
    assert exported_texts("now/photos") == read_captions("mix", "photos") != trained
    assert len(list(Path("now/edits/train").rglob("*.txt"))) == 5

    refusal = command("export", "photos.yaml@v1", status=2)
    [advice] = re.findall("`nextscale (.*)`", refusal)
    datasets.write_edits([(20 + n, 40 + n) for n in range(3)])
    command(*advice.split(), "--format", "folder", "--images", "level", "-o", "then")
    assert exported_texts("then/photos") == trained
    assert exported_texts("then/photos", "validation") == held_out
    assert len(list(Path("then/edits/train").rglob("*.txt"))) == 3

    printed = command("forget", mixture, "--where", f"caption = '{trained[0]}'", "--verify")
    # `nextscale export mix.yaml` would write another export, and update none of these.
    assert "`nextscale export" not in printed
    assert exported_texts("then/photos") == trained[1:]
    assert "until you export to this folder again" in printed
    command(*advice.split(), "--format", "folder", "--images", "level", "-o", "then")
    assert f"\n{len(trained) - 1} images for training" in Path("then/photos/README.md").read_text()
    command("export", f"{mixture}@v1", "--format", "parquet", "--scores", "clarity")
    rows = pq.read_table("workspace/exports/mix+photos@v1-parquet/data")
    assert sorted(rows["caption"].to_pylist()) == trained[1:]
    assert rows["clarity"].null_count == 0
    assert "tag does not have" in command(
        "export", f"{mixture}@v1", "--scores", "embedding", status=2
    )


@pytest.mark.integration
def test_no_export_of_a_mixture_changes_if_one_would_lose_too_much():
    datasets.write_photos(range(12))
    datasets.write_edits([(20 + n, 40 + n) for n in range(12)])
    for dataset in ("photos", "edits"):
        datasets.write_recipe(dataset)
    shares = {"edits": {"share": 3, "max_epochs": 9}, "photos": 1}
    mixture = write_mixture(shares)
    options = ("--format", "folder", "-o", "out")
    command("pack", mixture)
    command("export", mixture, *options)
    before = {path: path.read_bytes() for path in Path("out").rglob("*.*")}
    assert len(exported_texts("out/photos")) == 12

    for number in range(6):
        for path in Path("photos").glob(f"{number}.*"):
            path.unlink()
    command("pack", mixture, "max_lost=1")
    refusal = command("export", mixture, *options, "--yes", status=2)
    assert "photos would lose 6 of its 12 samples" in refusal
    assert {path: path.read_bytes() for path in Path("out").rglob("*.*")} == before
    command("export", mixture, "max_lost=0.5", *options)
    assert len(exported_texts("out/photos")) == 6


@pytest.mark.nightly
def test_the_export_of_a_mixture_loses_samples_to_its_shares_but_not_to_its_size():
    datasets.write_photos(range(12))
    datasets.write_texts(range(100))
    for dataset in ("photos", "texts"):
        datasets.write_recipe(dataset)
    options = ("--format", "folder", "-o", "out")
    mixture = write_mixture({"photos": 99, "texts": 1})
    command("pack", mixture)
    command("export", mixture, *options)

    command("pack", write_mixture({"photos": 1, "texts": 4}), "max_lost=1")
    assert "`not packed`" in command("export", mixture, *options, status=2)
    assert len(exported_texts("out/photos")) == 12

    command("pack", write_mixture({"photos": 99, "texts": 1}, num_tokens=100))
    command("export", mixture, *options)
    assert 0 < len(exported_texts("out/photos")) < 6


@pytest.mark.parametrize(
    ("override", "fix"),
    [
        ("pack.outdated=remove", "writes all its packs again .*: remove it"),
        ("pack.mode=rebuild", "writes all its packs again .*: remove it"),
        ("pack.packing.tokens_per_pack=64", "write `packing` for `pack.packing`"),
    ],
)
def test_the_pack_settings_of_a_dataset_get_their_fix_for_a_mixture(override, fix):
    assert re.search(fix, command("pack", write_mixture({"texts": 1}), override, status=2))


def test_the_statistics_of_a_tag_have_its_name_and_the_deviation_after_a_takedown():
    for name in ("first", "second"):
        save_texts(name, 6)
    mixture = write_mixture({"first": 1, "second": 1})
    command("pack", mixture, "--tag", "v1")
    command("forget", mixture, "--where", "source = 'first' AND num_words > 10", "--yes")

    printed = command("stats", f"{mixture}@v1")
    assert " in packs/mix@v1" in printed
    # There are so few packs that the only window has all of them.
    [row] = re.findall(r"(?m)^first +\S+ +(\S+)% +(\S+)% +(\S+)%", printed)
    planned, packed, deviation = map(float, row)
    assert deviation == pytest.approx(planned - packed, abs=0.02)
    assert deviation > 5


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--format", "webdataset"], "--format suits none of the components edits"),
        (["--scores", "claritie"], "choose from .*clarity"),
        (["-o", "."], "contains more than the components edits"),
        ([], "run `nextscale pack mix.yaml` first"),
    ],
)
def test_mistakes_in_the_export_of_a_mixture_are_reported(options, message):
    datasets.write_recipe("edits")
    assert re.search(message, command("export", write_mixture({"edits": 1}), *options, status=2))


@pytest.mark.nightly
def test_a_takedown_on_a_mixture_reaches_all_its_datasets_and_spares_their_sources():
    for name in ("first", "second"):
        save_texts(name, 4, workspace=".")
    mixture = write_mixture({"first": 1, "second": 1}, workspace=".")
    command("pack", mixture)
    Path("ids.txt").write_text(
        "\n".join(select("SELECT min(sample_id) FROM samples GROUP BY source", "."))
    )
    command("forget", mixture, "--ids", "ids.txt", "--verify")
    assert select("SELECT count(*) FROM results GROUP BY dataset", ".") == [3, 3]


def test_the_level_the_tokenizer_and_the_prices_are_stated_once():
    for dataset in ("photos", "edits", "clips", "texts"):
        datasets.write_recipe(dataset, prices={"gpu_hour": 1})
    shares = {"photos": 1, "edits": {"share": 1, "level": 256}, "clips": 1, "texts": 1}
    mixture = write_mixture(shares, level=128, prices={"cpu_hour": 2})
    recipes, _ = load_recipes(*load_mixture(mixture))
    assert [recipe.level for recipe in recipes.values()] == [128, 256, 128, None]
    assert {recipe.prices for recipe in recipes.values()} == {nextscale.Prices(cpu_hour=2)}


def test_the_total_cost_is_null_if_some_work_had_no_prices():
    save_texts("first", 4, prices={"cpu_hour": 3600})
    save_texts("second", 4)
    mixture = write_mixture({"first": 1, "second": 1})
    command("pack", mixture)
    [(total, known)] = select("SELECT sum(cost), sum(known_cost) FROM runs")
    assert total is None
    with nextscale.connect("first.yaml") as con:
        assert con.sql("SELECT sum(cost) FROM runs").fetchall() == [(pytest.approx(known),)]

    # Work is free if the prices leave out what it uses.
    shutil.rmtree("workspace")
    command("pack", mixture, "prices.million_tokens=1")
    assert select("SELECT sum(cost) FROM runs") == [0]


@pytest.mark.nightly
def test_an_estimate_has_no_total_if_a_dataset_has_no_prices():
    save_texts("first", 10, prices={"cpu_hour": 3600})
    save_texts("second", 10)
    mixture = write_mixture({"first": 1, "second": 1})
    assert "price: unknown, because second" in command("estimate", mixture)
    *_, total = re.findall("price: .*", command("estimate", mixture, "prices.cpu_hour=3600"))
    assert re.match(r"price: \d", total)
