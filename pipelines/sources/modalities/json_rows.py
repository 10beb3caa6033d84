"""The base class for texts, web documents and conversations, which are loaded as JSON objects."""

import json
from abc import abstractmethod
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import pyarrow as pa

from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.formats.jsonl import parse_object
from nextscale.pipelines.sources.formats.metadata import to_json
from nextscale.pipelines.sources.formats.parquet import identify_rows
from nextscale.pipelines.sources.keys import identify_by_content, table_sample
from nextscale.pipelines.sources.read import read_bytes
from nextscale.pipelines.sources.source import (
    Columns,
    Errors,
    Modality,
    Row,
    Source,
    failure,
)


class JsonRows(Modality):
    """A modality that loads a table row as normalised JSON, whether it is from Parquet or JSONL."""

    kinds: tuple[str, ...] = ("parquet", "jsonl")

    @abstractmethod
    def parse_row(self, source: Source, values: Mapping[str, Any]) -> dict[str, Any]:
        """Convert a table row to the layout that operators expect. Raises TextError if invalid."""

    def content_columns(self, source: Source, names: Collection[str]) -> list[str]:
        """Return which of the column ``names`` hold the content. All others are metadata."""
        wanted = self.columns(source)
        return [name for name in names if name in wanted]

    def read(self, source: Source, rows: pa.Table, errors: Errors) -> list[list[Any]]:
        return [read_bytes(source, rows, errors)]

    def index_row(
        self, source: Source, columns: Columns, uri: str, number: int, values: dict[str, Any]
    ) -> Iterator[Row]:
        """Yield the sample for a Parquet row, with ``values`` as its metadata.

        The content is not read here. `identify` derives the sample's key from it later.
        """
        row = table_sample(source, uri, number, offset=number)
        try:
            row["metadata"] = to_json(values)
        except ValueError as error:
            row["error"] = failure("index", "bad_text", f"{row['key']}: {error}")
        yield row

    def index_line(self, source: Source, uri: str, offset: int, line: bytes) -> Iterator[Row]:
        """Yield the sample for a JSON line, keyed by a hash of its content, or a failed row."""
        row = table_sample(source, uri, offset, offset=offset, length=len(line))
        try:
            values = parse_object(line)
            identify_by_content(source, row, self.content(source, values))  # This updates `row`.
            content_columns = self.content_columns(source, values)
            metadata = {name: values[name] for name in values if name not in content_columns}
            row["metadata"] = to_json(metadata)
        except TextError as error:
            row["error"] = failure("index", error.type, f"byte {offset:,}: {error}")
        yield row

    def identify(self, source: Source, rows: Sequence[Row]) -> None:
        """Derive the keys of samples in Parquet files from a hash of their content."""
        identify_rows(source, rows)

    def content(self, source: Source, values: Mapping[str, Any]) -> bytes:
        """Return a table row's content as normalised UTF-8 JSON. Raises TextError if invalid."""
        try:
            return json.dumps(self.parse_row(source, values), ensure_ascii=False).encode()
        except UnicodeEncodeError:
            raise TextError("bad_text", "the text contains half a surrogate pair") from None
