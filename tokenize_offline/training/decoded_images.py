"""Images of several sources, decoded on access and cached in memory."""

from collections.abc import Callable, Sequence
from operator import attrgetter
from threading import Condition

import numpy as np
import pyarrow as pa
from cachetools import LRUCache, cached
from numpy.typing import NDArray

from nextscale.infra.image import pixels
from nextscale.infra.image.pixels import DecodeError, Pixels
from nextscale.tokenize_offline.training.image_sources import DocumentImages, ImageFiles

_MAX_LOGGED = 100  # images that cannot be decoded; after that, every hundredth is logged


class DecodedImages:
    """The n images of all sources, in order. It is safe to use from several threads."""

    def __init__(
        self,
        sources: Sequence[ImageFiles | DocumentImages],
        short_side: int,
        cache_bytes: int,
        log: Callable[[str], None],
    ) -> None:
        """Larger images are reduced to ``short_side`` pixels."""
        self.names = pa.chunked_array([source.names for source in sources], pa.large_string())
        self.failed: dict[int, tuple[str, str]] = {}  # type and message of the DecodeError
        self._sources, self._short_side, self._log = sources, short_side, log
        self._ends = np.cumsum([len(source.names) for source in sources])
        self._sizes = np.concatenate([source.sizes for source in sources])  # [n, 2]; 0: unknown
        self.group_bytes = max(source.group_bytes for source in sources)
        self.groups = _groups(sources)  # [n]: the row group of each image; all files are one group
        self._cache = LRUCache[int, Pixels](cache_bytes, attrgetter("nbytes"))
        self._cached = cached(self._cache, condition=Condition())(self._decode)

    def rgb(self, number: int) -> Pixels:
        """Return the read-only image [H, W, 3].

        Raises DecodeError, which is logged the first time. If a table cannot be read, the error of
        its storage is raised.
        """
        return self._cached(number)

    def is_smaller(self, number: int, size: tuple[int, int]) -> bool:
        """Whether the image must be upsampled to cover ``size`` (height, width).

        An image of unknown size is decoded, which may raise DecodeError.
        """
        if not self._sizes[number].all():
            self.rgb(number)
        sides = self._sizes[number].tolist()
        if min(sides) > self._short_side:  # rounds as in decoding
            sides = [-(-side * self._short_side // min(sides)) for side in sides]
        return sides[0] < size[0] or sides[1] < size[1]

    def _decode(self, number: int) -> Pixels:
        if number in self.failed:
            raise DecodeError(*self.failed[number])
        part = int(np.searchsorted(self._ends, number, side="right"))
        source = self._sources[part]
        index = number - (int(self._ends[part - 1]) if part else 0)
        try:
            rgb = pixels.decode(source.read(index), self._short_side).rgb
        except DecodeError as error:
            self._log_failure(number, source.place(index), error)
            raise
        rgb.flags.writeable = False  # the cached array is shared
        if not self._sizes[number].all():
            self._sizes[number] = rgb.shape[:2]
        return rgb

    def _log_failure(self, number: int, place: str, error: DecodeError) -> None:
        self.failed[number] = error.type, str(error)
        count = len(self.failed)
        if count <= _MAX_LOGGED:
            self._log(f"skipped {place}, {error.type}: {error}")
        elif count % _MAX_LOGGED == 0:
            self._log(f"skipped {count:,} images that cannot be decoded, most recently {place}")


def _groups(sources: Sequence[ImageFiles | DocumentImages]) -> NDArray[np.int32]:
    first, groups = 0, []
    for source in sources:
        groups.append(source.groups + np.int32(first))
        first += 1 + int(source.groups.max(initial=0))
    return np.concatenate(groups)
