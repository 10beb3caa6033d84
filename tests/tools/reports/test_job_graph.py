"""The graph of a job shows what reads what, and charges time to the operator that has used it."""

import re
import time
from dataclasses import dataclass
from pathlib import Path

import pyarrow as pa
import pytest

import nextscale
from nextscale.infra.tables import leases
from nextscale.operators.operator import Operator
from nextscale.pipelines.engine.progress import Progress
from nextscale.tools.reports.job_graph import divide_passes, draw_lanes, latest_runs
from tests.pipelines.projects import HASHES, command, save_image, save_recipe, select

BURNT_S = 0.1


@dataclass(frozen=True)
class Burn(Operator):
    """Use `BURNT_S` of CPU time for each image."""

    reads = ("image", "error")
    writes = pa.schema([("burnt", pa.int64())])
    version = 1

    def __call__(self, batch):
        end_s = time.process_time() + BURNT_S * len(batch)
        while time.process_time() < end_s:
            pass
        return batch.append_column("burnt", pa.array([1] * len(batch)))


@pytest.fixture
def recipe(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for seed in range(4):
        save_image(f"photos/{seed}.png", seed, caption=f"A pattern with the number {seed}.")
    slow = {"name": "slow", "operators": [f"{__name__}:Burn"]}
    return save_recipe("photos", scores=[HASHES, slow])


def test_lanes_branch_and_join_without_indirect_edges():
    inputs = {"a": [], "b": [], "c": ["a", "b"], "d": ["c"], "e": ["a", "c"], "f": ["d", "e"]}
    assert draw_lanes(inputs) == ["●   ", "│ ● ", "●─┘ ", "├─● ", "● │ ", "●─┘ "]


def test_a_later_group_of_a_shared_pass_is_charged_for_its_operator(recipe):
    assert "one pass" in command("curate", recipe)
    cpu_s = dict(select('SELECT "table", cpu_s FROM runs WHERE cpu_s > 0'))
    times = 'SELECT "table", unnest(operator_times, recursive := true) FROM runs'
    [(table, burnt_s)] = select(
        f"""SELECT "table", cpu_s FROM ({times}) WHERE operator LIKE '%Burn'"""
    )
    assert table == "scores/photos/slow"
    assert cpu_s[table] >= burnt_s >= 4 * BURNT_S
    operators = select(f"""SELECT operator FROM ({times}) WHERE "table" LIKE '%/hashes'""")
    assert operators == ["perceptual_hash", "probe"]

    command("report", recipe)
    assert ":Burn " in Path("workspace/report-photos.html").read_text()


def test_progress_and_status_name_the_shared_pass_the_packs_and_the_changed_rules(recipe):
    Path("photos/broken.png").write_bytes(b"no image")
    save_image("photos/tiny.png", 9, caption="A tiny pattern.", side=16)
    packing = ("tokenize={}", "pack={}")
    printed = command("pack", recipe, *packing)
    assert re.search(r"scores/photos/hashes +6 rows .* 1 failed, including \S+/slow\n", printed)
    assert re.search(r"documents/photos +5 rows .*\)  1 not packed\n", printed)
    assert re.search(r"order of packs/photos-64 +4 positions", printed)
    assert re.search(r"done +packs/photos-64 +\d packs? ", command("status", recipe, *packing))

    status = command("status", recipe, "decide.rules=[{name: wide, keep: width > 1}]")
    assert re.search(r"outdated decisions/photos +the rules or the resampling have changed", status)


def test_status_shows_a_running_table_once_and_advises_to_watch(recipe):
    storage = nextscale.load_recipe(recipe).storage
    with leases.hold(storage, "samples/photos", "key", lambda _: None, lambda: ""):
        output = command("status", recipe)
    assert "● running  samples/photos" in output
    assert "Next: nextscale status photos.yaml --watch" in output


def test_status_does_not_advise_a_second_run_while_one_is_between_two_tables(recipe):
    with leases.use_workspace(nextscale.load_recipe(recipe).storage):
        assert "Next: nextscale status photos.yaml --watch" in command("status", recipe)


def test_score_groups_that_share_a_pass_are_running_together(recipe):
    command("curate", recipe, "scores=[]")
    storage = nextscale.load_recipe(recipe).storage
    with leases.hold(storage, "scores/photos/hashes", "key", lambda _: None, lambda: ""):
        output = command("status", recipe)
    assert re.search(r"running +scores/photos/slow +in one pass with scores/photos/hashes", output)


def test_status_shows_the_progress_and_only_queues_what_the_run_will_compute(recipe, monkeypatch):
    monkeypatch.setattr(leases, "BEAT_S", 0.01)
    storage = nextscale.load_recipe(recipe).storage
    progress = Progress("samples/photos", total=10, done=5, num_failed=2)
    with (
        leases.use_workspace(storage, ["samples/photos", "scores/photos/hashes"]),
        leases.hold(
            storage, "samples/photos", "key", print, lambda: progress.line(time.monotonic()).strip()
        ),
    ):
        while not any(lease.progress for lease in leases.list_leases(storage)):
            time.sleep(0.01)
        output = command("status", recipe)
    assert re.search(r"● running +samples/photos +5/10 rows .* rows/s .* left  2 failed", output)
    assert re.search(r"queued +scores/photos/hashes\n", output)
    assert re.search(r"missing +decisions/", output)


def test_the_time_of_a_shared_pass_goes_to_the_group_that_has_used_it(recipe):
    # The times are replaced below, so the second group need not be slow.
    command("curate", recipe, "scores.slow.operators=[clarity]")
    storage = nextscale.load_recipe(recipe).storage
    stored = latest_runs(storage, ["scores/photos/hashes", "scores/photos/slow"])
    assert stored["scores/photos/hashes"]["followers"] == ["scores/photos/slow"]

    for run, duration_s, busy_s in zip(stored.values(), (100, 1), (5, 45), strict=True):
        run |= {"duration_s": duration_s, "operator_times": [{"busy_s": busy_s}]}
    assert [run["duration_s"] for run in divide_passes(stored).values()] == [10, 91]
