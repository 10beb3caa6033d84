"""Estimates compared with complete tables, and a recipe that runs through all phases."""

import math
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pytest
import yaml
from PIL import Image

from nextscale.infra.schema import ERROR_TYPE
from nextscale.infra.store.s3 import S3Client
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.operators.image.probe import Probe
from nextscale.pipelines.engine import session
from nextscale.pipelines.engine.table import Table, materialize
from nextscale.pipelines.recipes.load import build_recipe, load_recipe
from nextscale.pipelines.run import curate
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.extract_codes.token_tables import token_phases
from nextscale.tools.commands.cli import main
from nextscale.tools.estimate.estimate import (
    VLM_NUMBERS,
    _measure_rows,
    _round,
    estimate,
    measure_recipe,
    scale_table,
    value_range,
)
from nextscale.tools.estimate.sample import sample_sources
from tests.pipelines.projects import stored_pack_table
from tests.small_tokenizer import write_small_tokenizer


@pytest.mark.integration
def test_ranges_contain_the_truth_as_often_as_they_claim(tmp_path: Path) -> None:
    """Scale 100 random samples up to a table of 250 rows, and count the correct ranges."""
    (tmp_path / "images").mkdir()
    for number in range(250):
        (tmp_path / f"images/{number}.jpg").write_bytes(b"not decoded")
    source = Source(name="photos", kind="folder", path=str(tmp_path / "images"))
    # Sampling all 250 rows gives the ids for a table with 20% failures and images of random sizes.
    ids = sample_sources([source], 250, 0).ids
    rng = np.random.default_rng(0)
    errors = [{"stage": "probe", "type": "damaged"} if rng.random() < 0.2 else None for _ in ids]
    images = [rng.bytes(int(size)) for size in rng.lognormal(8, 0.5, len(ids))]
    schema = pa.schema([("sample_id", pa.string()), ("error", ERROR_TYPE), ("image", pa.binary())])
    table = pa.table({"sample_id": ids, "error": errors, "image": images}, schema)
    storage = Storage(str(tmp_path / "workspace"))
    storage.write_part("all/part", table, schema, "sample_id")
    num_failed = len(ids) - errors.count(None)
    truth = {"rows": len(ids), "kept": len(ids) - num_failed, "failed": num_failed}
    truth["size_bytes"] = len(storage.read("all/part"))

    # `value_range` promises to contain the true value at least 9 times out of 10.
    hits: Counter[str] = Counter()
    for seed in range(100):
        # Each seed samples 60 of the rows.
        sample = sample_sources([source], 60, seed)
        rows = table.filter(pc.is_in(table["sample_id"], pa.array(sample.ids)))
        storage.write_part("sampled/part", rows, schema, "sample_id")
        record = TableRecord("sampled", "f", "r", "sample_id", (Part("part", len(rows)),))
        scaled = scale_table(storage, record, sample)
        for field, value in truth.items():
            _, low, high = value_range(getattr(scaled, field))
            # The margin only allows for floating-point rounding.
            hits[field] += low - 1e-6 <= value <= high + 1e-6
    assert min(hits[field] for field in truth) >= 90, hits


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The recipe section of a small tokenizer."""
    weights = tmp_path_factory.mktemp("tokenizer") / "small.safetensors"
    write_small_tokenizer(weights)
    return {"use": "nextscale", "weights": str(weights)}


@pytest.fixture
def recipe(tmp_path: Path, photos: Path, tokenizer: dict[str, str]) -> str:
    """A recipe from photos to packs, with limits that a sample can reach."""
    path = tmp_path / "recipe.yaml"
    pool = {"batch_rows": 4}
    scores = {"name": "heuristics", "operators": ["perceptual_hash", "clarity"], "pool": pool}
    tree = {
        "dataset": "photos",
        "workspace": str(tmp_path / "workspace"),
        "sources": [{"name": "photos", "kind": "folder", "path": str(photos)}],
        "scores": [scores],
        "decide": {
            "rules": [{"name": "best", "top": 0.9, "by": "clarity"}],
            "balance": {"by": "source", "cap": 6},
        },
        "tokenizer": tokenizer,
        "tokenize": {"pool": pool},
        "pack": {"packing": {"tokens_per_pack": 2816}},
    }
    path.write_text(yaml.safe_dump(tree))
    return str(path)


@pytest.mark.integration
def test_a_sample_runs_through_all_phases_up_to_the_packs(
    recipe: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    endpoint: tuple[str, list[Any]],
) -> None:
    url, answers = endpoint
    answers += [f"Boat number {number} leaves the harbour at night." for number in range(90)]
    operator = f"captions.operator={{engine: openai, model: m, base_url: '{url}'}}"
    assert main(["estimate", recipe, "--rows", "60", "prices.cpu_hour=1000", operator]) == 0

    # The output has one line per table, which starts with the table's name.
    lines = [line.split() for line in capsys.readouterr().out.splitlines()]
    rows = {line[0]: line[1:] for line in lines}
    tables = ["samples/photos", "scores/photos/heuristics", "component_decisions/photos-256"]
    tables += ["decisions/photos", "captions/photos"]
    tables += ["documents/photos", "tokens/photos-256", "packs/photos-256"]
    assert [name for name in rows if "/" in name] == tables
    # The columns are rows and kept rows. Balancing caps the eight photos at six.
    assert rows["decisions/photos"][:2] == ["8", "6"]
    assert rows["tokens/photos-256"][:2] == ["6", "6"]
    assert "price:" in rows

    # The estimate stores the model's answers, so the real run does not request them again.
    assert {path.name for path in (tmp_path / "workspace").iterdir()} == {"leases", "answers"}
    # The server rotates `answers` with each request, so the first item reveals any new request.
    [next_answer, *_] = answers
    assert next_answer != "Boat number 0 leaves the harbour at night."
    assert curate(load_recipe(recipe, [operator])).num_rows == 6
    assert answers[0] == next_answer


def test_score_groups_are_measured_in_one_pass_that_includes_host_time(
    tmp_path: Path, photos: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session, "MIN_SECONDS", math.inf)  # Rows are counted in this process.
    decoded_rows = []
    decode = Probe.__call__

    def count_rows(probe: Probe, batch: pa.Table) -> pa.Table:
        decoded_rows.append(len(batch))
        return decode(probe, batch)

    monkeypatch.setattr(Probe, "__call__", count_rows)
    groups = [{"name": name, "operators": [name]} for name in ("clarity", "aesthetics")]
    sources = [{"name": "s", "kind": "folder", "path": str(photos)}]
    tree = {"dataset": "d", "workspace": str(tmp_path), "sources": sources, "scores": groups}
    with session.lazy_session(None, 1, (), ()):
        # The estimate samples 20 rows. Its first phase is the table of samples.
        (_, first_group, second_group, *later_phases), notes = estimate(build_recipe(tree), 20)

    # Each image is decoded once for both groups. Element 0 of a field is its point estimate.
    assert sum(decoded_rows) == first_group.rows[0] == second_group.rows[0]
    # The first group is charged for the whole pass. `host_s` is its time outside of networks.
    assert 0 < first_group.host_s[0] < first_group.cpu_s[0]
    assert not second_group.cpu_s.any()
    assert not any(phase.host_s.any() for phase in later_phases)
    [note] = [note for note in notes if "cores per GPU" in note]
    # Without a GPU, the note assumes `GPU_ROWS_PER_S`, which is 1000.
    assert f"about {math.ceil(1000 * first_group.host_s[0] / first_group.rows[0]):,} cores" in note


@pytest.mark.integration
@pytest.mark.parametrize(
    ("level", "expected", "rate"), [(256, ["890 images per second"], "890"), (64, [], "1,000")]
)
def test_a_slow_tokenizer_gets_the_speed_that_a_gpu_has_at_its_level(
    photos, tmp_path, tokenizer, monkeypatch, level, expected, rate
):
    monkeypatch.setattr(session, "MIN_SECONDS", math.inf)
    monkeypatch.setattr("nextscale.tools.estimate.estimate._tokenizes_slowly", lambda *_: True)
    tree = {
        "dataset": "photos",
        "workspace": str(tmp_path / "workspace"),
        "sources": [{"name": "photos", "kind": "folder", "path": str(photos)}],
        "scores": [{"name": "heuristics", "operators": ["clarity"]}],
        "documents": {"level": 256, "allow_no_text": True},
        "tokenizer": tokenizer,
        "tokenize": {"operator": {"level": level}},
    }

    _, notes = measure_recipe(build_recipe(tree), 20, 0, None, 1)

    assert any(note.startswith("without a GPU, tokenizing takes") for note in notes)
    assert [note.split("encodes ")[1] for note in notes if "H200" in note] == expected
    [note] = [note for note in notes if note.startswith("with GPUs, tokens/")]
    assert note.endswith(f"per GPU that computes {rate} rows per second")


@pytest.mark.nightly
def test_estimated_s3_requests_are_close_to_the_requests_of_a_real_run(
    s3: str, tmp_path: Path, tokenizer: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The sample has a sixth of the rows, and one part and few units instead of many."""
    monkeypatch.setattr(session, "MIN_SECONDS", math.inf)  # Requests are counted in this process.
    rng = np.random.default_rng(0)
    bucket = Storage(s3)
    for number in range(120):
        image = Image.fromarray(rng.integers(0, 256, (8, 8, 3), np.uint8)).resize((70, 70))
        image.save(tmp_path / "image.jpg")
        bucket.write(f"photos/{number}.jpg", (tmp_path / "image.jpg").read_bytes())
        bucket.write(f"photos/{number}.txt", f"Colour field number {number}".encode())
    pool = {"batch_rows": 10, "unit_rows": 10}
    tree = {
        "dataset": "photos",
        "workspace": f"{s3}/workspace",
        "sources": [{"name": "photos", "kind": "folder", "path": f"{s3}/photos", "part_rows": 40}],
        "scores": [{"name": "heuristics", "operators": ["clarity"], "pool": pool}],
        "documents": {"level": 64, "pool": pool},
        "tokenizer": tokenizer,
        "tokenize": {"operator": {"level": 64}, "pool": pool},
        "pack": {"packing": {"tokens_per_pack": 2816}},
    }
    recipe = build_recipe(tree)
    actual_requests: Counter[str] = Counter()
    tables = [""]
    call = S3Client._call_s3

    def count(*arguments: Any, **options: Any) -> Any:
        actual_requests[tables[-1]] += 1
        return call(*arguments, **options)

    def run(storage: Storage, phase: Table) -> TableRecord:
        tables.append(phase.table)
        return materialize(storage, phase)

    with session.lazy_session(None, 1, (), ()):
        phases, _ = estimate(recipe, 20)
        monkeypatch.setattr(S3Client, "_call_s3", count)
        tokens = [run(recipe.storage, p) for p in token_phases(recipe, curate(recipe, run))]
        run(recipe.storage, stored_pack_table(recipe, *tokens))

    # Element 0 is the point estimate. It may be off by 20% in total, and by 25% or 50 requests for
    # a single table.
    estimated_requests = {phase.table: phase.requests[0] for phase in phases}
    assert [*estimated_requests] == tables[1:]
    assert sum(estimated_requests.values()) == pytest.approx(actual_requests.total(), rel=0.2)
    for table in tables[1:]:
        assert estimated_requests[table] == pytest.approx(
            actual_requests[table], rel=0.25, abs=50
        ), table


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--rows", "5"], "--rows is 5: use at least 20"),
        (["decide.rules=[{name: a, keep: sharp > 1}]"], "`sharp`"),
    ],
)
def test_invalid_arguments_are_rejected(
    recipe: str, capsys: pytest.CaptureFixture[str], arguments: list[str], message: str
) -> None:
    assert main(["estimate", recipe, *arguments]) == 2
    assert message in capsys.readouterr().err


def test_numbers_that_round_to_100_have_no_exponent():
    assert [_round(number) for number in (1.26, 12.6, 99.7)] == ["1.3", "13", "100"]


def test_the_transitions_of_a_clip_are_counted_once():
    transition = dict.fromkeys(VLM_NUMBERS.values(), 3)
    # The clip's totals already include its two transitions.
    totals = dict.fromkeys(VLM_NUMBERS.values(), 6)
    clip = totals | {"prompt_hash": "a", "variants": None, "transitions": [transition] * 2}
    measured = _measure_rows(pa.Table.from_pylist([clip]), file_bytes=0)
    assert {measured[name].item() for name in VLM_NUMBERS} == {6}
