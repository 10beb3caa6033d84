"""Read image codes from a token table with their original images, and decode them by scale."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import duckdb
import numpy as np
from numpy.typing import NDArray

from nextscale.infra.draws import Purpose, uniform_sql
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError, Pixels
from nextscale.infra.sequence.schedules import Schedule, Schedules, parse_schedule
from nextscale.infra.sequence.segments import stored_input_codes
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import literal, scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.sources.document_pixels import require_pixels
from nextscale.pipelines.summary.counts import is_large
from nextscale.pipelines.summary.subset import spread
from nextscale.tokenize_offline.codes import decode, per_scale, read_stored
from nextscale.tokenize_offline.metrics import mse, psnr_db
from nextscale.tokenize_offline.protocol import Network

Ints = NDArray[np.int64]
Decibels = NDArray[np.float64]

TEXT_CHARACTERS = 300
MAX_PARTS = 16  # In a large table, random images are chosen from only this many parts.
MAX_DOCUMENTS = 200  # All their images are held in memory, and embedded in the page.


@dataclass(frozen=True, eq=False)
class CodedImage:
    """An image of a document with its N codes at K scales."""

    doc_id: str
    sample_id: str
    task: str
    text: str  # The start of the document's first text.
    role: str  # "target" or "condition".
    schedule: Schedule
    input_codes: Ints  # [N]
    target_codes: Ints  # [N]
    sampled: Ints | None  # The number of sampled codes per scale [K], if the table stores it.
    original: Pixels  # The tokenizer's input [H, W, 3].

    @property
    def num_codes(self) -> Ints:
        """The number of codes at each scale [K]."""
        return np.diff([0, *self.schedule.code_ends])

    @property
    def corrected_codes(self) -> Ints:
        """The input codes [N], with the last scale replaced by its target codes.

        Later scales correct the noise in earlier ones, but nothing corrects the last scale.
        """
        start = self.schedule.num_codes - int(self.num_codes[-1])
        return np.concatenate([self.input_codes[:start], self.target_codes[start:]])

    @property
    def flipped(self) -> Ints:
        """The number of codes at each scale [K] whose input is not the target."""
        is_flipped = self.input_codes != self.target_codes
        return per_scale(is_flipped[None], self.schedule)[0].astype(np.int64)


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
    """Load the codes and the original images of chosen or random documents.

    Args:
        storage: The workspace.
        tokens: The table with the codes.
        documents: The table from which the tokens were computed.
        schedules: The tokenizer's schedules.
        ids: Prefixes of document ids or sample ids. If empty, documents are chosen at random.
        num_documents: The maximum number of documents per prefix, or in the random choice.
        seed: The seed of the random choice.

    Raises:
        ConfigError: If the ids match no image or too many, or if the documents have changed since
            they were tokenized.
    """
    if not ids and is_large(tokens):
        # Read only a few parts of the tokens, and the document parts that they derive from.
        with_images = [part for part in tokens.parts if part.num_rows > part.num_failed]
        tokens = replace(tokens, parts=tuple(spread(with_images, MAX_PARTS)) or tokens.parts)
        part_names = {part.origin for part in tokens.parts}
        parts = tuple(part for part in documents.parts if part.origin in part_names)
        documents = replace(documents, parts=parts or documents.parts)

    with databases.borrow(storage) as con:
        table_scan = scan(storage, tokens)
        doc_ids = _choose_documents(con, table_scan, tokens, ids, num_documents, seed)

        # Literals let DuckDB skip the row groups without a chosen document.
        condition = f"doc_id IN ({', '.join(map(literal, doc_ids))})"
        images = "list_filter(segments, lambda s: s.kind = 'image')"
        coded = con.sql(
            f"SELECT doc_id, task, {images} AS images FROM {table_scan} "
            f"WHERE {condition} ORDER BY doc_id"
        ).to_arrow_table()
        stored = con.sql(
            f"SELECT doc_id, error, segments FROM {scan(storage, documents)} WHERE {condition}"
        ).to_arrow_table()

    loaded = require_pixels(storage, documents, stored).to_pylist()
    originals = {row["doc_id"]: row["segments"] for row in loaded}
    coded_images = []
    for row in coded.to_pylist():
        # If the document is missing or has another number of images, `zip` raises ValueError.
        segments = originals.get(row["doc_id"]) or ()
        files = [segment["image"] for segment in segments if segment["kind"] == "image"]
        texts = (segment["text"] or "" for segment in segments if segment["kind"] == "text")
        text = next(texts, "")[:TEXT_CHARACTERS]
        try:
            for segment, data in zip(row["images"], files, strict=True):
                schedule, original = read_stored(data, schedules, tokens.metadata["level"])
                if str(schedule) != segment["schedule"]:
                    raise ValueError("the stored image has another shape")
                coded_images.append(_coded_image(row, segment, text, original))
        except DecodeError, ValueError:
            raise ConfigError(
                f"{documents.table} has changed since {tokens.table} was computed (see document "
                f"{row['doc_id']}): run `nextscale run --until tokenize`"
            ) from None
    return coded_images


def _choose_documents(
    con: duckdb.DuckDBPyConnection,
    table_scan: str,
    tokens: TableRecord,
    ids: Sequence[str],
    limit: int,
    seed: int,
) -> set[str]:
    """Return up to ``limit`` documents with images for each id prefix, or at random without any.

    Raises ConfigError if there are none, or more than a page can show.
    """
    doc_ids: set[str] = set()
    if ids:
        for prefix in ids:
            doc_ids.update(_find_by_prefix(con, table_scan, tokens, prefix, limit))
    else:
        rows = con.execute(
            f"SELECT doc_id FROM {table_scan} WHERE error IS NULL AND task <> 'text' "
            f"ORDER BY {uniform_sql(Purpose.INSPECTION, 'doc_id', seed)}, doc_id LIMIT {limit}"
        ).fetchall()
        doc_ids = {doc_id for (doc_id,) in rows}

    if not doc_ids:
        raise ConfigError(f"{tokens.table} does not contain images: it has no codes to inspect")
    if len(doc_ids) > MAX_DOCUMENTS:
        raise ConfigError(
            f"the ids match {len(doc_ids)} documents, but a page shows at most "
            f"{MAX_DOCUMENTS}: use fewer ids, or reduce --images"
        )
    return doc_ids


def _find_by_prefix(
    con: duckdb.DuckDBPyConnection, table_scan: str, tokens: TableRecord, id_: str, limit: int
) -> list[str]:
    """Return the documents with images whose own id, or a sample's id, starts with ``id_``.

    Raises ConfigError if nothing matches, or only documents that have failed.
    """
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

    # Failed documents sort last, so all have failed if the first has.
    first_id, first_failure = rows[0]
    if first_failure is not None:
        raise ConfigError(f"document {first_id} has no codes because it failed ({first_failure})")
    return [doc_id for doc_id, failure in rows if failure is None]


def _coded_image(
    row: dict[str, Any], segment: dict[str, Any], text: str, original: Pixels
) -> CodedImage:
    """Combine an image ``segment`` of a token table's ``row`` with its text and original pixels."""
    sampled = segment["sampled"]
    return CodedImage(
        doc_id=row["doc_id"],
        sample_id=segment["sample_id"] or "",
        task=row["task"],
        text=text,
        role=segment["role"],
        schedule=parse_schedule(segment["schedule"]),
        input_codes=stored_input_codes(segment),
        target_codes=np.array(segment["target_codes"], np.uint64).astype(np.int64),
        sampled=None if sampled is None else np.array(sampled, np.int64),
        original=original,
    )


def decode_scales(tokenizer: Network, image: CodedImage) -> Reconstruction:
    """Decode an image from its first 1, 2, ... K scales, for both target and input codes."""
    scales = range(1, image.schedule.num_scales + 1)

    def decode_and_measure(codes: Ints) -> tuple[list[Pixels], Decibels]:
        decoded = [decode(tokenizer, codes[None], image.schedule, scale)[0] for scale in scales]
        decibels = np.array([psnr_db(mse(image.original, rgb)) for rgb in decoded])
        return decoded, decibels

    from_targets, target_db = decode_and_measure(image.target_codes)
    from_inputs, input_db = decode_and_measure(image.input_codes)
    return Reconstruction(from_targets, from_inputs, target_db, input_db)
