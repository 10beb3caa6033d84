"""Our scripts on a real Slurm, whose jobs are cancelled and requeued."""

import psutil
import pytest

from tests.clusters.runs import count_rows, slow_scores, write_recipe
from tests.clusters.servers import wait_until
from tests.clusters.slurm import NODES, open_slurm
from tests.clusters.store import Proxy

pytestmark = pytest.mark.integration

ACTIVE = {"PENDING", "RUNNING", "COMPLETING"}


@pytest.fixture
def slurm(tmp_path, hosts, bucket):
    """Slurm, and a recipe whose operator waits until `resume`."""
    write_recipe(tmp_path, bucket, 24, scores=[slow_scores(tmp_path, hosts.folder)])
    for node in NODES:
        (hosts.folder / f"pause-{node}").touch()
    with Proxy(hosts.gateway) as proxy, open_slurm(hosts, tmp_path, proxy.variables) as slurm:
        yield slurm


def wait_for_both_nodes(slurm, hosts):
    def are_computing():
        assert ACTIVE & {*slurm.states().values()}, [*map(slurm.output, slurm.states())]
        return all((hosts.folder / f"computes-{node}").exists() for node in NODES)

    wait_until(are_computing)


def resume(hosts):
    for node in NODES:
        (hosts.folder / f"pause-{node}").unlink()


def signal_the_head_first(hosts):
    """Send SIGTERM to the head's raylet, which must outlive the command, and return the process.

    Slurm signals the processes of a job in any order. Ray 2.61 silently exits a driver that uses
    the object store of a raylet that has ended.
    """
    [raylet] = [
        process
        for process in psutil.process_iter(["name", "cmdline"])
        if process.info["name"] == "raylet"
        and "--head" in (process.info["cmdline"] or ())  # An ended process has none.
        and str(hosts.folder) in " ".join(process.info["cmdline"])
    ]
    raylet.terminate()
    with pytest.raises(psutil.TimeoutExpired):
        raylet.wait(timeout=3)
    return raylet


def last_line(output):
    lines = [line for line in output.splitlines() if not line.startswith("slurmstepd")]
    return lines[-1]


@pytest.mark.nightly
def test_a_requeued_job_releases_its_leases_and_continues(slurm, hosts, workspace):
    job = slurm.submit("--nodes 2", "slurm.sh", "curate recipe.yaml")
    wait_for_both_nodes(slurm, hosts)
    # Slurm signals processes in any order. Here, Ray's head gets SIGTERM first and must survive.
    raylet = signal_the_head_first(hosts)
    # This command sends the same signals as `scancel`.
    slurm.run(f"scontrol requeuehold {job}")
    wait_until(lambda: slurm.states()[job] not in ("RUNNING", "COMPLETING"))
    assert "by SIGTERM" in last_line(slurm.output(job)), slurm.output(job)
    assert not workspace.find("leases")
    raylet.wait(timeout=60)

    # The job starts again, and finishes all 24 images without a failed row.
    resume(hosts)
    slurm.run(f"scontrol release {job}")
    wait_until(lambda: slurm.states()[job] not in ACTIVE)
    assert slurm.states()[job] == "COMPLETED", slurm.output(job)
    assert "Traceback" not in slurm.output(job)
    assert count_rows(workspace) == (24, 0)


@pytest.mark.nightly
def test_a_worker_of_an_array_replaces_its_cancelled_head(slurm, hosts, workspace, tmp_path):
    job = slurm.submit("--array 1-2", "slurm-array.sh", "curate recipe.yaml")
    wait_for_both_nodes(slurm, hosts)
    # Only the head's task prints "joined a Ray cluster", so it is sorted last.
    worker, head = sorted(slurm.states(), key=lambda task: "joined" in slurm.output(task))
    # Slurm signals processes in any order. Here, Ray's head gets SIGTERM first and must survive.
    raylet = signal_the_head_first(hosts)
    slurm.run(f"scancel {head}")
    wait_until(lambda: slurm.states()[head] not in ACTIVE)
    assert "by SIGTERM" in last_line(slurm.output(head)), slurm.output(head)
    raylet.wait(timeout=60)

    # The remaining task finishes all 24 images without a failed row.
    resume(hosts)
    wait_until(lambda: slurm.states()[worker] not in ACTIVE)
    assert slurm.states()[worker] == "COMPLETED", slurm.output(worker)

    # This message would mean that the task has waited for a lease of the cancelled head.
    assert "being updated" not in slurm.output(worker)
    assert count_rows(workspace) == (24, 0)
    assert not workspace.find("leases")
    assert not (tmp_path / f".nextscale-cluster-{job}").exists()
