"""A web server on loopback that fails in the ways that real servers do."""

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Condition, Thread

ROBOTS = b"User-agent: *\nDisallow: /closed/\n\nUser-agent: nextscale\nDisallow: /no-ai/\n"


class Server(ThreadingHTTPServer):
    """Serves the content of ``images`` by path. All other paths of `Handler` misbehave."""

    daemon_threads = True

    def __init__(self, images: dict[str, bytes]) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.images = images
        self.requests = Counter[str]()
        self.redirects: dict[str, str] = {}  # the target by path
        self.robots: bytes | int = ROBOTS  # or an HTTP status
        self.lock = Condition()
        self.active = 0
        self.most_active = 0
        self.min_overlap = 1  # Requests for `/busy` wait until `most_active` reaches this number.
        self.recent: list[float] = []  # times of answers to `/few-at-once`

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}"

    def work(self) -> None:
        """Count a request as active for 50 ms. This ends before the client can send its next."""
        with self.lock:
            self.active += 1
            self.most_active = max(self.active, self.most_active)
            self.lock.notify_all()
            self.lock.wait_for(lambda: self.most_active >= self.min_overlap, timeout=60)
        time.sleep(0.05)
        with self.lock:
            self.active -= 1

    def handle_error(self, request: object, client_address: object) -> None:
        """The client closes connections early, for example to files that are too large."""


class Handler(BaseHTTPRequestHandler):
    server: Server
    protocol_version = "HTTP/1.1"

    def log_message(self, format: str, *args: object) -> None:
        pass

    def answer(self, status: int, body: bytes = b"", **headers: str) -> None:
        self.send_response(status)
        headers = {"Content_Length": str(len(body)), "Content_Type": "image/png", **headers}
        for name, value in headers.items():
            self.send_header(name.replace("_", "-"), value)
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self) -> None:
        with self.server.lock:
            self.server.requests[self.path] += 1
        self.respond(self.path, self.server.requests[self.path])

    def respond(self, path: str, attempt: int) -> None:
        image = next(iter(self.server.images.values()))
        if path == "/robots.txt":
            robots = self.server.robots
            self.answer(robots) if isinstance(robots, int) else self.answer(200, robots)
        elif path in self.server.images:
            self.answer(200, self.server.images[path])
        elif path in self.server.redirects:
            self.answer(302, Location=self.server.redirects[path])
        elif path == "/wrong-type":
            self.answer(200, image, Content_Type="text/plain")
        elif path == "/web-page":
            self.answer(200, b"\n<!DOCTYPE html><title>Sign in</title>")
        elif path == "/slow":
            self.answer(200, b"", Content_Length="1000")
            time.sleep(10)
        elif path.startswith("/busy"):
            self.server.work()
            self.answer(200, image)
        elif path == "/truncated":
            self.answer(200, image[: len(image) // 2], Content_Length=str(len(image)))
            self.close_connection = True
        elif path == "/huge":
            self.answer(200, b"", Content_Length=str(10**12))
            for _ in range(1000):
                self.wfile.write(bytes(1 << 16))
        elif path == "/loop":
            self.answer(302, Location="/loop")
        elif path == "/moved":
            self.answer(301, Location="/closed/../image.png?moved")
        elif path == "/moved-to-closed":
            self.answer(301, Location="/no-ai/image.png")
        elif path == "/long-header":
            self.answer(200, image, Content_Security_Policy="x" * 40_000)
        elif path == "/comment":
            self.answer(200, b"\xef\xbb\xbf<!-- Error 404 --><html></html>")
        elif path.startswith("/few-at-once"):  # 5 requests per half second
            now_s = time.monotonic()
            with self.server.lock:
                recent = self.server.recent = [t for t in self.server.recent if now_s < t + 0.5]
                recent += [now_s] * (is_allowed := len(recent) < 5)
            self.answer(200, image) if is_allowed else self.answer(429, Retry_After="1")
        elif path.startswith("/blocked"):
            self.answer(429)
        elif path == "/limited":
            self.answer(200, image) if attempt > 1 else self.answer(429, Retry_After="1")
        elif path == "/limited-for-long":
            self.answer(429, Retry_After="3600")
        elif path == "/unstable":
            self.answer(200, image) if attempt > 1 else self.answer(503)
        elif path.startswith("/outage"):
            self.answer(200, image) if attempt > 5 else self.answer(503)
        elif path.startswith("/expired"):
            code = "ExpiredToken"
            message = "The provided token has expired."
            self.answer(
                400, f"<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode()
            )
        elif path == "/broken":
            self.answer(500)
        elif path == "/reserved":
            self.answer(200, image, X_Robots_Tag="max-snippet:-1, noindex, noai")
        elif path == "/reserved-tdm":
            self.answer(200, image, tdm_reservation="1")
        elif path == "/reserved-for-others":
            self.answer(200, image, X_Robots_Tag="other-bot: noai")
        elif path == "/not-utf-8":
            self.wfile.write(b"HTTP/1.1 404 \xff\xfe\r\nContent-Length: 0\r\n\r\n")
        elif path == "/moved-not-utf-8":
            self.wfile.write(b"HTTP/1.1 302 OK\r\nLocation: /\xff\r\nContent-Length: 0\r\n\r\n")
        elif path == "/not-http":
            self.wfile.write(b"SSH-2.0-OpenSSH_9.2\r\n")
            self.close_connection = True
        else:
            self.answer(200 if path.startswith("/image.png?") else 404, image)


@contextmanager
def misbehaving_server(images: dict[str, bytes]) -> Iterator[Server]:
    """Run a server in a thread."""
    with Server(images) as server:
        thread = Thread(target=server.serve_forever, args=(0.05,), daemon=True)
        thread.start()
        yield server
        server.shutdown()
