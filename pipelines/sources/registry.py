"""The modalities and the kinds of sources: those of the core, and the registered ones."""

import pkgutil
from pathlib import Path
from typing import TYPE_CHECKING, Any, Union

from nextscale.pipelines.features import list_registrations

_REGISTRATIONS = list_registrations()
# The `Modality` class for each value of the recipe key `media`. It is imported on first use.
MODALITIES = {
    "image": "nextscale.pipelines.sources.modalities.images:Images",
    "video": "nextscale.pipelines.sources.modalities.videos:Videos",
} | {registration.media: registration.modality for registration in _REGISTRATIONS}
DEFAULT_MODALITY = "image"
# The kinds of sources that name one container. Any other kind reads a mix of tables.
CONTAINER_KINDS = ("folder", "webdataset", "parquet", "jsonl", "csv", "list")
# All kinds of sources, each with its default modality.
KINDS = dict.fromkeys(CONTAINER_KINDS, DEFAULT_MODALITY) | {"csv": "video"}
KINDS |= {kind: item.media for item in _REGISTRATIONS for kind in item.default_for}

if TYPE_CHECKING:
    ColumnLayout = Any
else:  # The type of `Source.columns` allows each dataclass that a modality has registered.
    _LAYOUTS = [pkgutil.resolve_name(item.columns) for item in _REGISTRATIONS if item.columns]
    ColumnLayout = Union[*_LAYOUTS, None]

TABLE_KINDS = ("parquet", "jsonl", "csv", "list")
STARTERS = Path(__file__).parents[1] / "recipes" / "starters"  # Those of images and videos.
