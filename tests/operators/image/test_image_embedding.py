"""Embeddings of real images and their altered copies."""

import io
import pickle
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from numpy.typing import NDArray
from PIL import Image, ImageEnhance, ImageOps

from nextscale.infra.image.pixels import Pixels, decode, to_struct
from nextscale.infra.schema import ERROR
from nextscale.infra.sql import databases
from nextscale.infra.store.storage import Storage
from nextscale.operators.image.image_embedding import ImageEmbedding


def smaller(image: Image.Image) -> Image.Image:
    return image.resize((image.width // 2, image.height // 2))


def cut(image: Image.Image) -> Image.Image:
    return image.crop((0, 0, round(image.width * 0.85), round(image.height * 0.85)))


def again(image: Image.Image) -> Image.Image:
    buffer = io.BytesIO()
    image.save(buffer, "JPEG", quality=30)
    return Image.open(buffer)


ALTERED: tuple[Callable[[Image.Image], Image.Image], ...] = (
    smaller,
    cut,
    again,
    ImageOps.mirror,
    lambda image: ImageEnhance.Color(image).enhance(0.5),
)


def table(images: list[Pixels | None]) -> pa.Table:
    return pa.table({"image": to_struct(images), "error": pa.nulls(len(images), ERROR.type)})


def matrix(batch: pa.Table) -> NDArray[np.float32]:
    return np.array(batch["embedding"].to_pylist(), np.float32)


@pytest.fixture(scope="module")
def images(photos: Path) -> list[Pixels | None]:
    return [decode(path.read_bytes(), 512).rgb for path in sorted(photos.glob("*.[pj][np]g"))]


@pytest.fixture(scope="module")
def carried() -> ImageEmbedding:
    return ImageEmbedding(batch_rows=4)


def test_altered_copies_have_similar_embeddings_and_different_images_do_not(
    carried: ImageEmbedding, images: list[Pixels | None]
) -> None:
    originals = matrix(carried(table(images)))
    # There are 8 photos, and an embedding has 1,280 dimensions.
    assert originals.shape == (8, 1280)
    pairwise_cosines = originals @ originals.T
    # Different photos stay well below 0.85, the bundled model's threshold for duplicates.
    assert pairwise_cosines[~np.eye(8, dtype=bool)].max() < 0.75
    for alter in ALTERED:
        copies: list[Pixels | None] = [
            np.asarray(alter(Image.fromarray(rgb)).convert("RGB"))
            for rgb in images
            if rgb is not None
        ]
        cosines = (matrix(carried(table(copies))) * originals).sum(1)
        # At least 7 of the 8 copies must be close to their original.
        assert (cosines > 0.85).mean() >= 0.875, (alter, cosines)


def test_a_row_does_not_depend_on_its_batch(
    carried: ImageEmbedding, images: list[Pixels | None]
) -> None:
    together = carried(table(images))["embedding"]
    for i in (0, 5, 7):
        assert carried(table([images[i]]))["embedding"][0] == together[i]


def test_failed_rows_are_null_and_batches_without_images_load_no_network(
    images: list[Pixels | None],
) -> None:
    operator = ImageEmbedding(batch_rows=4)
    assert operator(table([]))["embedding"].type == pa.list_(pa.float16())
    assert operator(table([None]))["embedding"].null_count == 1
    assert "_network" not in vars(operator)

    # The first row has no image, and the second has an error.
    failed = {"stage": "probe", "type": "empty", "message": ""}
    rows = table([None, images[0], images[1]])
    batch = operator(rows.set_column(1, ERROR, pa.array([None, failed, None], ERROR.type)))
    assert batch["embedding"].is_valid().to_pylist() == [False, False, True]
    assert batch.schema.field("embedding").equals(ImageEmbedding.writes[0], check_metadata=True)


def test_a_black_image_has_a_finite_embedding(carried: ImageEmbedding) -> None:
    flat: list[Pixels | None] = [np.zeros((9, 300, 3), np.uint8), np.full((1, 1, 3), 255, np.uint8)]
    assert np.isfinite(matrix(carried(table(flat)))).all()


def test_the_store_and_duckdb_read_half_precision(
    carried: ImageEmbedding, images: list[Pixels | None], tmp_path: Path
) -> None:
    storage = Storage(str(tmp_path))
    batch = carried(table([images[0], None]))
    rows = batch.select(["embedding"]).append_column("sample_id", pa.array(["a", "b"]))
    storage.write_part("part.parquet", rows, rows.schema, "sample_id")
    with databases.borrow(storage) as con:
        lengths_and_norms = con.sql(
            f"SELECT len(embedding), list_sum(list_transform(embedding, lambda x: x * x)) "
            f"FROM read_parquet('{storage.path('part.parquet')}') ORDER BY sample_id"
        ).fetchall()
    # The embedding has 1,280 dimensions and unit length.
    assert lengths_and_norms[0] == (1280, pytest.approx(1, abs=2e-3))
    assert lengths_and_norms[1] == (None, None)
    stored = pq.read_table(tmp_path / "part.parquet")
    assert stored["embedding"].type.value_type == pa.float16()


def test_the_operator_is_pickled_without_its_weights(
    carried: ImageEmbedding, images: list[Pixels | None]
) -> None:
    before = carried(table(images[:1]))
    data = pickle.dumps(carried)
    # The network has been loaded, but a pickle of less than 1,000 bytes cannot contain it.
    assert len(data) < 1000
    assert pickle.loads(data) == carried
    assert pickle.loads(data)(table(images[:1])).equals(before)


def test_the_identity_is_a_hash_and_an_invalid_batch_size_is_rejected() -> None:
    # A SHA-256 hash has 64 hexadecimal digits.
    assert len(ImageEmbedding().identity) == 64
    with pytest.raises(ValueError, match="batch_rows is 0"):
        ImageEmbedding(batch_rows=0)
