"""Decide which images of a web document to keep.

OBELICS (arXiv:2306.16527) filters pages with similar limits (150 pixels, ratio 2), and OmniCorpus
(arXiv:2406.08418) also with aesthetic and NSFW scores.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

import pyarrow as pa

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import ERROR_TYPE, column, make_schema
from nextscale.operators.columns import append_rows, compute_rows
from nextscale.operators.image.aesthetics import Aesthetics
from nextscale.operators.image.clarity import Clarity
from nextscale.operators.image.image_classifier import ImageClassifier
from nextscale.operators.image.probe import Probe
from nextscale.operators.operator import Operator
from nextscale.operators.web.web_page import PagePart, content_hash, parse, wanted_images

IMAGE_VERDICT = pa.struct(
    [
        ("place", pa.int32()),
        ("name", pa.string()),
        ("width", pa.int32()),
        ("height", pa.int32()),
        ("sha256", pa.string()),
        ("clarity", pa.float32()),
        ("aesthetic", pa.float32()),
        ("nsfw", pa.float32()),
        ("kept", pa.bool_()),
        ("reason", pa.string()),
    ]
)

_DECODED_IMAGES = 64  # Only this many are in memory at once, because a page can have thousands.
_NAME_CHARS = 1_024  # Names can be megabytes long, so they are truncated to S3's limit for keys.
_REJECTED = {"stage": "web", "type": "rejected", "message": "operators skip a rejected image"}


@dataclass(eq=False)
class _Image:
    """One image of a document while it is being checked."""

    document: int  # The document's row in the batch.
    verdict: dict[str, Any]  # The fields of `IMAGE_VERDICT`.
    data: pa.Scalar | None = None  # The encoded file, if it has to be decoded.
    original: "_Image | None" = None  # An earlier image in the document with equal name or bytes.

    def reject(self, reason: str) -> None:
        self.verdict |= {"kept": False, "reason": reason}


@dataclass(frozen=True)
class WebImages(Operator):
    """Write the size, scores and verdict of each image in a document, in order.

    The ``reason`` of a rejected image is the first that applies:

        too_many_images      after the first ``max_images``
        missing, bad_uri, …  the file cannot be read or decoded (`infra.image.pixels.DecodeError`)
        repeated             equal to an earlier image of the document, if that one is kept;
                             else the reason of the earlier image
        too_small            below ``min_side``
        extreme_shape        above ``max_ratio``
        blurred, not_aesthetic, nsfw    the score is outside its threshold
        clarity:missing, …   the score that has a threshold is missing, or not a finite number

    Rejected images get no further scores. A rejected image never fails its document. Row errors
    have the stage ``web`` and the type of a `TextError`. Raises ConfigError for invalid limits.
    """

    reads: ClassVar[tuple[str, ...]] = ("bytes", "page_images", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("images", pa.list_(IMAGE_VERDICT), "", "images, with reasons for rejection"),
        column("num_images", pa.int32(), "count", "images that the document names"),
        column("num_images_kept", pa.int32(), "count", "images that are kept"),
        column("sha256", pa.string(), "", "SHA-256 of the normalized texts and the images"),
    )
    version: ClassVar[int] = 5

    probe: Probe = field(default_factory=Probe)  # Settings for decoding the images.
    # Settings of the sharpness score. If null, it is not computed.
    clarity: Clarity | None = field(default_factory=Clarity)
    aesthetics: Aesthetics | None = None  # Settings of the aesthetic score. Default: not computed.
    # An image classifier that writes a column `nsfw`. Default: not computed.
    nsfw: ImageClassifier | None = None
    min_side: int | None = None  # Minimum short side of an image, in pixels. Default: no limit.
    # Maximum ratio of an image's long side to its short side. Default: no limit.
    max_ratio: float | None = None
    min_clarity: float | None = None  # Minimum sharpness score, from 0 to 1. Default: no limit.
    min_aesthetic: float | None = None  # Minimum aesthetic score, from 1 to 10. Default: no limit.
    max_nsfw: float | None = None  # Maximum NSFW probability, from 0 to 1. Default: no limit.
    max_images: int = 100  # Maximum number of images per document. Later images are rejected.
    # Whether to keep an image that already occurred in the same document, as conversations do.
    keep_repeated: bool = False

    def __post_init__(self) -> None:
        check_range(self, ("min_side", "max_ratio"), 1)
        check_range(self, ("max_images",), 0)
        for limit, operator in (
            ("min_clarity", "clarity"),
            ("min_aesthetic", "aesthetics"),
            ("max_nsfw", "nsfw"),
        ):
            if getattr(self, limit) is not None and getattr(self, operator) is None:
                raise ConfigError(f"{limit} needs a score: add `{operator}`, or set it to null")
        if self.nsfw is not None and "nsfw" not in self.nsfw.columns:
            raise ConfigError("nsfw has no column `nsfw`: add it to its `columns`")

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch["error"].to_pylist()
        rows = zip(range(len(batch)), batch["bytes"], batch["page_images"], strict=True)
        documents = compute_rows(errors, "web", rows, lambda row: self._read(*row))

        # Score the images of all documents together, so that the models get full batches.
        all_images = []
        for document in documents:
            if document:
                _, images = document
                all_images += images
        self._judge(all_images)  # This fills in each image's `verdict`, for `_summarize`.

        results = [_summarize(*document) if document else None for document in documents]
        return append_rows(batch, self.writes, results, errors)

    def _read(
        self, row: int, page: pa.Scalar, files: pa.Scalar
    ) -> tuple[list[PagePart], list[_Image]]:
        """Parse the page in a batch's ``row``, and pair each image that it names with its file.

        Returns the page's parts (texts and image names) in order, and an `_Image` for each image.
        Images that are unreadable or beyond ``max_images`` are rejected. An image with a repeated
        name is linked to its first occurrence.
        """
        parts = parse(page.as_py())
        # `place` is a part's index in the page. If an image name appears several times, its file is
        # stored only for the first place.
        files_by_place = {file["place"].as_py(): file for file in (files.values or ())}
        first_place_by_name = {name: place for place, name in wanted_images(parts, self.max_images)}

        images: list[_Image] = []
        first_image_by_name: dict[str, _Image] = {}
        for part in parts:
            if part.image is None:
                continue
            verdict = dict.fromkeys(IMAGE_VERDICT.names) | {"kept": True, "place": part.place}
            # A data URL contains the whole image, so only its scheme is recorded.
            name = "data:" if part.image.startswith("data:") else part.image[:_NAME_CHARS]
            image = _Image(row, verdict | {"name": name})
            if len(images) >= self.max_images:
                image.reject("too_many_images")
            elif part.image in first_image_by_name:
                image.original = first_image_by_name[part.image]
            else:
                first_image_by_name[part.image] = image
                file = files_by_place[first_place_by_name[part.image]]
                if file["error"].is_valid:
                    image.reject(file["error"]["type"].as_py())
                else:
                    image.data = file["data"]
            images.append(image)
        return parts, images

    @property
    def needs_device(self) -> bool | None:
        """False if no model runs, or else None, which leaves a GPU to the pool's settings.

        It is never True, because decoding takes most of the time.
        """
        return False if self.aesthetics is None and self.nsfw is None else None

    def _judge(self, images: Sequence[_Image]) -> None:
        """Decide for each image whether it is kept, and write this into its ``verdict``."""
        originals: dict[tuple[int, str], _Image] = {}
        readable = [image for image in images if image.data is not None]
        for start in range(0, len(readable), _DECODED_IMAGES):
            self._score(readable[start : start + _DECODED_IMAGES], originals)

        # A repeated image inherits the scores of its first occurrence.
        for image in images:
            if image.original is not None:
                verdict = image.original.verdict
                location = {name: image.verdict[name] for name in ("place", "name")}
                image.verdict = verdict | location
                if not self.keep_repeated:
                    image.reject(verdict["reason"] or "repeated")

    def _score(self, images: Sequence[_Image], originals: dict[tuple[int, str], _Image]) -> None:
        """Decode and score images, and reject any that are damaged or outside a limit.

        ``originals`` maps (document, SHA-256) to the first image with these bytes, and is extended
        here. Later copies are linked to that image instead of being scored.
        """
        files = [None if image.data is None else image.data.as_py() for image in images]
        no_errors = pa.nulls(len(images), ERROR_TYPE)
        table = pa.table({"bytes": pa.array(files, pa.large_binary()), "error": no_errors})
        table = self.probe(table)

        rows = table.select(["width", "height", "sha256", "error"]).to_pylist()
        for image, row in zip(images, rows, strict=True):
            error = row.pop("error")
            if error is not None:
                image.reject(error["type"])
                continue
            image.verdict |= row
            original = originals.setdefault((image.document, row["sha256"]), image)
            if original is not image:
                image.original = original
                continue
            reason = self._size_problem(row["height"], row["width"])
            if reason is not None:
                image.reject(reason)

        self._apply_score_limits(images, table)

    def _apply_score_limits(self, images: Sequence[_Image], table: pa.Table) -> None:
        """Compute clarity, aesthetics and NSFW in turn, and reject images outside their limits.

        ``table`` has the decoded pixels, with one row per image.
        """
        for operator, name, minimum, maximum, reason in (
            (self.clarity, "clarity", self.min_clarity, None, "blurred"),
            (self.aesthetics, "aesthetic", self.min_aesthetic, None, "not_aesthetic"),
            (self.nsfw, "nsfw", None, self.max_nsfw, "nsfw"),
        ):
            if operator is None:
                continue

            # Operators skip failed rows, so set a placeholder error for each image that is already
            # rejected, or is a copy of an earlier image (its `original`).
            needs_score = [image.original is None and image.verdict["kept"] for image in images]
            errors = pa.array(
                [None if is_needed else _REJECTED for is_needed in needs_score], ERROR_TYPE
            )
            table = table.set_column(table.column_names.index("error"), "error", errors)
            # Append the encoder features that the operator reads, unless the table has them.
            encoder = operator.encoder
            if encoder is not None and encoder.column not in table.column_names:
                table = encoder(table)
            scores = operator(table)[name].to_pylist()

            has_limit = minimum is not None or maximum is not None
            for image, score, is_needed in zip(images, scores, needs_score, strict=True):
                image.verdict[name] = score
                if not is_needed or not has_limit:
                    continue
                if score is None or not math.isfinite(score):
                    image.reject(f"{name}:missing")
                    continue
                is_too_low = minimum is not None and score < minimum
                is_too_high = maximum is not None and score > maximum
                if is_too_low or is_too_high:
                    image.reject(reason)

    def _size_problem(self, height: int, width: int) -> str | None:
        """Return the reason to reject an image of this size in pixels, if there is one."""
        short, long = sorted((height, width))
        if self.min_side is not None and short < self.min_side:
            return "too_small"
        if self.max_ratio is not None and long > self.max_ratio * short:
            return "extreme_shape"
        return None


def _summarize(parts: Sequence[PagePart], images: Sequence[_Image]) -> dict[str, Any]:
    """Return a document's output columns: the image verdicts, their counts and a content hash."""
    verdicts = [image.verdict for image in images]
    image_hashes = {verdict["place"]: verdict["sha256"] for verdict in verdicts}
    return {
        "images": verdicts,
        "num_images": len(verdicts),
        "num_images_kept": sum(verdict["kept"] for verdict in verdicts),
        "sha256": content_hash(parts, image_hashes),
    }
