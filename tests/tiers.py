"""Assign tests to the tiers of CONTRIBUTING.md."""

from collections.abc import Iterable
from typing import Any

import pytest


def nightly_except(values: Iterable[Any], *in_every_run: Any) -> list[Any]:
    """Return the cases of a slow test. Only those named here are part of every CI run."""
    values = list(values)
    assert all(value in values for value in in_every_run)
    return [
        pytest.param(
            value, marks=pytest.mark.integration if value in in_every_run else pytest.mark.nightly
        )
        for value in values
    ]
