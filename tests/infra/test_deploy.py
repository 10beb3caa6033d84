"""Files for clusters: KubeRay accepts the manifests, and Slurm's scripts run the command."""

import gzip
import os
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import jsonschema
import pytest
import yaml

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.recipes.load import load_recipe

DEPLOY = Path(__file__).parents[2] / "infra/deploy"


@pytest.fixture(scope="module")
def ray_job_schema(assets):
    with gzip.open(assets / "kuberay/ray.io_rayjobs.yaml.gz") as file:
        definition = yaml.safe_load(file)
    [version] = [v for v in definition["spec"]["versions"] if v["name"] == "v1"]
    return _forbid_unknown_fields(version["schema"]["openAPIV3Schema"])


def _forbid_unknown_fields(schema):
    """Return the schema as the Kubernetes API server applies it, which drops unknown fields."""
    if isinstance(schema, list):
        return [_forbid_unknown_fields(item) for item in schema]
    if not isinstance(schema, dict):
        return schema
    strict = {name: _forbid_unknown_fields(value) for name, value in schema.items()}
    if isinstance(schema.get("properties"), dict) and schema.get("type") == "object":
        is_open = schema.get("x-kubernetes-preserve-unknown-fields", False)
        strict.setdefault("additionalProperties", is_open)
    if schema.get("x-kubernetes-int-or-string"):
        strict = {"type": ["integer", "string"]}
    return strict


def _load(name):
    return yaml.safe_load((DEPLOY / "kubernetes" / name).read_text())


@pytest.mark.integration
def test_kuberay_accepts_the_job(ray_job_schema):
    job = _load("job.yaml")
    metadata = job.pop("metadata")  # Kubernetes has its own schema for it
    assert metadata == {"name": "nextscale"}
    ray_job_schema["properties"].pop("metadata")
    validator = jsonschema.Draft202012Validator(ray_job_schema)
    assert [error.message for error in validator.iter_errors(job)] == []
    for change in _load("../kubernetes-gpu/gpu-workers.yaml"):
        assert (change["op"], change["path"][-2:]) == ("add", "/-")
        place = job
        for name in change["path"][1:-2].split("/"):
            place = place[int(name) if isinstance(place, list) else name]
        place.append(change["value"])
    assert len(job["spec"]["rayClusterSpec"]["workerGroupSpecs"]) == 2
    assert [error.message for error in validator.iter_errors(job)] == []
    job["spec"]["backofLimit"] = 3
    assert len(list(validator.iter_errors(job))) == 1


def test_kustomize_finds_the_job():
    """An overlay cannot be inside of the folder that it changes."""
    folder = DEPLOY / "kubernetes-gpu"
    [base] = _load("../kubernetes-gpu/kustomization.yaml")["resources"]
    assert (folder / base).resolve() not in folder.parents
    assert (folder / base / "kustomization.yaml").is_file()


def test_the_recipe_of_the_job_is_valid():
    assert load_recipe(str(DEPLOY / "kubernetes/recipe.yaml")).pack is not None


@pytest.fixture
def slurm(tmp_path):
    """Run a script with programs that take the place of Slurm's and of the virtual environment."""
    programs = {
        "bin/scontrol": "#!/bin/sh\nseq -f node%.0f 20000\n",  # more than a pipe holds
        "bin/srun": '#!/bin/sh\necho "srun $*" >> "$LOG"\n',
        ".venv/bin/nextscale": '#!/bin/sh\necho "nextscale $*" >> "$LOG"\n',
        # The script's Python program waits for a cluster, and needs only these two answers.
        ".venv/bin/python": f'#!/bin/sh\nPYTHONPATH={tmp_path}/fake exec {sys.executable} "$@"\n',
        "fake/ray.py": "def init(**_): pass\ndef nodes(): return [{'Alive': True}] * 2\n",
        "fake/socket.py": (
            "class Connection:\n    def close(self): pass\n"
            "def create_connection(*_, **__): return Connection()\n"
        ),
    }
    for name, content in programs.items():
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content)
        path.chmod(0o755)

    def run(script, *arguments, **variables):
        log = tmp_path / "log"
        log.unlink(missing_ok=True)
        path = f"{tmp_path}/bin:{os.environ['PATH']}"
        subprocess.run(
            ["bash", str(DEPLOY / script), *arguments],
            cwd=tmp_path,
            env={"PATH": path, "LOG": str(log)} | variables,
            check=True,
            timeout=60,
        )
        return sorted(log.read_text().splitlines())

    return run


def test_slurm_starts_a_cluster_and_waits_for_its_nodes(slurm):
    lines = slurm(
        "slurm.sh", "pack", "web.yaml", SLURM_JOB_NODELIST="node[1-2]", SLURM_JOB_NUM_NODES="2"
    )
    command, head, workers = lines
    assert command == "nextscale pack web.yaml --ray node1:6379"
    assert "--nodelist node1" in head or "--nodelist node1" in workers
    assert sum("--address node1:6379" in line for line in lines) == 1


@pytest.mark.parametrize(
    ("srun", "status", "is_requeued"),
    [
        ("exit 0", 0, False),
        ("exit 2", 2, False),
        ("exit 130", 130, True),  # before the time limit
        ("kill $PPID; exit 130", 130, False),  # cancelled
    ],
)
def test_only_an_interrupted_training_is_requeued(tmp_path, srun, status, is_requeued):
    for name, code in {"srun": srun, "scontrol": ""}.items():
        (tmp_path / name).write_text(f'#!/bin/sh\necho "{name} $*"\n{code}\n')
        (tmp_path / name).chmod(0o755)
    variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "SLURM_JOB_ID": "7"}
    command = ["bash", str(DEPLOY / "slurm-train.sh"), "run.yaml", "steps=5"]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    training, *others = done.stdout.splitlines()
    assert training.endswith("/.venv/bin/nextscale train run.yaml steps=5")
    assert (done.returncode, others) == (status, ["scontrol requeue 7"] * is_requeued)


@pytest.mark.integration
def test_tasks_of_a_slurm_array_join_one_cluster(tmp_path, photos):
    """Both tasks run Ray on this machine. The run needs the second one, which starts later."""
    (tmp_path / ".venv").symlink_to(sys.prefix)
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/scancel").write_text('#!/bin/sh\necho "$*" > cancelled\n')
    (tmp_path / "bin/scancel").chmod(0o755)
    recipe = {
        "dataset": "photos",
        "workspace": str(tmp_path / "workspace"),
        "sources": [{"name": "a", "kind": "folder", "path": str(photos)}],
        "scores": [{"name": "large", "operators": ["clarity"], "pool": {"num_cpus": 2}}],
    }
    (tmp_path / "photos.yaml").write_text(yaml.safe_dump(recipe))
    with socket.create_server(("", 0)) as free:
        port = free.getsockname()[1]
    variables = os.environ | {"SLURM_ARRAY_JOB_ID": "7", "NEXTSCALE_PORT": str(port)}
    variables["PATH"] = f"{tmp_path}/bin:{os.environ['PATH']}"
    command = ["bash", str(DEPLOY / "slurm-array.sh"), "curate", "photos.yaml"]

    @contextmanager
    def start_task(num_cpus):
        own = variables | {"RAY_OVERRIDE_RESOURCES": f'{{"CPU": {num_cpus}}}'}
        options = {"stderr": subprocess.PIPE, "text": True, "start_new_session": True}
        with subprocess.Popen(command, cwd=tmp_path, env=own, **options) as task:
            try:
                yield task
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(task.pid, signal.SIGKILL)  # as Slurm does

    with start_task(1) as head:
        assert any("waiting for nodes" in line for line in head.stderr)
        with start_task(2) as worker:
            assert (head.wait(300), worker.wait(60)) == (0, 0)
    assert load_record(Storage(recipe["workspace"]), "documents/photos").num_rows == 8
    assert (tmp_path / "cancelled").read_text() == "--state PENDING 7\n"
    assert not list(tmp_path.glob(".nextscale-*"))
