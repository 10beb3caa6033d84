"""Read a source through a user's class, which lists its files and reads its samples.

A recipe names the class by its import path:

    {name: scans, kind: my_lab.scans:Scans, options: {host: archive}}
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache
from typing import Any, Protocol

import pyarrow as pa

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.infra.plugins import Plugin, code_version, wrap_error
from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.formats.metadata import sanitize_text, to_json
from nextscale.pipelines.sources.source import Source, SourceEntry, failure, sample_row


class CustomSource(Protocol):
    """The interface of a custom reader. Implement it as a frozen dataclass of the ``options``.

    Each worker process creates one instance. Raise FileNotFoundError if a file or a sample no
    longer exists, so that it becomes a failed row. Any other exception stops the run.
    """

    def list_files(self) -> Iterable[tuple[str, str]]:
        """Yield the name of each file, and a version that changes when the file does."""

    def list_samples(self, file: str) -> Iterable[Mapping[str, Any]]:
        """Yield a dict for each sample in a file.

        It has a ``key`` that is unique in the file, and optionally ``caption`` and ``metadata``.
        """

    def read(self, file: str, key: str) -> bytes | Mapping[str, Any]:
        """Return an encoded image, or a text as {"text": ...} or {"messages": [...]}."""


@lru_cache(maxsize=16)
def reader(source: Source) -> CustomSource:
    """Return this process's instance of a source's custom reader class.

    Raises:
        ConfigError: If the class is not found, lacks a method, or does not accept the options.
    """
    place = f"source `{source.name}`"
    try:
        # Each lookup finds the same class, and checks that it has one of the required methods.
        for method in ("list_files", "list_samples", "read"):
            class_ = Plugin("source", "nextscale.pipelines.sources", method).find(source.kind)
    except ValueError as error:
        raise ConfigError(f"{place}: {error}") from None
    instance: CustomSource = config.build(class_, source.options, f"{place}.options")
    return instance


def list_entries(source: Source) -> list[SourceEntry]:
    """List a custom source's files. Their versions include the version of the reader's code."""
    files: dict[str, SourceEntry] = {}
    reader.cache_clear()  # Its module may have been edited or reloaded since the last run.
    custom = reader(source)
    # New code may read other samples from the same files.
    reader_version = getattr(custom, "version", None) or code_version(type(custom))

    with _wrap_reader_errors(source, "list_files"):
        for file in custom.list_files():
            if not isinstance(file, tuple) or [type(value) for value in file] != [str, str]:
                raise TypeError(f"it yielded {file!r}: yield two strings, (name, version)")
            name, version = file
            if name in files:
                raise ValueError(f"it yielded the file {name!r} twice: yield each file once")
            files[name] = SourceEntry(
                name, sidecars=(), size_bytes=0, version=f"{version} {reader_version}"
            )
    return list(files.values())


def index(source: Source, entries: pa.Table) -> Iterator[dict[str, Any]]:
    """Yield a row of `samples` for each sample that the custom reader lists in these files."""
    for file in entries["uri"].to_pylist():
        keys = set()
        with _wrap_reader_errors(source, "list_samples"):
            try:
                for sample in reader(source).list_samples(file):
                    row = _to_sample_row(source, file, sample)
                    if row["key"] in keys:
                        raise ValueError(
                            f"it yielded {sample['key']!r} of {file} twice: use unique keys"
                        )
                    keys.add(row["key"])
                    yield row
            except FileNotFoundError:
                error = failure("index", "missing", f"{file} does not exist")
                yield sample_row(source, f"{file}#missing", file, error=error)


def _to_sample_row(source: Source, file: str, sample: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a dict from `list_samples` to a row of `samples`. Raises TypeError if malformed."""
    if not (isinstance(sample, Mapping) and isinstance(sample.get("key"), str)):
        raise TypeError(f"it yielded {str(sample)[:100]}: yield a dictionary with a string `key`")
    unknown = sample.keys() - {"key", "caption", "metadata"}
    if unknown:
        raise TypeError(f"it yielded `{min(unknown)}`: use `key`, `caption` and `metadata` only")
    caption = sample.get("caption")
    metadata = sample.get("metadata")
    if not isinstance(caption, str | None):
        raise TypeError(f"the caption of {sample['key']!r} is {caption!r}: use a string or None")
    if not isinstance(metadata, Mapping | None):
        raise TypeError(f"the metadata of {sample['key']!r} is {metadata!r}: use a dictionary")

    key = f"{file}#{sample['key']}"
    try:
        values: dict[str, Any] = {
            "caption": sanitize_text(caption),
            "metadata": to_json(metadata or {}),
        }
    except ValueError as error:
        values = {"error": failure("index", "bad_text", f"{key}: {error}")}
    return sample_row(source, key, file, **values)


def read_samples(
    source: Source, rows: pa.Table, errors: list[dict[str, str] | None]
) -> list[bytes | None]:
    """Read each sample through the custom reader. A failed row gives None and sets ``errors``."""
    data: list[bytes | None] = [None] * len(rows)
    files = rows["uri"].to_pylist()
    keys = rows["key"].to_pylist()
    for i, (file, key) in enumerate(zip(files, keys, strict=True)):
        if errors[i] is not None:
            continue
        with _wrap_reader_errors(source, "read"):
            try:
                sample = reader(source).read(file, key.removeprefix(f"{file}#"))
                data[i] = _encode(source, sample)
            except FileNotFoundError:
                errors[i] = failure("load", "missing", f"{key} does not exist")
            except TextError as error:
                errors[i] = failure("load", error.type, f"{key}: {error}")
    return data


def _encode(source: Source, sample: Any) -> bytes:
    """Convert a custom reader's result to bytes: an image stays as it is, and a text becomes JSON.

    Raises TypeError if the result has the wrong type for the source's modality.
    """
    expected_type = source.modality.custom_type
    if expected_type is None or not isinstance(sample, expected_type):
        wanted = "bytes" if expected_type is bytes else "a dictionary"
        raise TypeError(f"it returned {type(sample).__name__}: return {wanted}")

    content: Any = sample
    if expected_type is bytes:
        return bytes(content)
    return bytes(source.modality.content(source, content))


@contextmanager
def _wrap_reader_errors(source: Source, method: str) -> Iterator[None]:
    """Raise the errors of a custom class as PluginError, which names the class and the method."""
    try:
        yield
    except Exception as error:
        raise wrap_error(f"source `{source.name}`: {source.kind}.{method}", error) from error
