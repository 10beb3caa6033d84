"""Send many requests to servers with OpenAI's API, and wait for the servers during outages.

An error does not show whether the request or the server is at fault. After an error, the client
therefore sends a *probe*, which is a request that has passed the trial. If the probe
fails too, the server is down: it gets only probes until it is back, and the request is sent again.

A server may also answer probes, and still spoil all requests. If there are others, it is then a
*suspect*: it gets few requests, and these are sent to another server unless they succeed.

The package `openai` is not used, because it retries each request on its own, and needs several
times the CPU time of aiohttp.
"""

import asyncio
import io
import json
import logging
import math
import random
import resource
import threading
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Self

from nextscale.infra.errors import ServerUnavailableError
from nextscale.operators.vlm.concurrency import AdaptiveLimit
from nextscale.operators.vlm.endpoint import (
    Endpoint,
    EndpointError,
    find_error_status,
    find_proxy,
    is_transient,
)

if TYPE_CHECKING:  # Importing aiohttp takes 0.2 seconds, and few recipes need it.
    import aiohttp

logger = logging.getLogger(__name__)


MAX_QUEUED = 256  # This many requests may wait for a free slot, which bounds their memory.
FIRST_DELAY_S = 0.1
MAX_DELAY_S = 5.0
NOTICE_S = 3.0  # A server that fails for this long is reported.
# A request that is open during this many outages causes them. After each, it is sent with fewer
# others, so that they do not fail with it.
MAX_OUTAGES = 8
# After this many refusals, a request may be too large for a quota, which a probe then shows.
MAX_REFUSALS = 12
MAX_BAD_IN_A_ROW = (
    6  # After this many bad results, a server is a suspect until it gives a good one.
)
SUSPECT_INTERVAL = 50  # A suspect gets one of this many requests.
KEEP_ALIVE_S = 4.0  # vLLM and llama.cpp close idle connections after 5 seconds.
HOW_TO_CONTINUE = ", and run the same command again to continue"
_MAX_EXCERPT_CHARACTERS = 300

# The limits belong to the process, so that the client of the next batch continues with them.
_limits: dict[tuple[str, float], AdaptiveLimit] = {}
_jitter = random.SystemRandom()  # This leaves the state of the global generator unchanged.


@dataclass(frozen=True)
class Request[T]:
    """An HTTP request, and how to read its response."""

    path: str  # The part of the URL after `base_url`, such as "/chat/completions".
    body: Mapping[str, Any] | None  # The JSON of a POST request, or None for a GET request.
    # Converts the response's JSON and its latency in seconds. Raises ValueError if it is unusable.
    read: Callable[[Any, float], T]
    images: tuple[bytes, ...] = ()  # PNG files to upload. With these, the body is sent as a form.
    is_usable: Callable[[T], bool] = lambda _: True  # This only matters with several servers.


@dataclass
class _Server:
    """The state of one address."""

    url: str
    limit: AdaptiveLimit
    proxy: str | None
    num_open: int = 0
    is_up: bool = True
    is_starved: bool = False  # Whether it had less than half of its limit at its last response.
    probed_s: float = -math.inf  # When the last probe was sent.
    probe_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    num_bad: int = 0  # The errors and unusable answers since its last usable one.
    num_passed_over: int = 0  # The requests that others have got since its last one.
    complaint: str = ""  # This is only set once it was reported as a suspect.
    # The following fields describe the failures since the last answer.
    num_failures: int = 0
    failing_since_s: float = math.inf
    problem: str = ""  # This is only set once the outage was reported.


class Client:
    """Sends requests in a background thread. Any thread may call it. Use it in a ``with`` block.

    Args:
        endpoint: The addresses, the key and the limits.
        probe: A request with the same fields as the others, which a working server answers.

    Raises:
        ConfigError: The API key is missing.
    """

    def __init__(self, endpoint: Endpoint, probe: Request[Any]) -> None:
        self.num_retries = 0
        self._endpoint = endpoint
        self._probe = probe
        self._key = endpoint.read_api_key()
        self._servers = []
        for url in endpoint.addresses:
            limit = _limits.setdefault((url, endpoint.timeout_s), AdaptiveLimit(endpoint.timeout_s))
            self._servers.append(_Server(url, limit, find_proxy(url)))
        # Each open request is a socket, and the process needs file descriptors for its data too.
        max_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        max_sockets = (
            max_files // 2 // len(self._servers) if max_files > 0 else endpoint.concurrency
        )
        self._max_open = max(1, min(endpoint.concurrency, max_sockets))

        self._room = threading.Semaphore(MAX_QUEUED)
        self._turn = asyncio.Lock()  # The requests get slots in the order in which they wait.
        self._changed = asyncio.Event()  # It is set when a slot may have become free.
        self._error: BaseException | None = None
        self._recoveries: set[asyncio.Task[None]] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self._session = self._start(self._open_session()).result()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Cancel the open requests, and end the thread."""
        self._start(self._close()).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    @property
    def num_open(self) -> int:
        """The number of requests that servers are working on."""
        return sum(server.num_open for server in self._servers)

    @property
    def has_idle_server(self) -> bool:
        """Whether a server that has answered could take more requests than it gets."""
        return any(server.is_starved for server in self._servers)

    @property
    def outage(self) -> str:
        """A description of a server that is down or broken, or "" if all servers work."""
        problems = (server.problem or server.complaint for server in self._servers)
        return next(filter(None, problems), "")

    def submit[T](
        self, request: Request[T], on_result: Callable[[T | EndpointError], None] = lambda _: None
    ) -> "Future[T | EndpointError]":
        """Queue a request, and return its future. This blocks while the queue is full.

        The result is an EndpointError only if the request itself is at fault. ``on_result`` gets it
        first, in the client's thread. If that raises, or no server answers for ``wait_s``
        (ServerUnavailableError), all open futures and later calls raise this exception.
        """
        self._room.acquire()
        if self._error is not None:
            self._room.release()
            raise self._error
        completion = self._complete(request, on_result)
        return self._start(completion)

    def stop(self, error: BaseException) -> None:
        """Make all open futures and later calls of `submit` raise an exception."""
        self._error = self._error or error
        self._loop.call_soon_threadsafe(self._stop, error)

    def send_once[T](self, request: Request[T]) -> T | EndpointError:
        """Send a request to the first address, without retries or probes."""
        attempt = self._attempt(self._servers[0], request)
        return self._start(attempt).result()

    def _start[T](self, coroutine: Coroutine[Any, Any, T]) -> "Future[T]":
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop)

    async def _open_session(self) -> "aiohttp.ClientSession":
        import aiohttp

        headers = {"Authorization": f"Bearer {self._key}"} if self._key else {}
        return aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=KEEP_ALIVE_S),
            timeout=aiohttp.ClientTimeout(total=self._endpoint.timeout_s),
            headers=headers,
        )

    async def _close(self) -> None:
        tasks = self._stop(RuntimeError("the client is closed"))
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._session.close()

    def _stop(self, error: BaseException) -> set["asyncio.Task[Any]"]:
        """Make all other requests end with an exception, and return their tasks."""
        self._error = self._error or error
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            # A task that is cancelled before it has started would not raise the exception.
            self._loop.call_soon(task.cancel)
        return tasks

    async def _complete[T](
        self, request: Request[T], on_result: Callable[[T | EndpointError], None]
    ) -> T | EndpointError:
        """Get the final result of a request, and pass on the exception that stops the client."""
        try:
            result = await self._send_until_final(request)
            on_result(result)
        except asyncio.CancelledError:
            if self._error is None:
                raise
            raise self._error from None
        except Exception as error:
            if self._error is None:
                self._stop(error)
            raise
        return result

    async def _send_until_final[T](self, request: Request[T]) -> T | EndpointError:
        """Send a request until it is answered, or until it is known to be at fault."""
        try:
            server = await self._take_slot(num_outages=0)
        finally:
            self._room.release()

        num_faults = 0
        num_outages = 0
        num_refusals = 0
        was_sent_again = False
        while True:
            result = await self._send_in_slot(server, request)
            if not isinstance(result, EndpointError):
                if not self._judge(server, request, result) or was_sent_again:
                    return result
                was_sent_again = True
                self.num_retries += 1
                server = await self._take_slot(num_outages, is_first=False)
                continue
            num_refusals += result.is_busy
            may_be_at_fault = not result.is_busy or num_refusals > MAX_REFUSALS
            if may_be_at_fault and await self._is_working(server):
                num_faults += 1
                is_final = not is_transient(result.type) or num_faults > self._endpoint.max_retries
                if self._judge(server, request, result) and not was_sent_again:
                    was_sent_again = True
                elif is_final:
                    return self._with_address(server, result)
                await asyncio.sleep(_choose_delay_s(num_faults, result))
            elif not result.is_busy and result.type != "connection":
                num_outages += 1
                if num_outages == MAX_OUTAGES:
                    message = f"the server has failed {num_outages} times during this request"
                    return EndpointError(result.type, f"{message}: {result.message}")
            self.num_retries += 1
            server = await self._take_slot(num_outages, is_first=False)

    def _judge[T](self, server: _Server, request: Request[T], result: T | EndpointError) -> bool:
        """Count a result for its server, and return whether another server should try again."""
        if len(self._servers) == 1:
            return False
        if isinstance(result, EndpointError) or not request.is_usable(result):
            server.num_bad += 1
            self._changed.set()  # If all servers are suspects now, none is passed over.
            return self._is_suspect(server)

        server.num_bad = 0
        server.complaint = ""
        # A series of bad images affects all servers, so only a longer one names a server.
        for other in self._servers:
            if other.num_bad > MAX_BAD_IN_A_ROW and not other.complaint:
                other.complaint = f"the server {other.url} only gives errors or unusable answers"
                logger.warning(f"  {other.complaint}, so the others get its requests")
        return False

    def _is_suspect(self, server: _Server) -> bool:
        """Return whether a server has only bad results lately, unlike another one that is up."""
        has_better = any(
            other.is_up and other.num_bad < MAX_BAD_IN_A_ROW for other in self._servers
        )
        return server.num_bad >= MAX_BAD_IN_A_ROW and has_better

    def _with_address(self, server: _Server, error: EndpointError) -> EndpointError:
        """Return an error that names its server, if there are several."""
        if len(self._servers) == 1:
            return error
        return EndpointError(error.type, f"{server.url}: {error.message}")

    async def _take_slot(self, num_outages: int, *, is_first: bool = True) -> _Server:
        """Wait until a server may get another request, and count this request as open.

        Only the first attempt of a request may go to a suspect.
        """
        # A request that has met four outages is sent alone.
        max_open = min(self._max_open, 8 ** (4 - num_outages)) if num_outages else self._max_open

        def count_free(server: _Server) -> int:
            limit = max(1, min(server.limit.compute(time.monotonic()), max_open))
            may_try = is_first and server.num_passed_over >= SUSPECT_INTERVAL
            is_usable = server.is_up and (may_try or not self._is_suspect(server))
            return limit - server.num_open if is_usable else 0

        async with self._turn:
            while True:
                if self._error is not None:
                    raise self._error
                free = [server for server in self._servers if count_free(server) > 0]
                if free:
                    server = min(free, key=lambda server: server.num_open)
                    server.num_open += 1
                    for other in self._servers:
                        other.num_passed_over = 0 if other is server else other.num_passed_over + 1
                    return server
                self._changed.clear()
                await self._changed.wait()

    async def _send_in_slot[T](self, server: _Server, request: Request[T]) -> T | EndpointError:
        """Send a request once, adapt the server's limit, and release the slot."""
        was_alone = server.num_open == 1
        sent_s = time.monotonic()
        try:
            result = await self._attempt(server, request)
            if not isinstance(result, EndpointError):
                server.limit.add_answer(sent_s, time.monotonic(), was_alone=was_alone)
                self._record_answer(server)
            elif result.is_busy:
                server.limit.add_refusal(time.monotonic())
                await self._back_off(server, result)  # No other request may use the slot meanwhile.
            return result
        finally:
            server.is_starved = 2 * server.num_open < server.limit.compute(time.monotonic())
            server.num_open -= 1
            self._changed.set()

    async def _is_working(self, server: _Server) -> bool:
        """Return whether a server answers a probe that is sent from now on, or else wait for it."""
        failed_s = time.monotonic()
        async with server.probe_lock:
            if server.is_up and server.probed_s < failed_s:
                server.probed_s = time.monotonic()
                result = await self._attempt(server, self._probe)
                if isinstance(result, EndpointError):
                    server.is_up = False
                    self._changed.set()  # A suspect may be the only one left.
                    recovery = asyncio.create_task(self._probe_until_up(server, result))
                    self._recoveries.add(recovery)  # The loop only keeps a weak reference.
                    recovery.add_done_callback(self._recoveries.discard)
                else:
                    self._record_answer(server)
        return server.is_up

    async def _probe_until_up(self, server: _Server, result: object) -> None:
        """Send probes to a server that is down, and return it to use when it answers one."""
        while isinstance(result, EndpointError):
            await self._back_off(server, result)
            result = await self._attempt(server, self._probe)
        server.is_up = True
        self._record_answer(server)
        self._changed.set()

    def _record_answer(self, server: _Server) -> None:
        if server.problem:
            logger.warning(f"  the server {server.url} answers again")
        server.num_failures = 0
        server.failing_since_s = math.inf
        server.problem = ""

    async def _back_off(self, server: _Server, error: EndpointError) -> None:
        """Pause after a failure of a server. Stop the client if all have failed for too long."""
        now_s = time.monotonic()
        wait_s = self._endpoint.wait_s
        server.num_failures += 1
        server.failing_since_s = min(server.failing_since_s, now_s)
        # A wrong key, model or path is not an outage if the server has never accepted them.
        is_mistake = not server.limit.has_answered and not is_transient(error.type)
        if is_mistake or all(now_s - other.failing_since_s >= wait_s for other in self._servers):
            duration = "" if is_mistake else f" for {wait_s:g} s (`wait_s`)"
            message = (
                f"the server {server.url} has not answered{duration}: {error.message}. Check the "
                f"server{HOW_TO_CONTINUE}"
            )
            self._stop(ServerUnavailableError(message))
            raise asyncio.CancelledError

        # A busy server may still be working on other requests.
        is_idle = not server.is_up or server.num_open == 1
        if is_idle and not server.problem and now_s - server.failing_since_s >= NOTICE_S:
            server.problem = f"waiting for the server {server.url} ({error.message})"
            logger.warning(f"  {server.problem}, for up to {wait_s:g} s")
        await asyncio.sleep(min(_choose_delay_s(server.num_failures, error), wait_s))

    async def _attempt[T](self, server: _Server, request: Request[T]) -> T | EndpointError:
        """Send a request once, and return its result or its error."""
        import aiohttp

        method = "GET" if request.body is None else "POST"
        url = server.url + request.path
        data = _encode_body(request)
        started_s = time.monotonic()
        try:
            async with self._session.request(
                method, url, data=data, proxy=server.proxy
            ) as response:
                content = await response.read()
        except TimeoutError:
            return EndpointError("timeout", f"no response within {self._endpoint.timeout_s:g} s")
        except aiohttp.ClientConnectorError as error:
            return EndpointError("connection", f"cannot connect: {error.os_error}")
        except aiohttp.ClientHttpProxyError as error:  # Its text has the proxy's password.
            return EndpointError("connection", f"cannot connect: HTTP {error.status} from a proxy")
        except aiohttp.ClientError as error:
            return EndpointError("disconnected", f"the connection broke ({type(error).__name__})")

        if not response.ok:
            message = f"HTTP {response.status}: {self._excerpt(content)}"
            return EndpointError(f"http_{response.status}", message, _retry_after(response.headers))
        try:
            body = json.loads(content)
        except ValueError, RecursionError:
            return EndpointError("bad_response", f"not JSON: {self._excerpt(content)}")
        status = find_error_status(body)
        if status is not None:
            return EndpointError(
                f"http_{status}", f"an error with HTTP 200: {self._excerpt(content)}"
            )
        try:
            return request.read(body, time.monotonic() - started_s)
        except EndpointError as error:
            return error
        except ValueError as error:
            return EndpointError("bad_response", f"{error}: {self._excerpt(content)}")

    def _excerpt(self, content: bytes) -> str:
        """Return the start of a response on one line, without the API key that it may repeat."""
        text = " ".join(content.decode(errors="replace").split())
        if self._key:
            text = text.replace(self._key, "***")
        return text[:_MAX_EXCERPT_CHARACTERS]


def send_all[T](
    endpoint: Endpoint, requests: Sequence[Request[T]], probe: Request[Any]
) -> list[T | EndpointError]:
    """Send requests concurrently, and return their results in the same order (see `Client`)."""
    with Client(endpoint, probe) as client:
        futures = [client.submit(request) for request in requests]
        return [future.result() for future in futures]


def send_once[T](endpoint: Endpoint, request: Request[T]) -> T | EndpointError:
    """Send one request to an endpoint's first address, without retries."""
    with Client(endpoint, probe=request) as client:
        return client.send_once(request)


def _encode_body(request: Request[Any]) -> Any:
    """Return a request's body for one attempt: None, JSON, or a multipart form with its images."""
    import aiohttp

    if request.body is None:
        return None
    if not request.images:
        content = io.BytesIO(json.dumps(request.body).encode())
        return aiohttp.BytesIOPayload(content, content_type="application/json", disposition=None)

    form = aiohttp.FormData(quote_fields=False)
    for name, value in request.body.items():
        form.add_field(name, value if isinstance(value, str) else json.dumps(value))
    name = "image" if len(request.images) == 1 else "image[]"  # OpenAI's client does the same.
    for number, image in enumerate(request.images):
        form.add_field(name, io.BytesIO(image), content_type="image/png", filename=f"{number}.png")
    return form


def _choose_delay_s(num_failures: int, error: EndpointError) -> float:
    """Return the delay that the server has asked for, or else one that grows exponentially."""
    if error.retry_after_s is not None:
        return error.retry_after_s
    delay_s = min(FIRST_DELAY_S * 2.0 ** min(num_failures - 1, 10), MAX_DELAY_S)
    return delay_s * _jitter.uniform(0.5, 1.0)


def _retry_after(headers: Mapping[str, str]) -> float | None:
    """Return the seconds in the header Retry-After, or None if it has no positive number."""
    try:
        seconds = float(headers.get("Retry-After", ""))
    except ValueError:
        return None
    return seconds if 0 < seconds < math.inf else None
