"""Download the images whose names are URLs, and write them to the workspace.

Many images are in one file, because object stores are slow for many small files. Later
phases read them by byte range, like the members of a tar.
"""

import asyncio
import hashlib
import itertools
import re
import time
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import pyarrow as pa

from nextscale.infra.event_loop import run_coroutine
from nextscale.infra.schema import FORGOTTEN, PREVIOUS, WORKSPACE, column
from nextscale.infra.store.storage import Storage, content_digest
from nextscale.infra.tables import forgotten
from nextscale.operators.columns import append_results
from nextscale.operators.image.blocklist import Blocklist, Matcher, listed_error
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
    ]
)
LOCATION = ["uri", "offset", "length"]
FILE_BYTES = 128 << 20
"""Images are written when they exceed this size together, which limits the memory."""


@dataclass(frozen=True, kw_only=True)
class DownloadImages(HttpOptions):
    """Replace the URL of each image by the location of its downloaded file.

    Rows of web documents keep their location, and `WebImages` finds the files in ``downloads``. A
    failed download fails the row of an image or a pair, with the stage ``download`` and the type of
    `operators.web.http_images.Download`. A web document fails if no image can be downloaded, so
    that it can be retried. Names that are not URLs do not change.

    With a ``blocklist``, no listed URL is requested, also not after a redirect, and no listed image
    is written. One such image fails its row, with the error of `Blocklist`.
    """

    reads: ClassVar[tuple[str, ...]] = (*LOCATION, "files", "bytes", "metadata", "error")
    writes: ClassVar[pa.Schema] = pa.schema(
        [column("downloads", pa.list_(DOWNLOAD), "", "what happened to each URL of the sample")]
    )
    version: ClassVar[int] = 1
    sends_requests: ClassVar[bool] = True
    # The other options decide which images may be used. Rows that fail for these can be retried.
    not_in_output: ClassVar[tuple[str, ...]] = (
        "connections",
        "per_host",
        "timeout_s",
        "retries",
        "workspace",
        "blocklist",
    )

    max_images: int = 100  # number of images of a web document to download
    workspace: str = ""  # where the images are written; the recipe sets it
    blocklist: Blocklist | None = None  # the recipe sets it

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors, pairs = batch["error"].to_pylist(), batch["files"].to_pylist()
        if matcher := self.blocklist.open() if self.blocklist else None:
            kinds = map(matcher.match_metadata, batch["metadata"].to_pylist())
            errors = [listed_error(k) if k else e for k, e in zip(kinds, errors, strict=True)]
        names = [
            [] if error else _image_names(uri.as_py(), files, page.as_py(), self.max_images)
            for error, uri, files, page in zip(
                errors, batch["uri"], pairs, batch["bytes"], strict=True
            )
        ]
        results = self._download_missing(names, previous_rows(batch), matcher)
        places = {}
        for i, (row, page) in enumerate(zip(results, batch["bytes"], strict=True)):
            failed = [image for image in row if image["status"] != "ok"]
            if listed := [image["message"] for image in failed if image["status"] == BLOCKED]:
                errors[i] = listed_error(listed[0])
            elif failed and (len(failed) == len(row) or not page.is_valid):
                message = f"{failed[0]['url'][:1000]}: {failed[0]['message']}"
                errors[i] = {"stage": "download", "type": failed[0]["status"], "message": message}
            if not row or page.is_valid:
                continue
            if pairs[i]:
                stored = (image for image in row if image["status"] == "ok")
                moved = {image["url"]: {n: image[n] for n in LOCATION} for image in stored}
                pairs[i] = [file | moved.get(file["uri"], {}) for file in pairs[i]]
            elif errors[i] is None:
                [places[i]] = row
        batch = move_samples(batch, places)
        index = batch.column_names.index("files")
        batch = batch.set_column(index, "files", pa.array(pairs, batch["files"].type))
        return append_results(batch, self.writes, {"downloads": results}, errors)

    def _download_missing(
        self, names: list[list[str]], previous: list[dict[str, Any]], matcher: Matcher | None
    ) -> list[list[dict[str, Any]]]:
        """Return the `DOWNLOAD` of each URL of each row. A row keeps those that it already has."""
        urls = [list(filter(is_url, row)) for row in names]
        known = [{image["url"]: image for image in row.get("downloads") or ()} for row in previous]
        rows = list(zip(urls, known, strict=True))
        missing = {url for wanted, stored in rows for url in wanted if url not in stored}
        new = run_coroutine(self._download(missing, matcher)) if missing else {}
        return [[stored.get(url) or new[url] for url in wanted] for wanted, stored in rows]

    async def _download(
        self, urls: Iterable[str], matcher: Matcher | None
    ) -> dict[str, dict[str, Any]]:
        """Download the images and write them to files. Returns the `DOWNLOAD` of each URL."""
        from nextscale.operators.web.http_images import Downloader  # needs the extra `download`

        downloads: dict[str, dict[str, Any]] = {}
        images: dict[str, bytes] = {}  # that are not written yet

        def write() -> None:
            for url in _find_forgotten(self.workspace, images):
                downloads[url] |= {"status": FORGOTTEN, "message": forgotten.ERROR["message"]}
                del images[url]
            places = write_images(self.workspace, images.values()) if images else []
            for url, place in zip(images, places, strict=True):
                downloads[url] |= place
            images.clear()

        async def download(url: str) -> None:
            started_s = time.time()
            result = (await downloader.download(url))._asdict()
            data = result.pop("data")
            seconds = time.time() - started_s
            downloads[url] = {"url": url, "unix_s": started_s, "seconds": seconds, **result}
            if data is not None:
                images[url] = data
                if sum(map(len, images.values())) > FILE_BYTES:
                    write()

        async with Downloader(self, matcher) as downloader:
            await asyncio.gather(*map(download, urls))
        if images:
            write()
        return downloads


def _find_forgotten(workspace: str, images: Mapping[str, bytes]) -> list[str]:
    """Return the URLs of the images that were removed on request, and must not be stored again."""
    storage = Storage(workspace)
    if not forgotten.exist(storage):
        return []
    hashes = {url: hashlib.sha256(image).hexdigest() for url, image in images.items()}
    listed = forgotten.find(storage, hashes.values())
    return [url for url, sha256 in hashes.items() if sha256 in listed]


def previous_rows(batch: pa.Table) -> list[dict[str, Any]]:
    """Return the values that each row had in the previous version of the samples, if any."""
    if PREVIOUS not in batch.column_names:
        return [{} for _ in range(len(batch))]
    return batch[PREVIOUS].to_pylist()


def write_images(workspace: str, images: Collection[bytes]) -> list[dict[str, Any]]:
    """Write images to one file of the workspace. Returns the uri, offset and length of each."""
    content = b"".join(images)
    uri = f"media/{content_digest(content)}.bin"
    Storage(workspace).write(uri, content)
    ends = itertools.accumulate(map(len, images))
    return [
        {"uri": WORKSPACE + uri, "offset": end - len(image), "length": len(image)}
        for image, end in zip(images, ends, strict=True)
    ]


def move_samples(batch: pa.Table, places: Mapping[int, Mapping[str, Any]]) -> pa.Table:
    """Return ``batch`` with new locations (uri, offset, length) of the rows in ``places``."""
    for name in LOCATION:
        values = batch[name].to_pylist()
        for row, place in places.items():
            values[row] = place[name]
        index = batch.column_names.index(name)
        batch = batch.set_column(index, name, pa.array(values, batch[name].type))
    return batch


def is_url(name: str) -> bool:
    """Return whether an image has to be downloaded."""
    return re.match(r"\s*(https?:/|//)", name, re.IGNORECASE) is not None


def _image_names(
    uri: str, files: list[dict[str, Any]] | None, page: bytes | None, max_images: int
) -> list[str]:
    """Return the names of the images of a pair or a web document, or the name of an image."""
    if files:
        return [file["uri"] for file in files]
    if page is None:
        return [uri]
    try:
        return [name for _, name in wanted_images(parse(page), max_images)]
    except TextError:  # later operators report it
        return []
