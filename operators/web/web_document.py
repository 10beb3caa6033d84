"""Interleaved documents of web pages: texts and kept images, in order (paper, section 5.4)."""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import pyarrow as pa

from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.schema import PACK_LIMITS
from nextscale.infra.sequence.schedules import Size
from nextscale.operators.columns import DOCUMENT, append_documents, compute_rows
from nextscale.operators.image.level_image import MAX_CROPPED, LevelImage
from nextscale.operators.image.original_image import OriginalImage, with_export_check
from nextscale.operators.operator import Operator
from nextscale.operators.text.text_probe import TextError
from nextscale.operators.web.web_page import parse
from nextscale.operators.web.web_text import BETWEEN

TASK = "interleaved"


@dataclass(frozen=True)
class WebDocument(Operator):
    """Write a document with the task ``interleaved`` for each page. All segments have loss.

    The column ``images`` (see `WebImages`) decides which images are kept. Consecutive texts become
    one segment, separated by a blank line. Images that are too small or too elongated for ``level``
    are left out. If this removes all images, the row gets the error of the first.

    Row errors have the stage ``documents`` and the type ``empty`` (neither texts nor kept images),
    ``changed`` (an image file has changed since `WebImages` read it), or the type of the error from
    reading an image. Raises ValueError for invalid parameters.
    """

    reads: ClassVar[tuple[str, ...]] = (
        "doc_id",
        "sample_id",
        "source",
        "task",
        "bytes",
        "images",
        "page_images",
        "error",
    )
    writes: ClassVar[pa.Schema] = DOCUMENT
    task: ClassVar[str] = TASK
    version: ClassVar[int] = 5

    level: int = 256  # Resolution level of the images: 64, 128, 256, 512 or 1024.
    jpeg_quality: int = 95  # JPEG quality of the stored images, from 1 to 100.
    # The tokenizer's image sizes at this resolution, as (height, width). Default: the paper's.
    sizes: tuple[Size, ...] = ()
    max_cropped: float = MAX_CROPPED  # Maximum fraction of an image that cropping may remove.
    originals: bool = False  # Whether to keep whole images at their original size, for exports.

    def __post_init__(self) -> None:
        _ = self._cropper  # Creating the cropper validates the parameters.

    @property
    def _cropper(self) -> LevelImage | OriginalImage:
        if self.originals:
            return OriginalImage()
        return LevelImage(self.level, self.jpeg_quality, self.max_cropped, self.sizes)

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch["error"].to_pylist()
        rows = zip(
            batch["sample_id"], batch["bytes"], batch["images"], batch["page_images"], strict=True
        )
        build = with_export_check(self, type(self)._segments)
        documents = compute_rows(errors, "documents", rows, lambda row: build(*row))
        return append_documents(batch, documents, errors)

    def _segments(
        self, sample: pa.Scalar, page: pa.Scalar, images: pa.Scalar, page_images: pa.Scalar
    ) -> list[dict[str, Any]]:
        """Return a page's merged texts and kept images as segments. A DecodeError fails its row.

        Args:
            sample: The sample's id.
            page: The page as JSON (see `web_page`).
            images: The verdict of `WebImages` on each image.
            page_images: The image files.
        """
        # A place is the index of a text or image in its page.
        kept = {image["place"]: image for image in images.as_py() if image["kept"]}
        files = {file["place"].as_py(): file for file in page_images.values or ()}
        cropped = self._crop_images({place: read_file(files[place], kept[place]) for place in kept})

        segments: list[dict[str, Any]] = []
        for part in parse(page.as_py()):
            if part.text is not None:
                if not segments or segments[-1]["kind"] != "text":
                    segments.append({"kind": "text", "texts": [], "loss": True})
                segments[-1]["texts"].append(part.text)
            if part.place in cropped:
                image = cropped[part.place]
                segments.append({"kind": "image", "role": "target", "loss": True} | image)
        if not segments:
            raise TextError("empty", "the document contains neither texts nor kept images")

        for segment in segments:
            if segment["kind"] == "text":
                segment["text"] = BETWEEN.join(segment.pop("texts"))
        return [segment | {"sample_id": sample.as_py()} for segment in segments]

    def _crop_images(self, files: Mapping[int, bytes]) -> dict[int, dict[str, Any]]:
        """Return the segment fields of the images that fit the level, by their places.

        Raises DecodeError if an image is damaged, or if there are images and none of them fits.
        """
        cropped = {}
        limits = []
        for place, data in files.items():
            try:
                cropped[place] = self._cropper.of_file(data)
            except DecodeError as error:
                if error.type not in PACK_LIMITS:
                    raise
                # The error's traceback would keep the decoded image in memory.
                limits.append((error.type, str(error)))
        if limits and not cropped:
            raise DecodeError(*limits[0])
        return cropped


def read_file(file: pa.Scalar, verdict: Mapping[str, Any]) -> bytes:
    """Return the bytes of a page's image, after checking that it is the file that was scored.

    Args:
        file: An item of the column ``page_images``.
        verdict: The result of `WebImages` for this image, with its SHA-256.

    Raises:
        DecodeError: The file could not be read, or has changed.
    """
    error = file["error"].as_py()
    if error is not None:
        raise DecodeError(error["type"], f"place {verdict['place']}: {error['message']}")
    data: bytes = file["data"].as_py()
    if hashlib.sha256(data).hexdigest() != verdict["sha256"]:
        raise DecodeError("changed", f"place {verdict['place']}: the image file has changed")
    return data
