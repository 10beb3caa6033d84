"""What the archives of earlier workspaces contain, and how tests unpack and read them.

An archive has these recipes, their sources, the folder ``workspace``, and `FACTS`:

    photos      tars with captions, a judge, a takedown, labels, pinned packs and a checkpoint
    stopped     a run that has stopped in the middle of its captions
    estimated   only `estimate` has run
    clips       clips with generated captions and transitions
    painted     generated images
    edits       generated outputs of edits

From format 8 on, it also has these:

    reviewed    a rule without media, a gate, a file of overrides, `Brightness`, and packs
    partial     the same recipe without overrides
    best        a mixture that has only built some documents of `partial`

From format 9 on, it also has an export of `photos`, the exported `MODEL`, and these:

    notes       texts
    unified     a mixture of `reviewed`, `clips` and `notes`, with the state of a stream in `FACTS`

From the archive ``10-tags`` on, `reviewed` and `unified` have a tag, and a takedown follows both.
"""

import json
import re
import tarfile
from pathlib import Path
from typing import Any

import nextscale
from nextscale.packing.packs import Pack
from nextscale.trainer.export import load_model
from tests.pipelines.projects import select

ARCHIVES = Path(__file__).resolve().parent
FACTS = "facts.json"  # It has the earlier server's `answered`, and the results of `read_results`.
PATTERNS = {
    "photos": range(12),
    "stopped": range(12, 24),
    "estimated": range(24, 48),
    "clips": range(48, 50),
    "painted": range(52, 55),
    "edits": range(56, 59),
    "reviewed": (50, 51, 55, *range(59, 64)),
}
"""The numbers of each dataset's patterns (see `stand_in.draw_pattern`)."""
FINISHED = ("photos", "clips", "painted", "edits")

# These patterns of `photos` are special.
LETTERBOXED = (1, 7)
FORGOTTEN = 2
DROPPED = 3
RECAPTIONED = 4
LABELLED = 5

# A rule rejects these patterns of `reviewed` unread, but its file of overrides keeps the first one.
UNLICENSED = (50, 51)
DROPPED_IN_FILE = 55
RECAPTIONED_IN_FILE = 59
FORGOTTEN_IN_TAGS = 62

DATASET_TAG = "dataset_v1"
MIXTURE_TAG = "mixture_v1"
TAGGED_PACKS = {
    f"reviewed.yaml@{DATASET_TAG}": f"workspace/packs/reviewed-64@{DATASET_TAG}",
    f"unified.yaml@{MIXTURE_TAG}": f"workspace/packs/unified@{MIXTURE_TAG}",
}

CORRECTED_CAPTION = "A person has corrected this caption."
LABEL = "pretty"
MODEL = "model"
STREAMED_PACKS = "workspace/packs/unified"


def unpack(folder: Path, server_url: str, format_number: int | str = 7) -> dict[str, Any]:
    """Unpack an archive, point its recipes to a server, and return its `FACTS`."""
    with tarfile.open(ARCHIVES / f"format-{format_number}.tar.xz") as archive:
        # The archive is ours, and any other filter resolves each path several times.
        archive.extractall(folder, filter="fully_trusted")
    for recipe in folder.glob("*.yaml"):
        recipe.write_text(re.sub(r"http://[\d.:]+/v1", server_url, recipe.read_text()))
    return json.loads((folder / FACTS).read_text())


def read_results(dataset: str) -> dict[str, Any]:
    """Return the texts of a dataset's documents and the hashes of its files, by sample id."""
    results = {}
    documents = f"SELECT sample_ids[1], segments FROM documents WHERE dataset = '{dataset}'"
    for sample_id, segments in select(f"{documents} AND error IS NULL"):
        texts = [segment["text"] for segment in segments if segment["kind"] == "text"]
        results[sample_id] = {"texts": texts}
    if dataset != "clips":
        hashes = f"SELECT sample_id, sha256 FROM results WHERE dataset = '{dataset}'"
        for sample_id, sha256 in select(f"{hashes} AND status = 'kept'"):
            results[sample_id]["sha256"] = sha256
    return results


def describe_pack(pack: Pack) -> list[Any]:
    """Return the number of a pack and the ids of its documents, as JSON values."""
    return [pack.index, [document.doc_id for document in pack.documents]]


def read_tags() -> dict[str, Any]:
    """Return the results and the packs of each tagged recipe, as JSON values."""
    sql = "SELECT dataset, key, status, reason, caption, doc_id FROM results ORDER BY ALL"
    tags = {}
    for recipe, path in TAGGED_PACKS.items():
        with nextscale.connect(recipe) as connection:
            results = list(map(list, connection.sql(sql).fetchall()))
        packs = nextscale.open_packs(path)
        described = [describe_pack(packs[index]) for index in range(len(packs))]
        tags[recipe] = {"results": results, "packs": described}
    return tags


def sum_weights() -> dict[str, float]:
    """Return the sum of each tensor of the loaded `MODEL`, by its name."""
    tensors = load_model(MODEL).state_dict()
    return {name: float(tensor.double().sum()) for name, tensor in tensors.items()}


def read_shards():
    """Return the table, the name and the bytes of each shard.

    Parquet files name the version of PyArrow, so equal inputs may give another folder `v-…`.
    """
    paths = Path("workspace/packs").rglob("*.tar")
    return {(path.parent.parent.name, path.name, path.read_bytes()) for path in paths}
