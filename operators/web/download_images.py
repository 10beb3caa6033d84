"""Download the images whose names are URLs, and write them to the workspace.

Many images are concatenated into one file, because object stores are slow with small files. Later
phases read them by byte range, like the members of a tar. Downloads are incremental: a row keeps
the downloads from its previous version.
"""

import asyncio
import itertools
import re
import time
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import pyarrow as pa

from nextscale.infra.event_loop import run_coroutine
from nextscale.infra.schema import FORGOTTEN, PREVIOUS, WORKSPACE, column, hash_file
from nextscale.infra.store.storage import Storage, content_digest
from nextscale.infra.tables import forgotten
from nextscale.operators.columns import append_results
from nextscale.operators.image.blocklist import Blocklist, Matcher, listed_error
from nextscale.operators.operator import Operator
from nextscale.operators.text.text_probe import TextError
from nextscale.operators.web.http_options import BLOCKED, HttpOptions
from nextscale.operators.web.web_page import parse, wanted_images

DOWNLOAD = pa.struct(
    [
        ("url", pa.string()),
        ("status", pa.string()),
        ("http_status", pa.int16()),
        ("message", pa.string()),
        ("final_url", pa.string()),
        ("unix_s", pa.float64()),
        ("seconds", pa.float32()),
        ("uri", pa.string()),
        ("offset", pa.int64()),
        ("length", pa.int64()),
        ("content_hash", pa.string()),
    ]
)
LOCATION = ["uri", "offset", "length"]
FILE_BYTES = 128 << 20
"""Buffered images are written to a file once they exceed this size, which limits memory use."""


@dataclass(frozen=True, kw_only=True)
class DownloadImages(HttpOptions, Operator):
    """Replace the URL of each image by the location of its downloaded file.

    Rows of web documents keep their location, and `WebImages` finds the files in ``downloads``. A
    failed download fails the row of an image or a pair, with the stage ``download`` and the type of
    `operators.web.http_images.Download`. A web document fails if no image can be downloaded, so
    that it can be retried. Names that are not URLs do not change.

    With a ``blocklist``, no listed URL is requested, even after a redirect, and no listed image is
    written. A single listed image fails its row, with the error of `Blocklist`.
    """

    reads: ClassVar[tuple[str, ...]] = (*LOCATION, "files", "bytes", "metadata", "error")
    writes: ClassVar[pa.Schema] = pa.schema(
        [column("downloads", pa.list_(DOWNLOAD), "", "what happened to each URL of the sample")]
    )
    version: ClassVar[int] = 1
    sends_requests: ClassVar[bool] = True
    # These options only affect failures that can be retried. The others decide which images may be
    # used, and so belong in the fingerprint.
    not_in_output: ClassVar[tuple[str, ...]] = (
        "connections",
        "per_host",
        "timeout_s",
        "retries",
        "workspace",
        "blocklist",
    )

    max_images: int = 100  # Maximum number of images to download per web document.
    workspace: str = ""  # Workspace to which the images are written. Set automatically.
    blocklist: Blocklist | None = None  # URLs and images that are never stored. Set automatically.

    def __call__(self, batch: pa.Table) -> pa.Table:
        """Download the batch's images, and point each image or pair to its stored files."""
        errors = batch["error"].to_pylist()
        pair_files = batch["files"].to_pylist()  # Only image pairs have a list of files.
        pages = batch["bytes"]  # Only web documents have bytes.

        matcher = self.blocklist.open() if self.blocklist else None
        if matcher:
            for row, metadata in enumerate(batch["metadata"].to_pylist()):
                blocklist_kind = matcher.match_metadata(metadata)
                if blocklist_kind:
                    errors[row] = listed_error(blocklist_kind)

        names: list[list[str]] = []
        for error, uri, files, page in zip(errors, batch["uri"], pair_files, pages, strict=True):
            if error:
                names.append([])
            else:
                names.append(_image_names(uri.as_py(), files, page.as_py(), self.max_images))
        downloads_by_row = self._download_missing(names, previous_rows(batch), matcher)

        # A pair gets new `files`, and a single image a new location. A page stays as it is, because
        # its images are later found through the column `downloads`.
        locations = {}
        for row, (downloads, page) in enumerate(zip(downloads_by_row, pages, strict=True)):
            errors[row] = _download_error(downloads, is_page=page.is_valid) or errors[row]
            if not downloads or page.is_valid:
                continue
            if pair_files[row]:
                pair_files[row] = _move_files(pair_files[row], downloads)
            elif errors[row] is None:
                [locations[row]] = downloads

        batch = move_samples(batch, locations)
        index = batch.column_names.index("files")
        batch = batch.set_column(index, "files", pa.array(pair_files, batch["files"].type))
        return append_results(batch, self.writes, {"downloads": downloads_by_row}, errors)

    def _download_missing(
        self, names: list[list[str]], previous: list[dict[str, Any]], matcher: Matcher | None
    ) -> list[list[dict[str, Any]]]:
        """Download the URLs that rows do not have yet, and return a `DOWNLOAD` per row and URL.

        Args:
            names: Each row's image names. Names that are not URLs are ignored.
            previous: Each row's previous version, whose ``downloads`` are reused.
            matcher: The opened blocklists, if there are any.
        """
        urls_and_stored = []
        missing_urls: set[str] = set()
        for row_names, previous_row in zip(names, previous, strict=True):
            urls = [name for name in row_names if is_url(name)]
            stored = {download["url"]: download for download in previous_row.get("downloads") or ()}
            missing_urls.update(url for url in urls if url not in stored)
            urls_and_stored.append((urls, stored))

        fetched = run_coroutine(self._download(missing_urls, matcher)) if missing_urls else {}

        results = []
        for urls, stored in urls_and_stored:
            results.append([stored.get(url) or fetched[url] for url in urls])
        return results

    async def _download(
        self, urls: Iterable[str], matcher: Matcher | None
    ) -> dict[str, dict[str, Any]]:
        """Download images concurrently into the workspace, and return a `DOWNLOAD` for each URL."""
        # The import is late, because it needs the extra `download`.
        from nextscale.operators.web.http_images import Downloader

        downloads: dict[str, dict[str, Any]] = {}
        buffered: dict[str, bytes] = {}  # These images are downloaded, but not written yet.

        def flush() -> None:
            """Write the buffered images to one file, except for images under a takedown."""
            for url in _find_forgotten(self.workspace, buffered):
                downloads[url] |= {"status": FORGOTTEN, "message": forgotten.ERROR["message"]}
                del buffered[url]
            locations = write_images(self.workspace, buffered.values()) if buffered else []
            for url, location in zip(buffered, locations, strict=True):
                downloads[url] |= location
            buffered.clear()

        async def download(url: str) -> None:
            started_s = time.time()
            result = (await downloader.download(url))._asdict()
            data = result.pop("data")
            seconds = time.time() - started_s
            downloads[url] = {"url": url, "unix_s": started_s, "seconds": seconds, **result}
            if data is not None:
                buffered[url] = data
                if sum(map(len, buffered.values())) > FILE_BYTES:
                    flush()

        async with Downloader(self, matcher) as downloader:
            tasks = [download(url) for url in urls]
            await asyncio.gather(*tasks)
        if buffered:
            flush()
        return downloads


def _download_error(downloads: list[dict[str, Any]], *, is_page: bool) -> dict[str, str] | None:
    """Return the error of a row with these downloads, or None if the row is usable.

    A blocked image always fails its row. Other failures only fail a web page if it has no
    successful download.
    """
    failed = [download for download in downloads if download["status"] != "ok"]
    for download in failed:
        if download["status"] == BLOCKED:
            # The message of a blocked download is the kind of list, such as "domains".
            return listed_error(download["message"])

    if not failed or (is_page and len(failed) < len(downloads)):
        return None
    first = failed[0]
    message = f"{first['url'][:1000]}: {first['message']}"
    return {"stage": "download", "type": first["status"], "message": message}


def _move_files(
    files: list[dict[str, Any]], downloads: list[dict[str, Any]]
) -> list[dict[str, Any]]:
    """Return an image pair's files, with each downloaded URL replaced by its stored location."""
    locations = {}
    for download in downloads:
        if download["status"] == "ok":
            locations[download["url"]] = {name: download[name] for name in LOCATION}
    return [file | locations.get(file["uri"], {}) for file in files]


def _find_forgotten(workspace: str, images: Mapping[str, bytes]) -> list[str]:
    """Return the URLs of images that a takedown has removed, and that must not be stored again."""
    storage = Storage(workspace)
    if not forgotten.exist(storage):
        return []
    hashes = {url: hash_file(image) for url, image in images.items()}
    listed = forgotten.find(storage, hashes.values())
    return [url for url, sha256 in hashes.items() if sha256 in listed]


def previous_rows(batch: pa.Table) -> list[dict[str, Any]]:
    """Return each row's values from the previous version of the samples table, if there is one."""
    if PREVIOUS not in batch.column_names:
        return [{} for _ in range(len(batch))]
    return batch[PREVIOUS].to_pylist()


def write_images(workspace: str, images: Collection[bytes]) -> list[dict[str, Any]]:
    """Concatenate images into one workspace file. Return each one's location and content hash."""
    content = b"".join(images)
    uri = f"media/{content_digest(content)}.bin"
    Storage(workspace).write(uri, content)
    ends = itertools.accumulate(len(image) for image in images)
    return [
        {
            "uri": WORKSPACE + uri,
            "offset": end - len(image),
            "length": len(image),
            "content_hash": hash_file(image),
        }
        for image, end in zip(images, ends, strict=True)
    ]


def move_samples(batch: pa.Table, places: Mapping[int, Mapping[str, Any]]) -> pa.Table:
    """Point rows to new files. ``places`` maps a row index to its new uri, offset and length."""
    for name in LOCATION:
        values = batch[name].to_pylist()
        for row, place in places.items():
            values[row] = place[name]
        index = batch.column_names.index(name)
        batch = batch.set_column(index, name, pa.array(values, batch[name].type))
    return batch


def is_url(name: str) -> bool:
    """Return whether an image's name is an HTTP(S) or scheme-relative URL to download."""
    return re.match(r"\s*(https?:/|//)", name, re.IGNORECASE) is not None


def _image_names(
    uri: str, files: list[dict[str, Any]] | None, page: bytes | None, max_images: int
) -> list[str]:
    """Return the paths or URLs of a sample's images.

    An image pair has ``files``, a web document has a ``page``, and a single image only its ``uri``.
    """
    if files:
        return [file["uri"] for file in files]
    if page is None:
        return [uri]
    try:
        return [name for _, name in wanted_images(parse(page), max_images)]
    except TextError:  # Later operators report the invalid page.
        return []
