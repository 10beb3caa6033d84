"""A worker reads the stored rows of its unit, instead of finding all rows of the part again."""

from dataclasses import replace

from nextscale.pipelines.engine import part_tasks, unit_inputs, workers
from nextscale.pipelines.engine.job import make_job
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.engine.units import UnitQueue
from nextscale.pipelines.stages.context import Run
from nextscale.pipelines.stages.index_sources.index_sources import index_sources
from nextscale.pipelines.stages.inputs import SampleInput
from tests.pipelines.scoring import score_source


def test_only_the_count_reads_the_whole_part(recipe, tmp_path, monkeypatch):
    monkeypatch.setattr(unit_inputs, "FILE_ROWS", 3)  # The second unit then spans two files.
    [samples] = index_sources(Run(recipe))
    phases = []
    score_source(
        recipe, recipe.sources[0], samples, lambda _, phase: phases.append(phase) or samples
    )
    plain_job = make_job(recipe.storage, replace(phases[0], pool=Pool(unit_rows=2)))
    job = unit_inputs.with_unit_inputs(plain_job)

    listed_parts = []
    list_rows = SampleInput.rows

    def count_listings(self, storage, part):
        listed_parts.append(part)
        return list_rows(self, storage, part)

    monkeypatch.setattr(SampleInput, "rows", count_listings)
    queue = UnitQueue(job, {0: part_tasks.count(job, 0)})
    # Another run must not read these files, whose numbers of parts may be outdated.
    assert unit_inputs.read_unit_input(job, queue.units[0])
    other_run = unit_inputs.with_unit_inputs(plain_job)
    assert unit_inputs.read_unit_input(other_run, queue.units[0]) is None
    for unit in queue.take_all(1):
        worker = workers.UnitWorker(job)  # Each unit has its own worker, as in a cluster.
        with worker.settings:
            worker.run_unit(unit)
        queue.commit(unit["number"])
    assert len(queue.committed[0]) > 2
    finished = part_tasks.compact(job, 0, queue.committed[0])
    assert listed_parts == [0]
    assert recipe.storage.find(f"{job.phase.table}/_units") == []

    other = replace(recipe, workspace=str(tmp_path / "other"))
    [expected] = score_source(other, other.sources[0], *index_sources(Run(other)))
    assert finished.part.version == expected.parts[0].version
