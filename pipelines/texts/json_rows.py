"""The base class for texts, web documents and conversations, which are loaded as JSON objects."""

from abc import abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec
import pyarrow as pa

from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.formats.metadata import to_json
from nextscale.pipelines.sources.formats.parquet import identify_rows
from nextscale.pipelines.sources.keys import identify_by_content, table_sample
from nextscale.pipelines.sources.read import read_bytes
from nextscale.pipelines.sources.records import Errors, Record, Row, failure
from nextscale.pipelines.sources.source import Modality, Source


class JsonRows(Modality):
    """A modality that loads a table row as normalised JSON, whichever container it is in."""

    kinds: tuple[str, ...] = ("parquet", "jsonl", "csv")

    @abstractmethod
    def parse_row(self, source: Source, values: Mapping[str, Any]) -> dict[str, Any]:
        """Convert a table row to the layout that operators expect. Raises TextError if invalid."""

    def read(self, source: Source, rows: pa.Table, errors: Errors) -> list[list[Any]]:
        return [read_bytes(source, rows, errors)]

    def index_record(self, source: Source, record: Record) -> Iterator[Row]:
        """Yield the sample for a record, keyed by a hash of its content, or a failed row."""
        position = record.position
        row = table_sample(source, record.table, position, offset=position, length=record.length)
        metadata = record.values
        try:
            # The record of a Parquet file only has metadata. `identify` reads its content later.
            if source.kind != "parquet":
                identify_by_content(source, row, self.content(source, record.values))
                content = self.content_columns(source, record.values)
                metadata = {name: metadata[name] for name in metadata if name not in content}
            row["metadata"] = to_json(metadata)
        except ValueError as error:
            type_ = error.type if isinstance(error, TextError) else "bad_text"
            row["error"] = failure("index", type_, f"{row['table_row']}: {error}")
        yield row

    def identify(self, source: Source, rows: Sequence[Row]) -> None:
        """Derive the keys of samples in Parquet files from a hash of their content."""
        identify_rows(source, rows)

    def content(self, source: Source, values: Mapping[str, Any]) -> bytes:
        """Return a table row's content as normalised UTF-8 JSON. Raises TextError if invalid."""
        try:
            # Keys depend on these bytes. They are those of `json.dumps`, which is slower.
            return msgspec.json.format(
                msgspec.json.encode(self.parse_row(source, values)), indent=0
            )
        except UnicodeEncodeError:
            raise TextError("bad_text", "the text contains half a surrogate pair") from None
