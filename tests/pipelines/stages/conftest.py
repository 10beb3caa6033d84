"""Fixtures for the tests of all stages."""

from collections.abc import Iterator

import pytest

from nextscale.pipelines.engine.session import lazy_session


@pytest.fixture(scope="module")
def keep_models() -> Iterator[None]:
    """Let all runs of a module share one session, because the end of a session unloads models."""
    with lazy_session():
        yield
