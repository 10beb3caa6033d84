"""Delete the paid results about removed samples from the workspace's store."""

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import answer_files
from nextscale.infra.tables.answer_files import PIXELS_PREFIX, AnswerFile
from nextscale.pipelines.engine.id_search import Ids, Rows
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.tools.forget.removal import Removal


class AffectedAnswers(NamedTuple):
    """The paid results that a takedown deletes."""

    rows: dict[AnswerFile, Rows]  # They include the rows that are too damaged to be searched.
    pixel_hashes: frozenset[str]  # These are only known from the rows, so a takedown saves them.


def affected_answers(storage: Storage, removal: Removal) -> AffectedAnswers:
    """Find the paid results about the samples of a takedown.

    A result may have been paid for a sample with another name, so its content is searched too. If
    it is only known by its pixels, then its copy for a removed sample leads to the original.
    """
    files = answer_files.list_files(storage)

    def search(hashes: frozenset[str]) -> list[tuple[Rows, set[str]]]:
        tasks = ((storage, file, Ids(removal.samples), Ids(hashes)) for file in files)
        return list(parallel_map(_search_file, tasks))

    matches = search(removal.hashes)
    pixel_hashes = frozenset(pixel_hash for _, hashes in matches for pixel_hash in hashes)
    if pixel_hashes:
        matches = search(removal.hashes | pixel_hashes)
    rows_by_file = {file: rows for file, (rows, _) in zip(files, matches, strict=True) if len(rows)}
    return AffectedAnswers(rows_by_file, pixel_hashes)


def _search_file(
    storage: Storage, file: AnswerFile, samples: Ids, hashes: Ids
) -> tuple[Rows, set[str]]:
    """Return the rows of a file that match or are damaged, and the matches' pixel hashes."""
    is_affected = np.ones(file.num_rows, np.bool_)
    found_hashes = set()
    for start, rows in answer_files.read_intact(storage, file, ["sample_id", "content_hashes"]):
        sample_ids, content_hashes = (column.combine_chunks() for column in rows.columns)
        matches = np.union1d(samples.rows_in(sample_ids), hashes.rows_in(content_hashes))
        is_affected[start : start + len(rows)] = False
        is_affected[start + matches] = True
        found_hashes.update(content_hashes.take(matches).flatten().to_pylist())
    pixel_hashes = {value for value in found_hashes if value.startswith(PIXELS_PREFIX)}
    return np.flatnonzero(is_affected), pixel_hashes


def purge_answers(storage: Storage, affected: Mapping[AnswerFile, Rows]) -> None:
    """Rewrite the files of `affected_answers` without these rows."""
    tasks = ((storage, file, rows) for file, rows in affected.items())
    list(parallel_map(answer_files.delete_rows, tasks))
