"""Emulators of Google's and Azure's stores. Each has the bucket ``data``, and checks logins."""

import base64
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from nextscale.infra.store.cloud import CloudClient
from tests.clusters.servers import free_ports, install_component, is_listening, require, wait_until

AZURE_KEY = base64.b64encode(b"testing-secret").decode()
GOOGLE_ACCOUNT = "testing@example.invalid"


@contextmanager
def _serve(command: list[str], port: int, folder: Path, **variables: str) -> Iterator[str]:
    environment = os.environ | variables
    with (
        (folder / f"{port}.log").open("w") as log,
        subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log) as server,
    ):
        try:
            wait_until(lambda: server.poll() is not None or is_listening("127.0.0.1", port))
            assert server.poll() is None, Path(log.name).read_text()
            yield f"http://127.0.0.1:{port}"
        finally:
            server.kill()


@contextmanager
def azurite(folder: Path) -> Iterator[str]:
    """Start Microsoft's emulator, and yield its URL."""
    install_component("azurite")
    require("azurite-blob", "make .venv/azurite/.ready")
    from azure.storage.blob import BlobServiceClient

    [port] = free_ports(1)
    command = ["azurite-blob", "--blobPort", str(port), "--inMemoryPersistence", "--silent"]
    command += ["--disableTelemetry", "--skipApiVersionCheck"]
    with _serve(command, port, folder, AZURITE_ACCOUNTS=f"test:{AZURE_KEY}") as url:
        [connection] = azure_variables(url).values()
        with BlobServiceClient.from_connection_string(connection) as service:
            service.create_container("data")
        yield url


def azure_variables(url: str, key: str = AZURE_KEY) -> dict[str, str]:
    connection = f"AccountName=test;AccountKey={key};BlobEndpoint={url}/test"
    return {"AZURE_STORAGE_CONNECTION_STRING": connection}


@contextmanager
def google_emulator(folder: Path) -> Iterator[str]:
    """Start `google_server`, and yield its URL."""
    install_component("gcs-emulator")
    require("gcp-storage-emulator", "make .venv/gcs-emulator/.ready")
    packages = Path(shutil.which("gcp-storage-emulator")).parents[1]
    [port] = free_ports(1)
    script = Path(__file__).with_name("google_server.py")
    command = [sys.executable, str(script), str(port), GOOGLE_ACCOUNT]
    with _serve(command, port, folder, PYTHONPATH=str(packages)) as url:
        yield url


def google_variables(url: str, folder: Path, account: str = GOOGLE_ACCOUNT) -> dict[str, str]:
    """Write a service account's key to a folder, and return the variables that select it."""
    private_key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
    pem = private_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    key = {
        "type": "service_account",
        "project_id": "testing",
        "client_email": account,
        "private_key": pem.decode(),
        "token_uri": f"{url}/token",
    }
    key_file = folder / f"{account}.json"
    key_file.write_text(json.dumps(key))
    return {"STORAGE_EMULATOR_HOST": url, "GOOGLE_APPLICATION_CREDENTIALS": str(key_file)}


@contextmanager
def cloud_bucket(scheme: str, folder: Path) -> Iterator[str]:
    """Start the emulator for "gs" or "az", let the variables select it, and yield its bucket."""
    emulator = google_emulator if scheme == "gs" else azurite
    with emulator(folder) as url:
        variables = google_variables(url, folder) if scheme == "gs" else azure_variables(url)
        CloudClient.clear_instance_cache()
        with patch.dict(os.environ, variables):
            yield f"{scheme}://data"
