"""Keep the captions that a new prompt or model does not touch, so that they need no new checks."""

from dataclasses import dataclass, replace
from typing import Any, Self

import pyarrow as pa

from nextscale.infra.schema import OVERRIDE
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord, describe, row_spec
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.caption_style import GIVEN
from nextscale.pipelines.asking.asking_phase import AskingPhase

# These keys of the metadata have a hash of each style's request, and one of all other settings.
REQUESTS = "requests"
OTHER_SETTINGS = "other_settings"
_OF_MODEL = frozenset(
    "engine model identity revision answers_as system short_side temperature seed extra_body "
    "processor_options".split()
)
_OF_STYLES = frozenset(("prompt", "max_tokens", "transcription", "styles"))


@dataclass(frozen=True)
class CaptionPhase(AskingPhase):
    """The captions of images, each of which only depends on the requests of its own styles."""

    def with_requests(self, caption: Caption) -> Self:
        """Return the phase with the metadata by which later settings find its untouched rows."""
        if not caption.asks_model:
            return self
        described = describe(caption, with_defaults=False)
        model = {name: value for name, value in described.items() if name in _OF_MODEL}
        styles = caption.all_styles
        asked = [style for style in styles if not style.is_given]
        requests = {style.name: row_spec({"model": model, "style": style}) for style in asked}

        rest = {name: described[name] for name in described.keys() - _OF_MODEL - _OF_STYLES}
        if len(styles) > 1:  # These settings decide which styles an image gets.
            rest["styles"] = [
                style if style.is_given else (style.name, style.when, style.weight, style.reads)
                for style in styles
            ]
        operators = self.spec.get("operators", self.operators)
        others: list[Any] = [rest if item is caption else item for item in operators]
        metadata = {REQUESTS: requests, OTHER_SETTINGS: row_spec({"operators": others})}
        return replace(self, metadata=self.metadata | metadata)

    def shares_rows_with(self, record: TableRecord) -> bool:
        own = self.metadata.get(OTHER_SETTINGS)
        return own is not None and own == record.metadata.get(OTHER_SETTINGS)

    def find_shared_rows(self, storage: Storage, record: TableRecord, path: str) -> pa.Array:
        unchanged = {GIVEN}
        for name, request in self.metadata[REQUESTS].items():
            if record.metadata[REQUESTS].get(name) == request:
                unchanged.add(name)

        def is_untouched(row: dict[str, Any]) -> bool:
            styles = {variant["style"] or "" for variant in row["variants"] or ()}
            if row["engine"] not in (GIVEN, OVERRIDE):
                styles.add(row["style"] or "")
            return row["error"] is None and styles <= unchanged

        rows = storage.read_table(path, ["engine", "style", "variants", "error"]).to_pylist()
        return pa.array(map(is_untouched, rows), pa.bool_())
