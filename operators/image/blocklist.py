"""Match images against blocklists of domains, URLs and hashes.

A recipe's blocklist runs as a score group before all others. It fails the listed samples, so that
no later phase reads them. Downloads and previews use the same operator.
"""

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
from nextscale.operators.operator import Operator

STAGE = "blocklist"  # The `stage` in the error of a blocked sample.
PDQ_SIDE = 256  # Images are decoded at this short side, in pixels. PDQ reduces them to 64 x 64.
_MAX_DNS_LABELS = 127  # DNS allows at most this many dot-separated parts in a host name.


@dataclass(frozen=True, kw_only=True)
class Blocklist(Operator):
    """Fail every sample that has a listed image. This is the `blocklist` section of a recipe.

    Each list consists of one or more text files with one entry per line. The metadata fields
    ``url``, ``md5`` and ``sha256`` are checked too, because img2dataset uses them to describe the
    original of a resized image. Errors have the stage ``blocklist``, and the kind of list as type.

    PDQ is Meta's perceptual hash, and the default thresholds follow Meta's recommendation
    (github.com/facebook/ThreatExchange, pdq/README.md). Duplicates that are mirrored or rotated by
    right angles also match. Raises ConfigError for a missing file or an invalid line.
    """

    reads: ClassVar[tuple[str, ...]] = ("image_files", "image_urls", "metadata", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("blocked", pa.string(), "", "the kind of list that a readable image is on, or null")
    )
    version: ClassVar[int] = 1
    not_in_output: ClassVar[tuple[str, ...]] = KINDS  # The lists are covered by `identity`.

    # Files with blocked domains. Their subdomains are blocked too.
    domains: FilePath | tuple[FilePath, ...] = ()
    # Files with blocked URLs. The scheme, port and fragment of a URL are ignored.
    urls: FilePath | tuple[FilePath, ...] = ()
    md5: FilePath | tuple[FilePath, ...] = ()  # Files with hex MD5 hashes of blocked images.
    sha256: FilePath | tuple[FilePath, ...] = ()  # Files with hex SHA-256 hashes of blocked images.
    # Files with hex PDQ hashes of blocked images. They need the extra `pdq`.
    pdq: FilePath | tuple[FilePath, ...] = ()
    # Maximum Hamming distance between two matching 256-bit PDQ hashes, from 0 to 31.
    max_distance: int = 31
    # Minimum PDQ quality, from 0 to 100. Images with less detail have an unreliable PDQ hash, and
    # never match a PDQ list.
    min_quality: int = 50

    def __post_init__(self) -> None:
        check_range(self, ("max_distance",), 0, prepared_lists.MAX_DISTANCE)
        check_range(self, ("min_quality",), 0, 100)

    @property
    def _files(self) -> list[tuple[str, str]]:
        """The kind (such as "domains") and the path of each blocklist file."""
        files: list[tuple[str, str]] = []
        for kind in KINDS:
            value = getattr(self, kind)
            paths = [value] if isinstance(value, str) else value
            files.extend((kind, path) for path in paths)
        return files

    @property
    def paths(self) -> list[str]:
        return [path for _, path in self._files]

    @property
    def packages(self) -> tuple[str, ...]:
        return ("pdqhash",) if self.pdq else ()

    @property
    def identity(self) -> str:
        """Digest of the size and date of each list, so that a run does not have to read them."""
        versions = [kind + prepared_lists.file_version(kind, path) for kind, path in self._files]
        return digest(*versions)

    def prepare(self) -> None:
        """Index the lists that this machine has not cached. Raises ConfigError for a bad list."""
        self.open()

    def open(self) -> "Matcher":
        """Return a matcher for the lists' current content. Raises ConfigError for a bad list."""
        lists: dict[str, list[prepared_lists.Arrays]] = {kind: [] for kind in KINDS}
        for kind, path in self._files:
            lists[kind].append(prepared_lists.open_list(kind, path))
        return Matcher(lists, self.max_distance, self.min_quality)

    def __call__(self, batch: pa.Table) -> pa.Table:
        """Fail the samples with a listed image, and append the kind of list that matched."""
        matcher = self.open()
        errors = batch["error"].to_pylist()
        kinds = []
        samples = zip(batch["image_files"], batch["image_urls"], batch["metadata"], strict=True)
        for row, (files, urls, metadata) in enumerate(samples):
            kind = matcher.match(metadata.as_py(), urls.as_py(), files.as_py())
            kinds.append(kind)
            if kind:
                errors[row] = listed_error(kind)
        return append_results(batch, self.writes, {"blocked": kinds}, errors)


@dataclass(frozen=True)
class Matcher:
    """Looks up URLs, files and metadata in the opened lists of a `Blocklist`."""

    lists: dict[str, list[prepared_lists.Arrays]]  # The indexed files for each kind of list.
    max_distance: int
    min_quality: int

    def match(
        self, metadata: str | None, urls: Iterable[str] = (), files: Iterable[bytes] = ()
    ) -> str | None:
        """Return the first kind of list that blocks a sample's metadata, URLs or files, or None."""
        return (
            self.match_metadata(metadata)
            or _first_match(map(self.match_url, urls))
            or _first_match(map(self.match_file, files))
        )

    def match_url(self, url: str) -> str | None:
        """Return "domains" or "urls" if that kind of list blocks the URL, or else None."""
        # A listed domain blocks its subdomains, so try "a.b.com", "b.com" and "com".
        host, _ = prepared_lists.split_url(url)
        host_parts = host.split(".")[-_MAX_DNS_LABELS:]
        for start in range(len(host_parts)):
            parent_domain = ".".join(host_parts[start:])
            if self._is_listed("domains", parent_domain):
                return "domains"
        return "urls" if self._is_listed("urls", url) else None

    def match_file(self, data: bytes) -> str | None:
        """Return "md5", "sha256" or "pdq" if that kind of list blocks the image, or else None."""
        for kind in ("md5", "sha256"):
            if not self.lists.get(kind):
                continue
            file_hash = hashlib.new(kind, data, usedforsecurity=False).hexdigest()
            if self._is_listed(kind, file_hash):
                return kind
        return "pdq" if self.lists["pdq"] and self._matches_pdq(data) else None

    def match_metadata(self, metadata: str | None) -> str | None:
        """Return the kind of list that blocks the url, md5 or sha256 in JSON metadata, or None."""
        values: Any = json.loads(metadata or "{}")
        if not isinstance(values, dict):
            return None

        for key, value in values.items():
            if not isinstance(value, str):
                continue
            name = key.lower()
            if name == "url":
                kind = self.match_url(value)
                if kind:
                    return kind
            if name in ("md5", "sha256") and self.match_hash(name, value):
                return name
        return None

    def match_hash(self, kind: str, value: str) -> str | None:
        """Return the ``kind``, "md5" or "sha256", if such a list has a hash, or else None."""
        is_hash = re.fullmatch("[0-9a-fA-F]{32,64}", value)
        return kind if is_hash and self._is_listed(kind, value) else None

    def _is_listed(self, kind: str, entry: str) -> bool:
        """Return whether any list of this kind contains the domain, URL or exact hash."""
        return any(contains(arrays, key_of(kind, entry)) for arrays in self.lists[kind])

    def _matches_pdq(self, data: bytes) -> bool:
        """Return whether any rotation or mirror image of a file is close to a listed PDQ hash."""
        import pdqhash

        try:
            rgb = decode(data, PDQ_SIDE).rgb
        except DecodeError:  # Later operators report the damaged file.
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


def _first_match(kinds: Iterable[str | None]) -> str | None:
    """Return the first look-up result that is a match, without evaluating the remaining ones."""
    return next((kind for kind in kinds if kind), None)
