"""Find the images that web documents and conversations name."""

import sys
from collections.abc import Iterator

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import PATH_HASH_PREFIX
from nextscale.operators.text.text_probe import TextError
from nextscale.operators.web.web_page import parse, wanted_images
from nextscale.pipelines.sources.named_images import list_image_paths
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.source import Source

_BATCH_PAGES = 4_096


def wanted_names(data: bytes | None, max_images: int) -> list[tuple[int, str]]:
    """Return (position, name) for the first ``max_images`` images of a JSON-encoded document.

    Each name appears once. A malformed document gives no images, and an operator rejects it later.
    """
    try:
        return wanted_images(parse(data), max_images)
    except TextError:
        return []


def list_files_of_pages(source: Source, rows: pa.Table) -> Iterator[tuple[int, str]]:
    """Yield a row's number and a path for each image that its page names."""
    # The index has hashed the content of the pages that name no files, so they are not read.
    names_files = pc.starts_with(rows["content_hash"], PATH_HASH_PREFIX).fill_null(True)
    numbers = pc.indices_nonzero(pc.and_(names_files, rows["error"].is_null()).combine_chunks())
    for start in range(0, len(numbers), _BATCH_PAGES):
        batch = numbers[start : start + _BATCH_PAGES]
        pages = read_media(source, rows.take(batch)).select(["uri", "bytes"]).to_pylist()
        for number, page in zip(batch.to_pylist(), pages, strict=True):
            names = [name for _, name in wanted_names(page["bytes"], sys.maxsize)]
            for path in list_image_paths(source, page["uri"], names):
                yield number, path
