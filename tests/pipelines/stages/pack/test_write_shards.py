"""Shards equal those of documents that are read one by one, for all sizes of groups and runs."""

import dataclasses
import hashlib
import io
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.schema import TOKENS
from nextscale.infra.sequence.paper_schedules import ROWS
from nextscale.infra.sequence.segments import stored_input_codes
from nextscale.infra.store.s3 import S3Client
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.packing.cost import Coefficients
from nextscale.packing.index import INDEX
from nextscale.packing.members import Document, documents_from_tokens
from nextscale.packing.plan import PLAN
from nextscale.packing.shards import PACK_INDEX, shard_name, write_shard
from nextscale.pipelines.engine import exchange
from nextscale.pipelines.stages.pack import shuffle, write_shards
from nextscale.pipelines.stages.pack.write_shards import ShardJob, estimate_requests
from tests.schedules import first_scales

PACKS_PER_SHARD = 4
NUM_CODES = 64
COST = Coefficients(per_token=2.0, per_pair=0.5, per_loss=10.0, per_pack=7.0)
BARE = pa.schema([field.remove_metadata() for field in TOKENS])


def make_row(name: str, rng: np.random.Generator) -> dict[str, object]:
    """A document of one to four texts and images, as a row of tokens; one in ten has failed."""
    segments: list[dict[str, object]] = []
    for _ in range(int(rng.integers(1, 5))):
        if rng.random() < 0.5:
            ids = rng.integers(0, 100, int(rng.integers(1, 30))).tolist()
            segments.append({"kind": "text", "loss": True, "text_ids": ids})
            continue
        schedule = first_scales(int(rng.integers(len(ROWS))), 3)
        codes = rng.integers(0, NUM_CODES, (2, schedule.num_codes)).tolist()
        image = {"kind": "image", "role": "target", "loss": True, "schedule": str(schedule)}
        image |= {"input_xor": np.bitwise_xor(*codes).tolist(), "target_codes": codes[1]}
        segments.append(image | {"sampled": [1, 2, 3], "flipped": [0, 0, 0]})
    failed = {"stage": "tokenize", "type": "broken", "message": ""} if rng.random() < 0.1 else None
    row = {"doc_id": hashlib.md5(name.encode()).hexdigest(), "task": "t2i", "source": name[:1]}
    return row | {"segments": None if failed else segments, "error": failed}


def write_table(
    storage: Storage, name: str, seed: int, sizes: tuple[int, ...]
) -> tuple[TableRecord, list[pa.Table]]:
    rng = np.random.default_rng(seed)
    parts = []
    tables = []
    for number, size in enumerate(sizes):
        rows = [make_row(f"{name}{number}{i}", rng) for i in range(size)]
        table = pa.Table.from_pylist(rows, schema=BARE)
        file = f"v/part-{number:05d}.parquet"
        storage.write_part(f"tokens/{name}/{file}", table, TOKENS, "doc_id")
        parts.append(Part(file, size))
        tables.append(storage.read_table(f"tokens/{name}/{file}"))
    record = TableRecord(f"tokens/{name}", name, name, "doc_id", tuple(parts), {})
    return record, tables


def make_job(storage: Storage) -> tuple[ShardJob, dict[str, bytes]]:
    """Return a job of two components, one with a variant, and the files that it must write."""
    rng = np.random.default_rng(7)
    alone = write_table(storage, "alone", 1, (60, 3, 30))
    pair = [write_table(storage, "pair", 2, (50, 20)) for _ in range(2)]
    # The noise variant has other codes in the same places.
    mirrored = []
    for number, table in enumerate(pair[0][1]):
        rows = table.to_pylist()
        for segment in (s for row in rows for s in row["segments"] or () if s["input_xor"]):
            inputs = NUM_CODES - 1 - stored_input_codes(segment)
            segment["input_xor"] = (inputs ^ segment["target_codes"]).tolist()
        mirrored.append(pa.Table.from_pylist(rows, schema=BARE))
        file = f"tokens/pair-r1/v/part-{number:05d}.parquet"
        storage.write_part(file, mirrored[-1], TOKENS, "doc_id")
    noise_variant = dataclasses.replace(pair[0][0], table="tokens/pair-r1")
    tables = ((alone[0],), (pair[0][0], noise_variant))
    content = ((alone[1],), (pair[0][1], mirrored))

    slices: list[dict[str, object]] = []
    for component, (first, *_) in enumerate(content):
        for part, table in enumerate(first):
            for row, segments in enumerate(table["segments"].to_pylist()):
                for repeat in range(int(rng.integers(0, 4)) if segments else 0):
                    start = int(rng.integers(len(segments)))
                    location = {
                        "component": component,
                        "part": part,
                        "token_row": row,
                        "repeat": repeat,
                    }
                    length = int(rng.integers(1, len(segments) - start + 1))
                    sliced = location | {"first_segment": start, "num_segments": length}
                    id_ = table["doc_id"][row].as_py()
                    slices.append(sliced | {"doc_id": id_, "num_tokens": 50 * length})
    order = rng.permutation(len(slices))
    rejected = [slices[i] | {"reason": "over_budget"} for i in order[:5]]
    packs: list[list[dict[str, object]]] = []
    offset = 5
    while offset < len(order):
        size = int(rng.integers(1, 9))
        packs.append([slices[i] for i in order[offset : offset + size]])
        offset += size
    rows = [
        document | {"pack": pack, "position": position}
        for pack, documents in enumerate(packs)
        for position, document in enumerate(documents)
    ] + rejected
    rows = [row | {"row": i} for i, row in enumerate(rows)]
    files = []
    for number, start in enumerate(range(0, len(rows), 90)):
        table = pa.Table.from_pylist(rows[start : start + 90], schema=PLAN)
        files.append(f"packs/v/plan/part-{number:06d}.parquet")
        storage.write_part(files[-1], table, PLAN, "row")
    job = ShardJob("packs/v", tuple(files), tables, len(packs), 100, COST, NUM_CODES)
    return job, expected_files(content, packs)


def expected_files(
    content: tuple[tuple[list[pa.Table], ...], ...], packs: list[list[dict[str, object]]]
) -> dict[str, bytes]:
    """Return the shards and the index of documents that are read one by one."""

    def read(entry: dict[str, int]) -> Document:
        noise_variants = content[entry["component"]]
        table = noise_variants[entry["repeat"] % len(noise_variants)][entry["part"]].slice(
            entry["token_row"], 1
        )
        [document] = documents_from_tokens(table.take([0]), [entry["repeat"]])
        start = entry["first_segment"]
        kept = document.segments[start : start + entry["num_segments"]]
        before = document.segments[:start] if document.task == "t2i" else ()
        prompt = tuple(segment for segment in before if segment.kind == "text")
        return dataclasses.replace(document, segments=kept, first_segment=start, dropped=prompt)

    files = {}
    index = []
    for start in range(0, len(packs), PACKS_PER_SHARD):
        name = shard_name(start // PACKS_PER_SHARD)
        buffer = io.BytesIO()
        shard_packs = enumerate(packs[start : start + PACKS_PER_SHARD], start)
        documents = ((pack, [read(row) for row in rows]) for pack, rows in shard_packs)
        index.append(write_shard(buffer, name, documents, COST, NUM_CODES))
        files[name] = buffer.getvalue()
    files[INDEX] = index_bytes(pa.concat_tables(index))
    return files


def index_bytes(index: pa.Table) -> bytes:
    with tempfile.TemporaryDirectory() as folder:
        Storage(folder).write_part(INDEX, index, PACK_INDEX, "pack")
        return Storage(folder).read(INDEX)


def written_files(storage: Storage, job: ShardJob) -> dict[str, bytes]:
    """Return all files of the folder except the plan, also temporary files."""
    files = (path for path, *_ in storage.find(job.folder))
    return {
        path.removeprefix(f"{job.folder}/"): storage.read(path)
        for path in files
        if "/plan/" not in path
    }


@pytest.fixture(params=["local", "s3"])
def storage(request: pytest.FixtureRequest, tmp_path: Path) -> Storage:
    if request.param == "local":
        return Storage(str(tmp_path / "ws"))
    return Storage(request.getfixturevalue("s3") + "/ws")


@pytest.fixture
def local(tmp_path: Path) -> Storage:
    return Storage(str(tmp_path / "ws"))


@pytest.fixture(autouse=True)
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    shrink(monkeypatch.setattr)


def shrink(
    setattr_: Callable[..., None],
    run_bytes: int = 20_000,
    group_bytes: int = 6_000,
    max_sections: int = 1024,
) -> None:
    """Set sizes for which a small job has several routes, runs, batches and groups."""
    for module, name, value in (
        (write_shards, "PACKS_PER_SHARD", PACKS_PER_SHARD),
        (write_shards, "GROUP_BYTES", group_bytes),
        (write_shards, "MIN_GROUPS", 1),
        (exchange, "MAX_SECTIONS", max_sections),
        (shuffle, "FILES_PER_ROUTE", 2),
        (shuffle, "RUN_BYTES", run_bytes),
        (shuffle, "BATCH_ROWS", 7),
    ):
        setattr_(module, name, value)


@pytest.mark.integration
def test_shards_equal_those_of_documents_that_are_read_one_by_one(
    storage: Storage, monkeypatch: pytest.MonkeyPatch
) -> None:
    # `make_job` also returns the expected files, for which it reads each document separately.
    job, shards = make_job(storage)
    assert len(shards) > 8
    write_shards.write_shards(storage, job)
    assert written_files(storage, job) == shards

    # A second run leaves the same files.
    write_shards.write_shards(storage, job)
    assert written_files(storage, job) == shards


@pytest.mark.parametrize(
    "sizes", [pytest.param((1, 1), marks=pytest.mark.nightly), (1 << 30, 1 << 30), (9_000, 1, 3)]
)
def test_sizes_of_runs_and_groups_do_not_change_the_shards(
    local: Storage, monkeypatch: pytest.MonkeyPatch, sizes: tuple[int, ...]
) -> None:
    """`sizes` has the bytes of a run, the bytes of a group, and optionally `MAX_SECTIONS`."""
    shrink(monkeypatch.setattr, *sizes)
    job, expected_shards = make_job(local)
    write_shards.write_shards(local, job)
    assert written_files(local, job) == expected_shards


def test_ray_workers_write_the_same_shards(
    local: Storage, monkeypatch: pytest.MonkeyPatch, ray_session: None
) -> None:
    """The fixture `ray_session` starts Ray, so `write_shards` runs its tasks on workers."""
    job, expected_shards = make_job(local)
    write_shards.write_shards(local, job)
    assert written_files(local, job) == expected_shards


def test_a_billion_documents_need_few_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()  # This restores the real sizes, which the fixture `small` has reduced.

    def per_document(count: int) -> float:
        """Assume level 256, with 2,048 documents per part and 21 per pack."""
        # A pack has up to 25,600 tokens, and the codebook has 16,384 codes.
        return estimate_requests(count, count // 2048, count // 21, 25_600, 16_384) / count

    # A billion documents need under 15 million requests, and other sizes under 1 per 25 documents.
    assert per_document(10**9) * 10**9 < 15_000_000
    assert max(per_document(10**power) for power in (6, 7, 8, 10)) < 0.04


@pytest.mark.integration
@pytest.mark.parametrize("max_sections", [4, 1024])
def test_the_estimated_number_of_requests_is_close_to_that_of_a_run(
    s3: str, monkeypatch: pytest.MonkeyPatch, max_sections: int
) -> None:
    # A run has 15,000 bytes, and a group size of 1 byte gives the smallest possible groups.
    shrink(monkeypatch.setattr, 15_000, 1, max_sections)
    monkeypatch.setattr(write_shards, "PLAN_PART_ROWS", 90)
    storage = Storage(f"{s3}/ws")
    job, _ = make_job(storage)
    num_documents = sum(len(storage.read_table(file)) for file in job.plan)
    methods = []
    call = S3Client._call_s3

    def counted(client: S3Client, method: str, *arguments: Any, **options: Any) -> Any:
        methods.append(method)
        return call(client, method, *arguments, **options)

    monkeypatch.setattr(S3Client, "_call_s3", counted)
    write_shards.write_shards(storage, job)

    # The job reads 7 parts: 3 of the first component, and 2 of each variant of the second.
    estimate = estimate_requests(num_documents, 7, job.num_packs, job.token_cap, NUM_CODES)
    # The estimate assumes full packs and evenly spread documents, so it may be off by a quarter.
    assert 0.8 * estimate < len(methods) < 1.25 * estimate


def test_a_run_can_resume_with_another_group_size(
    local: Storage, monkeypatch: pytest.MonkeyPatch
) -> None:
    job, expected_shards = make_job(local)
    write_part = Storage.write_part

    def stop_at_index(self: Storage, path: str, *arguments: Any) -> int:
        if path.endswith(INDEX):
            raise InterruptedError
        return write_part(self, path, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(Storage, "write_part", stop_at_index)
        with pytest.raises(InterruptedError):
            write_shards.write_shards(local, job)

    # The first run has stopped before the index. The second run uses smaller groups.
    shrink(monkeypatch.setattr, group_bytes=1)
    write_shards.write_shards(local, job)
    assert written_files(local, job) == expected_shards


def test_a_plan_that_the_tokens_contradict_is_refused(local: Storage) -> None:
    job, _ = make_job(local)
    [first_file, *_] = job.plan
    rows = local.read_table(first_file).to_pylist()
    # The plan lacks its first row.
    local.write_part(first_file, pa.Table.from_pylist(rows[1:], schema=PLAN), PLAN, "row")
    with pytest.raises(ValueError, match="lacks a pack"):
        write_shards.write_shards(local, job)

    # The plan selects more segments than a document has.
    local.remove(f"{job.folder}/_shuffle")
    rows[3]["num_segments"] = 99
    local.write_part(first_file, pa.Table.from_pylist(rows, schema=PLAN), PLAN, "row")
    with pytest.raises(ValueError, match="lacks segments of the pack order"):
        write_shards.write_shards(local, job)


def test_codes_that_the_tokenizer_does_not_have_are_refused(local: Storage) -> None:
    job, _ = make_job(local)
    # The documents use 64 codes (`NUM_CODES`), which is one too many.
    with pytest.raises(ValueError, match="the tokenizer has 63"):
        write_shards.write_shards(local, dataclasses.replace(job, num_codes=63))
