"""Limits of downloads."""

import pytest

from nextscale.operators.web.http_options import HttpOptions


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"per_host": 0}, "per_host is 0: use at least 1"),
        ({"retries": -1}, "retries is -1: use at least 0"),
        ({"user_agent": "bot\r\nCookie: a"}, "user_agent is"),
        ({"user_agent": " "}, "user_agent is"),
    ],
)
def test_invalid_options_are_refused(values: dict[str, object], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        HttpOptions(**values)  # type: ignore[arg-type]
