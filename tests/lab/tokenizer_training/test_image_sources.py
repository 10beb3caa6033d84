import os
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.image import pixels
from nextscale.infra.image.pixels import encode_jpeg
from nextscale.infra.schema import DOCUMENTS, doc_id, sample_id
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.lab.tokenizer_training import image_sources
from nextscale.lab.tokenizer_training.batches import Batch, StepDraws, prefetch
from nextscale.lab.tokenizer_training.decoded_images import DecodedImages
from nextscale.lab.tokenizer_training.image_sources import open_documents, open_files
from nextscale.lab.tokenizer_training.images import ImageDataset, open_images, split
from nextscale.lab.tokenizer_training.recipe import Learning

pytestmark = pytest.mark.nightly

Document = Sequence[str | int] | None  # texts and numbers of samples; None: a failed document


def jpeg(number: int) -> bytes:
    """Return an image whose size and colour depend on the number."""
    colour = np.array([number % 251, number % 13 * 19, 40], np.uint8)
    return encode_jpeg(np.broadcast_to(colour, (20 + number % 7, 30 + number % 5, 3)).copy())


def segment(content: str | int) -> dict[str, Any]:
    if isinstance(content, str):
        return {"kind": "text", "text": content, "loss": True}
    decoded = pixels.decode(jpeg(content))
    return {
        "kind": "image",
        "image": jpeg(content),
        "height": decoded.height,
        "width": decoded.width,
        "role": "target",
        "sample_id": sample_id("demo", str(content)),
    }


def write_documents(storage: Storage, name: str, parts: Sequence[Sequence[Document]]) -> str:
    """The documents table ``name`` with these parts; returns what a recipe calls it."""
    files = []
    for number, documents in enumerate(parts):
        rows = [
            {
                "doc_id": doc_id(name, "t2i", [str(number), str(row)]),
                "task": "t2i",
                "source": "demo",
                "segments": None if document is None else [segment(s) for s in document],
                "error": {"stage": "x", "type": "y", "message": "z"} if document is None else None,
            }
            for row, document in enumerate(documents)
        ]
        table = pa.Table.from_pylist(rows, DOCUMENTS)
        file = f"v-1/part-{number:05d}.parquet"
        storage.write_part(f"documents/{name}/{file}", table, DOCUMENTS, "doc_id")
        files.append(Part(file, len(rows)))
    records.save_record(storage, TableRecord(f"documents/{name}", "f", "r", "doc_id", tuple(files)))
    return storage.path(f"documents/{name}")


def by_name(images: ImageDataset) -> dict[str, np.ndarray]:
    return {photo.name: photo.rgb for photo in images}


def expected(numbers: Sequence[int]) -> dict[str, np.ndarray]:
    return {sample_id("demo", str(n)): pixels.decode(jpeg(n)).rgb for n in numbers}


def same(a: dict[str, np.ndarray], b: dict[str, np.ndarray]) -> bool:
    return a.keys() == b.keys() and all(np.array_equal(a[name], b[name]) for name in a)


PARTS: list[list[Document]] = [
    [["a cat", 0], [1, "what is it?", 2, "a dog"], None, ["text alone"], [], [3]],
    [["pad", n] for n in range(100, 300)],  # four row groups
    [],
    [None],
    [[4, 5, "and", 6], ["x", "y", 7]],
]
NUMBERS = [*range(8), *range(100, 300)]


@pytest.mark.parametrize("place", ["local", "s3"])
def test_every_image_of_a_table_is_found(
    place: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    root = str(tmp_path) if place == "local" else request.getfixturevalue("s3") + "/workspace"
    table = write_documents(Storage(root), "mixed", PARTS)
    images = open_images(documents=[table], short_side=1_000)
    assert len(images) == len(images.names) == len(NUMBERS)
    assert same(by_name(images), expected(NUMBERS))


def test_sizes_are_known_before_decoding(tmp_path: Path) -> None:
    source = open_documents([write_documents(Storage(str(tmp_path)), "mixed", PARTS)])
    # Check every 17th image.
    for number in range(0, len(source.names), 17):
        rgb = pixels.decode(source.read(number)).rgb
        assert tuple(source.sizes[number]) == rgb.shape[:2]


def test_reading_images_in_order_reads_each_row_group_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = write_documents(Storage(str(tmp_path)), "mixed", PARTS)
    row_group_reads: list[tuple[int, list[str]]] = []
    original = pq.ParquetFile.read_row_group

    def counted(self: pq.ParquetFile, group: int, columns: list[str]) -> pa.Table:
        row_group_reads.append((group, columns))
        return original(self, group, columns=columns)

    monkeypatch.setattr(pq.ParquetFile, "read_row_group", counted)
    # `_no_images` fails the test if the image column of a whole file is read.
    monkeypatch.setattr(pq.ParquetFile, "read", _no_images(pq.ParquetFile.read))
    images = open_images(documents=[table], short_side=1_000)
    assert row_group_reads == []
    _ = images[100]
    assert len(row_group_reads) == 1
    assert len(list(images)) == len(NUMBERS)
    # The parts with images have 1, 4 and 1 row groups.
    assert len(row_group_reads) == 6
    names = {column.rpartition(".")[2] for _, columns in row_group_reads for column in columns}
    assert names == {"image", "height", "width", "source_file"}


@pytest.fixture
def row_group_reads(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of each row group that is read during the test."""
    row_group_reads: list[int] = []
    original = pq.ParquetFile.read_row_group

    def counted(self: pq.ParquetFile, group: int, columns: list[str]) -> pa.Table:
        row_group_reads.append(group)
        return original(self, group, columns=columns)

    monkeypatch.setattr(pq.ParquetFile, "read_row_group", counted)
    return row_group_reads


def _open_row_groups(folder: Path, num_cached: int) -> ImageDataset:
    """Write 40 row groups of 64 images, and open them with a cache for ``num_cached`` groups."""
    documents: list[Document] = [["pad", n] for n in range(64 * 40)]
    table = write_documents(Storage(str(folder)), "many", [documents])
    cache_bytes = num_cached * 64 * len(jpeg(0))
    return open_images(documents=[table], short_side=1_000, cache_bytes=cache_bytes)


def test_threads_that_need_the_same_row_group_wait_for_a_single_read(
    tmp_path: Path, row_group_reads: list[int]
) -> None:
    images = _open_row_groups(tmp_path, num_cached=80)  # No order of the threads evicts a group.
    create_batch = partial(_step, Learning(batch_size=4, level_512_share=0.0), images)
    with closing(prefetch(create_batch, 0, 48, 3)) as batches:
        assert len(list(batches)) == 48
    assert len(row_group_reads) == len(set(row_group_reads)) > 4


def test_random_batches_reuse_each_row_group_for_many_images(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, row_group_reads: list[int]
) -> None:
    images = _open_row_groups(tmp_path, num_cached=8)
    draws: list[int] = []
    learning = Learning(batch_size=4, level_512_share=0.0)
    original_rgb = DecodedImages.rgb
    monkeypatch.setattr(
        DecodedImages,
        "rgb",
        lambda self, number: draws.append(number) or original_rgb(self, number),
    )
    # With threads, their timing would decide which groups the cache evicts.
    for step in range(160):
        _step(learning, images, step)
    assert len(draws) == 4 * 160
    # Each of the 4 images of a batch changes its row group every 16 steps, so about 10 times.
    groups = [number // 64 for number in draws]
    num_visits = sum(len(list(groupby(groups[place::4]))) for place in range(4))
    assert 4 * 9 <= num_visits <= 4 * 11
    # A visit needs at most one read, and none if the cache still has the group.
    assert set(row_group_reads) == set(groups)
    assert len(row_group_reads) <= num_visits
    # Independent draws of 640 among 2,560 images would give 567 distinct images.
    assert len(set(draws)) > 450


def _step(learning: Learning, images: ImageDataset, step: int) -> Batch:
    return StepDraws(learning, "joint", step).batch(images, 0)


def _no_images(original: Any) -> Any:
    def read(self: pq.ParquetFile, columns: list[str]) -> pa.Table:
        assert not any("image" in column for column in columns)
        return original(self, columns=columns)

    return read


def test_a_sample_counts_once_even_if_several_documents_contain_it(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    # A table is a list of parts with documents. A number in a document is that sample's image.
    first = write_documents(storage, "first", [[[1, "one"], [2]], [["again", 1], [3, 3]]])
    second = write_documents(storage, "second", [[[3], [4]]])
    source = open_documents([first, second])
    names = source.names.to_pylist()
    # Two images of one sample in one document are two images: frames of a video.
    assert sorted(names) == sorted(sample_id("demo", str(n)) for n in (1, 2, 3, 3, 4))


def test_folders_and_tables_can_be_combined(tmp_path: Path) -> None:
    folder = tmp_path / "photos"
    folder.mkdir()
    for number in (900, 901):
        (folder / f"{number}.jpg").write_bytes(jpeg(number))
    storage = Storage(str(tmp_path / "workspace"))
    # Both tables contain the images of the samples 0 to 3.
    tables = [write_documents(storage, name, PARTS[:1]) for name in ("a", "b")]
    images = open_images([folder], tables, short_side=1_000)
    assert images.names[:2].to_pylist() == ["900.jpg", "901.jpg"]
    files = {"900.jpg": pixels.decode(jpeg(900)).rgb, "901.jpg": pixels.decode(jpeg(901)).rgb}
    assert same(by_name(images), files | expected([0, 1, 2, 3]))

    # Splitting the combined dataset loses no image.
    training, held_out = split(images, "*", 0.5, seed=1)
    assert same(by_name(training) | by_name(held_out), by_name(images))


def test_threads_that_share_a_table_read_the_correct_images(tmp_path: Path) -> None:
    table = write_documents(Storage(str(tmp_path)), "mixed", PARTS)
    images = open_images(documents=[table], short_side=1_000, cache_bytes=200_000)
    expected_images = expected(NUMBERS)
    barrier = threading.Barrier(4)

    def look(seed: int) -> bool:
        barrier.wait()
        rng = np.random.default_rng(seed)
        drawn = [images.draw(rng) for _ in range(50)]
        return all(np.array_equal(photo.rgb, expected_images[photo.name]) for photo in drawn)

    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(look, range(4)))


def test_a_source_reports_the_mean_size_of_its_row_groups(tmp_path: Path) -> None:
    documents: list[Document] = [["pad", n] for n in range(200)]
    source = open_documents([write_documents(Storage(str(tmp_path)), "many", [documents])])
    total_bytes = sum(len(jpeg(n)) for n in range(200))
    # The four row groups have 64, 64, 64 and 8 rows.
    assert source.group_bytes == pytest.approx(total_bytes / 4, rel=0.1)


def test_an_index_takes_tens_of_bytes_per_image(tmp_path: Path) -> None:
    documents: list[Document] = [["pad", n] for n in range(400)]
    source = open_documents([write_documents(Storage(str(tmp_path)), "many", [documents])])
    # These columns are the index, which must need less than 60 bytes per image.
    columns = (source.names, source.sizes, source.groups, source.positions)
    assert sum(column.nbytes for column in columns) < 60 * len(documents)


@pytest.mark.parametrize("table", ["documents/none", "none/documents/x", "tokens/mixed-256"])
def test_paths_that_are_not_document_tables_are_rejected(tmp_path: Path, table: str) -> None:
    storage = Storage(str(tmp_path))
    records.save_record(storage, TableRecord("tokens/mixed-256", "f", "r", "doc_id", ()))
    with pytest.raises(ConfigError, match=f"{table} .*not "):
        open_documents([storage.path(table)])


def test_tables_without_images_are_reported(tmp_path: Path) -> None:
    table = write_documents(Storage(str(tmp_path)), "texts", [[["only"], None]])
    with pytest.raises(ConfigError, match=r"no images .*documents/texts"):
        open_images(documents=[table], short_side=100)


def test_a_missing_file_of_a_table_raises(tmp_path: Path) -> None:
    table = write_documents(Storage(str(tmp_path)), "mixed", PARTS)
    images = open_images(documents=[table], short_side=1_000)
    (tmp_path / "documents/mixed/v-1/part-00001.parquet").unlink()
    with pytest.raises(FileNotFoundError):
        list(images)


def test_files_are_sorted_by_name_and_deduplicated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    duplicated = jpeg(1)
    one_byte_longer = jpeg(1) + b"\0"
    other_image = jpeg(2) + b"two more"
    files = {
        "b/1.jpg": duplicated,
        "a/2.jpg": one_byte_longer,
        "a/0.JPEG": other_image,
        "c/3.jpg": duplicated,
    }
    files |= {"b/4.jpg": b"x" * len(one_byte_longer), "a/notes.txt": b"no image"}
    for name, data in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(data)
    hashed = Hashed(image_sources.hashlib.file_digest)
    monkeypatch.setattr(image_sources.hashlib, "file_digest", hashed)
    # The pattern excludes 4.jpg.
    source = open_files([tmp_path], ["4*"])
    assert source.names.to_pylist() == ["0.JPEG", "1.jpg", "2.jpg"]
    assert source.place(1) == str(tmp_path / "b/1.jpg")
    # Only files of equal size are hashed, which are 1.jpg and its copy 3.jpg.
    assert hashed.count == 2

    # Overlapping paths list each file once. 4.jpg has the size of 2.jpg, but other bytes.
    without_exclusions = open_files([tmp_path, tmp_path / "a", tmp_path / "a/2.jpg"], [])
    assert without_exclusions.names.to_pylist() == ["0.JPEG", "1.jpg", "2.jpg", "4.jpg"]


class Hashed:
    """Counts the files that are read to distinguish them."""

    def __init__(self, original: Any) -> None:
        self.original = original
        self.count = 0

    def __call__(self, *args: Any) -> Any:
        self.count += 1
        return self.original(*args)


def test_file_names_with_invalid_utf8_are_read(tmp_path: Path) -> None:
    Path(os.fsdecode(os.fsencode(tmp_path) + b"/\xff\xfe.jpg")).write_bytes(jpeg(1))
    images = open_images([tmp_path], short_side=100)
    assert images.names.to_pylist() == ["\\xff\\xfe.jpg"]
    assert len(list(images.decodable())) == 1
