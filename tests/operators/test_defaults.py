"""Fingerprints leave out parameters with their default, so a new default needs a new version.

After increasing a `version` or adding a parameter: python -m tests.operators.test_defaults
"""

import json
from dataclasses import MISSING, fields, is_dataclass
from pathlib import Path
from typing import get_args, get_type_hints

import pytest

from nextscale.operators.operator import NamedOperator
from nextscale.packing.cost import Coefficients
from nextscale.packing.slices import Slicing
from nextscale.packing.strategies import Packing
from nextscale.pipelines.decisions.duplicates.find import Duplicates
from nextscale.pipelines.decisions.settings import Decide
from nextscale.tokenize_offline.extract_codes import ExtractCodes

PATH = Path(__file__).with_name("defaults.json")


def list_defaults():
    """Return the version and the defaults of each class that is part of a fingerprint."""
    plugin = get_args(NamedOperator)[1]
    pending = [*map(plugin.find, plugin.names()), Decide, Duplicates, ExtractCodes]
    pending += [Coefficients, Packing, Slicing]
    classes = {}
    while pending:
        hint = pending.pop()
        pending += get_args(hint)
        if isinstance(hint, type) and is_dataclass(hint) and hint.__name__ not in classes:
            pending += get_type_hints(hint).values()
            skipped = getattr(hint, "not_in_output", ())
            classes[hint.__name__] = {"version": getattr(hint, "version", None)} | {
                field.name: field.default
                if field.default is not MISSING
                else field.default_factory()
                for field in fields(hint)
                if field.name not in skipped
                and (field.default, field.default_factory) != (MISSING, MISSING)
            }
    return json.loads(json.dumps(classes, default=lambda value: type(value).__name__))


@pytest.mark.promise
def test_a_default_only_changes_with_the_version():
    current = list_defaults()
    recorded = json.loads(PATH.read_text(encoding="utf-8"))

    # If a class has kept its version, its recorded parameters must keep their defaults.
    for name in current.keys() & recorded.keys():
        if current[name]["version"] == recorded[name]["version"]:
            current_defaults = {
                key: current[name].get(key, value) for key, value in recorded[name].items()
            }
            assert current_defaults == recorded[name], f"increase {name}.version"

    # New versions, classes and parameters must also be recorded in defaults.json.
    assert current == recorded, "run python -m tests.operators.test_defaults"


def test_devices_and_batch_sizes_are_not_in_fingerprints():
    names = {name for defaults in list_defaults().values() for name in defaults}
    assert names.isdisjoint(["device", "pool", "batch_rows", "batch_pairs"])


if __name__ == "__main__":
    lines = (f"{json.dumps(k)}: {json.dumps(v)}" for k, v in sorted(list_defaults().items()))
    PATH.write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")
