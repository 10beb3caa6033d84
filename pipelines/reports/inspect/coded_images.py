"""Images of a table of tokens: their codes, their originals, and images decoded from the codes."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import duckdb
import numpy as np
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError, Pixels
from nextscale.infra.schema import uniform_sql
from nextscale.infra.sequence.schedules import Schedule, Schedules, parse_schedule
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal, scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.phases.summary.counts import is_large
from nextscale.pipelines.phases.summary.subset import spread
from nextscale.tokenize_offline.codes import decode, per_scale, read_stored
from nextscale.tokenize_offline.protocol import Network
from nextscale.tokenize_offline.training.evaluation import mse, psnr_db

Ints = NDArray[np.int64]
Decibels = NDArray[np.float64]

TEXT_CHARACTERS = 300
MAX_PARTS = 16  # of a large table, from which random images are chosen
MAX_DOCUMENTS = 200  # their images are held in memory, and in the page


@dataclass(frozen=True, eq=False)
class CodedImage:
    """An image of a document with its N codes at K scales."""

    doc_id: str
    sample_id: str
    task: str
    text: str  # the start of the document's first text
    role: str  # target or condition
    schedule: Schedule
    input_codes: Ints  # [N]
    target_codes: Ints  # [N]
    sampled: Ints | None  # [K] sampled codes, if the tokens contain them
    original: Pixels  # [H, W, 3] at the level of the codes

    @property
    def num_codes(self) -> Ints:
        """The number of codes at each scale [K]."""
        return np.diff([0, *self.schedule.code_ends])

    @property
    def corrected_codes(self) -> Ints:
        """The input codes [N], but the targets of the last scale, whose noise nothing corrects."""
        start = self.schedule.num_codes - int(self.num_codes[-1])
        return np.concatenate([self.input_codes[:start], self.target_codes[start:]])

    @property
    def flipped(self) -> Ints:
        """The number of codes at each scale [K] whose input is not the target."""
        marks = self.input_codes != self.target_codes
        return per_scale(marks[None], self.schedule)[0].astype(np.int64)


@dataclass(frozen=True, eq=False)
class Reconstruction:
    """Images decoded from the first 1, 2, ... K scales, and their PSNR to the original."""

    from_targets: list[Pixels]
    from_inputs: list[Pixels]
    target_db: Decibels  # [K]
    input_db: Decibels  # [K]


def find_images(
    storage: Storage,
    tokens: TableRecord,
    documents: TableRecord,
    schedules: Schedules,
    ids: Sequence[str] = (),
    num_documents: int = 12,
    seed: int = 0,
) -> list[CodedImage]:
    """Return images by the start of a document's or sample's id. The default is a random choice.

    Each id selects at most ``num_documents`` documents. Raises ConfigError if an id does not match
    any image, or if the documents have changed since they were tokenized.
    """
    if not ids and is_large(tokens):
        with_images = [part for part in tokens.parts if part.num_rows > part.num_failed]
        tokens = replace(tokens, parts=tuple(spread(with_images, MAX_PARTS)) or tokens.parts)
        origins = {part.origin for part in tokens.parts}
        parts = tuple(part for part in documents.parts if part.origin in origins)
        documents = replace(documents, parts=parts or documents.parts)
    with catalog.connect(storage, views=False) as con:
        table_scan = scan(storage, tokens)
        doc_ids = {
            doc_id for id_ in ids for doc_id in _by_id(con, table_scan, tokens, id_, num_documents)
        }
        if not ids:
            rows = con.execute(
                f"SELECT doc_id FROM {table_scan} WHERE error IS NULL AND task <> 'text' "
                f"ORDER BY {uniform_sql('doc_id', seed)}, doc_id LIMIT {num_documents}"
            ).fetchall()
            doc_ids = {doc_id for (doc_id,) in rows}
        if not doc_ids:
            raise ConfigError(f"{tokens.table} does not contain images: it has no codes to inspect")
        if len(doc_ids) > MAX_DOCUMENTS:
            raise ConfigError(
                f"the ids match {len(doc_ids)} documents, but a page shows at most "
                f"{MAX_DOCUMENTS}: use fewer ids, or reduce --images"
            )
        # Literals let DuckDB skip the row groups without a chosen document.
        condition = f"doc_id IN ({', '.join(map(literal, doc_ids))})"
        images = "list_filter(segments, lambda s: s.kind = 'image')"
        coded = con.sql(
            f"SELECT doc_id, task, {images} AS images FROM {table_scan} "
            f"WHERE {condition} ORDER BY doc_id"
        ).to_arrow_table()
        stored = con.sql(
            f"SELECT doc_id, list_transform({images}, lambda s: s.image) AS images, "
            "substr(coalesce(list_filter(segments, lambda s: s.kind = 'text')[1].text, ''), 1, "
            f"{TEXT_CHARACTERS}) AS text FROM {scan(storage, documents)} WHERE {condition}"
        ).to_arrow_table()
    originals = {row["doc_id"]: row for row in stored.to_pylist()}
    coded_images = []
    for row in coded.to_pylist():
        document = originals.get(row["doc_id"], {"images": [], "text": ""})
        try:
            for segment, data in zip(row["images"], document["images"] or [], strict=True):
                schedule, original = read_stored(data, schedules, tokens.metadata["level"])
                if str(schedule) != segment["schedule"]:
                    raise ValueError("the stored image has another shape")
                coded_images.append(_coded_image(row, segment, document["text"], original))
        except (DecodeError, ValueError):
            raise ConfigError(
                f"{documents.table} has changed since {tokens.table} was computed (see document "
                f"{row['doc_id']}): run `nextscale run --until tokenize`"
            ) from None
    return coded_images


def _by_id(
    con: duckdb.DuckDBPyConnection, table_scan: str, tokens: TableRecord, id_: str, limit: int
) -> list[str]:
    """Return the documents whose id, or a sample's id, starts with ``id_``."""
    if not id_:
        raise ConfigError("--id is empty: set the start of an id, or omit it for a random choice")
    rows = con.execute(
        f"SELECT doc_id, error.stage || ':' || error.type FROM {table_scan} WHERE task <> 'text' "
        "AND len(list_filter(list_prepend(doc_id, coalesce(sample_ids, [])), "
        "lambda name: starts_with(name, $id))) > 0 ORDER BY error IS NOT NULL, doc_id LIMIT $limit",
        {"id": id_, "limit": limit},
    ).fetchall()
    if not rows:
        raise ConfigError(
            f"{tokens.table} does not contain an image of a document or sample `{id_}`: check --id"
        )
    if rows[0][1] is not None:
        raise ConfigError(f"document {rows[0][0]} has no codes because it failed ({rows[0][1]})")
    return [doc_id for doc_id, failure in rows if failure is None]


def _coded_image(
    row: dict[str, Any], segment: dict[str, Any], text: str, original: Pixels
) -> CodedImage:
    sampled = segment["sampled"]
    return CodedImage(
        doc_id=row["doc_id"],
        sample_id=segment["sample_id"] or "",
        task=row["task"],
        text=text,
        role=segment["role"],
        schedule=parse_schedule(segment["schedule"]),
        input_codes=np.array(segment["input_codes"], np.uint64).astype(np.int64),
        target_codes=np.array(segment["target_codes"], np.uint64).astype(np.int64),
        sampled=None if sampled is None else np.array(sampled, np.int64),
        original=original,
    )


def decode_scales(tokenizer: Network, image: CodedImage) -> Reconstruction:
    """Decode an image's target codes and input codes after each scale."""
    scales = range(1, image.schedule.num_scales + 1)
    from_targets, from_inputs = (
        [decode(tokenizer, codes[None], image.schedule, scale)[0] for scale in scales]
        for codes in (image.target_codes, image.input_codes)
    )
    target_db, input_db = (
        np.array([psnr_db(mse(image.original, rgb)) for rgb in images])
        for images in (from_targets, from_inputs)
    )
    return Reconstruction(from_targets, from_inputs, target_db, input_db)
