"""Match images against lists of domains, URLs and hashes."""

import hashlib
import json
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.config import check_range
from nextscale.infra.image.pixels import DecodeError, decode
from nextscale.infra.recipe_paths import FilePath
from nextscale.infra.schema import column, digest, make_schema
from nextscale.operators.columns import append_results
from nextscale.operators.image import prepared_lists
from nextscale.operators.image.prepared_lists import KINDS, contains, key_of

STAGE = "blocklist"  # of the errors of listed samples
PDQ_SIDE = 256  # pixels of the short side; PDQ reduces each image to 64 x 64


@dataclass(frozen=True, kw_only=True)
class Blocklist:
    """Fail the samples with an image that is on a list. It is the section `blocklist` of a recipe.

    Each list is a text file, or several, with one entry per line. The fields ``url``, ``md5`` and
    ``sha256`` of a sample's metadata also count, with which img2dataset describes the original of a
    resized image. Errors have the stage ``blocklist``, and the kind of the list as their type.

    PDQ is Meta's perceptual hash, and both limits are those that it recommends
    (github.com/facebook/ThreatExchange, pdq/README.md). Mirrored copies and those that are turned
    by right angles also match. Raises ConfigError for a missing file or an invalid line.
    """

    reads: ClassVar[tuple[str, ...]] = ("image_files", "image_urls", "metadata", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("blocked", pa.string(), "", "the kind of list that a readable image is on, or null")
    )
    version: ClassVar[int] = 1
    not_in_output: ClassVar[tuple[str, ...]] = KINDS  # the identity has their versions

    domains: FilePath | tuple[FilePath, ...] = ()  # each includes its subdomains
    urls: FilePath | tuple[FilePath, ...] = ()  # scheme, port and fragment do not count
    md5: FilePath | tuple[FilePath, ...] = ()  # of image files, as hex
    sha256: FilePath | tuple[FilePath, ...] = ()  # of image files, as hex
    pdq: FilePath | tuple[FilePath, ...] = ()  # as hex; needs the extra `pdq`
    max_distance: int = 31  # bits of 256 in which a PDQ hash may differ from an entry, at most 31
    min_quality: int = 50  # 0 to 100; plainer images have no reliable PDQ hash, and never match

    def __post_init__(self) -> None:
        check_range(self, ("max_distance",), 0, prepared_lists.MAX_DISTANCE)
        check_range(self, ("min_quality",), 0, 100)

    @property
    def _files(self) -> list[tuple[str, str]]:
        """The kind and the path of each list."""
        values = {kind: getattr(self, kind) for kind in KINDS}
        paths = {
            kind: [value] if isinstance(value, str) else value for kind, value in values.items()
        }
        return [(kind, path) for kind in KINDS for path in paths[kind]]

    @property
    def paths(self) -> list[str]:
        return [path for _, path in self._files]

    @property
    def packages(self) -> tuple[str, ...]:
        return ("pdqhash",) if self.pdq else ()

    @property
    def identity(self) -> str:
        """Digest of the size and date of each list, so that a run does not have to read them."""
        return digest(
            *(kind + prepared_lists.file_version(kind, path) for kind, path in self._files)
        )

    def prepare(self) -> None:
        """Convert the lists that this machine has not used yet. Raises ConfigError."""
        self.open()

    def open(self) -> "Matcher":
        """Return the current content of the lists. Raises ConfigError."""
        lists: dict[str, list[prepared_lists.Arrays]] = {kind: [] for kind in KINDS}
        for kind, path in self._files:
            lists[kind].append(prepared_lists.open_list(kind, path))
        return Matcher(lists, self.max_distance, self.min_quality)

    def __call__(self, batch: pa.Table) -> pa.Table:
        matcher, errors, kinds = self.open(), batch["error"].to_pylist(), []
        columns = (batch[name] for name in ("image_files", "image_urls", "metadata"))
        for row, (files, urls, metadata) in enumerate(zip(*columns, strict=True)):
            kind = (
                matcher.match_metadata(metadata.as_py())
                or _first(map(matcher.match_url, urls.as_py()))
                or _first(map(matcher.match_file, files.as_py()))
            )
            kinds.append(kind)
            errors[row] = listed_error(kind) if kind else errors[row]
        return append_results(batch, self.writes, {"blocked": kinds}, errors)


@dataclass(frozen=True)
class Matcher:
    """The opened lists of a `Blocklist`. Each method returns the kind of a match, or None."""

    lists: dict[str, list[prepared_lists.Arrays]]  # by kind
    max_distance: int
    min_quality: int

    def match_url(self, url: str) -> str | None:
        labels = prepared_lists.split_url(url)[0].split(".")[-127:]  # the limit of DNS
        if any(self._has("domains", ".".join(labels[n:])) for n in range(len(labels))):
            return "domains"
        return "urls" if self._has("urls", url) else None

    def match_file(self, data: bytes) -> str | None:
        for kind in filter(self.lists.get, ("md5", "sha256")):
            if self._has(kind, hashlib.new(kind, data, usedforsecurity=False).hexdigest()):
                return kind
        return "pdq" if self.lists["pdq"] and self._is_near(data) else None

    def match_metadata(self, metadata: str | None) -> str | None:
        values: Any = json.loads(metadata or "{}")
        for name, value in values.items() if isinstance(values, dict) else ():
            kind = name.lower() if isinstance(value, str) else ""
            if kind == "url" and (found := self.match_url(value)):
                return found
            is_hash = kind in ("md5", "sha256") and re.fullmatch("[0-9a-fA-F]{32,64}", value)
            if is_hash and self._has(kind, value):
                return kind
        return None

    def _has(self, kind: str, entry: str) -> bool:
        return any(contains(arrays, key_of(kind, entry)) for arrays in self.lists[kind])

    def _is_near(self, data: bytes) -> bool:
        import pdqhash

        try:
            rgb = decode(data, PDQ_SIDE).rgb
        except DecodeError:  # later operators report it
            return False
        bits, quality = pdqhash.compute_dihedral(np.ascontiguousarray(rgb))
        hashes = np.packbits(np.array(bits, np.uint8), axis=1)
        return quality >= self.min_quality and any(
            prepared_lists.contains_near(arrays, hashes, self.max_distance)
            for arrays in self.lists["pdq"]
        )


def listed_error(kind: str) -> dict[str, str]:
    """Return the error of a sample that is on a list of this kind."""
    return {"stage": STAGE, "type": kind, "message": f"an image is on the list `blocklist.{kind}`"}


def _first(kinds: Iterable[str | None]) -> str | None:
    return next(filter(None, kinds), None)
