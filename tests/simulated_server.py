"""A chat server on loopback with a number of slots, a latency, and faults."""

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from aiohttp import web


@dataclass
class SimulatedServer:
    """Requests wait in a queue for a slot, as in vLLM. Use it with `serving`."""

    respond: Callable[[Any], tuple[int, bytes]]  # Returns the status and body for a request's JSON.
    slots: int = 64
    draw_latency_s: Callable[[], float] = lambda: 0.0
    # Returns "restart", "hang", "429" or "503" for a request that meets a fault, and else None.
    draw_fault: Callable[[Any], str | None] = lambda request: None
    restart_s: float = 0.2  # For this long, connections are refused.

    url: str = ""
    # It has requests, each fault, resets (of all connections) and abandoned (by the client).
    counts: Counter[str] = field(default_factory=Counter)
    busy_spans_s: list[tuple[float, float]] = field(default_factory=list)  # One for each answer.
    longest_s: float = 0.0  # The longest time from a request to its answer.
    most_open: int = 0
    _open: set[Any] = field(default_factory=set)
    _port: int = 0
    _restart: Any = None

    def mean_busy_slots(self, start_s: float, end_s: float) -> float:
        overlaps = (min(end, end_s) - max(start, start_s) for start, end in self.busy_spans_s)
        return sum(max(0.0, overlap) for overlap in overlaps) / (end_s - start_s)

    @contextmanager
    def serving(self) -> Iterator["SimulatedServer"]:
        loop = asyncio.new_event_loop()
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        asyncio.run_coroutine_threadsafe(self._start(), loop).result()
        try:
            yield self
        finally:
            asyncio.run_coroutine_threadsafe(self._end(), loop).result()
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            loop.close()

    async def _start(self) -> None:
        self._free = asyncio.Semaphore(self.slots)
        app = web.Application(client_max_size=1 << 26)
        app.router.add_post("/v1/{path:.*}", self._answer)
        app.router.add_get("/v1/models", self._list_models)
        self._runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=0.01)
        await self._runner.setup()
        await self._listen()
        self.url = f"http://127.0.0.1:{self._port}/v1"

    async def _listen(self) -> None:
        self._site = web.TCPSite(self._runner, "127.0.0.1", self._port, backlog=2048)
        await self._site.start()
        _, self._port = self._runner.addresses[0]

    async def _end(self) -> None:
        if self._restart:
            self._restart.cancel()
        await self._runner.cleanup()

    async def _restart_now(self) -> None:
        # asyncio would leak a connection that it has just accepted when its server is closed.
        asyncio.get_running_loop().remove_reader(self._site._server.sockets[0].fileno())
        await asyncio.sleep(0.005)
        await self._site.stop()
        self.counts["resets"] += 1
        for connection in self._runner.server.connections:
            if connection.transport:
                connection.transport.abort()
        await asyncio.sleep(self.restart_s)
        await self._listen()
        self._restart = None

    async def _list_models(self, _: web.Request) -> web.Response:
        return web.json_response({"data": [{"id": "simulated"}]})

    async def _answer(self, request: web.Request) -> web.Response:
        arrived_s = time.monotonic()
        self._open.add(id(request))
        self.most_open = max(self.most_open, len(self._open))
        try:
            body = await request.json()
            self.counts["requests"] += 1
            fault = self.draw_fault(body)
            if fault:
                self.counts[fault] += 1
            if fault in ("429", "503"):
                return web.Response(status=int(fault), text="busy")
            if fault == "restart":
                self._restart = self._restart or asyncio.create_task(self._restart_now())
            if fault:
                await asyncio.Event().wait()

            async with self._free:
                started_s = time.monotonic()
                await asyncio.sleep(self.draw_latency_s())
            if request.transport is None or request.transport.is_closing():
                raise asyncio.CancelledError  # aiohttp only notices this in its next iteration.
            self.busy_spans_s.append((started_s, time.monotonic()))
            self.longest_s = max(self.longest_s, time.monotonic() - arrived_s)
            status, content = self.respond(body)
            return web.Response(status=status, body=content, content_type="application/json")
        except asyncio.CancelledError:
            self.counts["abandoned"] += 1
            raise
        finally:
            self._open.discard(id(request))
