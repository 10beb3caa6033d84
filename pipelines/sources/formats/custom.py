"""Sources that a recipe names by import path: a class that lists files and reads samples.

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
from nextscale.pipelines.sources.formats.metadata import check_text, to_json
from nextscale.pipelines.sources.source import Source, SourceEntry, failure, sample_row


class CustomSource(Protocol):
    """What a class must define. Implement it as a frozen dataclass of the ``options``.

    Each worker process has one object of the class. If a file or a sample does not exist any more,
    raise FileNotFoundError: it becomes a failed row. Any other exception stops the run.
    """

    def list_files(self) -> Iterable[tuple[str, str]]:
        """Yield the name of each file, and a version that changes when the file does."""

    def list_samples(self, file: str) -> Iterable[Mapping[str, Any]]:
        """Yield ``key`` (unique in the file), and optionally ``caption`` and ``metadata``."""

    def read(self, file: str, key: str) -> bytes | Mapping[str, Any]:
        """Return an encoded image, or a text as {"text": ...} or {"messages": [...]}."""


@lru_cache(maxsize=16)
def reader(source: Source) -> CustomSource:
    """Return this process's object for a source. Raises ConfigError."""
    place = f"source `{source.name}`"
    try:
        for method in ("list_files", "list_samples", "read"):
            class_ = Plugin("source", "nextscale.pipelines.sources", method).find(source.kind)
    except ValueError as error:
        raise ConfigError(f"{place}: {error}") from None
    object_: CustomSource = config.build(class_, source.options, f"{place}.options")
    return object_


def list_entries(source: Source) -> list[SourceEntry]:
    """Return the files of the source."""
    files: dict[str, SourceEntry] = {}
    reader.cache_clear()  # Its module may have been edited or reloaded since the last run.
    custom = reader(source)
    # New code may read other samples from the same files.
    code = getattr(custom, "version", None) or code_version(type(custom))
    with _errors_of(source, "list_files"):
        for file in custom.list_files():
            if not isinstance(file, tuple) or [type(value) for value in file] != [str, str]:
                raise TypeError(f"it yielded {file!r}: yield two strings, (name, version)")
            name, version = file
            if name in files:
                raise ValueError(f"it yielded the file {name!r} twice: yield each file once")
            files[name] = SourceEntry(name, (), 0, f"{version} {code}")
    return list(files.values())


def index(source: Source, entries: pa.Table) -> Iterator[dict[str, Any]]:
    """Yield the rows of `samples` for the samples of these files."""
    for file in entries["uri"].to_pylist():
        keys = set()
        with _errors_of(source, "list_samples"):
            try:
                for sample in reader(source).list_samples(file):
                    row = _row(source, file, sample)
                    if row["key"] in keys:
                        raise ValueError(
                            f"it yielded {sample['key']!r} of {file} twice: use unique keys"
                        )
                    keys.add(row["key"])
                    yield row
            except FileNotFoundError:
                error = failure("index", "missing", f"{file} does not exist")
                yield sample_row(source, f"{file}#missing", file, error=error)


def _row(source: Source, file: str, sample: Mapping[str, Any]) -> dict[str, Any]:
    if not (isinstance(sample, Mapping) and isinstance(sample.get("key"), str)):
        raise TypeError(f"it yielded {str(sample)[:100]}: yield a dictionary with a string `key`")
    if unknown := sample.keys() - {"key", "caption", "metadata"}:
        raise TypeError(f"it yielded `{min(unknown)}`: use `key`, `caption` and `metadata` only")
    caption, metadata = sample.get("caption"), sample.get("metadata")
    if not isinstance(caption, str | None):
        raise TypeError(f"the caption of {sample['key']!r} is {caption!r}: use a string or None")
    if not isinstance(metadata, Mapping | None):
        raise TypeError(f"the metadata of {sample['key']!r} is {metadata!r}: use a dictionary")
    key = f"{file}#{sample['key']}"
    try:
        values: dict[str, Any] = {
            "caption": check_text(caption),
            "metadata": to_json(metadata or {}),
        }
    except ValueError as error:
        values = {"error": failure("index", "bad_text", f"{key}: {error}")}
    return sample_row(source, key, file, **values)


def read_samples(
    source: Source, rows: pa.Table, errors: list[dict[str, str] | None]
) -> list[bytes | None]:
    """Return the bytes of each row of `samples`, or None with its ``errors`` entry set."""
    data: list[bytes | None] = [None] * len(rows)
    for i, (file, key) in enumerate(
        zip(rows["uri"].to_pylist(), rows["key"].to_pylist(), strict=True)
    ):
        if errors[i] is not None:
            continue
        with _errors_of(source, "read"):
            try:
                data[i] = _encode(source, reader(source).read(file, key.removeprefix(f"{file}#")))
            except FileNotFoundError:
                errors[i] = failure("load", "missing", f"{key} does not exist")
            except TextError as error:
                errors[i] = failure("load", error.type, f"{key}: {error}")
    return data


def _encode(source: Source, sample: Any) -> bytes:
    expected = source.modality.custom_type
    if isinstance(sample, expected or ()):
        content: Any = sample
        return bytes(content if expected is bytes else source.modality.content(source, content))
    wanted = "bytes" if expected is bytes else "a dictionary"
    raise TypeError(f"it returned {type(sample).__name__}: return {wanted}")


@contextmanager
def _errors_of(source: Source, method: str) -> Iterator[None]:
    """Raise the errors of a custom class as PluginError, which names the class and the method."""
    try:
        yield
    except Exception as error:
        raise wrap_error(f"source `{source.name}`: {source.kind}.{method}", error) from error
