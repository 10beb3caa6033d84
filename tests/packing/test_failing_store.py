"""Packs in an S3 store that fails, stalls, or returns truncated or wrong data."""

import http.client
import io
import socket
import struct
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from torch.utils.data import DataLoader

from nextscale.infra.errors import PackError
from nextscale.infra.sequence.layout import Text
from nextscale.infra.store.storage import Storage
from nextscale.packing import packs as module
from nextscale.packing.cost import Coefficients
from nextscale.packing.members import Document
from nextscale.packing.packs import PackMetadata, open_packs
from nextscale.packing.reader import PackStream
from nextscale.packing.shards import PACK_INDEX, shard_name, write_shard

NUM_PACKS = 8


@dataclass
class Faults:
    """Faults that the proxy injects, one per matching request. An empty string is not a fault."""

    bucket: str = ""  # Earlier tests may still send requests for theirs.
    queue: list[str] = field(default_factory=list)
    of: str = ".tar"  # Only requests whose path contains this string are affected.
    over: threading.Event = field(
        default_factory=threading.Event
    )  # This releases stalled requests.
    lock: threading.Lock = field(default_factory=threading.Lock)
    met: list[str] = field(default_factory=list)

    def next(self, path: str) -> str:
        with self.lock:
            if self.bucket not in path or self.of not in path or not self.queue:
                return ""
            self.met.append(self.queue.pop(0))
            return self.met[-1]


def serve(upstream: str, current: list[Faults]) -> ThreadingHTTPServer:
    """Start a proxy for ``upstream`` that injects the faults of the last entry of ``current``."""
    host = upstream.removeprefix("http://")

    class Between(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def pass_on(self) -> None:
            faults = current[-1]
            fault = faults.next(self.path)
            length = int(self.headers.get("Content-Length") or 0)
            body = self.rfile.read(length)
            if fault in ("500", "503"):
                code = {"500": "InternalError", "503": "SlowDown"}[fault]
                body = f"<Error><Code>{code}</Code><Message>later</Message></Error>".encode()
                self.send_response(int(fault))
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)
                return
            if fault == "reset":
                self.close_connection = True
                self.connection.shutdown(2)
                return
            if fault == "silent":
                self.close_connection = True
                faults.over.wait()
                return
            connection = http.client.HTTPConnection(host, timeout=30)
            connection.request(self.command, self.path, body, dict(self.headers))
            answer = connection.getresponse()
            data = bytearray(answer.read())
            if fault == "flip":
                data[len(data) // 2] ^= 1
            self.send_response(answer.status)
            for name, value in answer.getheaders():
                if name.lower() not in (
                    "content-length",
                    "connection",
                    "transfer-encoding",
                    "date",
                ):
                    self.send_header(name, value)
            length = answer.getheader("Content-Length") if self.command == "HEAD" else len(data)
            self.send_header("Content-Length", str(length))
            self.end_headers()
            if fault == "cut":
                data = data[: len(data) // 2]
                self.close_connection = True
            if fault == "reset in mid-body":  # This sends RST, whereas "cut" closes normally.
                self.close_connection = True
                self.wfile.write(data[: len(data) // 2])
                linger = struct.pack("ii", 1, 0)
                self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
                self.connection.shutdown(socket.SHUT_RD)
                self.connection.close()
                return
            if fault in ("stall", "drip"):
                self.close_connection = True
                self.wfile.write(data[: len(data) // 2])
                while fault == "drip" and not faults.over.wait(0.05):
                    try:
                        self.wfile.write(b"\0")
                    except OSError:  # The client has given up.
                        return
                faults.over.wait()
                return
            self.wfile.write(data)

        def log_message(self, *_: object) -> None:
            pass

    for verb in ("GET", "HEAD", "PUT", "POST", "DELETE"):
        setattr(Between, f"do_{verb}", Between.pass_on)
    server = ThreadingHTTPServer(("127.0.0.1", 0), Between)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server


@pytest.fixture(scope="module")
def current(s3_server: str) -> Iterator[list[Faults]]:
    """The faults of each test. All requests pass through a server that reads the last ones."""
    from nextscale.infra.store.s3 import S3Client

    current = [Faults()]
    server = serve(s3_server, current)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        patch.setattr(module, "WAIT_S", 0.01)
        S3Client.clear_instance_cache()
        yield current
    S3Client.clear_instance_cache()
    server.shutdown()
    server.server_close()


@pytest.fixture
def faults(current: list[Faults], s3: str) -> Iterator[tuple[str, Faults]]:
    """A folder of packs on S3, reached through a server that may fail."""
    current.append(Faults(s3.removeprefix("s3://")))
    storage = Storage(f"{s3}/packs")
    indexes = []
    for number in range(2):
        file = io.BytesIO()
        packs = [
            (i, [Document(f"d{i}", 0, "text", "demo", (Text(np.full(300, i, np.int32)),))])
            for i in range(4 * number, 4 * number + 4)
        ]
        indexes.append(write_shard(file, shard_name(number), packs, Coefficients(1.0, 0.0, 0.0)))
        storage.write(shard_name(number), file.getvalue())
    storage.write_part("index.parquet", pa.concat_tables(indexes), PACK_INDEX, "pack")
    metadata = PackMetadata("tokenizer", "text", 64, 400, 256, "fixed_length", 2_000, 0)
    storage.write("packs.json", metadata.to_json())
    yield storage.root, current[-1]
    current[-1].over.set()


def read(root: str, **options: object) -> list[int]:
    """Return the index of each pack, or -1 for a pack that was skipped."""
    stream = PackStream(open_packs(root), **options)  # type: ignore[arg-type]
    return [pack.index if pack.error is None else -1 for pack in stream]


def shorten_attempts(monkeypatch: pytest.MonkeyPatch, injected: Faults) -> None:
    """Limit each attempt to 0.3 s, and do not count timeouts that only a slow machine causes."""
    read_once = Storage.read

    def count_faults() -> int:
        return sum(fault != "" for fault in injected.met)

    def read_patiently(*arguments: Any, timeout_s: float | None = None) -> bytes:
        num_faults = count_faults()
        while True:
            try:
                return read_once(*arguments, timeout_s=timeout_s)
            except TimeoutError:
                if timeout_s is None or count_faults() > num_faults:
                    raise
                timeout_s *= 2

    monkeypatch.setattr(module, "ATTEMPT_S", 0.3)
    monkeypatch.setattr(Storage, "read", read_patiently)


@pytest.mark.parametrize("fault", ["500", "503", "reset", "reset in mid-body", "cut", "flip"])
def test_a_transient_fault_is_retried_without_an_error(
    faults: tuple[str, Faults], fault: str
) -> None:
    root, injected = faults

    # The first and the third request for a shard fail. "cut" truncates the response, and "flip"
    # changes one bit.
    injected.queue = [fault, "", fault]
    assert read(root) == list(range(NUM_PACKS))
    assert injected.met.count(fault) == 2


def test_persistent_corruption_raises_an_error_that_names_the_pack(
    faults: tuple[str, Faults],
) -> None:
    root, injected = faults

    # One bit is flipped in every response.
    injected.queue = ["flip"] * 100
    with pytest.raises(PackError, match=r"shard-000000\.tar, pack 0: the checksum differs"):
        read(root, prefetch=0)
    assert len(injected.met) == module.ATTEMPTS


def test_a_skipped_pack_is_returned_with_its_error(faults: tuple[str, Faults]) -> None:
    root, injected = faults

    # Every attempt for the first pack gets a flipped bit. `read` lists a skipped pack as -1.
    injected.queue = ["flip"] * module.ATTEMPTS
    assert read(root, prefetch=0, on_error="skip") == [-1, *range(1, NUM_PACKS)]


def test_a_missing_shard_is_not_retried(faults: tuple[str, Faults]) -> None:
    root, injected = faults
    Storage(root).remove(shard_name(1))

    # Empty strings inject no fault, but record each request in `injected.met`.
    injected.queue = [""] * 100
    with pytest.raises(PackError, match=r"shard-000001\.tar, pack 4: the shard is missing"):
        read(root, prefetch=0)
    # The first shard takes four requests, and up to two more are allowed for the missing shard.
    assert len(injected.met) <= 4 + 2


@pytest.mark.parametrize("fault", ["silent", "stall", "drip"])
def test_a_request_that_stalls_once_is_retried(
    faults: tuple[str, Faults], fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, injected = faults
    shorten_attempts(monkeypatch, injected)

    # The second request gets no response, half a response, or one that arrives byte by byte.
    injected.queue = ["", fault]
    assert read(root) == list(range(NUM_PACKS))
    assert injected.met == ["", fault]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("file", "fault"),
    [(".tar", "silent"), (".tar", "drip"), ("packs.json", "stall"), ("index.parquet", "drip")],
)
def test_a_store_that_never_completes_a_response_times_out(
    faults: tuple[str, Faults], file: str, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The read fails after ATTEMPTS x ATTEMPT_S plus the waits, whatever the client's timeouts."""
    root, injected = faults
    packs = open_packs(root)  # This also creates the client.
    shorten_attempts(monkeypatch, injected)
    monkeypatch.setattr(module, "ATTEMPTS", 2)

    # Every request for this file gets the fault.
    injected.of = file
    injected.queue = [fault] * 100
    location = r"shard-000000\.tar, pack 0" if file == ".tar" else root
    with pytest.raises(
        PackError, match=f"{location}: the store failed .*no complete response in 0.3 s"
    ):
        module.read_pack(packs, 0) if file == ".tar" else open_packs(root)

    # The fault was injected, and the client gave up after few requests.
    assert 0 < len(injected.met) < 10


@pytest.mark.integration
def test_transient_faults_of_the_metadata_and_the_index_are_retried(
    faults: tuple[str, Faults],
) -> None:
    root, injected = faults

    # The loop sets `injected.of`, the file whose next two requests fail.
    for injected.of in ("packs.json", "index.parquet"):
        for fault in ("500", "reset", "cut"):
            injected.queue = [fault, fault]
            assert open_packs(root).num_packs == NUM_PACKS
            assert not injected.queue


def test_a_truncated_shard_raises_an_error_that_names_the_pack(faults: tuple[str, Faults]) -> None:
    """The store returns too few bytes for the truncated pack, and none for later ones."""
    root, _ = faults
    storage = Storage(root)
    packs = open_packs(root)
    shard_bytes = storage.read(shard_name(1))

    # The second shard has the packs 4 to 7. It is cut 700 bytes after the start of pack 6.
    start = packs.index["offset"][6].as_py()
    storage.write(shard_name(1), shard_bytes[: start + 700])
    assert module.read_pack(packs, 5).documents
    with pytest.raises(PackError, match=r"shard-000001\.tar, pack 6: only 700 of \d+ bytes"):
        module.read_pack(packs, 6)
    with pytest.raises(PackError, match=r"shard-000001\.tar, pack 7: only 0 of \d+ bytes"):
        module.read_pack(packs, 7)


@pytest.mark.filterwarnings("ignore:This DataLoader will create")  # It warns on few cores.
def test_the_loaders_workers_read_from_a_store_that_fails(faults: tuple[str, Faults]) -> None:
    root, injected = faults

    # Four of the first six requests for shards fail, each in another way.
    injected.queue = ["500", "", "reset", "cut", "", "flip"]
    stream = PackStream(open_packs(root))
    loader = DataLoader(stream, batch_size=None, num_workers=2, multiprocessing_context="fork")
    assert [pack.index for pack in loader] == list(range(NUM_PACKS))
    assert not injected.queue


@pytest.mark.parametrize("fault", ["500", "503", "reset", "reset in mid-body", "cut"])
def test_a_store_that_keeps_failing_is_given_up_after_few_requests(
    faults: tuple[str, Faults], fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The S3 client alone would send up to 250 requests per attempt."""
    root, injected = faults
    packs = open_packs(root)
    shorten_attempts(monkeypatch, injected)
    injected.queue = [fault] * 10_000
    with pytest.raises(PackError, match=r"shard-000000\.tar, pack 0: "):
        module.read_pack(packs, 0)

    # `injected.met` has one entry for each request that reached the store.
    assert module.ATTEMPTS <= len(injected.met) < 50
