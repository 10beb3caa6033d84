"""Protect the codes of recipes without `tokenizer`, whose default once was the bundled one."""

from collections.abc import Callable

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import load_record


def refuse_bundled_codes(storage: Storage, table: str, bundled_id: Callable[[], str]) -> None:
    """Raise ConfigError if today's default tokenizer would replace codes of the bundled one.

    ``bundled_id`` hashes the bundled weights, so it is only called if the table of tokens exists.
    """
    tokens = load_record(storage, table)
    if tokens and tokens.metadata.get("tokenizer_id") == bundled_id():
        raise ConfigError(
            f"{tokens.table} has codes of the bundled tokenizer, but a recipe without `tokenizer` "
            "gets `latent`: add the line `tokenizer: nextscale` to keep them, or `tokenizer: "
            "latent` to encode the images again"
        )
