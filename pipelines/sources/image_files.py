"""Collect all images of a sample, of any modality, for `Blocklist`."""

import sys
from typing import Any

import pyarrow as pa

from nextscale.pipelines.sources.media_files import read_files
from nextscale.pipelines.sources.page_images import read_page_images, wanted_names
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.source import Source


def read_image_files(source: Source, rows: pa.Table) -> pa.Table:
    """Do the same as `read_media`, and append the lists ``image_files`` and ``image_urls``.

    A failed row only has the images that were downloaded for it, because these are stored.
    """
    rows = read_media(source, rows)
    if source.modality.image_names_in == "bytes":
        wanted = [wanted_names(page.as_py(), sys.maxsize) for page in rows["bytes"]]
        pages = read_page_images(source, rows, wanted).to_pylist()
        files = [[image["data"] for image in page] for page in pages]
    else:
        loaded = rows.select(source.modality.loaded.names).to_pylist()
        files = [[file for value in row.values() for file in _as_list(value)] for row in loaded]
    urls: list[list[str]] = [[] for _ in files]
    if "downloads" in rows.column_names:
        for i, row in enumerate(rows.select(["downloads", "error"]).to_pylist()):
            downloads = row["downloads"] or []
            if row["error"]:
                downloads = [download for download in downloads if download["uri"]]
                files[i] = _read_downloads(source, downloads)
            urls[i] = [url for d in downloads for url in (d["url"], d["final_url"]) if url]
    readable = [[*filter(None, row)] for row in files]
    rows = rows.append_column("image_files", pa.array(readable, pa.list_(pa.large_binary())))
    return rows.append_column("image_urls", pa.array(urls, pa.list_(pa.string())))


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _read_downloads(source: Source, downloads: list[dict[str, Any]]) -> list[bytes | None]:
    data: list[bytes | None] = [None] * len(downloads)
    places = [(i, d["uri"], d["offset"], d["length"]) for i, d in enumerate(downloads)]
    read_files(source, places, data, [None] * len(downloads))
    return data
