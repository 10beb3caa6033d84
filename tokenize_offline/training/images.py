"""Images for training and evaluating the tokenizer: sampling, held-out split, crops and resizing.

Training uses random crops of random zoom and aspect ratio. Evaluation uses whole images, resized
and center-cropped to their nearest schedule, as in extraction.
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from fnmatch import fnmatch
from functools import cached_property
from hashlib import blake2b
from pathlib import Path
from typing import overload

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra import schema
from nextscale.infra.errors import ConfigError
from nextscale.infra.image import pixels
from nextscale.infra.image.pixels import DecodeError, Pixels
from nextscale.infra.sequence.paper_schedules import PAPER, ScheduleRow
from nextscale.infra.sequence.schedules import Schedule
from nextscale.tokenize_offline.training import oversampling
from nextscale.tokenize_offline.training.decoded_images import DecodedImages
from nextscale.tokenize_offline.training.image_sources import (
    SUFFIXES,
    DocumentImages,
    ImageFiles,
    open_documents,
    open_files,
)

logger = logging.getLogger(__name__)

_MAX_SMALL = 16  # images that are smaller than a crop, before one of them is used
_MAX_FAILED = 1_000  # images that cannot be decoded, before sampling fails


@dataclass(frozen=True, eq=False)
class NamedImage:
    """A decoded image: RGB, uint8, [H, W, 3]."""

    name: str
    rgb: Pixels


class ImageDataset(Sequence[NamedImage]):
    """A sequence of n images that are decoded on access. It is safe to use from several threads.

    Access to an image that cannot be decoded raises DecodeError. `draw` and `decodable` skip it.
    """

    def __init__(
        self, decoded: DecodedImages, numbers: NDArray[np.int64], weights: NDArray[np.float64]
    ) -> None:
        """Select images of ``decoded`` by number, [n], with their sampling weights, [n]."""
        self._decoded, self._numbers, self.weights = decoded, numbers, weights
        self._sampler = oversampling.WeightedSampler(weights, decoded.groups[numbers])

    def __len__(self) -> int:
        return len(self._numbers)

    @overload
    def __getitem__(self, index: int) -> NamedImage: ...

    @overload
    def __getitem__(self, index: slice) -> "ImageDataset": ...

    def __getitem__(self, index: int | slice) -> "NamedImage | ImageDataset":
        if isinstance(index, slice):
            return ImageDataset(self._decoded, self._numbers[index], self.weights[index])
        number = int(self._numbers[index])
        return NamedImage(self._decoded.names[number].as_py(), self._decoded.rgb(number))

    @property
    def names(self) -> pa.ChunkedArray:
        """The names of the images, [n]: file names or sample_ids."""
        return self._decoded.names.take(pa.array(self._numbers))

    @property
    def group_bytes(self) -> int:
        """Average size of the encoded images in a row group of documents; 0 without documents."""
        return self._decoded.group_bytes

    @cached_property
    def identity(self) -> str:
        """A hash of the names and weights in order, on which all sampling depends."""
        digest = blake2b(self.weights.tobytes(), digest_size=16)
        for name in self.names:
            encoded = name.as_py().encode()
            digest.update(len(encoded).to_bytes(8, "little") + encoded)
        return digest.hexdigest()

    def where(self, mask: NDArray[np.bool_]) -> "ImageDataset":
        """Return the images for which ``mask``, [n], is true."""
        return ImageDataset(self._decoded, self._numbers[mask], self.weights[mask])

    def decodable(self) -> Iterator[NamedImage]:
        """Yield the images that can be decoded. The others are logged."""
        for index in range(len(self)):
            try:
                image = self[index]
            except DecodeError:
                continue
            yield image

    def some(self, count: int, seed: int) -> "ImageDataset":
        """Return at most ``count`` images, in order, selected by hashes of their names."""
        names = (name.as_py() for name in self.names)
        hashes = np.array([schema.uniform(f"some {name}", seed) for name in names])
        mask = np.zeros(len(self), bool)
        mask[np.argsort(hashes, kind="stable")[:count]] = True
        return self.where(mask)

    def draw(
        self,
        rng: np.random.Generator,
        size: tuple[int, int] | None = None,
        group_rng: np.random.Generator | None = None,
    ) -> NamedImage:
        """Sample an image by weight. The result depends on the generators' states only.

        Reading an image of a document means reading its row group. Therefore, ``group_rng`` samples
        the row group and ``rng`` the image in it, so that calls with equal states of ``group_rng``
        share a row group. Without ``group_rng``, ``rng`` samples from all images.

        Images that cannot be decoded or that are smaller than ``size`` (height, width) are skipped.
        After 16 small images, the first of them is returned. Raises ConfigError after 1,000 images
        that cannot be decoded.
        """
        small: list[int] = []
        for _ in range(_MAX_FAILED + _MAX_SMALL):
            index = self._sampler.sample(rng, group_rng)
            try:
                if size is not None and self._decoded.is_smaller(int(self._numbers[index]), size):
                    small.append(index)
                    if len(small) < _MAX_SMALL:
                        continue
                    index = small[0]
                return self[index]
            except DecodeError:
                small = [other for other in small if other != index]
        raise ConfigError(
            f"{_MAX_FAILED:,} sampled images in a row cannot be decoded: see the log, and check "
            "`images` and `documents`"
        )


def open_images(
    images: Sequence[str | Path] = (),
    documents: Sequence[str] = (),
    *,
    short_side: int,
    exclude: Sequence[str] = (),
    oversample: Sequence[oversampling.Oversample] = (),
    log: Callable[[str], None] = logger.info,
    cache_bytes: int = 2**30,
) -> ImageDataset:
    """Open the images of folders, files and documents tables, without decoding them.

    ``short_side``: larger images are reduced to it, in pixels. ``exclude``: file name patterns.
    ``log`` is called from any thread for images that cannot be decoded. ``cache_bytes`` limits the
    decoded images in memory, and separately the encoded row groups. Raises ConfigError for a
    missing path or table, for an invalid ``oversample``, and if no images exist.
    """
    sources: list[ImageFiles | DocumentImages] = [open_files(images, exclude)]
    if documents:
        sources.append(open_documents(documents, cache_bytes))
    decoded = DecodedImages(sources, short_side, cache_bytes, log)
    if not len(decoded.names):
        raise ConfigError(
            f"no images found in {', '.join(map(str, [*images, *documents]))}: use folders with "
            f"{', '.join(sorted(SUFFIXES))} files or tables of documents, and check `exclude`"
        )
    weights = oversampling.compute_weights(decoded.names, oversample)
    return ImageDataset(decoded, np.arange(len(weights)), weights)


def split(
    images: ImageDataset, pattern: str, share: float, seed: int
) -> tuple[ImageDataset, ImageDataset]:
    """Return (training, held out), with a ``share`` of the names that match ``pattern`` held out.

    The split depends on a hash of the name, so it does not change when other images are added.
    """
    names = (name.as_py() for name in images.names)
    held_out = np.array(
        [fnmatch(name, pattern) and schema.uniform(name, seed) < share for name in names], bool
    )
    return images.where(~held_out), images.where(held_out)


def draw_crop(
    images: ImageDataset,
    rng: np.random.Generator,
    row: ScheduleRow,
    level: int,
    group_rng: np.random.Generator | None = None,
) -> Pixels:
    """Return a random crop of a random image, with the size of a ``row`` of schedules at ``level``.

    Above level 256, small images are avoided, because extraction never upsamples. At level 256, few
    images are too small. See `ImageDataset.draw` for ``group_rng``.
    """
    size = row.image_size(level)
    image = images.draw(rng, size if level > 256 else None, group_rng)
    return random_crop(image, size, rng)


def random_crop(image: NamedImage, size: tuple[int, int], rng: np.random.Generator) -> Pixels:
    """Return a crop of random position, zoom and flip, resized to ``size``: [height, width, 3].

    The crop is only upsampled if the image is smaller than ``size``.
    """
    height, width = image.rgb.shape[:2]
    max_zoom = min(height / size[0], width / size[1])
    zoom = float(np.exp(rng.uniform(0, np.log(max_zoom)))) if max_zoom > 1 else max_zoom
    h, w = max(1, int(size[0] * zoom)), max(1, int(size[1] * zoom))
    top, left = rng.integers(height - h + 1), rng.integers(width - w + 1)
    crop = image.rgb[top : top + h, left : left + w]
    if rng.random() < 0.5:
        crop = crop[:, ::-1]
    return pixels.resize_crop(np.ascontiguousarray(crop), *size)[0]


def resize_to_schedule(image: NamedImage, level: int) -> tuple[Schedule, Pixels]:
    """Return the nearest schedule, and the whole image at ``level`` as in extraction."""
    schedule = PAPER.nearest(image.rgb.shape[0], image.rgb.shape[1], level)
    return schedule, pixels.resize_crop(image.rgb, *PAPER.image_size(schedule))[0]
