"""The object stores that can hold a workspace. Importing this module does not need their drivers.

Their clients keep the same contract. They do not cache listings, create files exclusively, have
the method ``replace_if_unchanged``, and raise StoreUnavailableError if a fault concerns more than
one file (see `outages` and `refusals`).
"""

import os
from dataclasses import dataclass

from nextscale.infra.global_settings import STORE_WAIT


@dataclass(frozen=True)
class Provider:
    """A kind of object store."""

    schemes: tuple[str, ...]  # Its URLs start with one of these names.
    extra: str  # This pip extra installs the driver.
    module: str  # The function `connect(scheme)` of this module returns an fsspec client.
    variable_prefixes: tuple[str, ...]  # Workers need the variables that start like this.
    credentials: str  # Messages name this setting if access is refused.
    address: str  # Messages name this setting if the store does not answer.


S3 = Provider(
    schemes=("s3",),
    extra="s3",
    module="nextscale.infra.store.s3",
    variable_prefixes=("AWS_",),
    credentials="the AWS_* variables",
    address="AWS_ENDPOINT_URL",
)
PROVIDERS = (S3,)


def provider_of(location: str) -> Provider | None:
    """Return the provider of a URL, or None for a local path or another scheme of fsspec."""
    scheme, separator, _ = location.partition("://")
    for provider in PROVIDERS:
        if separator and scheme in provider.schemes:
            return provider
    return None


def store_variables() -> dict[str, str]:
    """Return the environment variables with which another machine reaches the same stores."""
    prefixes: tuple[str, ...] = ("FSSPEC_", STORE_WAIT)
    for provider in PROVIDERS:
        prefixes += provider.variable_prefixes
    return {name: value for name, value in os.environ.items() if name.startswith(prefixes)}
