"""Give the images of the format `folder` their original file names.

Updates and takedowns recognise an export's files by the shard and the sample id in their names. The
table `NAMES` therefore maps each original name to these two values. It is written before the files.
"""

import re
import unicodedata
from collections import Counter
from collections.abc import Sequence
from pathlib import PurePosixPath

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.store.storage import Storage
from nextscale.pipelines.sources.formats.file_types import IMAGES
from nextscale.pipelines.withdraw.export_files import NAMES, SAMPLE_FILE, load_id_paths
from nextscale.tools.export.examples import PRIVATE_KEY, USES_TYPE, ExportJob

MAX_NAMED_IMAGES = 100_000  # The driver holds all names, so larger exports only use ids.

_SCHEMA = pa.schema([("name", pa.string()), ("shard", pa.int64()), ("sample_id", pa.string())])
# These names are hidden, invalid on some file systems, or look like the names with ids.
_UNUSABLE_NAME = re.compile(r'^\.|[\\:*?"<>|\x00-\x1f]|^\d{6,}_[0-9a-f]{32}')
_MAX_NAME_BYTES = 200


def choose_names(
    storage: Storage, export: Storage, jobs: Sequence[ExportJob]
) -> list[dict[str, str]]:
    """Return, for each job, the original name without its extension by sample id.

    A name is left out if two images have it, or if the user has added a file with it to ``export``.
    """
    names_per_job = [_original_names(storage, job) for job in jobs]
    counts = Counter(_fold(name) for names in names_per_job for name in names.values())
    to_id_path = load_id_paths(export)
    for path, _, _ in export.find():
        match = SAMPLE_FILE.fullmatch(path)
        if match and to_id_path(path) == path:
            counts[_fold(match[2])] += 1
    return [
        {sample_id: name for sample_id, name in names.items() if counts[_fold(name)] == 1}
        for names in names_per_job
    ]


def _fold(name: str) -> str:
    """Return a text that is equal for names that macOS or Windows treat as one file."""
    return unicodedata.normalize("NFC", name).casefold()


def _original_names(storage: Storage, job: ExportJob) -> dict[str, str]:
    """Return the usable names of a shard's samples whose key is the path of an image."""
    sample_ids = storage.read_table(job.documents, ["sample_ids"])[0]
    if job.uses is not None:
        sample_ids = sample_ids.filter(np.frombuffer(job.uses, USES_TYPE) != 0)
    ids = pc.unique(pc.list_flatten(sample_ids))
    samples = storage.read_table(job.samples, ["sample_id", "key"])
    names = {}
    for sample in samples.filter(pc.is_in(samples["sample_id"], ids)).to_pylist():
        path = PurePosixPath(sample["key"])
        is_image = path.suffix[1:].lower() in IMAGES and not PRIVATE_KEY.search(sample["key"])
        is_short = len(path.stem.encode()) <= _MAX_NAME_BYTES
        if is_image and is_short and not _UNUSABLE_NAME.search(path.stem):
            names[sample["sample_id"]] = path.stem
    return names


def save_names(export: Storage, jobs: Sequence[ExportJob]) -> None:
    """Replace the export's table of names. The files of outdated shards must be deleted first."""
    rows = [
        {"name": name, "shard": job.number, "sample_id": sample_id}
        for job in jobs
        for sample_id, name in job.names.items()
    ]
    if rows:
        export.write_rows(NAMES, pa.Table.from_pylist(rows, _SCHEMA))
    elif export.exists(NAMES):
        export.remove(NAMES)
