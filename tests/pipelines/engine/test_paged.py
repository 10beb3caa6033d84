"""A worker unpickles only the pages that it uses, and sees the same values as the driver."""

import pickle
import tracemalloc

import pytest

from nextscale.infra.schema import DOCUMENTS, digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.pipelines.engine import paged
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.paged import PAGE_ITEMS, Paged
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.sources.parts import dataset_parts
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.inputs import KeptInput


def kept_input(num_parts):
    def record(table):
        parts = tuple(
            Part(
                f"_parts/{n}.pq",
                10_000,
                0,
                f"a/{n:05d}",
                digest(table, str(n)),
                digest(str(n), table),
            )
            for n in range(num_parts)
        )
        return TableRecord(table, "f", "r", "sample_id", parts)

    source = Source(name="a", kind="folder", path="/images")
    return KeptInput(dataset_parts((source,), (record("samples/a"),), 5000), record("decisions/a"))


def test_a_paged_input_describes_every_part_like_the_original():
    original = kept_input(PAGE_ITEMS + 3)
    loaded = pickle.loads(pickle.dumps(Paged(original))).load()
    assert not isinstance(loaded.parts, tuple)
    assert list(map(loaded.part, range(len(loaded.parts)))) == list(
        map(original.part, range(len(original.parts)))
    )
    parts = loaded.decisions.parts
    assert (parts[-1], parts[250:258]) == (
        original.decisions.parts[-1],
        original.decisions.parts[250:258],
    )
    assert loaded.decisions == original.decisions
    assert pickle.loads(pickle.dumps(loaded.decisions)).parts == original.decisions.parts
    assert loaded.parts[0].samples is loaded.parts[-1].samples
    with pytest.raises(IndexError):
        parts[len(parts)]


def test_long_tuples_of_a_users_operator_stay_tuples():
    words = tuple(map(str, range(1000)))
    assert type(Paged({"words": words}).load()["words"]) is tuple


def test_the_memory_for_one_part_does_not_grow_with_the_table():
    def allocated_bytes(num_parts):
        pages = Paged(kept_input(num_parts))
        tracemalloc.start()
        pages.load().part(700)
        _, peak_bytes = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        return peak_bytes

    assert allocated_bytes(10_000) < 1.2 * allocated_bytes(1000)


def test_the_job_of_an_update_only_reads_the_pages_of_its_part(tmp_path, monkeypatch):
    rows = kept_input(4 * PAGE_ITEMS)
    phase = Phase("documents/a", "doc_id", DOCUMENTS, rows, len(rows.parts), (), Pool(), ())
    old_parts = tuple(Part(f"{n}.pq", 1, origin=part.origin) for n, part in enumerate(rows.parts))
    job = Job(Storage(str(tmp_path)), phase, TableRecord(phase.table, "", "", "doc_id", old_parts))
    loaded = Paged(job).load()
    monkeypatch.setattr(paged._Items, "__iter__", None)
    assert (loaded.units(700), loaded.old_parts(700)) == (job.units(700), [700])
    assert not loaded.is_remote
