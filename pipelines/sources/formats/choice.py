"""Choose the module that lists and reads the files of a source."""

from collections.abc import Iterable
from typing import Any, Protocol

import pyarrow as pa

from nextscale.infra.store.storage import Storage
from nextscale.pipelines.edits import parallel_folders
from nextscale.pipelines.sources.formats import folder, tables, webdataset
from nextscale.pipelines.sources.source import (
    File,
    Source,
    SourceEntry,
)
from nextscale.pipelines.web import tar_documents


class Format(Protocol):
    """The functions that the module of each built-in file format defines."""

    def list_entries(self, source: Source, files: list[File], /) -> list[SourceEntry]:
        """Select the files that contain samples. Raises ValueError if they cannot be read."""

    def index(
        self, source: Source, storage: Storage, entries: pa.Table, /
    ) -> Iterable[dict[str, Any]]:
        """Yield the rows of `samples` for the files in ``entries``, a table like `LISTING`."""


def format_of(source: Source) -> Format:
    """Return the module that lists and indexes the files of a built-in source."""
    if source.kind == "folder":
        return parallel_folders if source.has_pairs else folder
    if source.kind == "webdataset" and not source.has_pairs:
        return tar_documents if source.names_images else webdataset
    return tables
