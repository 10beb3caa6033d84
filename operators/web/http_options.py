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
    """Sent with each request, and looked up in robots.txt. Add how to contact you, for example
    "my-lab (+https://my-lab.org/bot)"."""

    connections: int = 128
    """Simultaneous requests."""

    per_host: int = 4
    """Simultaneous requests to one host. A delay that robots.txt asks for is kept, too."""

    timeout_s: float = 20.0
    """Limit for one request with its body."""

    retries: int = 2
    """Further attempts after lost connections and the status 429 or 5xx, but not after timeouts."""

    max_bytes: int = 20_000_000
    """Larger images fail."""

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
