"""Score groups share one pass over the media, which changes none of their tables."""

import os
import re
import sys
import traceback
from collections import Counter
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pyarrow as pa
import pytest
import ray
from PIL import Image, ImageFilter

import nextscale
from nextscale.infra.image import decoding
from nextscale.infra.image.pixels import images_of
from nextscale.infra.tables.records import run_of
from nextscale.operators.image import signature
from nextscale.operators.image.aesthetics import Aesthetics
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.operator import Operator
from nextscale.pipelines.engine import on_ray
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.engine.workers import UnitWorker
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.recipes.sections import ScoreGroup
from nextscale.pipelines.run import outdated_tables
from nextscale.pipelines.sources import document_pixels, media_files
from nextscale.pipelines.stages.context import Run
from nextscale.pipelines.stages.index_sources.index_sources import index_sources
from nextscale.pipelines.stages.score.gates import skipping_rules
from nextscale.pipelines.stages.score.score import score_sources
from nextscale.tools.forget.forget import Request, forget_samples
from nextscale.tools.init import init
from nextscale.tools.reports.contact_sheets import read_samples
from nextscale.tools.reports.what_if import what_if_lines
from tests.pipelines.conftest import this_process
from tests.pipelines.projects import save_recipe, save_rows
from tests.pipelines.scoring import score_source
from tests.scenes import query

# Workers cannot import a test module: its classes travel by value.
ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])

WIDTHS = range(80, 88)  # Each image is named after its width.
WIDE = range(83, 88)
RULES = [{"name": "narrow", "keep": "WIDTH >= 83 -- px"}, {"name": "dark", "keep": "mean > 1"}]


@dataclass(frozen=True)
class Mean(Operator):
    """A model that logs the width of each image after its trial, and crashes at one width."""

    reads = ("image", "error")
    version = 1
    needs_device = True
    not_in_output = ("log",)

    log: str
    name: str = "mean"
    fatal_width: int = 0

    @property
    def writes(self):
        return pa.schema([(self.name, pa.float64())])

    def __call__(self, batch):
        return self.infer(batch, self.preprocess(batch))

    def preprocess(self, batch):
        return images_of(batch)

    def infer(self, batch, images):
        widths = [image.shape[1] for image in images if image is not None]
        if self.fatal_width in widths:
            os._exit(1)
        is_trial = any(frame.name == "try_step" for frame in traceback.extract_stack())
        with open(self.log, "a") as file:
            file.writelines(f"{width}\n" for width in widths if not is_trial)
        means = [None if image is None else image.mean() for image in images]
        return batch.append_column(self.name, pa.array(means, pa.float64()))


def save(width):
    cells = np.random.default_rng(width).integers(0, 255, (6, 6, 3), np.uint8)
    Image.fromarray(cells).resize((width, 80)).save(f"data/{width}.png")
    Path(f"data/{width}.txt").write_text("A mosaic.")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    for width in WIDTHS:
        save(width)
    Path("data/99.png").write_bytes(Path("data/80.png").read_bytes()[:60])


@pytest.fixture
def counts(monkeypatch):
    """Counts how often each original is read, and how often it is decoded."""
    reads = Counter()
    decodes = Counter()
    names = {}
    read_ranges = media_files.read_ranges
    decode_file = decoding.decode_file

    def count_reads(storage, files, data, errors):
        read_ranges(storage, files, data, errors)
        for index, uri, *_ in files:
            names[data[index]] = int(Path(uri).stem)
            reads[int(Path(uri).stem)] += 1

    def count_decodes(data, *arguments, **options):
        if data in names:
            decodes[names[data]] += 1
        return decode_file(data, *arguments, **options)

    for module in (media_files, document_pixels):
        monkeypatch.setattr(module, "read_ranges", count_reads)
    monkeypatch.setattr(decoding, "decode_file", count_decodes)
    return reads, decodes


def take_inferred():
    """Return the widths that the models have received since the last call."""
    log = Path("log")
    widths = sorted(map(int, log.read_text().split()))
    log.write_text("")
    return widths


def model(name="mean", gate="rules", fatal_width=0, **pool):
    operator = Mean(os.path.abspath("log"), name, fatal_width)
    return ScoreGroup(name=name, gate=gate, operators=(operator,), pool=Pool(**pool))


def make_recipe(*groups, workspace="workspace", cheap=("clarity",), rules=RULES, **sections):
    tree = {
        "dataset": "d",
        "workspace": os.path.abspath(workspace),
        "sources": [
            {"name": "s", "kind": "folder", "path": os.path.abspath("data"), "part_rows": 6}
        ],
        "scores": [{"name": "cheap", "operators": list(cheap)}, *(groups or [model()])],
        "decide": {"rules": rules},
        "documents": {"level": 64},
    }
    return build_recipe(tree | sections)


def separately(storage, phase):
    return materialize(storage, replace(phase, followers=()))


def score(recipe, run=materialize):
    """Return the records of the score groups, and the bytes of their parts and row digests."""
    with this_process():
        [samples] = index_sources(Run(recipe))
    records = score_source(recipe, recipe.sources[0], samples, run)
    paths = [record.path(number) for record in records for number in range(len(record.parts))]
    paths += [path.replace(".pq", ".rows") for path in paths]
    assert not any(recipe.storage.names(f"{record.table}/_units") for record in records)
    return records, [recipe.storage.read(path) for path in paths]


@pytest.mark.parametrize("has_captioner", [False, True])
def test_a_full_run_reads_and_decodes_each_image_a_fixed_number_of_times(
    counts, endpoint, has_captioner
):
    url, answers = endpoint
    answers.append("A mosaic of coloured squares.")
    captioner = {"engine": "openai", "base_url": url, "model": "m"} if has_captioner else {}
    recipe = make_recipe(
        captions={"operator": captioner},
        tokenize={"operator": {"level": 64}},
        pack={"packing": {"tokens_per_pack": 256}},
    )
    assert nextscale.run(recipe).tables["tokens/d-64"] == len(WIDE)
    # Scoring reads each file once, including the truncated 99.png. Kept images are read once more
    # later. A server adds one read for its request.
    scored = dict.fromkeys([*WIDTHS, 99], 1)
    reads = scored | dict.fromkeys(WIDE, 3 if has_captioner else 2)
    decodes = scored | dict.fromkeys(WIDE, 3 if has_captioner else 2)
    # `counts` has the reads and the decodes of each image, which is named after its width.
    # Before the run, the check of the level reads the first image, but does not decode it.
    assert counts == (reads | {WIDTHS[0]: 2}, decodes)
    assert take_inferred() == [*WIDE]


@pytest.mark.usefixtures("in_stages")
def test_an_interrupted_pass_gives_the_bytes_of_separate_passes(monkeypatch, counts):
    def groups(**pool):
        return model(**pool), model("odd", "width % 2 = 1", **pool), model("late", "mean > 125")

    expected = score(make_recipe(*groups(), workspace="separate"), separately)
    inferred = take_inferred()

    # A joint pass gives the same bytes, and the models receive the same images.
    _, decodes = counts
    decodes.clear()
    assert score(make_recipe(*groups(unit_rows=3, batch_rows=2), workspace="joint")) == expected
    assert take_inferred() == inferred
    # Only the group whose gate needs a model decodes its images again.
    # `expected[0]` has the records of the groups, of which the last is "late".
    num_late = expected[0][-1].num_rows
    assert 0 < num_late < len(WIDE)
    # The additional 1 is the truncated 99.png.
    assert decodes.total() == len(WIDTHS) + 1 + num_late

    # Each run commits one unit, and stops between the files of the next one.
    write = UnitWorker._write
    calls = count()

    def interrupt(*arguments):
        if next(calls) % 2:
            raise KeyboardInterrupt
        return write(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(UnitWorker, "_write", interrupt)
        for unit_rows in (1, 2, 2):
            with pytest.raises(KeyboardInterrupt):
                score(make_recipe(*groups(unit_rows=unit_rows)))
    assert score(make_recipe(*groups(unit_rows=3))) == expected


def test_a_pass_only_computes_outdated_rows(counts):
    """`take_inferred` returns the widths of the images that the models have newly received."""
    _, decodes = counts
    score(make_recipe())
    take_inferred()
    # A new operator in the cheap group does not run the model again.
    recipe = make_recipe(cheap=("clarity", "colour"))
    score(recipe)
    assert take_inferred() == []

    # A new image of width 88 is decoded once, and is the only row that both groups compute.
    decodes.clear()
    save(88)
    records, _ = score(recipe)
    assert (take_inferred(), decodes) == ([88], {88: 1})
    assert [run_of(recipe.storage, record)["rows_computed"] for record in records] == [1, 1]

    # The first group now reads images whose scores the second group already has.
    score(make_recipe(model(gate="width > 85"), model("all", None)))
    take_inferred()
    score(make_recipe(model(gate="width > 81"), model("all", None)))
    assert take_inferred() == [82]  # An earlier gate has admitted the wider images.


def test_a_follower_skips_its_stored_rows_in_every_part():
    def score_with_gate(gate):
        score(make_recipe(scores=[model(gate=gate), model("all", None)], rules=[]))
        return take_inferred()

    # The widths 80 to 85 are in the first part, and the others are in the second one.
    score_with_gate("key = '80.png'")
    # Only the first group computes the images that its wider gate admits.
    assert score_with_gate("key IN ('80.png', '81.png', '87.png')") == [81, 87]


@pytest.mark.parametrize("pool", [{"workers": 1}, {"max_failed": 0.5}])
def test_a_group_with_other_workers_or_limits_has_its_own_pass(counts, pool):
    score(make_recipe(model(), model("other", "width = 87", **pool)))
    _, decodes = counts
    # Images are named after their width. Only 87 passes the other gate, so it is decoded twice.
    assert decodes == dict.fromkeys([*WIDTHS, 99], 1) | {87: 2}


def test_rejected_images_reach_the_model_after_an_override_or_a_relaxed_rule(curate_here):
    """`curate` returns the rejected widths, and `take_inferred` the newly scored widths."""

    def curate(recipe):
        assert "scores/s/mean" in [table.table.table for table in outdated_tables(recipe)]
        curate_here(recipe)
        sql = "SELECT width FROM results WHERE reason = 'narrow' ORDER BY width"
        return [width for (width,) in nextscale.connect(recipe).sql(sql).fetchall()]

    # The images are 80 to 87 pixels wide, and the rule "narrow" keeps those from 83.
    assert (curate(make_recipe()), take_inferred()) == ([80, 81, 82], [*WIDE])
    # The relaxed rule would admit 81 and 82, which the model has not scored.
    *_, note = what_if_lines(make_recipe(), ["narrow: width > 80"])
    assert note.startswith("2 more ")

    Path("overrides.csv").write_text("80.png,keep")
    overrides = os.path.abspath("overrides.csv")
    assert (curate(make_recipe(overrides=overrides)), take_inferred()) == ([81, 82], [80])
    rules = [{"name": "narrow", "keep": "width >= 82"}, RULES[1]]
    assert (curate(make_recipe(overrides=overrides, rules=rules)), take_inferred()) == ([81], [82])


def by_name(min_width):
    """Return a rule that needs no media."""
    return {"name": "name", "keep": f"left(key, 2)::INT >= {min_width}"}


def reasons_by_width(recipe):
    return dict(query(recipe, "SELECT left(key, 2)::INT, reason FROM results"))


@pytest.mark.parametrize("gate", [None, "rules", "coalesce(width, 1) > 0"])
def test_a_rule_without_media_applies_before_they_are_read(curate_here, counts, gate):
    reads, _ = counts

    def curate(min_width, **sections):
        """Return the images that are read, and those that reach the model."""
        reads.clear()
        Path("log").write_text("")
        rules = [RULES[1], by_name(min_width)]
        recipe = make_recipe(model(gate=gate), rules=rules, **sections)
        curate_here(recipe)
        rejected = {width for width, reason in reasons_by_width(recipe).items() if reason == "name"}
        assert rejected.isdisjoint(reads)
        return sorted(rejected), take_inferred()

    assert curate(84) == ([80, 81, 82, 83], [84, 85, 86, 87])
    assert curate(86) == ([80, 81, 82, 83, 84, 85], [])
    assert curate(82) == ([80, 81], [82, 83])  # The stricter rule has lost no scores.
    Path("overrides.csv").write_text("80.png,keep")
    assert curate(82, overrides=os.path.abspath("overrides.csv")) == ([81], [80])


@pytest.mark.parametrize(
    "rule",
    [
        {"top": 0.5, "by": "clarity"},
        {"keep": "exact_group_size < 2"},
        {"keep": "NOT exact_duplicate"},
    ],
)
def test_the_same_samples_are_kept_as_if_all_were_read(curate_here, rule):
    Path("data/80.png").write_bytes(Path("data/87.png").read_bytes())
    late = {"name": "name", "keep": f"{by_name(82)['keep']} AND width > 0"}
    kept = []
    for workspace, by_key in (("early", by_name(82)), ("late", late)):
        rules = [{"name": "other", **rule}, by_key]
        recipe = make_recipe(workspace=workspace, rules=rules, duplicates={"perceptual": None})
        curate_here(recipe)
        kept.append({width for width, reason in reasons_by_width(recipe).items() if not reason})
    assert kept[0] == kept[1]


def test_a_takedown_reaches_the_copies_of_an_unread_image_and_hides_unread_copies(
    curate_here, capsys
):
    Path("data/80.png").write_bytes(Path("data/87.png").read_bytes())
    Path("data/81.png").write_bytes(Path("data/86.png").read_bytes())
    recipe = make_recipe(rules=[by_name(82)])
    curate_here(recipe)

    request = Request(where="key IN ('80.png', '86.png')", with_copies=True)
    assert forget_samples(recipe, request)
    assert re.search(r"(?m)^warning: .* 2 samples", capsys.readouterr().out)
    curate_here(recipe)
    keys = [key for (key,) in query(recipe, "SELECT key FROM results WHERE status = 'kept'")]
    assert sorted(keys) == ["82.png", "83.png", "84.png", "85.png"]
    assert not query(recipe, "SELECT sample_id FROM samples WHERE key = '81.png'")

    Path("data/79.png").write_bytes(Path("data/86.png").read_bytes())
    curate_here(recipe)
    assert not query(recipe, "SELECT sample_id FROM samples WHERE key = '79.png'")
    assert query(recipe, "SELECT count(*) FROM results WHERE reason = 'forgotten'") == [(5,)]


def test_an_unread_page_can_be_forgotten_and_the_others_are_still_shown(curate_here):
    pages = [{"texts": ["A page.", None], "images": [None, f"{n}.png"], "n": n} for n in (80, 81)]
    save_rows("data/pages.jsonl", pages)
    rules = [{"name": "first", "keep": "(metadata ->> 'n')::INT = 80"}]
    recipe = nextscale.load_recipe(
        save_recipe("data", "jsonl", media="web", decide={"rules": rules})
    )
    curate_here(recipe)
    assert forget_samples(recipe, Request(where="(metadata ->> 'n')::INT = 81"))
    [(kept,)] = query(recipe, "SELECT sample_id FROM results WHERE status = 'kept'")
    [row] = read_samples(nextscale.connect(recipe), recipe.sources, "data", [kept])
    assert row["error"] is None


@pytest.mark.parametrize(
    "rule", [{"keep": "mean > 1"}, {"top": 0.5, "by": "clarity"}, {"keep": "NOT exact_duplicate"}]
)
def test_the_gate_ends_at_a_rule_that_needs_a_model_or_other_samples(rule):
    rules = [{"name": "a", "keep": "width > 1"}, {"name": "b", **rule}, RULES[0]]
    recipe = make_recipe(rules=rules, duplicates={"perceptual": None})
    assert [rule.name for rule in skipping_rules(recipe, recipe.scores[1])] == ["a"]


@pytest.mark.usefixtures("ray_session")
def test_the_stages_on_ray_give_the_same_bytes(monkeypatch):
    with this_process():
        expected = score(make_recipe(workspace="separate"), separately)
    take_inferred()
    staged_dataset = Mock(wraps=on_ray._staged_dataset)
    monkeypatch.setattr(on_ray, "_staged_dataset", staged_dataset)
    recipe = make_recipe(model(num_gpus=1, workers=1, cpu_workers=1, unit_rows=1, batch_rows=1))
    assert score(recipe) == expected
    assert take_inferred() == [*WIDE]

    # The shared pass counts its units for the first group, and its GPU time for the model group.
    cheap, models = (run_of(recipe.storage, record) for record in expected[0])
    assert (cheap["gpu_s"], models["units"]) == (0, 0)
    assert models["gpu_s"] >= cheap["device_s"] > 0

    # Small units share a task, but keep their own files.
    assert [call.kwargs["num_blocks"] for call in staged_dataset.mock_calls] == [2]
    assert cheap["units"] == expected[0][0].num_rows > 8


@pytest.mark.nightly
@pytest.mark.usefixtures("ray_session")
def test_a_row_that_crashes_a_later_score_group_fails_only_in_that_group():
    # The model ends its process at the image of width 85.
    recipe = make_recipe(model(fatal_width=85, workers=1, batch_rows=1))
    (cheap, models), _ = score(recipe)
    # The one failure of the cheap group is the truncated 99.png.
    assert (cheap.num_failed, models.num_rows, models.num_failed) == (1, len(WIDE), 1)
    sql = "SELECT width FROM scores WHERE mean_error.type = 'crashed' AND clarity IS NOT NULL"
    assert nextscale.connect(recipe).sql(sql).fetchall() == [(85,)]


@pytest.mark.nightly
@pytest.mark.usefixtures("siglip2")
def test_each_network_of_the_starter_sees_an_image_once(photos, counts, monkeypatch):
    Path("photos").mkdir()
    photo = Image.open(photos / "coffee.png")
    photo.save("photos/1.jpg", quality=92)
    photo.filter(ImageFilter.GaussianBlur(6)).save("photos/2.jpg")
    photo.resize((150, 100)).save("photos/3.jpg")
    for name in "123":
        Path(f"photos/{name}.txt").write_text("A cup of coffee on a wooden table.")
    init.create_recipe("images", "photos")
    recipe = nextscale.load_recipe("images.yaml")
    for counter in counts:
        counter.clear()  # `init` reads the first samples.
    passes = Counter()

    def count_passes(owner):
        infer = owner.infer

        def counted(operator, batch, inputs):
            passes[owner] += len(batch)
            return infer(operator, batch, inputs)

        monkeypatch.setattr(owner, "infer", counted)

    count_passes(ImageFeatures)
    count_passes(Aesthetics)
    read_edges = Mock(wraps=signature.read_edges)
    monkeypatch.setattr(signature, "read_edges", read_edges)
    with this_process():
        nextscale.run(recipe, until="curate")
    reasons = nextscale.connect(recipe).sql("SELECT reason FROM results ORDER BY key").fetchall()
    assert reasons == [(None,), ("blurred",), ("small",)]
    # Only the kept image 1 reaches the networks, and its document does not read it again.
    assert passes == {ImageFeatures: 1, Aesthetics: 1}
    assert read_edges.call_count == 1
    # `counts` has the reads and the decodes of each image.
    assert counts == ({1: 1, 2: 1, 3: 1}, {1: 1, 2: 1, 3: 1})


def test_stricter_rules_and_other_datasets_lose_no_scores(curate_here):
    def curate(dataset, min_width):
        rules = [{"name": "narrow", "keep": f"width >= {min_width}"}, RULES[1]]
        recipe = make_recipe(rules=rules, dataset=dataset)
        curate_here(recipe)
        return recipe

    first_recipe = curate("a", 81)
    assert take_inferred()

    # Dataset "a" has scored all widths from 81, so the model does not run for dataset "b".
    curate("b", 86)
    curate("b", 82)
    assert not take_inferred()
    assert not outdated_tables(first_recipe)
    min_scored_widths = query(
        first_recipe, "SELECT dataset, min(width) FROM results WHERE mean IS NOT NULL GROUP BY 1"
    )
    assert dict(min_scored_widths) == {"a": 81, "b": 82}


@pytest.mark.integration
@pytest.mark.usefixtures("ray_session")
def test_gpu_workers_start_once_for_all_sources(monkeypatch):
    folder = os.path.abspath("data")
    sources = [{"name": name, "kind": "folder", "path": folder, "part_rows": 6} for name in "abc"]

    def score_all(workspace, **pool):
        recipe = make_recipe(model(**pool), workspace=workspace, sources=sources)
        with this_process():
            samples = index_sources(Run(recipe))
        tables = score_sources(recipe, recipe.sources, samples)
        records = [record for records in tables.values() for record in records]
        assert not any(recipe.storage.names(f"{record.table}/_units") for record in records)
        rows_computed = [run_of(recipe.storage, record)["rows_computed"] for record in records]
        return rows_computed, [recipe.storage.read(p) for record in records for p in record.paths()]

    with this_process():
        expected = score_all("alone")
    assert take_inferred() == sorted([*WIDE] * 3)

    staged_dataset = Mock(wraps=on_ray._staged_dataset)
    monkeypatch.setattr(on_ray, "_staged_dataset", staged_dataset)
    assert score_all("staged", num_gpus=1, workers=1, unit_rows=4) == expected
    assert take_inferred() == sorted([*WIDE] * 3)
    assert staged_dataset.call_count == 1
