"""Choose the module that lists and reads the files of a source."""

from nextscale.pipelines.sources.formats import folder, tables, webdataset
from nextscale.pipelines.sources.source import Format, Source


def format_of(source: Source) -> Format:
    """Return the module that lists and indexes the files of a built-in source."""
    own_format = source.modality.own_format(source)
    if own_format is not None:
        return own_format
    if source.kind == "folder":
        return folder
    return webdataset if source.kind == "webdataset" else tables
