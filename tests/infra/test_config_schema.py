"""The JSON Schema of a dataclass accepts the same values as `infra.config.build`."""

from dataclasses import dataclass
from typing import Any, Literal

import jsonschema
import pytest

from nextscale.infra.config import build
from nextscale.infra.config_schema import schema_of
from nextscale.infra.errors import ConfigError


@dataclass(frozen=True)
class Settings:
    name: str
    mode: Literal["fast", "exact"] = "fast"
    size: tuple[int, int] = (1, 2)
    rate: float = 0.5  # share of the rows
    # Rows, in total;
    # null: all.
    limit: int | None = None


def test_comments_of_fields_become_descriptions_in_the_schema() -> None:
    schema = schema_of(Settings)
    assert schema["required"] == ["name"]

    # These texts are the comments next to and above the fields of `Settings`.
    assert schema["properties"]["rate"]["description"] == "share of the rows"
    assert schema["properties"]["limit"]["description"] == "Rows, in total; null: all."
    assert schema["properties"]["mode"] == {"enum": ["fast", "exact"], "default": "fast"}


@pytest.mark.parametrize(
    ("values", "is_valid"),
    [
        ({"name": "x"}, True),
        ({"name": "x", "mode": "exact", "size": [3, 4], "rate": "1e-3", "limit": None}, True),
        ({}, False),
        ({"name": "x", "other": 1}, False),
        ({"name": "x", "mode": "slow"}, False),
        ({"name": "x", "size": [3]}, False),
        ({"name": "x", "limit": "many"}, False),
    ],
)
def test_the_schema_agrees_with_build(values: dict[str, Any], is_valid: bool) -> None:
    assert jsonschema.Draft202012Validator(schema_of(Settings)).is_valid(values) == is_valid
    if is_valid:
        build(Settings, values)
    else:
        with pytest.raises(ConfigError):
            build(Settings, values)
