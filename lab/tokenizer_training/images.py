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

from nextscale.infra.draws import Purpose, uniform
from nextscale.infra.errors import ConfigError
from nextscale.infra.image import pixels
from nextscale.infra.image.pixels import DecodeError, Pixels
from nextscale.infra.sequence.paper_schedules import PAPER, ScheduleRow
from nextscale.infra.sequence.schedules import Schedule
from nextscale.lab.tokenizer_training import oversampling
from nextscale.lab.tokenizer_training.decoded_images import DecodedImages
from nextscale.lab.tokenizer_training.image_sources import (
    SUFFIXES,
    DocumentImages,
    ImageFiles,
    open_documents,
    open_files,
)

logger = logging.getLogger(__name__)

_MAX_SMALL = 16  # After this many images that are smaller than a crop, one is used anyway.
_MAX_FAILED = 1_000  # Sampling gives up after this many images that cannot be decoded.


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
        """Create a view of the images with indices ``numbers``, with one sampling weight each."""
        self._decoded = decoded
        self._numbers = numbers
        self.weights = weights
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

    def random_subset(self, count: int, seed: int) -> "ImageDataset":
        """Select at most ``count`` images by seeded hashes of their names, keeping their order."""
        names = (name.as_py() for name in self.names)
        hashes = np.array([uniform(Purpose.TOKENIZER_SUBSET, name, seed) for name in names])
        mask = np.zeros(len(self), bool)
        mask[np.argsort(hashes, kind="stable")[:count]] = True
        return self.where(mask)

    def draw(
        self,
        rng: np.random.Generator,
        size: tuple[int, int] | None = None,
        group_rng: np.random.Generator | None = None,
    ) -> NamedImage:
        """Sample a decodable image by weight. The result depends only on the generators' states.

        Args:
            rng: Picks the image.
            size: The minimum height and width. If 16 draws are smaller, the first one is used.
            group_rng: If given, it picks a Parquet row group, and ``rng`` an image inside it.
                Reading an image reads its whole row group, which calls with equal states can share.

        Raises:
            ConfigError: After 1,000 images that cannot be decoded.
        """
        too_small: list[int] = []
        for _ in range(_MAX_FAILED + _MAX_SMALL):
            index = self._sampler.sample(rng, group_rng)
            try:
                if size is not None and self._decoded.is_smaller(int(self._numbers[index]), size):
                    too_small.append(index)
                    if len(too_small) < _MAX_SMALL:
                        continue
                    index = too_small[0]
                return self[index]
            except DecodeError:
                # An image that cannot be decoded must not remain the fallback.
                too_small = [other for other in too_small if other != index]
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

    Args:
        images: Image files, and folders that are searched recursively.
        documents: Paths of tables, as ``WORKSPACE/documents/NAME``.
        short_side: Images with a longer short side are downsampled to this many pixels.
        exclude: Patterns of file names to skip.
        oversample: Rules that change the sampling weights of some images.
        log: Receives messages about images that cannot be decoded, from any thread.
        cache_bytes: The size of each of two caches, for decoded images and for encoded row groups.

    Raises:
        ConfigError: If a path or table is missing, ``oversample`` is invalid, or no images exist.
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
    images: ImageDataset, pattern: str, fraction: float, seed: int
) -> tuple[ImageDataset, ImageDataset]:
    """Split images into a training set and a held-out set, which are returned in this order.

    The split depends on a hash of the name, so it does not change when other images are added.

    Args:
        images: All images.
        pattern: Only names that match this glob pattern can be held out.
        fraction: The probability that a matching image is held out.
        seed: The seed of the hash.
    """
    names = (name.as_py() for name in images.names)

    def is_held_out(name: str) -> bool:
        # Files keep the split of the bundled tokenizer.
        is_file_name = "." in name
        purpose = (
            Purpose.TOKENIZER_FILE_VALIDATION if is_file_name else Purpose.TOKENIZER_VALIDATION
        )
        return fnmatch(name, pattern) and uniform(purpose, name, seed) < fraction

    held_out = np.array([is_held_out(name) for name in names], bool)
    return images.where(~held_out), images.where(held_out)


def draw_crop(
    images: ImageDataset,
    rng: np.random.Generator,
    row: ScheduleRow,
    level: int,
    group_rng: np.random.Generator | None = None,
) -> Pixels:
    """Return a random crop [H, W, 3] of a random image.

    Above level 256, small images are avoided, because extraction never upsamples. At level 256, few
    images are too small.

    Args:
        images: The images to sample from.
        rng: Picks the image and the crop.
        row: The row of the paper's schedule table, which sets the aspect ratio.
        level: The resolution of the crop.
        group_rng: If given, it picks the Parquet row group (see `ImageDataset.draw`).
    """
    size = row.image_size(level)
    min_size = size if level > 256 else None
    image = images.draw(rng, min_size, group_rng)
    return random_crop(image, size, rng)


def random_crop(image: NamedImage, size: tuple[int, int], rng: np.random.Generator) -> Pixels:
    """Return a crop of random position, zoom and flip, resized to ``size``: [height, width, 3].

    The crop is only upsampled if the image is smaller than ``size``.
    """
    height, width = image.rgb.shape[:2]
    # The zoom is the crop's side in the source image, divided by its side in the result.
    max_zoom = min(height / size[0], width / size[1])
    zoom = max_zoom
    if max_zoom > 1:
        zoom = float(np.exp(rng.uniform(0, np.log(max_zoom))))  # The zoom is log-uniform.

    crop_height = max(1, int(size[0] * zoom))
    crop_width = max(1, int(size[1] * zoom))
    top = rng.integers(height - crop_height + 1)
    left = rng.integers(width - crop_width + 1)
    crop = image.rgb[top : top + crop_height, left : left + crop_width]
    if rng.random() < 0.5:
        crop = crop[:, ::-1]
    return pixels.resize_crop(np.ascontiguousarray(crop), *size)[0]


def resize_to_schedule(image: NamedImage, level: int) -> tuple[Schedule, Pixels]:
    """Resize and center-crop an image to the level's nearest schedule, and return both."""
    schedule = PAPER.nearest(image.rgb.shape[0], image.rgb.shape[1], level)
    return schedule, pixels.resize_crop(image.rgb, *PAPER.image_size(schedule))[0]
