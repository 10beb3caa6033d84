"""Read web documents: texts and image names, in order.

A sample is a JSON object {"texts": [...], "images": [...]}, as in OmniCorpus (Q. Li et al.,
arXiv:2406.08418) and OBELICS (H. Laurençon et al., arXiv:2306.16527). The lists have equal lengths,
and each place contains a text or an image name. If a place contains both, the text comes first.
Blank places are skipped. A conversation has two more lists, ``roles`` and ``losses``, with the
role of each place's message, and whether it may be predicted.
"""

import hashlib
import json
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import pyarrow as pa

from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.text.text_probe import TextError, check_role, normalize

PAGE_IMAGE_TYPE = pa.struct(
    [("place", pa.int32()), ("data", pa.large_binary()), ("error", ERROR_TYPE)]
)
"""An image file of a document, or the error from reading it. Not stored."""


class PagePart(NamedTuple):
    """The text and the image name at one place of a document. One of them can be None."""

    place: int
    text: str | None
    image: str | None
    role: str | None = None  # in a conversation
    has_loss: bool = True


def parse(data: bytes | None) -> list[PagePart]:
    """Return the parts of a document that are not blank, in order. Raises TextError."""
    if data is None:
        raise TextError("missing_bytes", "the row has no bytes")
    try:
        tree = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise TextError("bad_json", f"the document is not JSON: {error}") from None
    texts, images = (_parse_list(tree, name) for name in ("texts", "images"))
    if len(texts) != len(images):
        raise TextError(
            "bad_document", f"`texts` has {len(texts):,} items, but `images` has {len(images):,}"
        )
    parts = [
        PagePart(place, text if text.strip() else None, name if name.strip() else None)
        for place, (text, name) in enumerate(zip(texts, images, strict=True))
    ]
    if "roles" in tree:
        messages = zip(parts, tree["roles"], tree["losses"], strict=True)
        parts = [part._replace(role=role, has_loss=loss) for part, role, loss in messages]
        for part in parts:
            check_role(part.role, "a message")
    parts = [part for part in parts if part.text or part.image]
    if not parts:
        raise TextError("empty", "the document contains neither texts nor images")
    for part in parts:
        if "\0" in (part.text or ""):
            raise TextError("bad_text", f"the text at place {part.place} contains U+0000")
    return parts


def _parse_list(tree: object, name: str) -> list[str]:
    """Return a list of the document, with empty texts for nulls."""
    values = tree.get(name) if isinstance(tree, dict) else None
    if not isinstance(values, list):
        raise TextError("bad_document", f"the document has no list `{name}`")
    for place, value in enumerate(values):
        if not isinstance(value, str | None):
            kind = type(value).__name__
            raise TextError("bad_document", f"`{name}` contains {kind} at place {place}")
        try:
            (value or "").encode("utf-8")
        except UnicodeEncodeError:
            message = f"`{name}` contains a lone surrogate at place {place}"
            raise TextError("bad_text", message) from None
    return [value or "" for value in values]


def wanted_images(parts: Sequence[PagePart], max_images: int) -> list[tuple[int, str]]:
    """Return (place, name) of the first ``max_images`` images, without repeated names."""
    named = [(part.place, part.image) for part in parts if part.image][:max_images]
    first_places = {name: place for place, name in reversed(named)}
    return sorted((place, name) for name, place in first_places.items())


def content_hash(parts: Sequence[PagePart], image_hashes: Mapping[int, str | None]) -> str:
    """Return the SHA-256 of the texts and images of a document as hex.

    ``image_hashes`` contains hashes of image files by place. An image without a hash is represented
    by its name. Texts are normalized.
    """
    content = [
        (normalize(part.text or ""), image_hashes.get(part.place) or part.image) for part in parts
    ]
    roles = [(part.role, part.has_loss) for part in parts if part.role]
    return hashlib.sha256(json.dumps([*content, *roles]).encode()).hexdigest()
