"""Give samples the licence that their source states, unless they have their own."""

from collections.abc import Mapping
from typing import Any

from nextscale.operators.metadata_fields import parse_metadata
from nextscale.pipelines.sources.formats.metadata import to_json
from nextscale.pipelines.sources.look_up import LICENCE_KEYS
from nextscale.pipelines.sources.records import Row

LICENCE = "licence"
_STATING_KEYS = frozenset({*LICENCE_KEYS, "licensename", "licenseurl"})


def states_licence(fields: Mapping[str, Any]) -> bool:
    """Return whether the fields of some metadata name a licence, in any spelling."""
    return any(
        name.lower() in _STATING_KEYS and value not in (None, "") for name, value in fields.items()
    )


def with_licence(row: Row, licence: str) -> Row:
    """Return a row of `samples` whose metadata have ``licence``, unless they state another."""
    fields = parse_metadata(row.get("metadata") or "{}")
    if not isinstance(fields, dict) or states_licence(fields):
        return row
    # If the source is itself an export, cards read the original fields under `metadata`.
    nested_json = fields.get("metadata")
    nested = parse_metadata(nested_json) if isinstance(nested_json, str) else None
    if isinstance(nested, dict):
        if states_licence(nested):
            return row
        fields["metadata"] = to_json(nested | {LICENCE: licence})
    return row | {"metadata": to_json(fields | {LICENCE: licence})}
