"""The settings of a server with OpenAI's API, and the errors of requests to it."""

import ipaddress
import os
import re
import urllib.request
from dataclasses import dataclass
from typing import Any, ClassVar
from urllib.parse import urlsplit

from nextscale.infra.config import check_positive, check_range
from nextscale.infra.errors import ConfigError

_URL = re.compile(r"https?://([^\s/:@?#]+|\[[\da-f:]+\])(:(?P<port>\d{1,5}))?(/[^\s@?#]*)?")
_MAX_PORT = 65_535


@dataclass(frozen=True, kw_only=True)
class Endpoint:
    """The address of an endpoint and how to call it. Raises ValueError for invalid values."""

    # Parameters that do not change the answers.
    not_in_output: ClassVar[tuple[str, ...]] = (
        "base_url",
        "api_key_env",
        "timeout_s",
        "wait_s",
        "max_retries",
        "concurrency",
    )

    # URL of the endpoint without `/chat/completions`, such as `http://localhost:8000/v1`, or a list
    # of the URLs of several servers with the same model.
    base_url: str | tuple[str, ...] = ""
    # Environment variable that contains the API key on every machine. Default: no key.
    api_key_env: str | None = None
    timeout_s: float = 300.0  # Seconds to wait for a response in each attempt.
    # Seconds to wait while no server answers. The run then stops, and the same command resumes it.
    wait_s: float = 600.0
    # Number of retries for a request that times out or fails although the server answers others.
    max_retries: int = 5
    # Maximum number of simultaneous requests of a worker to each server. Below it, the number
    # follows the server's throughput.
    concurrency: int = 1024

    def __post_init__(self) -> None:
        check_range(self, ("concurrency",), 1)
        check_range(self, ("max_retries", "wait_s"), 0)
        check_positive(self, "timeout_s")
        for url in self.addresses:
            address = _URL.fullmatch(url)
            if address is None or int(address["port"] or 0) > _MAX_PORT:
                # The message does not repeat the address, which may contain a password.
                raise ConfigError(
                    "`base_url` is not an address like http://localhost:8000/v1 without a "
                    "user or query. Pass a key with `api_key_env`."
                )

    @property
    def addresses(self) -> tuple[str, ...]:
        """The distinct URLs of the servers, without a slash at the end."""
        urls = [self.base_url] if isinstance(self.base_url, str) else self.base_url
        return tuple(dict.fromkeys(url.rstrip("/") for url in urls if url))

    def read_api_key(self) -> str:
        """Return the API key, or "" for none. Raises ConfigError, which never shows the key."""
        if self.api_key_env is None:
            return ""
        key = os.environ.get(self.api_key_env, "").strip()
        if not key or not (key.isascii() and key.isprintable()):
            problem = "is not printable ASCII" if key else "is not set"
            raise ConfigError(
                f"the environment variable {self.api_key_env}, named by `api_key_env`, {problem}. "
                "Export the key on every machine that requests captions."
            )
        return key


class EndpointError(Exception):
    """A request failed.

    ``type`` is http_<status>, timeout, connection (no server was reached), disconnected or
    bad_response. ``retry_after_s`` is the delay for which the server has asked.
    """

    def __init__(self, type_: str, message: str, retry_after_s: float | None = None) -> None:
        super().__init__(message)
        self.type = type_
        self.message = message
        self.retry_after_s = retry_after_s

    @property
    def is_busy(self) -> bool:
        """Whether the server has no capacity now, which is rarely the fault of a request."""
        return self.type in ("http_429", "http_503")


def is_transient(error_type: str) -> bool:
    """Return whether the same request may succeed later, from the type of an EndpointError."""
    statuses = ("http_408", "http_409", "http_429", "http_5")
    return error_type.startswith(("timeout", "connection", "disconnected", *statuses))


def is_refusal(error_type: str) -> bool:
    """Return whether a working server has declined a request, from the type of an EndpointError."""
    return error_type in ("http_400", "http_403", "http_413", "http_415", "http_422", "http_451")


def find_error_status(body: Any) -> int | None:
    """Return the HTTP status of an error that a gateway has put into a successful response."""
    if not isinstance(body, dict):
        return None
    choices = body.get("choices")
    first_choice = choices[0] if isinstance(choices, list) and choices else None
    error = body.get("error") or (isinstance(first_choice, dict) and first_choice.get("error"))
    if not error:
        return None

    fields = error if isinstance(error, dict) else {}
    codes = [str(fields.get(name)).lower() for name in ("code", "status", "type")]
    for code in codes:
        if re.fullmatch(r"[45]\d\d", code):
            return int(code)
    words = " ".join(codes)
    if re.search("rate_?limit|overloaded|exhausted", words):
        return 429
    # An unknown error may pass, and a few more attempts cost little.
    return 400 if re.search("invalid|content|policy|moderation|safety", words) else 500


def is_loopback(url: str) -> bool:
    """Return whether an address means the machine that uses it."""
    host = urlsplit(url).hostname or ""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost"
    return address.is_loopback or address.is_unspecified


def find_proxy(url: str) -> str | None:
    """Return the proxy that variables such as `http_proxy` select for an address, if any.

    Unlike in most clients, this machine is always reached directly, because a proxy cannot do so.
    """
    parts = urlsplit(url)
    if is_loopback(url) or urllib.request.proxy_bypass(parts.netloc):
        return None
    proxy = urllib.request.getproxies().get(parts.scheme)
    return f"http://{proxy}" if proxy and "://" not in proxy else proxy
