"""Retries compute only failed rows, and may be killed.

The driver that is killed is retry_driver.py. It joins the session of all tests.
"""

import dataclasses
import hashlib
import json
import math
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import ray

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import ERROR, REJECTIONS
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import Part, TableRecord, load_record
from nextscale.pipelines.decisions.duplicates.find import Duplicates, Perceptual
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.engine.execution import run_phase
from nextscale.pipelines.engine.pool import Retry
from nextscale.pipelines.recipes.images import ImageDocuments, ImageRecipe
from nextscale.pipelines.run import curate
from nextscale.pipelines.sources.index import index_phase
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.source import Source
from nextscale.tools.workspace.retry import RetryCounts, check_choice, failed_rows
from tests.answers import read_answers
from tests.chat_server import chat_server, completion
from tests.pipelines.conftest import this_process
from tests.tools.workspace.retry_driver import (
    captioned_recipe,
    make_recipe,
    run_retry,
)

MISSING = ("china.jpg", "coffee.png", "rocket.jpg")


def parts(recipe: ImageRecipe) -> dict[str, list[str]]:
    """Return the hash of every part of every table."""
    storage = recipe.storage
    return {
        record.table: [
            hashlib.sha256(storage.read(record.path(part))).hexdigest()
            for part in range(len(record.parts))
        ]
        for record in catalog.records(storage)
    }


def computed(recipe: ImageRecipe) -> dict[str, int]:
    """Return the number of rows that each phase computed since the last call."""
    storage = recipe.storage
    records = [storage.read_json(f"runs/{name}") for name in storage.names("runs")]
    storage.remove("runs")
    return {run["table"]: run["rows_computed"] for run in records if "rows_computed" in run}


@pytest.fixture
def linked(photos: Path, tmp_path: Path) -> Path:
    """Two tables of URIs. Some of the files do not exist yet."""
    folder = tmp_path / "images"
    shutil.copytree(photos, folder)
    (folder / "none.jpg").write_bytes(b"")
    names = sorted(path.name for path in folder.iterdir() if path.suffix in (".jpg", ".png"))
    second_table_names = sorted({"astronaut.png", "flower.jpg"})
    for number, table_names in enumerate(
        (sorted({*names} - {*second_table_names}), second_table_names)
    ):
        table = pa.table(
            {"image": table_names, "caption": [f"An image of {name}." for name in table_names]}
        )
        pq.write_table(table, folder / f"{number}.parquet")
    (folder / "later").mkdir()
    for name in MISSING:
        (folder / name).rename(folder / "later" / name)
    return folder


@pytest.mark.integration
def test_a_retry_recovers_the_rows_of_files_that_arrive_later(tmp_path: Path, linked: Path) -> None:
    recipe = make_recipe(tmp_path / "ws", linked)
    curate(recipe)
    before = {r.table: r for r in catalog.records(recipe.storage)}
    # The three files of `MISSING` and the empty `none.jpg` fail.
    assert before["scores/p/heuristics"].num_failed == 4
    # This call resets the counts of computed rows.
    computed(recipe)
    missing_rows = Retry(stage="load", type="missing")

    # The files are still missing: no table changes.
    # `RetryCounts` contains the table, the number of tried rows and the number of recovered rows.
    assert run_retry(recipe, missing_rows) == [RetryCounts("scores/p/heuristics", 3, 0)]
    assert computed(recipe) == {"scores/p/heuristics": 3}
    assert {r.table: r for r in catalog.records(recipe.storage)} == before

    # One file has arrived: only its row is computed in later tables.
    (linked / "later" / MISSING[0]).rename(linked / MISSING[0])
    assert run_retry(recipe, missing_rows) == [RetryCounts("scores/p/heuristics", 3, 1)]
    assert computed(recipe) == {
        "scores/p/heuristics": 3,
        "captions/photos": 1,
        "documents/photos": 1,
    }
    after = {r.table: r for r in catalog.records(recipe.storage)}
    for table in ("scores/p/heuristics", "captions/photos", "documents/photos"):
        # The other part keeps its file.
        assert after[table].parts[1] == before[table].parts[1]

    # The other two files arrive.
    for name in MISSING[1:]:
        (linked / "later" / name).rename(linked / name)
    # `Retry()` selects all three failed rows. Only the empty `none.jpg` fails again.
    assert run_retry(recipe, Retry()) == [RetryCounts("scores/p/heuristics", 3, 2)]
    curate(recipe)
    assert computed(recipe) == {
        "scores/p/heuristics": 3,
        "captions/photos": 2,
        "documents/photos": 2,
    }

    # The result equals that of a new workspace that had all files from the start.
    fresh = make_recipe(tmp_path / "fresh", linked)
    curate(fresh)
    assert parts(recipe) == parts(fresh)
    for retried_record, fresh_record in zip(
        catalog.records(recipe.storage), catalog.records(fresh.storage), strict=True
    ):
        assert retried_record.version == fresh_record.version


def test_a_retry_indexes_a_repaired_sidecar(tmp_path: Path, photos: Path) -> None:
    folder = tmp_path / "images"
    shutil.copytree(photos, folder)
    sidecar = folder / "coffee.json"
    intact_bytes = sidecar.read_bytes()
    # The sidecar keeps its size and modification time, so that the listing does not change.
    modified_ns = sidecar.stat().st_mtime_ns
    # Replacing the opening brace makes the JSON invalid.
    sidecar.write_bytes(intact_bytes.replace(b"{", b"["))
    os.utime(sidecar, ns=(modified_ns, modified_ns))
    storage = Storage(str(tmp_path / "ws"))
    source = Source(name="p", kind="folder", path=str(folder), part_rows=5)
    phase = index_phase(storage, source, list_source(source))
    failed_record = run_phase(storage, phase)
    assert failed_record.num_failed == 1

    # A normal run does not notice the repair, but a retry does.
    sidecar.write_bytes(intact_bytes)
    os.utime(sidecar, ns=(modified_ns, modified_ns))
    assert index_phase(storage, source, list_source(source)).materialize(storage) == failed_record
    repaired_record = run_phase(storage, index_phase(storage, source, list_source(source)), Retry())
    assert (repaired_record.num_failed, repaired_record.num_rows) == (0, failed_record.num_rows)
    assert repaired_record.fingerprint == failed_record.fingerprint
    assert repaired_record.version != failed_record.version

    # The repaired table equals the table of a new workspace.
    fresh_record = run_phase(
        Storage(str(tmp_path / "fresh")), index_phase(storage, source, list_source(source))
    )
    for number in range(len(fresh_record.parts)):
        content = storage.read(repaired_record.path(number))
        assert content == (tmp_path / "fresh" / fresh_record.path(number)).read_bytes()


def test_a_row_that_failed_in_several_noise_variants_is_counted_once(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))

    def table(name: str, types: list[str]) -> TableRecord:
        rows = [
            {"doc_id": f"{n}", "error": {"stage": "codes", "type": type_, "message": "m"}}
            for n, type_ in enumerate(types)
        ]
        schema = pa.schema([("doc_id", pa.string()), ERROR.remove_metadata()])
        failed_table = pa.Table.from_pylist(rows, schema=schema)
        storage.write_part(f"{name}/v/part-00000.parquet", failed_table, schema, "doc_id")
        part = Part("v/part-00000.parquet", len(rows), len(rows))
        return TableRecord(name, "f", "r", "doc_id", (part,))

    # Each list contains the error types of the documents 0, 1, 2 and so on.
    tokens = [
        table("tokens/photos-256", ["corrupt", "corrupt", *REJECTIONS]),
        table("tokens/photos-256-r1", ["corrupt", "corrupt", *REJECTIONS]),
        table("tokens/photos-256-r2", ["corrupt", "corrupt", "lost"]),
    ]
    # Documents 0 and 1 are corrupt in all variants. Rejections do not count as failures.
    assert failed_rows(storage, tokens) == {("codes", "corrupt"): 2, ("codes", "lost"): 1}
    # Different sources have different rows, so their failures are added up.
    scores = [table(f"scores/{name}/heuristics", ["corrupt"] * 2) for name in ("a", "b")]
    assert failed_rows(storage, [*scores, *tokens])["codes", "corrupt"] == 4


def test_an_invalid_retry_is_rejected_before_any_work(curated: ImageRecipe) -> None:
    def error_of(recipe: ImageRecipe, choice: Retry) -> str:
        with pytest.raises(ConfigError) as raised:
            check_choice(recipe, choice)
        assert "\n" not in str(raised.value)
        return str(raised.value)

    # For a misspelled stage, the message lists the existing failures with their numbers of rows.
    message = error_of(curated, Retry(stage="prob"))
    assert "no failed row matches prob:*" in message
    # `half.png` failed in the index and in all later tables, but is one row.
    for failure_count in (
        "probe:truncated (1)",
        "index:bad_sidecar (1)",
        "probe:unknown_format (1)",
    ):
        assert failure_count in message

    # `Retry(stage, type)` must match at least one failed row.
    assert "no failed row matches probe:lost" in error_of(curated, Retry("probe", "lost"))
    check_choice(curated, Retry("probe", "truncated"))
    check_choice(curated, Retry())

    # The tables must exist, and must have the parameters of the recipe.
    changed_recipe = dataclasses.replace(curated, documents=ImageDocuments(level=512))
    assert "the parameters of documents/mixed have changed" in error_of(changed_recipe, Retry())
    renamed_recipe = dataclasses.replace(curated, dataset="other")
    assert "decisions/other does not exist: run `nextscale curate`" in error_of(
        renamed_recipe, Retry()
    )


@pytest.mark.integration
def test_a_retry_requires_unchanged_rules(
    recipe: ImageRecipe, curate_here: Callable[[ImageRecipe], TableRecord]
) -> None:
    duplicates = Duplicates(memory_gb=0.5)
    curated_recipe = dataclasses.replace(recipe, duplicates=duplicates)
    curate_here(curated_recipe)
    check_choice(curated_recipe, Retry())

    # Each change of the recipe is listed with the table that the error must name.
    rules = Decide(rules=(Rule(name="small", keep="width >= 100"),))
    changes: tuple[tuple[str, dict[str, Any]], ...] = (
        (
            "duplicates/mixed/perceptual",
            {"duplicates": Duplicates(memory_gb=0.5, perceptual=Perceptual(radius=2))},
        ),
        (
            "duplicates/mixed/exact",
            {"duplicates": dataclasses.replace(duplicates, gate="width > 99")},
        ),
        ("decisions/mixed", {"decide": rules}),
    )
    for table, change in changes:
        message = f"parameters of {table} .*nextscale curate"
        with pytest.raises(ConfigError, match=message):
            check_choice(dataclasses.replace(curated_recipe, **change), Retry())


@dataclass
class Endpoint:
    """Chat completions whose text contains a hash of the request."""

    url: str = ""
    num_rejected: int = 5  # The first requests, up to this number, always fail.
    max_answers: float = math.inf  # Later requests hang until the test ends.
    has_ended: threading.Event = field(default_factory=threading.Event)
    rejected: set[str] = field(default_factory=set)
    requests: list[str] = field(default_factory=list)

    def respond(self, request: Any) -> tuple[int, bytes]:
        name = hashlib.sha256(json.dumps(request).encode()).hexdigest()
        if len(self.requests) >= self.max_answers:
            self.has_ended.wait()
            return 503, b"{}"
        self.requests.append(name)
        if len(self.rejected) < self.num_rejected:
            self.rejected.add(name)
        if name in self.rejected:
            return 400, b'{"error": {"message": "no"}}'
        return 200, completion(f"An image whose request begins with {name[:12]} is described here.")


@pytest.fixture
def endpoint() -> Iterator[Endpoint]:
    endpoint = Endpoint()
    with chat_server(endpoint.respond) as endpoint.url:
        yield endpoint
        endpoint.has_ended.set()


@pytest.mark.nightly
@pytest.mark.usefixtures("ray_session")
def test_a_killed_retry_of_captions_resumes_without_repeating_requests(
    tmp_path: Path, photos: Path, endpoint: Endpoint
) -> None:
    workspace = tmp_path / "ws"
    recipe = captioned_recipe(workspace, photos, endpoint.url)
    with this_process():  # Only the retries need Ray.
        curate(recipe)
    before = {r.table: r for r in catalog.records(recipe.storage)}
    # There are eight photos, and the endpoint rejects the requests for five of them.
    assert before["captions/photos"].num_failed == before["documents/photos"].num_failed == 5
    assert len(endpoint.requests) == 8

    # The endpoint now accepts two requests, and then hangs.
    failed_requests = set(endpoint.rejected)
    endpoint.num_rejected = 0
    endpoint.max_answers = 2
    endpoint.rejected.clear()
    endpoint.requests.clear()

    # The retry is killed when two of the five answers are stored.
    job = {"workspace": str(workspace), "photos": str(photos), "url": endpoint.url}
    job["address"] = ray.get_runtime_context().gcs_address
    with open(tmp_path / "driver.log", "w") as log:
        # The driver retries the failed captions.
        driver = subprocess.Popen(
            [sys.executable, "-m", "tests.tools.workspace.retry_driver", json.dumps(job)],
            stdout=log,
            stderr=log,
            cwd=Path(__file__).parents[3],
        )
    deadline = time.monotonic() + 120

    def count_answers() -> int:
        return len(read_answers(workspace))

    while len(endpoint.requests) < 2 or count_answers() < 3 + 2:
        assert driver.poll() is None, (tmp_path / "driver.log").read_text()
        assert time.monotonic() < deadline, (tmp_path / "driver.log").read_text()
        time.sleep(0.02)
    driver.send_signal(signal.SIGKILL)
    driver.wait()
    time.sleep(1)  # The driver's workers need time to stop.

    # The previous version of the table is still in use.
    num_stored = count_answers() - 3
    assert num_stored == 2
    curate(recipe)
    assert {r.table: r for r in catalog.records(recipe.storage)} == before

    # A second retry recovers all 5 of the 5 failed rows in both tables.
    num_requests = len(endpoint.requests)
    endpoint.max_answers = math.inf
    outcomes = run_retry(recipe, Retry(stage="caption"))
    assert outcomes == [RetryCounts("captions/photos", 5, 5), RetryCounts("documents/photos", 5, 5)]
    # Only failed rows were requested, and stored answers were not requested again.
    assert set(endpoint.requests) == failed_requests
    assert len(endpoint.requests) - num_requests == 5 - num_stored
    assert not list(workspace.glob("captions/photos/_units/**/*.pq"))

    # The result equals that of a new workspace in which no request failed.
    fresh = captioned_recipe(tmp_path / "fresh", photos, endpoint.url)
    with this_process():
        curate(fresh)
    retried_hashes = parts(recipe)
    fresh_hashes = parts(fresh)
    captions = [
        pa.concat_tables(
            compared_recipe.storage.read_table(record.path(part))
            for part in range(len(record.parts))
        )
        for compared_recipe in (recipe, fresh)
        if (record := load_record(compared_recipe.storage, "captions/photos")) is not None
    ]
    # Everything except the duration of the requests is equal.
    timing_columns = [name for name in captions[0].column_names if name == "latency_s"]
    assert captions[0].drop_columns(timing_columns) == captions[1].drop_columns(timing_columns)
    for table in retried_hashes.keys() - ({"captions/photos"} if timing_columns else set()):
        assert retried_hashes[table] == fresh_hashes[table]

    # The same command again does not find anything to do.
    assert run_retry(recipe, Retry(stage="caption")) == []
