"""Delete the paid results about removed samples from the workspace's store."""

from collections.abc import Mapping

import numpy as np

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import answer_files
from nextscale.infra.tables.answer_files import AnswerFile
from nextscale.pipelines.engine.id_search import Ids, Rows, find_rows
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.tools.workspace.forget.removal import Removal


def affected_answers(storage: Storage, removal: Removal) -> dict[AnswerFile, Rows]:
    """Return the rows to delete in each file. A file that cannot be searched loses all of them.

    A result may have been paid for a sample with another name, so its content is searched too.
    """
    wanted = {"sample_id": Ids(removal.samples), "content_hashes": Ids(removal.hashes)}
    files = answer_files.list_files(storage)
    tasks = ((storage, file, list(wanted)) for file in files)
    affected = {}
    readable = {}
    for file, is_readable in zip(files, parallel_map(answer_files.is_readable, tasks), strict=True):
        if is_readable:
            readable[file.path] = file
        else:
            affected[file] = np.arange(file.num_rows)
    matches = find_rows(storage, list(readable), wanted)
    return affected | {readable[path]: rows for path, rows in matches.items()}


def purge_answers(storage: Storage, affected: Mapping[AnswerFile, Rows]) -> None:
    """Rewrite the files of `affected_answers` without these rows."""
    tasks = ((storage, file, rows) for file, rows in affected.items())
    list(parallel_map(answer_files.delete_rows, tasks))
