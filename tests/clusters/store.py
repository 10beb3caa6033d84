"""SeaweedFS as a real S3 server, and a proxy that injects faults between it and nextscale."""

import http.client
import os
import socket
import struct
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote

import pytest
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from nextscale.infra.store.s3 import S3Client
from nextscale.infra.store.storage import Storage
from tests.clusters.servers import free_ports, is_listening, require, wait_until

KEY = "testing"
SECRET = "testing-secret"
REGION = "us-east-1"
STATUS = {"SlowDown": 503, "InternalError": 500, "AccessDenied": 403, "ExpiredToken": 400}
STATUS["NotImplemented"] = 501
STATUS["InvalidToken"] = 401
# A reset comes before the server sees the request, and a lost answer after it.
PASSING = ("SlowDown", "InternalError", "reset", "lost answer", "half body")

Rule = Callable[[str, str], str | None]
"""Given method and path, returns a code of `STATUS`, a fault of `PASSING`, or "unconditional"."""


@contextmanager
def seaweedfs(folder: Path) -> Iterator[None]:
    """Start the server, and let the AWS variables select it."""
    require("weed", "micromamba create -y -p .venv/seaweedfs -c conda-forge seaweedfs")
    names = [f"{n}.port{g}" for n in ("s3", "master", "volume", "filer") for g in ("", ".grpc")]
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    command = ["weed", "server", f"-dir={folder}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3"]
    command += ["-filer", "-s3.port.iceberg=0", "-master.telemetry=false", "-volume.max=1000"]
    command += ["-master.volumeSizeLimitMB=256", "-volume.minFreeSpace=0"]
    command += [f"-{name}={port}" for name, port in ports.items()]
    with pytest.MonkeyPatch.context() as patch, (folder / "log").open("w") as log:
        patch.setenv("AWS_ACCESS_KEY_ID", KEY)
        patch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
        patch.setenv("AWS_DEFAULT_REGION", REGION)
        patch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{ports['s3.port']}")
        with subprocess.Popen(command, stdout=log, stderr=log) as server:
            try:
                wait_until(lambda: is_listening("127.0.0.1", ports["s3.port"]))
                S3Client.clear_instance_cache()
                yield
            finally:
                server.kill()
                S3Client.clear_instance_cache()


def new_bucket() -> Storage:
    bucket = Storage(f"s3://test-{time.time_ns():x}")
    bucket.fs.mkdir(bucket.root)
    return bucket


class Proxy(ThreadingHTTPServer):
    """Passes requests on to the store, unless its ``rule`` returns a fault."""

    request_queue_size = 1024

    def __init__(self, address: str = "127.0.0.1", upstream: str = "") -> None:
        super().__init__((address, 0), _Handler)
        self.rule: Rule = lambda *_: None
        self.counts: Counter[str | None] = Counter()  # of faults; None for the other requests
        self.upstream = (upstream or os.environ["AWS_ENDPOINT_URL"]).removeprefix("http://")
        self.url = f"http://{address}:{self.server_port}"
        self.variables = {"AWS_ENDPOINT_URL": self.url}
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def handle_error(self, *_: object) -> None:
        """Clients are killed at any time."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Proxy

    def pass_on(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        fault = self.server.rule(self.command, unquote(self.path))
        self.server.counts[fault] += 1
        if fault == "reset":
            return self.reset()
        if fault in STATUS:
            text = f"<Error><Code>{fault}</Code><Message>injected</Message></Error>".encode()
            return self.answer(STATUS[fault], {"Content-Length": str(len(text))}, text)
        headers = self.without_condition(body) if fault == "unconditional" else dict(self.headers)
        upstream = http.client.HTTPConnection(self.server.upstream, timeout=120)
        try:
            upstream.request(self.command, self.path, body, headers)
            response = upstream.getresponse()
            data = response.read()
        finally:
            upstream.close()
        if fault == "lost answer":
            return self.reset()
        kept = dict(response.getheaders())
        if "Content-Length" not in response.headers:
            kept["Content-Length"] = str(len(data))
        kept.pop("Transfer-Encoding", None)
        if fault == "half body" and len(data) > 1:
            self.answer(response.status, kept, data[: len(data) // 2])
            return self.reset()
        return self.answer(response.status, kept, data)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = pass_on  # noqa: N815

    def without_condition(self, body: bytes) -> dict[str, str]:
        """Return the headers as a store sees them that does not know If-None-Match."""
        dropped = ("if-none-match", "authorization", "x-amz-date", "x-amz-content-sha256")
        kept = {name: value for name, value in self.headers.items() if name.lower() not in dropped}
        request = AWSRequest(self.command, f"http://{kept['Host']}{self.path}", kept, body)
        S3SigV4Auth(Credentials(KEY, SECRET), "s3", REGION).add_auth(request)
        return dict(request.headers)

    def answer(self, status: int, headers: dict[str, str], body: bytes) -> None:
        self.send_response_only(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def reset(self) -> None:
        self.close_connection = True
        with suppress(OSError):
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            os.close(self.connection.detach())

    def log_message(self, *_: object) -> None:
        pass
