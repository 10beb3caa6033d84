"""Images of several sources, decoded on access and cached in memory."""

from collections.abc import Callable, Sequence
from operator import attrgetter
from threading import Condition

import numpy as np
import pyarrow as pa
from cachetools import LRUCache, cached
from numpy.typing import NDArray

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.image import pixels
from nextscale.infra.image.pixels import DecodeError, Pixels
from nextscale.lab.tokenizer_training.image_sources import DocumentImages, ImageFiles

_MAX_LOGGED = 100  # After this many decoding failures, only every hundredth one is logged.


class DecodedImages:
    """The n images of all sources, in order. It is safe to use from several threads."""

    def __init__(
        self,
        sources: Sequence[ImageFiles | DocumentImages],
        short_side: int,
        cache_bytes: int,
        log: Callable[[str], None],
    ) -> None:
        """Index the images without decoding them.

        Args:
            sources: The encoded images, which are numbered consecutively across the sources.
            short_side: Images with a longer short side are downsampled to this many pixels.
            cache_bytes: The size limit of the LRU cache of decoded images.
            log: Receives messages about images that cannot be decoded.
        """
        self.names = pa.chunked_array([source.names for source in sources], pa.large_string())
        self.failed: dict[int, tuple[str, str]] = {}  # The error type and message, by image.
        self._sources = sources
        self._short_side = short_side
        self._log = log

        self._ends = np.cumsum([len(source.names) for source in sources])
        # The heights and widths [n, 2] are 0 while they are unknown.
        self._sizes = np.concatenate([source.sizes for source in sources])
        self.group_bytes = max(source.group_bytes for source in sources)
        self.groups = _number_row_groups(sources)

        self._cache = LRUCache[int, Pixels](cache_bytes, getsizeof=attrgetter("nbytes"))
        self._cached = cached(self._cache, condition=Condition())(self._decode)

    def rgb(self, number: int) -> Pixels:
        """Return the read-only image [H, W, 3].

        Raises DecodeError, which is logged the first time. If a table cannot be read, the error of
        its storage is raised.
        """
        return self._cached(number)

    def is_smaller(self, number: int, size: tuple[int, int]) -> bool:
        """Return whether the image must be upsampled to cover ``size`` (height, width).

        An image of unknown size is decoded, which may raise DecodeError.
        """
        if not self._sizes[number].all():
            self.rgb(number)  # Decoding records the size.

        height, width = self._sizes[number].tolist()
        short_side = min(height, width)
        if short_side > self._short_side:  # Decoding shrinks such an image, and rounds up.
            height = ceil_div(height * self._short_side, short_side)
            width = ceil_div(width * self._short_side, short_side)
        return height < size[0] or width < size[1]

    def _decode(self, number: int) -> Pixels:
        """Read and decode an image, and remember its size or its failure. Raises DecodeError."""
        if number in self.failed:
            raise DecodeError(*self.failed[number])

        source_index = int(np.searchsorted(self._ends, number, side="right"))
        source = self._sources[source_index]
        first_number = int(self._ends[source_index - 1]) if source_index else 0
        index = number - first_number
        try:
            rgb = pixels.decode(source.read(index), self._short_side).rgb
        except DecodeError as error:
            # This also stores the error in `self.failed`.
            self._log_failure(number, source.place(index), error)
            raise

        rgb.flags.writeable = False  # All callers share the cached array.
        if not self._sizes[number].all():
            self._sizes[number] = rgb.shape[:2]
        return rgb

    def _log_failure(self, number: int, place: str, error: DecodeError) -> None:
        """Remember that an image cannot be decoded, and report it without flooding the log."""
        self.failed[number] = error.type, str(error)
        count = len(self.failed)
        if count <= _MAX_LOGGED:
            self._log(f"skipped {place}, {error.type}: {error}")
        elif count % _MAX_LOGGED == 0:
            self._log(f"skipped {count:,} images that cannot be decoded, most recently {place}")


def _number_row_groups(sources: Sequence[ImageFiles | DocumentImages]) -> NDArray[np.int32]:
    """Return each image's row group, numbered across sources. All plain files form one group."""
    groups = []
    first = 0
    for source in sources:
        groups.append(source.groups + np.int32(first))
        first += 1 + int(source.groups.max(initial=0))
    return np.concatenate(groups)
