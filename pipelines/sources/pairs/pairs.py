"""Pairs of images with an instruction: tables with images, or with paths of files or tar members.

`PairColumns` describes the records. Each turn of a record is a sample. `pair_keys` identifies it by
its images, except in a tar, where the name of its members is its key.
"""

import posixpath
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import pyarrow as pa

from nextscale.infra.schema import sample_id
from nextscale.infra.store.storage import Storage
from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.formats import jsonl, parquet
from nextscale.pipelines.sources.formats.file_types import split_name
from nextscale.pipelines.sources.formats.metadata import check_text, to_json
from nextscale.pipelines.sources.formats.parquet_rows import UNREADABLE
from nextscale.pipelines.sources.formats.tar_members import DAMAGED
from nextscale.pipelines.sources.keys import set_key, table_sample
from nextscale.pipelines.sources.pair_columns import EditTurn
from nextscale.pipelines.sources.pairs.pair_records import PairImage, Record, read_records
from nextscale.pipelines.sources.source import File, Source, SourceEntry, failure, sample_row

ROOTS = "data.txt"
"""Lists the tables of UniWorld-V1 and GPT-Image-Edit: ``images,table.json,true`` in each line."""


def list_entries(source: Source, files: list[File]) -> list[SourceEntry]:
    """Return the tables. Raises ValueError for missing columns."""
    columns, roots = source.pair_columns, _read_roots(source.storage, files)
    entries = []
    for uri, size, version in files:
        if not columns.is_table(uri) or (roots and uri not in roots):
            continue
        step = jsonl.PIECE_BYTES if uri.endswith(".jsonl") else max(size, 1)
        version = f"{size}|{version}|{roots.get(uri, '')}"
        entries += [
            SourceEntry(uri, (ROOTS,) if roots else (), size, version, start)
            for start in range(0, max(size, 1), step)
        ]
    return entries


def _read_roots(storage: Storage, files: Sequence[File]) -> dict[str, str]:
    """Return the folder with the images of each table in `ROOTS`, if this file exists."""
    if not any(file.uri == ROOTS for file in files):
        return {}
    lines = storage.read(ROOTS).decode().splitlines()
    fields = [[field.strip() for field in line.split(",")] for line in lines if line.strip()]
    if any(len(line) < 2 for line in fields):
        raise ValueError(f"{ROOTS} has a line without a table: write FOLDER,TABLE.json")
    return {line[1]: line[0] for line in fields}


def index(source: Source, storage: Storage, entries: pa.Table) -> Iterator[dict[str, Any]]:
    """Yield the rows of `samples` for all records of these files."""
    for entry in entries.to_pylist():
        uri = entry["uri"]
        root = _read_roots(storage, [File(ROOTS, 0, "")])[uri] if entry["sidecars"] else ""
        try:
            for place, record in read_records(source, storage, entry):
                yield from _rows(source, uri, place, record, root)
        except (*UNREADABLE, *DAMAGED) as error:
            problem = parquet.explain(error, "index", uri, "broken_table")
            yield sample_row(source, f"{uri}#broken-{entry['start']}", uri, error=problem)


def _rows(
    source: Source, uri: str, place: int | str, record: Record | TextError, root: str
) -> Iterator[dict[str, Any]]:
    """Yield a row of `samples` for each turn of a record."""
    key, columns = f"{uri}#{place}", source.pair_columns
    if isinstance(record, TextError):
        error = failure("index", record.type, f"{key}: {record}")
        yield table_sample(source, uri, place, error=error)
        return
    file = split_name(posixpath.basename(uri))[0]
    pairs = list(columns.pairs({"_file": file, **record}))
    others = {
        name: value
        for name, value in record.items()
        if not columns.is_content(name) and not isinstance(value, PairImage)
    }
    group = None
    if columns.group:
        group = record.get(columns.group)
    elif len(pairs) > 1:
        group = [posixpath.dirname(uri), *((pair.images, pair.instruction) for pair in pairs)]
    for number, pair in enumerate(pairs, start=1):
        turn = record.get(columns.turn) if columns.turn else number
        row = table_sample(
            source,
            uri,
            place,
            number_in_record=number,
            offset=place if isinstance(place, int) else None,  # rows are read in this order
            group=None if group is None else sample_id(source.name, ascii(group)),
            turn=turn if group is not None and isinstance(turn, int) else None,
        )
        if number > 1:
            set_key(row, f"{key}.{number}")
        try:
            given = {"edit_type": pair.edit_type, "given_score": pair.score}
            added = {name: value for name, value in given.items() if value is not None}
            row["metadata"] = to_json(others | added)
            row["caption"] = _instruction(pair) if columns.instruction else None
            row["files"] = _files(pair.images, root)
            if len(row["files"]) < 2 and row["files"][0]["column"] is None:  # a cell may have more
                raise TextError("no_pair", "there is one image, expected an input and an output")
            if columns.mask:
                row["files"] += _files([pair.mask or PairImage("")], root)
        except ValueError as error:
            type_ = error.type if isinstance(error, TextError) else "bad_text"
            names = ", ".join(record)[:200]
            message = f"{row['key']}: {error}. The record has the columns {names}"
            row["error"] = failure("index", type_, message)
        yield row


def _instruction(pair: EditTurn) -> str:
    if not isinstance(pair.instruction, str) or not pair.instruction:
        raise TextError("no_instruction", f"the instruction is {pair.instruction!r:.100}")
    return check_text(pair.instruction) or ""


def _files(images: Iterable[Any], root: str) -> list[dict[str, Any]]:
    """Return `schema.PAIR_FILE` of each image. Raises TextError if images are missing."""
    files = []
    for value in images:
        for image in value if isinstance(value, list) else [value]:
            if isinstance(image, str) and image:
                image = PairImage(posixpath.join(root, check_text(image) or ""))
            if not isinstance(image, PairImage):
                raise TextError("no_pair", f"an image is {image!r:.100}")
            files.append(image._asdict())
    return files
