"""Load the benchmarks that the operators for decontamination compare samples with.

Like blocklists, they are not stored in the workspace. Each worker reads the texts itself. Images
are hashed and embedded once on each machine and for each version of their files, into its cache.
"""

import itertools
import posixpath
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any, ClassVar

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.recipe_paths import as_written
from nextscale.infra.schema import ERROR_TYPE, digest
from nextscale.infra.store.folders import cache_root
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import row_spec
from nextscale.operators.operator import Operator, apply
from nextscale.operators.references import References
from nextscale.operators.web.reference_texts import split_words
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.sources.records import File
from nextscale.pipelines.sources.references import (
    IMAGE_FILES,
    TEXT_FILES,
    list_named_images,
    list_references,
    read_images,
    read_texts,
)

_BATCH_ROWS = 32


@dataclass(frozen=True)
class _Benchmarks(References):
    """The files below some paths."""

    suffixes: ClassVar[frozenset[str]]

    paths: tuple[str, ...]

    @cached_property
    def identity(self) -> str:
        """A hash of the files' names, sizes and dates. Raises ConfigError if a path has none."""
        listings = []
        for path in self.paths:
            listings.append((as_written(path), self._list_files(path)))
        return digest(repr(listings))

    def _list_files(self, path: str) -> list[File]:
        _, files = list_references(path, self.suffixes)
        return files

    def _full_name(self, path: str, name: str) -> str:
        """Prefix a reference's ``name`` with its ``path`` if there are several paths."""
        if len(self.paths) == 1:
            return name

        parent, basename = posixpath.split(str(as_written(path)).rstrip("/"))
        # If the path is a single file, the name already starts with the file's name.
        if name == basename or name.startswith((f"{basename}:", f"{basename}/")):
            return posixpath.join(parent, name)
        return posixpath.join(parent, basename, name)


@dataclass(frozen=True)
class BenchmarkTexts(_Benchmarks):
    """The references of `ReferenceTexts`, which also describes the fields."""

    suffixes: ClassVar[frozenset[str]] = TEXT_FILES

    fields: tuple[str, ...]
    min_words: int

    def read(self) -> pa.Table:
        """Return the ``name``, the normalised ``texts`` and the number of the ``path`` of each row.

        Raises:
            ConfigError: A file is unreadable, or no text of a path has ``min_words`` words.
        """
        rows: list[dict[str, Any]] = []
        for number, path in enumerate(self.paths):
            num_before = len(rows)
            for name, raw_texts in read_texts(path, self.fields):
                word_lists = (split_words(text) for text in raw_texts)
                texts = [" ".join(words) for words in word_lists if len(words) >= self.min_words]
                if texts:
                    rows.append(
                        {"path": number, "name": self._full_name(path, name), "texts": texts}
                    )

            if len(rows) == num_before:
                raise ConfigError(
                    f"{path}: no reference has {self.min_words} words: check `paths` and `fields`, "
                    "or lower `min_words`"
                )
        return pa.Table.from_pylist(rows)


@dataclass(frozen=True)
class BenchmarkImages(_Benchmarks):
    """The references of `ReferenceImages`."""

    suffixes: ClassVar[frozenset[str]] = IMAGE_FILES

    scorers: tuple[Operator, ...]  # The operators that hash or embed the dataset's images.
    columns: tuple[str, ...]  # The columns of theirs that are compared.

    def read(self) -> pa.Table:
        """Return the ``name`` and the ``columns`` of each image, sorted by name.

        Raises:
            ConfigError: An image is unreadable, or a path has none.
        """
        cache = Storage(str(cache_root() / "references"))
        name = f"{row_spec({'references': self})}.parquet"
        if not cache.exists(name):
            cache.write_rows(name, self._score())
        return cache.read_table(name)

    def _list_files(self, path: str) -> list[File]:
        return [*super()._list_files(path), *list_named_images(path)]

    def _score(self) -> pa.Table:
        # An extra pass for counting is cheap next to encoding, and it finds unreadable files early.
        progress = Progress("reference images", sum(1 for _ in self._list_images()), "images")
        images = self._list_images()
        tables = []
        while file_by_name := dict(itertools.islice(images, _BATCH_ROWS)):
            files = pa.array(file_by_name.values(), pa.large_binary())
            errors = pa.nulls(len(files), ERROR_TYPE)
            batch = pa.table({"name": list(file_by_name), "bytes": files, "error": errors})
            for scorer in self.scorers:
                batch = apply(scorer, batch)

            # If a failed reference were skipped, its copies would stay in the dataset unnoticed.
            failed = (
                batch.select(["name", "error"]).filter(pc.field("error").is_valid()).to_pylist()
            )
            if failed:
                message = failed[0]["error"]["message"]
                raise ConfigError(f"reference {failed[0]['name']}: {message}: replace or remove it")
            tables.append(batch.select(["name", *self.columns]))
            progress.add(len(files))
        progress.close()
        return pa.concat_tables(tables).sort_by("name")

    def _list_images(self) -> Iterator[tuple[str, bytes]]:
        """Yield the name and the file content of each image."""
        for path in dict.fromkeys(self.paths):
            name = None
            for name, data in read_images(path):
                yield self._full_name(path, name), data
            if name is None:
                raise ConfigError(
                    f"references: no images found in the tables of {path}: check `paths`"
                )
