"""Settings for downloads. This module is part of recipes and does not import an HTTP client."""

from dataclasses import dataclass

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError

BLOCKED = "blocked"
"""The status of a download that is on a blocklist. Its message is the kind of the list."""


@dataclass(frozen=True, kw_only=True)
class HttpOptions:
    """How images are requested. All limits apply to each worker."""

    user_agent: str = "nextscale"
    """The User-Agent that is sent with each request and looked up in robots.txt. Include how to
    contact you, such as "my-lab (+https://my-lab.org/bot)"."""

    connections: int = 128
    """Maximum number of simultaneous requests per worker."""

    per_host: int = 4
    """Maximum number of simultaneous requests from a worker to one host. A crawl delay in
    robots.txt is respected too."""

    timeout_s: float = 20.0
    """Seconds that one request may take, including the download of its body."""

    retries: int = 2
    """Number of retries after a lost connection or the HTTP status 429 or 5xx. Timeouts are not
    retried."""

    max_bytes: int = 20_000_000
    """Maximum size of an image file, in bytes. Larger downloads fail."""

    robots: bool = True
    """Whether to obey robots.txt."""

    opt_outs: bool = True
    """Whether to obey headers that exclude images from AI training."""

    allow_private: bool = False
    """Whether to connect to loopback and private addresses, and to the proxy in HTTPS_PROXY."""

    def __post_init__(self) -> None:
        check_range(self, ("connections", "per_host"), 1)
        check_range(self, ("retries",), 0)
        if not self.user_agent.isprintable() or not self.user_agent.strip():
            raise ConfigError(f"user_agent is {self.user_agent!r}: use a name")
