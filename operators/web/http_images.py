"""Download images from the web, with respect for the servers and for opt-outs.

robots.txt (RFC 9309) is read once per origin. Headers that reserve the rights for AI training
(``X-Robots-Tag: noai, noimageai`` and ``tdm-reservation: 1``) are honoured. Addresses inside a
private network are refused, because a data set may contain any URL.
"""

import asyncio
import errno
import ipaddress
import re
import socket
import time
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from email.utils import parsedate_to_datetime
from typing import Any, NamedTuple, Self
from urllib.parse import quote, urljoin
from urllib.request import getproxies, proxy_bypass

import aiohttp
from cachetools import TTLCache
from protego import Protego
from yarl import URL

from nextscale.operators.image.blocklist import Matcher
from nextscale.operators.web.http_options import BLOCKED, HttpOptions

MAX_REDIRECTS = 5
MAX_WAIT_S = 60.0  # between two requests; if a server asks for more, the image fails
MAX_HOST_S = 600.0  # for all images of a batch; a slow host must not stop the others
MAX_REFUSED = 20  # requests in a row with the status 429 or 503; the other images of the host fail
BACKOFF_S = 1.0  # before the first retry; doubled for each of the next ones
ROBOTS_BYTES = 512_000  # RFC 9309 asks for at least 500 KiB
_PRIVATE = "the address is private"
_URL = re.compile(r"(?:(https?):[/\\]|[/\\]{2})[/\\]*([^/\\?#]+)([^?#]*)([^#]*)", re.IGNORECASE)
_ROBOTS: TTLCache[str, Protego] = TTLCache(maxsize=50_000, ttl=6 * 3600)
"""Rules by origin. Shared by all downloads of a process."""


class Download(NamedTuple):
    """The result for one URL. ``status`` is ``ok``, or the type of the error."""

    status: str
    message: str | None
    http_status: int | None
    final_url: str | None  # after redirects
    data: bytes | None


class DownloadError(Exception):
    """Why a request failed. ``wait_s`` is the time before a retry, None if it would not help."""

    def __init__(
        self, type_: str, message: str, http_status: int | None = None, wait_s: float | None = None
    ) -> None:
        super().__init__(message)
        self.type, self.http_status, self.wait_s = type_, http_status, wait_s


@dataclass
class _Host:
    slots: asyncio.Semaphore
    robots: asyncio.Lock = field(default_factory=asyncio.Lock)
    next_s: float = 0.0  # earliest time of the next request, if the server asks for a delay
    num_refused: int = 0  # since the last success


class Downloader:
    """Downloads images in one event loop. Use it with ``async with``."""

    def __init__(self, options: HttpOptions, blocklist: Matcher | None = None) -> None:
        self._blocklist = blocklist
        self.options, self._hosts = options, dict[str, _Host]()
        self._started_s = time.monotonic()
        self._unreadable = dict[str, DownloadError]()  # origins whose robots.txt cannot be read
        self._slots = asyncio.Semaphore(options.connections)

    async def __aenter__(self) -> Self:
        # Threads look up the names of hosts, and wait for seconds if a host does not exist.
        threads = ThreadPoolExecutor(self.options.connections)
        asyncio.get_running_loop().set_default_executor(threads)
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, socket_factory=self._open_socket),
            timeout=aiohttp.ClientTimeout(total=self.options.timeout_s),
            headers={"User-Agent": self.options.user_agent, "Accept": "image/*,*/*;q=0.8"},
            skip_auto_headers=["Accept-Encoding"],  # images are already compressed
            cookie_jar=aiohttp.DummyCookieJar(),
            max_field_size=256 << 10,  # as Chromium; some security policies exceed 8 KiB
            max_headers=1_000,
        )
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._session.close()

    async def download(self, url: str) -> Download:
        """Return the image at a URL, or why it cannot be downloaded."""
        try:
            data, final_url = await self._fetch(url)
        except DownloadError as error:
            return Download(error.type, _clean(str(error)), error.http_status, None, None)
        if self._blocklist and (kind := self._blocklist.match_file(data)):
            return Download(BLOCKED, kind, 200, _clean(final_url), None)
        return Download("ok", None, 200, _clean(final_url), data)

    async def _fetch(self, url: str, is_robots: bool = False) -> tuple[bytes, str]:
        """Return the content and the final URL. Raises DownloadError after the last attempt."""
        for attempt in range(self.options.retries + 1):
            try:
                return await self._follow(url, is_robots)
            except DownloadError as error:
                wait_s = error.wait_s
                if wait_s is None or wait_s > MAX_WAIT_S or attempt == self.options.retries:
                    raise
            await asyncio.sleep(max(wait_s, BACKOFF_S * 2**attempt))
        raise AssertionError("the last attempt returns or raises")

    async def _follow(self, url: str, is_robots: bool) -> tuple[bytes, str]:
        current = url
        for _ in range(MAX_REDIRECTS + 1):
            result = await self._request(current, is_robots)
            if isinstance(result, bytes):
                return result, current
            current = result
        raise DownloadError("redirects", f"more than {MAX_REDIRECTS} redirects")

    async def _request(self, text: str, is_robots: bool) -> bytes | str:
        """Return the content at a URL, or the URL of its redirect. Raises DownloadError."""
        try:
            url = parse_url(text)
            origin, name = str(url.origin()), url.raw_host or ""
        except ValueError as error:
            raise DownloadError("bad_url", str(error)) from None
        for spelling in (text, str(url)):
            if self._blocklist and (kind := self._blocklist.match_url(spelling)):
                raise DownloadError(BLOCKED, kind)
        host = self._hosts.setdefault(name, _Host(asyncio.Semaphore(self.options.per_host)))
        delay_s = 0.0
        if self.options.robots and not is_robots:
            delay_s = await self._check_robots(host, origin, str(url))
        async with host.slots:
            while (wait_s := host.next_s - time.monotonic()) > 0:
                is_late = host.next_s > self._started_s + MAX_HOST_S
                if is_late or host.num_refused >= MAX_REFUSED:
                    raise DownloadError("busy_host", f"{name} allows too few requests")
                await asyncio.sleep(wait_s)
            host.next_s = time.monotonic() + delay_s
            async with self._slots:
                try:
                    result = await self._get(url, is_robots)
                except DownloadError as error:
                    if error.http_status in (429, 503) and error.wait_s:  # for all requests
                        host.next_s = max(host.next_s, time.monotonic() + error.wait_s)
                        host.num_refused += 1
                    raise
            host.num_refused = 0
            return result

    async def _get(self, url: URL, is_robots: bool) -> bytes | str:
        proxy = None  # would hide private addresses; `trust_env` also sends passwords of ~/.netrc
        if self.options.allow_private and not proxy_bypass(url.raw_host or ""):
            proxy = getproxies().get(url.scheme)
        try:
            async with self._session.get(url, allow_redirects=False, proxy=proxy) as response:
                return await self._read(response, is_robots)
        except TimeoutError:
            message = f"no complete answer in {self.options.timeout_s:g} s"
            raise DownloadError("timeout", message) from None  # others would wait for a retry
        except aiohttp.ClientPayloadError as error:
            raise DownloadError("truncated", str(error), wait_s=0) from None
        except aiohttp.ClientConnectorDNSError as error:
            raise DownloadError("unknown_host", str(error)) from None
        except aiohttp.ClientSSLError as error:  # may also be a ValueError
            raise DownloadError("certificate", str(error)) from None
        except ValueError as error:
            raise DownloadError("bad_url", str(error)) from None
        except (aiohttp.ClientError, OSError) as error:
            if _PRIVATE in str(error):
                raise DownloadError("private_address", _PRIVATE) from None
            raise DownloadError("connection", str(error), wait_s=0) from None

    async def _read(self, response: aiohttp.ClientResponse, is_robots: bool) -> bytes | str:
        status, headers = response.status, response.headers
        if status in (301, 302, 303, 307, 308) and "Location" in headers:
            return urljoin(str(response.url), headers["Location"])
        if status != 200:
            wait_s = _wait_s(headers) if status == 429 or status >= 500 else None
            wait_s = max(wait_s or 0, BACKOFF_S) if status == 429 else wait_s
            raise DownloadError(f"http_{status}", f"{status} {response.reason}", status, wait_s)
        if self.options.opt_outs and not is_robots:
            reservation = find_opt_out(headers.items(), self.options.user_agent)
            if reservation:
                raise DownloadError("opted_out", reservation, status)
        limit = ROBOTS_BYTES if is_robots else self.options.max_bytes
        data = bytearray()
        async for chunk in response.content.iter_chunked(1 << 16):
            data += chunk
            if len(data) > limit:
                if is_robots:
                    break
                raise DownloadError("too_large", f"more than {limit:,} bytes", status)
        if not is_robots and data[:100].lstrip(b"\xef\xbb\xbf \t\r\n").startswith((b"<", b"{")):
            raise DownloadError("not_an_image", "the server sent a web page or JSON", status)
        if not data and not is_robots:
            raise DownloadError("empty", "the server sent an empty file", status)
        return bytes(data)

    async def _check_robots(self, host: _Host, origin: str, url: str) -> float:
        """Return the seconds between requests that robots.txt asks for. Raises DownloadError."""
        async with host.robots:
            if origin in self._unreadable:
                raise self._unreadable[origin]
            rules = _ROBOTS.get(origin) or await self._read_robots(origin)
        if not rules.can_fetch(url, self.options.user_agent):
            raise DownloadError("robots", "robots.txt disallows this URL")
        delay_s = float(rules.crawl_delay(self.options.user_agent) or 0)
        if delay_s > MAX_WAIT_S:
            raise DownloadError("robots", f"robots.txt asks for {delay_s:g} s between requests")
        return delay_s

    async def _read_robots(self, origin: str) -> Protego:
        """Return the rules of an origin. If they cannot be read, nothing may be requested.

        Raises DownloadError.
        """
        try:
            data, _ = await self._fetch(f"{origin}/robots.txt", is_robots=True)
        except DownloadError as error:
            is_unavailable = error.http_status and error.http_status < 500
            has_no_end = error.type in ("redirects", BLOCKED)
            if not has_no_end and (not is_unavailable or error.http_status == 429):
                message = f"robots.txt cannot be read: {error}"
                self._unreadable[origin] = DownloadError(error.type, message, error.http_status)
                raise self._unreadable[origin] from None
            data = b""
        _ROBOTS[origin] = Protego.parse(data.decode("utf-8-sig", "replace"))
        return _ROBOTS[origin]

    def _open_socket(self, address: Any) -> socket.socket:
        # Here, redirects and names are resolved, so that they cannot hide a private address.
        family, kind, protocol, _, target = address
        if not self.options.allow_private and not is_public(target[0]):
            raise PermissionError(errno.EACCES, _PRIVATE)
        return socket.socket(family, kind, protocol)


def parse_url(text: str) -> URL:
    """Return the URL that a browser requests for ``text``. Raises ValueError.

    Spaces, umlauts, backslashes and dots in the path are allowed (WHATWG URL Standard). ``&amp;``
    is from the HTML code of a page.
    """
    match = _URL.match(re.sub(r"[\t\r\n]", "", text.strip()).replace("&amp;", "&"))
    if match is None:
        raise ValueError("expected http://HOST/PATH or https://HOST/PATH")
    scheme, host, path, query = match.groups()
    path = quote(path.replace("\\", "/") + query, "!$%&'()*+,/:;=?@[]^|~", errors="surrogateescape")
    root = f"{scheme or 'http'}://{host}"
    url = root + path if path.startswith("//") else urljoin(f"{root}/", path)  # without dots
    return URL(url, encoded=host.isascii())


def is_public(address: str) -> bool:
    """Return whether an IP address belongs to the public internet."""
    ip = ipaddress.ip_address(address.partition("%")[0])
    if isinstance(ip, ipaddress.IPv6Address):
        ip = ip.ipv4_mapped or ip.sixtofour or ip
    return ip.is_global and not ip.is_multicast


def find_opt_out(headers: Iterable[tuple[str, str]], user_agent: str) -> str | None:
    """Return the header that excludes an image from AI training, or None.

    Directives of X-Robots-Tag may be restricted to a crawler: ``other-bot: noai``.
    """
    for name, value in headers:
        if name.lower() == "tdm-reservation" and value.strip() == "1":
            return "tdm-reservation: 1"
        if name.lower() != "x-robots-tag":
            continue
        is_for_us = True
        for item in value.lower().split(","):
            crawler, colon, directive = (part.strip() for part in item.partition(":"))
            if not colon:
                directive = crawler
            elif not crawler.startswith(("max-", "unavailable_after")):  # directives with a value
                is_for_us = crawler == "*" or crawler in user_agent.lower()
            if is_for_us and directive in ("noai", "noimageai"):
                return f"X-Robots-Tag: {directive}"
    return None


def _clean(text: str) -> str:
    # Servers may send any bytes, which aiohttp decodes to lone surrogates.
    return text[:1000].encode("utf-8", "replace").decode()


def _wait_s(headers: Mapping[str, str]) -> float:
    """Return the seconds of Retry-After, which is a number or a date."""
    value = headers.get("Retry-After", "0")
    if value.strip().isdigit():
        return float(value)
    try:
        return max(0.0, parsedate_to_datetime(value).timestamp() - time.time())
    except ValueError:
        return 0.0
