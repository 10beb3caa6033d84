"""Collect all images of a sample in any modality, so that `Blocklist` can check them."""

import sys
from typing import Any

import pyarrow as pa

from nextscale.pipelines.sources.media_files import read_files
from nextscale.pipelines.sources.named_images import read_page_images, wanted_names
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.source import Source


def read_image_files(source: Source, rows: pa.Table) -> pa.Table:
    """Load samples with `read_media`, and append the lists ``image_files`` and ``image_urls``.

    The lists hold each sample's encoded images, and its download URLs before and after redirects.
    A failed row still gets its downloaded images, because the workspace stores them.
    """
    rows = read_media(source, rows)
    files = list_image_files(source, rows)

    urls: list[list[str]] = [[] for _ in files]
    if "downloads" in rows.column_names:
        for i, row in enumerate(rows.select(["downloads", "error"]).to_pylist()):
            downloads = row["downloads"] or []
            if row["error"]:
                # Only a successful download has a `uri` in the workspace.
                downloads = [download for download in downloads if download["uri"]]
                files[i] = _read_downloads(source, downloads)
            for download in downloads:
                urls[i] += [url for url in (download["url"], download["final_url"]) if url]

    readable = [list(filter(None, row_files)) for row_files in files]
    rows = rows.append_column("image_files", pa.array(readable, pa.list_(pa.large_binary())))
    return rows.append_column("image_urls", pa.array(urls, pa.list_(pa.string())))


def list_image_files(source: Source, rows: pa.Table) -> list[list[bytes | None]]:
    """Return the encoded images of each loaded sample, with None for an unreadable one."""
    # A web page or conversation only names its images. Other modalities have just loaded them.
    if source.modality.image_names_in == "bytes":
        wanted = [wanted_names(page.as_py(), sys.maxsize) for page in rows["bytes"]]
        return list(map(_encoded_images, read_page_images(source, rows, wanted).to_pylist()))
    return list(map(_flatten_values, rows.select(source.modality.loaded.names).to_pylist()))


def _encoded_images(page_images: list[dict[str, Any]]) -> list[bytes | None]:
    """Return the bytes of each image of a web document, or None for an unreadable image."""
    return [image["data"] for image in page_images]


def _flatten_values(row: dict[str, Any]) -> list[Any]:
    """Return a row's values as one list, in which list values are replaced by their items."""
    values: list[Any] = []
    for value in row.values():
        values += value if isinstance(value, list) else [value]
    return values


def _read_downloads(source: Source, downloads: list[dict[str, Any]]) -> list[bytes | None]:
    """Read downloaded images from the workspace. An unreadable image gives None."""
    data: list[bytes | None] = [None] * len(downloads)
    ranges = [
        (i, download["uri"], download["offset"], download["length"])
        for i, download in enumerate(downloads)
    ]
    # This call fills `data` in place.
    read_files(source, ranges, data, errors=[None] * len(downloads))
    return data
