"""Tables that the libraries of Delta and Lance have written and changed."""

import os
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from unittest.mock import patch

import deltalake
import pyarrow as pa
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.pipelines.sources.index import list_source
from nextscale.pipelines.sources.source import Source
from tests.pipelines.projects import command, save_image, save_recipe, select
from tests.pipelines.sources.test_pair_formats import parquet


def rows(*names):
    images = []
    for name in names:
        save_image("image.png", ord(name))
        images.append(Path("image.png").read_bytes())
    captions = [f"The pattern {name}." for name in names]
    return pa.table(
        {"id": names, "image": images, "caption": captions, "lang": ["en"] * len(names)}
    )


def write_delta():
    deltalake.write_deltalake("table", rows("a", "b", "c"), partition_by=["lang"])
    yield
    table = deltalake.DeltaTable("table")
    table.delete("id = 'a'")
    table.update({"caption": "'A corrected text.'"}, predicate="id = 'b'")
    deltalake.write_deltalake("table", rows("d"), mode="append")
    yield


def write_lance():
    import lance

    table = lance.write_dataset(rows("a", "b", "c"), "table")
    yield
    table.delete("id = 'a'")
    table.update({"caption": "'A corrected text.'"}, where="id = 'b'")
    lance.write_dataset(rows("d"), "table", mode="append")
    yield


@pytest.mark.parametrize("write_versions", [write_delta, write_lance])
def test_a_new_version_has_its_own_rows_and_only_scores_new_images(tmp_path, write_versions):
    # After Lance is imported, each fork warns, which would fail the tests of data loaders.
    with ProcessPoolExecutor(1, get_context("spawn")) as process:
        process.submit(check_versions, tmp_path, write_versions).result()


def check_versions(folder, write_versions):
    from nextscale.operators.image import perceptual_hash as hashing

    os.chdir(folder)
    recipe = save_recipe("table", "parquet", {"key_column": "id"})
    counts = []
    with patch.object(hashing, "perceptual_hash", wraps=hashing.perceptual_hash) as hashed:
        for _ in write_versions():
            command("curate", recipe)
            counts.append(hashed.call_count)

    assert counts == [3, 4]
    kept = select("SELECT key, caption, metadata->>'lang' FROM results WHERE status = 'kept'")
    assert kept == [
        ("b", "A corrected text.", "en"),
        ("c", "The pattern c.", "en"),
        ("d", "The pattern d.", "en"),
    ]


@pytest.mark.parametrize(
    ("log", "path", "message"),
    [
        ("metadata/00001-a.metadata.json", "", "log of Iceberg"),
        (".hoodie/hoodie.properties", "", "log of Hudi"),
        ("metadata/v1.metadata.json", "/data", "inside a table of Iceberg"),
        ("_delta_log/00000000000000000000.json", "", "cannot be read"),
    ],
)
def test_a_folder_whose_log_is_not_understood_is_refused(put, log, path, message):
    root = put({"data/0.parquet": parquet({"text": "A deleted row."}), log: b"{oops"})
    with pytest.raises(ConfigError, match=message):
        list_source(Source(name="s", kind="parquet", media="text", path=root + path))


def test_deletion_vectors_are_refused(tmp_path):
    configuration = {"delta.enableDeletionVectors": "true"}
    deltalake.write_deltalake(tmp_path, pa.table({"text": ["A row."]}), configuration=configuration)
    with pytest.raises(ConfigError, match="deletionVectors"):
        list_source(Source(name="s", kind="parquet", media="text", path=tmp_path))
