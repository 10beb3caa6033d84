"""Download images from the web, with respect for the servers and for opt-outs.

robots.txt (RFC 9309) is read once per *site*, which is a scheme, host and port. Headers that opt
out of AI training (``X-Robots-Tag: noai, noimageai`` and ``tdm-reservation: 1``) are honoured.
Addresses inside a private network are refused, because a dataset may contain any URL.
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
MAX_WAIT_S = 60.0  # If a server asks for a longer pause between requests, the image fails.
MAX_HOST_S = 600.0  # A batch waits this long for a slow host, so that it cannot block the others.
MAX_REFUSED = 20  # After this many 429 or 503 responses in a row, a host's other images fail.
BACKOFF_S = 1.0  # The pause before the first retry. It doubles with each further retry.
ROBOTS_BYTES = 512_000  # RFC 9309 requires reading at least 500 KiB of robots.txt.
_CHUNK_BYTES = 64 * 1024
_BOM_AND_SPACES = b"\xef\xbb\xbf \t\r\n"
_PRIVATE = "the address is private"
_URL = re.compile(r"(?:(https?):[/\\]|[/\\]{2})[/\\]*([^/\\?#]+)([^?#]*)([^#]*)", re.IGNORECASE)
_ROBOTS: TTLCache[str, Protego] = TTLCache(maxsize=50_000, ttl=6 * 3600)
"""The parsed robots.txt of each site, cached for all downloads of this process."""


class Download(NamedTuple):
    """The result for one URL. ``status`` is ``ok``, or the type of the error."""

    status: str
    message: str | None
    http_status: int | None
    final_url: str | None  # The URL after all redirects.
    data: bytes | None


class DownloadError(Exception):
    """A failed request. ``wait_s`` is the pause before a retry, or None if no retry would help."""

    def __init__(
        self, type_: str, message: str, http_status: int | None = None, wait_s: float | None = None
    ) -> None:
        super().__init__(message)
        self.type = type_
        self.http_status = http_status
        self.wait_s = wait_s


@dataclass
class _Host:
    """The rate-limiting state of one host."""

    slots: asyncio.Semaphore
    robots: asyncio.Lock = field(default_factory=asyncio.Lock)
    next_s: float = 0.0  # Earliest monotonic time for the next request.
    num_refused: int = 0  # Number of 429 or 503 responses since the last success.


class Downloader:
    """Downloads images in one event loop. Use it with ``async with``."""

    def __init__(self, options: HttpOptions, blocklist: Matcher | None = None) -> None:
        self._blocklist = blocklist
        self.options = options
        self._hosts: dict[str, _Host] = {}
        self._started_s = time.monotonic()
        self._unreadable: dict[str, DownloadError] = {}  # Sites whose robots.txt cannot be read.
        self._slots = asyncio.Semaphore(options.connections)

    async def __aenter__(self) -> Self:
        # DNS look-ups run in threads, and block them for seconds if a host does not exist.
        threads = ThreadPoolExecutor(self.options.connections)
        asyncio.get_running_loop().set_default_executor(threads)
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, socket_factory=self._open_socket),
            timeout=aiohttp.ClientTimeout(total=self.options.timeout_s),
            headers={"User-Agent": self.options.user_agent, "Accept": "image/*,*/*;q=0.8"},
            skip_auto_headers=["Accept-Encoding"],  # Images are already compressed.
            cookie_jar=aiohttp.DummyCookieJar(),
            max_field_size=256 * 1024,  # As in Chromium. Some security policies exceed 8 KiB.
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
            message = _clean(str(error))
            return Download(error.type, message, error.http_status, final_url=None, data=None)

        final_url = _clean(final_url)
        kind = self._blocklist.match_file(data) if self._blocklist else None
        if kind:
            return Download(BLOCKED, message=kind, http_status=200, final_url=final_url, data=None)
        return Download("ok", message=None, http_status=200, final_url=final_url, data=data)

    async def _fetch(self, url: str, *, is_robots: bool = False) -> tuple[bytes, str]:
        """Fetch an image or a robots.txt with retries, and return its content and final URL.

        Raises DownloadError if a retry would not help, or after the last attempt.
        """
        for attempt in range(self.options.retries + 1):
            try:
                return await self._follow_redirects(url, is_robots=is_robots)
            except DownloadError as error:
                wait_s = error.wait_s
                if wait_s is None or wait_s > MAX_WAIT_S or attempt == self.options.retries:
                    raise
            await asyncio.sleep(max(wait_s, BACKOFF_S * 2**attempt))
        raise AssertionError("the last attempt returns or raises")

    async def _follow_redirects(self, url: str, *, is_robots: bool) -> tuple[bytes, str]:
        """Return the content and the final URL. Each redirect is checked like a new request."""
        current = url
        for _ in range(MAX_REDIRECTS + 1):
            result = await self._request(current, is_robots=is_robots)
            if isinstance(result, bytes):
                return result, current
            current = result
        raise DownloadError("redirects", f"more than {MAX_REDIRECTS} redirects")

    async def _request(self, raw_url: str, *, is_robots: bool) -> bytes | str:
        """Send one request, subject to the blocklist, robots.txt and the host's rate limit.

        Returns the content as bytes, or the target of a redirect as str. Raises DownloadError if
        the request is not allowed or fails.
        """
        try:
            url = parse_url(raw_url)
            site = str(url.origin())
            host_name = url.raw_host or ""
        except ValueError as error:
            raise DownloadError("bad_url", str(error)) from None

        if self._blocklist:
            kind = self._blocklist.match_url(raw_url) or self._blocklist.match_url(str(url))
            if kind:
                raise DownloadError(BLOCKED, kind)

        host = self._hosts.setdefault(host_name, _Host(asyncio.Semaphore(self.options.per_host)))
        delay_s = 0.0
        if self.options.robots and not is_robots:
            delay_s = await self._check_robots(host, site, str(url))

        # Two semaphores limit the simultaneous requests: to this host, and in total. `next_s` is
        # the earliest time for the host's next request.
        async with host.slots:
            await self._wait_for_turn(host, host_name)
            host.next_s = time.monotonic() + delay_s
            async with self._slots:
                try:
                    result = await self._get(url, is_robots=is_robots)
                except DownloadError as error:
                    if error.http_status in (429, 503) and error.wait_s:
                        # The host is busy, so delay all of its requests.
                        host.next_s = max(host.next_s, time.monotonic() + error.wait_s)
                        host.num_refused += 1
                    raise
            host.num_refused = 0
            return result

    async def _wait_for_turn(self, host: _Host, host_name: str) -> None:
        """Sleep until a host accepts another request. Raises DownloadError if it is too busy."""
        while True:
            # Other requests may postpone `next_s` while this one sleeps.
            wait_s = host.next_s - time.monotonic()
            if wait_s <= 0:
                return
            is_too_late = host.next_s > self._started_s + MAX_HOST_S
            if is_too_late or host.num_refused >= MAX_REFUSED:
                raise DownloadError("busy_host", f"{host_name} allows too few requests")
            await asyncio.sleep(wait_s)

    async def _get(self, url: URL, *, is_robots: bool) -> bytes | str:
        """Return a GET request's content or redirect target. All failures become DownloadError."""
        # A proxy would hide private addresses, so it needs `allow_private`. aiohttp's `trust_env`
        # is not used, because it would also send the passwords in ~/.netrc.
        proxy = None
        if self.options.allow_private and not proxy_bypass(url.raw_host or ""):
            proxy = getproxies().get(url.scheme)

        try:
            async with self._session.get(url, allow_redirects=False, proxy=proxy) as response:
                return await self._read(response, is_robots=is_robots)
        except TimeoutError:
            message = f"no complete answer in {self.options.timeout_s:g} s"
            # Timeouts are not retried, because other downloads would have to wait.
            raise DownloadError("timeout", message) from None
        except aiohttp.ClientPayloadError as error:
            raise DownloadError("truncated", str(error), wait_s=0) from None
        except aiohttp.ClientConnectorDNSError as error:
            raise DownloadError("unknown_host", str(error)) from None
        except aiohttp.ClientSSLError as error:  # This may also be a ValueError, so it comes first.
            raise DownloadError("certificate", str(error)) from None
        except ValueError as error:
            raise DownloadError("bad_url", str(error)) from None
        except (aiohttp.ClientError, OSError) as error:
            if _PRIVATE in str(error):
                raise DownloadError("private_address", _PRIVATE) from None
            raise DownloadError("connection", str(error), wait_s=0) from None

    async def _read(self, response: aiohttp.ClientResponse, *, is_robots: bool) -> bytes | str:
        """Return a response's body as bytes, or the target of its redirect as str.

        Raises DownloadError for an error status, an opt-out header, or a body that is too large,
        empty or clearly not an image. For robots.txt, only the status is checked.
        """
        status = response.status
        headers = response.headers
        if status in (301, 302, 303, 307, 308) and "Location" in headers:
            return urljoin(str(response.url), headers["Location"])
        if status != 200:
            # `wait_s` is the pause before a retry. None means that a retry would not help.
            wait_s = None
            if status == 429:
                wait_s = max(_retry_after_s(headers), BACKOFF_S)
            elif status >= 500:
                wait_s = _retry_after_s(headers)
            raise DownloadError(f"http_{status}", f"{status} {response.reason}", status, wait_s)

        if self.options.opt_outs and not is_robots:
            opt_out = find_opt_out(headers.items(), self.options.user_agent)
            if opt_out:
                raise DownloadError("opted_out", opt_out, status)

        limit = ROBOTS_BYTES if is_robots else self.options.max_bytes
        data = bytearray()
        async for chunk in response.content.iter_chunked(_CHUNK_BYTES):
            data += chunk
            if len(data) > limit:
                if is_robots:
                    break
                raise DownloadError("too_large", f"more than {limit:,} bytes", status)
        if is_robots:
            return bytes(data)

        if data[:100].lstrip(_BOM_AND_SPACES).startswith((b"<", b"{")):
            raise DownloadError("not_an_image", "the server sent a web page or JSON", status)
        if not data:
            raise DownloadError("empty", "the server sent an empty file", status)
        return bytes(data)

    async def _check_robots(self, host: _Host, site: str, url: str) -> float:
        """Check a URL against its site's robots.txt, and return the crawl delay in seconds.

        Raises DownloadError if robots.txt is unreadable, disallows the URL, or has a long delay.
        """
        async with host.robots:
            if site in self._unreadable:
                raise self._unreadable[site]
            rules = _ROBOTS.get(site) or await self._read_robots(site)

        if not rules.can_fetch(url, self.options.user_agent):
            raise DownloadError("robots", "robots.txt disallows this URL")
        delay_s = float(rules.crawl_delay(self.options.user_agent) or 0)
        if delay_s > MAX_WAIT_S:
            raise DownloadError("robots", f"robots.txt asks for {delay_s:g} s between requests")
        return delay_s

    async def _read_robots(self, site: str) -> Protego:
        """Download, parse and cache a site's robots.txt.

        A missing file allows everything. After a server error, a rate limit or a network failure,
        nothing may be requested from the site, and DownloadError is raised.
        """
        try:
            data, _ = await self._fetch(f"{site}/robots.txt", is_robots=True)
        except DownloadError as error:
            status = error.http_status
            is_missing = status and status < 500 and status != 429
            is_dead_end = error.type in ("redirects", BLOCKED)
            if not (is_missing or is_dead_end):
                message = f"robots.txt cannot be read: {error}"
                self._unreadable[site] = DownloadError(error.type, message, error.http_status)
                raise self._unreadable[site] from None
            data = b""

        _ROBOTS[site] = Protego.parse(data.decode("utf-8-sig", "replace"))
        return _ROBOTS[site]

    def _open_socket(self, address: Any) -> socket.socket:
        """Create a socket for a `getaddrinfo` result. Raises PermissionError for a private IP.

        At this point, redirects and host names are resolved and cannot hide a private address.
        """
        family, kind, protocol, _, target = address
        if not self.options.allow_private and not is_public(target[0]):
            raise PermissionError(errno.EACCES, _PRIVATE)
        return socket.socket(family, kind, protocol)


def parse_url(text: str) -> URL:
    """Return the URL that a browser would request for ``text``. Raises ValueError if it is invalid.

    Spaces, umlauts, backslashes and dots in the path are allowed (WHATWG URL Standard). ``&amp;``
    is unescaped, because such URLs were copied from a page's HTML.
    """
    cleaned = re.sub(r"[\t\r\n]", "", text.strip()).replace("&amp;", "&")
    match = _URL.match(cleaned)
    if match is None:
        raise ValueError("expected http://HOST/PATH or https://HOST/PATH")

    scheme, host, path, query = match.groups()
    path = path.replace("\\", "/") + query
    path = quote(path, safe="!$%&'()*+,/:;=?@[]^|~", errors="surrogateescape")
    root = f"{scheme or 'http'}://{host}"
    # urljoin resolves "." and "..", but would mistake a path that starts with "//" for a host.
    url = root + path if path.startswith("//") else urljoin(f"{root}/", path)
    return URL(url, encoded=host.isascii())


def is_public(address: str) -> bool:
    """Return whether an IP address belongs to the public internet."""
    ip = ipaddress.ip_address(address.partition("%")[0])  # Drop an IPv6 zone such as %eth0.
    if isinstance(ip, ipaddress.IPv6Address):
        ip = ip.ipv4_mapped or ip.sixtofour or ip  # Check an embedded IPv4 address instead.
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
            prefix, colon, suffix = item.partition(":")
            prefix = prefix.strip()
            directive = suffix.strip() if colon else prefix
            # A prefix names a crawler, except in directives with a value, like "max-snippet: 20".
            if colon and not prefix.startswith(("max-", "unavailable_after")):
                is_for_us = prefix == "*" or prefix in user_agent.lower()
            if is_for_us and directive in ("noai", "noimageai"):
                return f"X-Robots-Tag: {directive}"
    return None


def _clean(text: str) -> str:
    """Truncate a text from a server, and make it valid UTF-8 so that a table can store it."""
    # Servers may send any bytes, which aiohttp decodes to lone surrogates.
    return text[:1000].encode("utf-8", "replace").decode()


def _retry_after_s(headers: Mapping[str, str]) -> float:
    """Return the seconds to wait according to Retry-After (a number or a date), or else 0."""
    value = headers.get("Retry-After", "0")
    if value.strip().isdigit():
        return float(value)
    try:
        return max(0.0, parsedate_to_datetime(value).timestamp() - time.time())
    except ValueError:
        return 0.0
