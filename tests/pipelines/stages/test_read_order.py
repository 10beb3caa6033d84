"""Documents read the images of a tar in order, and are reused if the tar is rewritten."""

import io
import tarfile
from collections import Counter

import numpy as np
import pyarrow as pa
import pytest

import nextscale
from nextscale.infra.image.pixels import encode_jpeg
from nextscale.infra.schema import SAMPLES, sample_id
from nextscale.infra.store.storage import Storage, _merge_ranges
from nextscale.infra.tables.decision_schemas import DECISIONS
from nextscale.infra.tables.records import load_record, run_of
from nextscale.pipelines.engine.unit_reader import split_batches
from nextscale.pipelines.recipes.images import ImageRecipe
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.sources import parts
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.inputs import KeptInput
from tests.pipelines.small_tables import write_parts
from tests.scenes import query


def web_samples(num_tars, tar_rows):
    """Return the rows of `samples` for tars whose images have 120 kB on average."""
    rng = np.random.default_rng(0)
    rows = []
    for tar in range(num_tars):
        offset = 512
        for number, length in enumerate(rng.lognormal(11.4, 0.8, tar_rows).astype(int).tolist()):
            row = {"sample_id": sample_id("web", f"{tar}/{number}"), "media": "image"}
            rows.append(row | {"uri": f"{tar}.tar", "offset": offset, "length": length})
            offset += length + 4096  # The headers, the caption and the metadata follow.
    return rows


def test_twenty_documents_share_a_request_and_all_slices_read_their_part_once(
    tmp_path, monkeypatch
):
    storage = Storage(str(tmp_path))
    rows = web_samples(4, 5000)
    is_kept = np.random.default_rng(1).random(len(rows)) < 0.7
    statuses = np.where(is_kept, "kept", "rejected")
    decided = [row | {"status": status} for row, status in zip(rows, statuses, strict=True)]
    samples = write_parts(storage, "samples/web", SAMPLES, [rows], "sample_id")
    decisions = write_parts(storage, "decisions/d", DECISIONS, [decided], "sample_id")
    source = Source(name="web", kind="webdataset", path="s3://bucket/shards")
    slices = parts.dataset_parts((source,), (samples,), ImageRecipe.samples_per_part)

    reads = Counter()
    read_table = Storage.read_table
    monkeypatch.setattr(
        Storage, "read_table", lambda *values: reads.update([values[1]]) or read_table(*values)
    )
    tables = [KeptInput(slices, decisions).rows(storage, number) for number in range(len(slices))]
    assert list(reads.values()) == [1, 1]
    assert sum(map(len, tables)) == is_kept.sum()
    assert max(map(len, tables)) < 2 * is_kept.sum() / len(slices)

    num_requests = 0
    for batch in (batch for table in tables for batch in split_batches(table, 64)):
        starts = batch["offset"].to_numpy()
        ends = starts + batch["length"].to_numpy()
        num_requests += len(_merge_ranges(batch["uri"].to_pylist(), starts, ends)[0])
    assert num_requests <= 0.05 * is_kept.sum()


def test_an_image_stays_in_its_slice_when_the_source_grows_or_loses_a_sample():
    rows = pa.Table.from_pylist(web_samples(3, 1000), SAMPLES)
    assert parts.slices_of(rows[1:2000], 5).tolist() == parts.slices_of(rows, 5)[1:2000].tolist()


@pytest.mark.integration
def test_documents_are_reused_if_their_images_move_within_the_tar(tmp_path, monkeypatch):
    monkeypatch.setattr(ImageRecipe, "samples_per_part", 4)
    monkeypatch.setattr(parts, "NEIGHBOUR_BYTES", 20_000)
    (tmp_path / "shards").mkdir()

    def curate(workspace, numbers):
        """Write the tar with the images in this order, and return the documents of each file."""
        with tarfile.open(tmp_path / "shards/0.tar", "w") as tar:
            for number in numbers:
                pixels = np.random.default_rng(number).integers(0, 255, (64, 64, 3), np.uint8)
                for suffix, data in (("jpg", encode_jpeg(pixels)), ("txt", b"Coloured noise.")):
                    member = tarfile.TarInfo(f"{number}.{suffix}")
                    member.size = len(data)
                    member.mtime = 1
                    tar.addfile(member, io.BytesIO(data))
        source = {"name": "s", "kind": "webdataset", "path": str(tmp_path / "shards")}
        tree = {"dataset": "d", "workspace": str(tmp_path / workspace), "sources": [source]}
        recipe = build_recipe(tree | {"scores": [], "documents": {"level": 64}})
        nextscale.run(recipe, "curate")
        assert query(recipe, "SELECT count(*) FROM documents") == [(16,)]
        record = load_record(recipe.storage, "documents/d")
        files = [recipe.storage.read(path) for path in record.paths()]
        return files, run_of(recipe.storage, record)["rows_computed"]

    first_files, num_computed = curate("grown", range(16))
    assert num_computed == 16
    files, num_computed = curate("grown", range(15, -1, -1))
    assert num_computed == 0
    assert first_files != files == curate("fresh", range(15, -1, -1))[0]
