"""Find each `keep` that would admit a possible copy of a removed image that no person has judged.

A `keep` is meant for the file and the takedowns of the run that first applies it, which the table
``dropped/<dataset>`` remembers. It does not admit a later file, or overrule a later takedown.
"""

from collections.abc import Mapping

import pyarrow as pa

from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.id_search import Ids, find_rows
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.sources.contents import hold_uncertain
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.sources.stored_sources import load_samples
from nextscale.pipelines.stages.index_sources.renamed_samples import read_remembered
from nextscale.pipelines.stages.settings import IndexSettings

OUTDATED_KEEP = (
    "is ignored, because a takedown rejects its file, and the override is older than one of them: "
    "to admit the file, remove the override for one run, and add it again"
)


def find_outdated_keeps(
    recipe: IndexSettings, samples: tuple[TableRecord, ...], kept_ids: Mapping[str, str]
) -> set[str]:
    """Return the ids of the samples that a takedown holds in spite of their `keep`.

    ``kept_ids`` has the sample of each `keep`, by the name in the override.
    """
    storage = recipe.storage
    if not recipe.modality.image_names_in or not forgotten.list_images(storage).images:
        return set()

    remembered = read_remembered(storage, recipe.dataset)
    rows = {
        id_: remembered[digest(name)][-1]
        for name, id_ in kept_ids.items()
        if digest(name) in remembered and remembered[digest(name)][-1]["admits"]
    }
    admissions = {id_: row["admits"] for id_, row in rows.items()}
    # Most files need not be read, because they have their size and no new takedown has held them.
    known_sizes = {
        id_: row["length"]
        for id_, row in rows.items()
        if row["admits"] == forgotten.name_admission(storage, row["content_hash"])
    }

    tasks = []
    for source, record in zip(recipe.sources, samples, strict=True) if rows else ():
        found = find_rows(storage, record.paths(), {"sample_id": Ids(frozenset(rows))})
        for path, numbers in found.items():
            kept = storage.read_rows(path, numbers.tolist())
            sizes = zip(kept["sample_id"].to_pylist(), kept["length"].to_pylist(), strict=True)
            may_differ = [
                source.names_images or size is None or known_sizes.get(id_) != size
                for id_, size in sizes
            ]
            tasks.append((storage, source, kept.filter(may_differ), admissions))
    return {id_ for ids in parallel_map(_find_held, tasks) for id_ in ids}


def _find_held(
    storage: Storage, source: Source, samples: pa.Table, admissions: Mapping[str, str]
) -> list[str]:
    removed = forgotten.list_images(storage)
    held = []
    for loaded in load_samples(source, samples):
        contents = source.modality.hash_contents(source, loaded)
        images = source.modality.list_shown_images(source, loaded)
        for id_, items, files in zip(
            loaded["sample_id"].to_pylist(), contents, images, strict=True
        ):
            admission = forgotten.name_admission(storage, items[0].content_hash) if items else None
            if admission != admissions[id_] and hold_uncertain(storage, removed, files):
                held.append(id_)
    return held
