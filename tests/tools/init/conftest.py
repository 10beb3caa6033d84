"""Fixtures for the tests of `nextscale init`."""

from functools import lru_cache

import pytest
import yaml

compose_once = lru_cache(maxsize=256)(yaml.compose)


@pytest.fixture(autouse=True)
def parse_starters_once(monkeypatch):
    """`init` parses a starter again for each edit, and most tests make the same edits."""
    monkeypatch.setattr(yaml, "compose", compose_once)
