"""Slurm with two nodes, which are hosts in network namespaces."""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.clusters.hosts import Hosts
from tests.clusters.servers import free_ports, require, wait_until

DEPLOY = Path(__file__).parents[2] / "infra/deploy"
NODES = ("n1", "n2")
CONFIGURATION = """
ClusterName=test
SlurmctldHost={host}({gateway})
SlurmctldPort={port}
SlurmUser=root
AuthInfo=socket={folder}/munge.socket,cred_expire=10
StateSaveLocation={folder}
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/controller.pid
SlurmdPidFile={folder}/%n.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
SchedulerParameters=sched_interval=2,batch_sched_delay=0
KillWait=120
MessageTimeout=60
ReturnToService=2
NodeName=n1 NodeAddr={n1} CPUs=1 RealMemory=4000
NodeName=n2 NodeAddr={n2} CPUs=1 RealMemory=4000
PartitionName=all Nodes=n1,n2 Default=YES State=UP
"""


class Slurm:
    """Runs the commands of Slurm in the folder of a project."""

    def __init__(self, folder: Path, variables: dict[str, str]) -> None:
        self.folder = folder
        self.variables = variables

    def run(self, line: str) -> str:
        options = {"cwd": self.folder, "env": os.environ | self.variables, "text": True}
        done = subprocess.run(line.split(), capture_output=True, check=False, **options)
        assert not done.returncode, done.stderr
        return done.stdout.strip()

    def submit(self, options: str, script: str, arguments: str) -> str:
        return self.run(f"sbatch --parsable {options} {DEPLOY / script} {arguments}")

    def states(self) -> dict[str, str]:
        """Return the states of all jobs and tasks, by their id."""
        lines = self.run("squeue --noheader --array --states all --format %i,%T").split()
        return dict(line.split(",") for line in lines)

    def output(self, job: str) -> str:
        file = self.folder / f"slurm-{job}.out"
        return file.read_text() if file.exists() else ""


@contextmanager
def open_slurm(hosts: Hosts, project: Path, variables: dict[str, str]) -> Iterator[Slurm]:
    install = "apt-get install slurmctld slurmd slurm-client munge"
    for program in ("slurmctld", "slurmd", "sbatch", "munged"):
        require(program, install)
    folder = hosts.folder
    [port] = free_ports(1)
    names = {"host": socket.gethostname().partition(".")[0], "gateway": hosts.gateway}
    text = CONFIGURATION.format(folder=folder, port=port, **names, **hosts.addresses)
    (folder / "slurm.conf").write_text(text)
    (folder / "key").write_bytes(os.urandom(128))
    (folder / "key").chmod(0o600)
    (project / ".venv").symlink_to(sys.prefix)
    configuration = {"SLURM_CONF": str(folder / "slurm.conf")}
    munge = f"munged --foreground --force --key-file {folder}/key --socket {folder}/munge.socket"
    munge += f" --pid-file {folder}/munge.pid --seed-file {folder}/munge.seed"
    with ExitStack() as stack:
        log = stack.enter_context((folder / "controller.log").open("w"))
        for line in (munge, "slurmctld -D"):
            options = {"env": os.environ | configuration, "stdout": log, "stderr": log}
            stack.callback(stack.enter_context(subprocess.Popen(line.split(), **options)).kill)
            wait_until((folder / "munge.socket").exists)
        for node in NODES:
            hosts.start(node, "slurmd", "-D", "-N", node, **configuration)
        small = {"RAY_OVERRIDE_RESOURCES": '{"CPU": 1}', "RAY_TMPDIR": str(folder)}
        small["RAY_DEFAULT_OBJECT_STORE_MAX_MEMORY_BYTES"] = str(100 << 20)
        slurm = Slurm(project, variables | configuration | small)
        wait_until(lambda: slurm.run("sinfo --noheader --format %D,%T") == "2,idle")
        yield slurm
