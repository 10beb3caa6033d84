"""What texts, web documents and conversations share: a row of a table becomes one JSON object."""

import json
from abc import abstractmethod
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import pyarrow as pa

from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.formats.jsonl import parse_object
from nextscale.pipelines.sources.formats.metadata import (
    to_json,
)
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
    """A modality whose ``bytes`` are the same JSON object from Parquet and from JSON Lines."""

    kinds: tuple[str, ...] = ("parquet", "jsonl")

    @abstractmethod
    def parse_row(self, source: Source, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return a row as the modality's operators expect it. Raises TextError without content."""

    def content_columns(self, source: Source, names: Collection[str]) -> list[str]:
        """Return those of the columns that contain the sample. All others are metadata."""
        wanted = self.columns(source)
        return [name for name in names if name in wanted]

    def read(self, source: Source, rows: pa.Table, errors: Errors) -> list[list[Any]]:
        return [read_bytes(source, rows, errors)]

    def index_row(
        self, source: Source, columns: Columns, uri: str, number: int, values: dict[str, Any]
    ) -> Iterator[Row]:
        row = table_sample(source, uri, number, offset=number)
        try:
            row["metadata"] = to_json(values)
        except ValueError as error:
            row["error"] = failure("index", "bad_text", f"{row['key']}: {error}")
        yield row

    def index_line(self, source: Source, uri: str, offset: int, line: bytes) -> Iterator[Row]:
        row = table_sample(source, uri, offset, offset=offset, length=len(line))
        try:
            values = parse_object(line)
            identify_by_content(source, row, self.content(source, values))
            content = self.content_columns(source, values)
            row["metadata"] = to_json({k: v for k, v in values.items() if k not in content})
        except TextError as error:
            row["error"] = failure("index", error.type, f"byte {offset:,}: {error}")
        yield row

    def identify(self, source: Source, rows: Sequence[Row]) -> None:
        identify_rows(source, rows)

    def content(self, source: Source, values: Mapping[str, Any]) -> bytes:
        try:
            return json.dumps(self.parse_row(source, values), ensure_ascii=False).encode()
        except UnicodeEncodeError:
            raise TextError("bad_text", "the text contains half a surrogate pair") from None
