"""Send a large description of a table to workers, each of which only unpickles what it uses.

A phase over a billion images lists a million parts, which would take half a gigabyte in each
worker. Here, long tuples of parts are pickled in *pages*. All pages are in one array, which the
workers of a node share in Ray's object store.
"""

import io
import pickle
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import numpy as np
from ray import cloudpickle

from nextscale.infra.tables.records import TableRecord

PAGE_ITEMS = 256
CACHED_PAGES = 64  # A unit needs one page of each table that it reads.


class Paged[T]:
    """A pickled value. Its long tuples of our own classes come back as read-only sequences."""

    def __init__(self, value: T) -> None:
        pages: list[bytes] = []
        _add_page(pages, {}, value)
        self._data = np.frombuffer(b"".join(pages), np.uint8)
        self._offsets = np.cumsum([0, *map(len, pages)])

    def load(self) -> T:
        """Return a copy of the value, which unpickles its pages when they are used."""
        value: T = _Reader(self._data, self._offsets).read_page(len(self._offsets) - 2)
        return value


def _add_page(pages: list[bytes], known: dict[int, tuple[Any, Any]], value: Any) -> int:
    """Append the page of a value after those of its contents, and return its number.

    ``known`` maps the `id` of each object with its own pages to the object and its reference.
    """

    def refer_to(content: Any) -> int | tuple[tuple[int, ...], int] | None:
        """Return the page of a record, the pages and length of a long tuple, or else None."""
        is_record = type(content) is TableRecord  # Many parts refer to the same record.
        if content is value or not (is_record or _is_long_tuple(content)):
            return None
        if id(content) not in known:
            if is_record:
                reference: Any = _add_page(pages, known, content)
            else:
                starts = range(0, len(content), PAGE_ITEMS)
                pieces = (content[start : start + PAGE_ITEMS] for start in starts)
                reference = tuple(_add_page(pages, known, piece) for piece in pieces), len(content)
            known[id(content)] = content, reference
        return known[id(content)][1]

    class Pickler(cloudpickle.Pickler):
        persistent_id = staticmethod(refer_to)

    file = io.BytesIO()
    Pickler(file, pickle.HIGHEST_PROTOCOL).dump(value)  # type: ignore[no-untyped-call]
    pages.append(file.getvalue())
    return len(pages) - 1


def _is_long_tuple(value: Any) -> bool:
    if type(value) is not tuple or len(value) <= PAGE_ITEMS:
        return False
    return type(value[0]).__module__.startswith("nextscale.")


class _Reader:
    """Unpickles pages. It keeps all records, and the most recently used pages of tuples."""

    def __init__(self, data: np.ndarray, offsets: np.ndarray) -> None:
        self.data = data
        self.offsets = offsets
        self.read_items = lru_cache(CACHED_PAGES)(self.read_page)
        self.read_record = lru_cache(maxsize=None)(self.read_page)

    def read_page(self, number: int) -> Any:
        reader = self

        class Unpickler(pickle.Unpickler):
            def persistent_load(self, reference: Any) -> Any:
                if isinstance(reference, int):
                    return reader.read_record(reference)
                return _Items(reader, *reference)

        start, end = self.offsets[number : number + 2]
        return Unpickler(io.BytesIO(self.data[start:end].tobytes())).load()


class _Items(Sequence[Any]):
    """Takes the place of a long tuple. Pickling it gives a tuple again."""

    def __init__(self, reader: _Reader, pages: tuple[int, ...], length: int) -> None:
        self._reader = reader
        self._pages = pages
        self._length = length

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, index: Any) -> Any:
        positions = range(self._length)[index]
        if isinstance(positions, range):
            return tuple(self[position] for position in positions)
        page, position = divmod(positions, PAGE_ITEMS)
        return self._reader.read_items(self._pages[page])[position]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Sequence) and tuple(self) == tuple(other)

    def __hash__(self) -> int:
        return hash(tuple(self))

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, (list(self),)
