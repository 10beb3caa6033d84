"""A real API server admits the job's pods under the `restricted` Pod Security Standard.

No node and no operator runs. `list_pods` derives the pods from the job as KubeRay does.
"""

import json
import secrets
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from tests.clusters.servers import free_ports, install_component, require, wait_until

pytestmark = pytest.mark.nightly

DEPLOY = Path(__file__).parents[2] / "infra/deploy"
ADMIT = "create --namespace restricted --dry-run=server --validate=strict --output json -f -"


@pytest.fixture(scope="module")
def kubectl(tmp_path_factory):
    """A function that runs kubectl against a new server, which has the namespace `restricted`."""
    install_component("kubernetes")
    require("kube-apiserver", "make .venv/kubernetes/.ready")
    folder = tmp_path_factory.mktemp("kubernetes")
    api_port, etcd_port, peer_port = free_ports(3)
    token = secrets.token_hex()
    (folder / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
    (folder / "config").touch()  # The user's own clusters must stay out of reach.
    subprocess.run(["openssl", "genrsa", "-out", folder / "key"], check=True)
    etcd_url = f"http://127.0.0.1:{etcd_port}"
    etcd = f"""etcd --listen-client-urls {etcd_url} --advertise-client-urls {etcd_url}
        --listen-peer-urls http://127.0.0.1:{peer_port}"""
    api_server = f"""kube-apiserver --etcd-servers {etcd_url} --secure-port {api_port}
        --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --endpoint-reconciler-type none
        --cert-dir certs --token-auth-file tokens.csv --disable-admission-plugins ServiceAccount
        --service-account-key-file key --service-account-signing-key-file key
        --service-account-issuer https://localhost"""
    client = f"""kubectl --kubeconfig config --cache-dir cache --token {token}
        --server https://127.0.0.1:{api_port} --certificate-authority certs/apiserver.crt"""

    def run(line, manifest=None):
        command = [*client.split(), *line.split()]
        text = json.dumps(manifest)
        return subprocess.run(command, cwd=folder, input=text, capture_output=True, text=True)

    def is_ready():
        assert all(server.poll() is None for server in servers), (folder / "log").read_text()
        return run("get --raw /readyz").returncode == 0

    with ExitStack() as stack, (folder / "log").open("w") as log:
        servers = []
        for line in (etcd, api_server):
            server = subprocess.Popen(line.split(), cwd=folder, stdout=log, stderr=log)
            servers.append(stack.enter_context(server))
            stack.callback(server.kill)
        wait_until(is_ready)
        run("create namespace restricted").check_returncode()
        policy = "pod-security.kubernetes.io/enforce=restricted"
        run(f"label namespace restricted {policy}").check_returncode()
        yield run


def list_pods(kubectl, folder: Path) -> dict[str, dict]:
    """Return the pods of a kustomization by name, with the autoscaler that KubeRay adds.

    KubeRay's init containers are left out, because they copy the Ray container's security context.
    """
    rendered = kubectl(f"kustomize {folder}")
    assert rendered.returncode == 0, rendered.stderr
    manifests = {manifest["kind"]: manifest for manifest in yaml.safe_load_all(rendered.stdout)}
    job = manifests["RayJob"]["spec"]
    cluster = job["rayClusterSpec"]
    head = cluster["headGroupSpec"]["template"]
    containers = head["spec"]["containers"]
    context = cluster["autoscalerOptions"].get("securityContext")
    containers.append(
        {"name": "autoscaler", "image": containers[0]["image"], "securityContext": context}
    )
    templates = {"head": head, "submitter": job["submitterPodTemplate"]}
    templates |= {group["groupName"]: group["template"] for group in cluster["workerGroupSpecs"]}
    return {
        name: {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}} | template
        for name, template in templates.items()
    }


def test_all_pods_are_admitted(kubectl):
    pods = list_pods(kubectl, DEPLOY / "kubernetes-gpu")
    assert pods.keys() == {"head", "submitter", "cpu", "gpu"}
    for name, pod in pods.items():
        # `ADMIT` is a dry run that creates the pod in a namespace with the `restricted` policy.
        admitted = kubectl(ADMIT, pod)
        assert (admitted.returncode, admitted.stderr) == (0, "")
        spec = json.loads(admitted.stdout)["spec"]
        assert spec["containers"][0]["imagePullPolicy"] == "IfNotPresent"

        # Only the GPU workers may be scheduled on nodes that are reserved for GPU jobs.
        tolerated = {toleration["key"] for toleration in spec["tolerations"]}
        assert ("nvidia.com/gpu" in tolerated) == (name == "gpu")


def test_the_server_refuses_a_pod_without_a_security_context(kubectl):
    head = list_pods(kubectl, DEPLOY / "kubernetes")["head"]
    del head["spec"]["containers"][-1]["securityContext"]
    # `ADMIT` is a dry run that creates the pod in a namespace with the `restricted` policy.
    assert 'violates PodSecurity "restricted' in kubectl(ADMIT, head).stderr


def test_one_line_replaces_the_image_of_all_pods(kubectl, tmp_path):
    folder = shutil.copytree(DEPLOY, tmp_path / "deploy") / "kubernetes-gpu"
    with (folder / "kustomization.yaml").open("a") as file:
        file.write("images: [{name: nextscale, newName: registry/nextscale, newTag: 1-vllm}]\n")
    pods = list_pods(kubectl, folder).values()
    images = {container["image"] for pod in pods for container in pod["spec"]["containers"]}
    assert images == {"registry/nextscale:1-vllm"}
