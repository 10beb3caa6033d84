"""Collect all images of a sample in any modality, so that `Blocklist` can check them."""

from typing import Any

import pyarrow as pa

from nextscale.pipelines.sources.media_files import read_files
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.source import Source


def read_image_files(source: Source, rows: pa.Table) -> pa.Table:
    """Load samples with `read_media`, and append the lists ``image_files`` and ``image_urls``.

    The lists hold each sample's encoded images, and its download URLs before and after redirects.
    A failed row still gets its downloaded images, because the workspace stores them.
    """
    rows = read_media(source, rows)
    files = source.modality.list_image_files(source, rows)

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
