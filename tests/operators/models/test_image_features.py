"""One encoder for several heads: equal features, shared by name, dropped before storage."""

import pickle
from pathlib import Path

import numpy as np
import open_clip
import pyarrow as pa
import pytest
import torch
from PIL import Image

from nextscale.infra.image.pixels import Pixels, decode, to_struct
from nextscale.infra.schema import ERROR
from nextscale.infra.tables.records import canonical
from nextscale.operators.encoders import with_encoders
from nextscale.operators.image.aesthetics import Aesthetics
from nextscale.operators.image.image_embedding import ImageEmbedding
from nextscale.operators.image.similarity import CaptionSimilarity
from nextscale.operators.image.topics import Topics
from nextscale.operators.media_columns import is_transient
from nextscale.operators.models.image_features import ImageFeatures, features_of
from tests.operators.models.tiny_siglip import save_siglip


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> str:
    return save_siglip(tmp_path_factory.mktemp("models") / "siglip", 0)


@pytest.fixture(scope="module")
def other(tmp_path_factory: pytest.TempPathFactory) -> str:
    return save_siglip(tmp_path_factory.mktemp("models") / "other", 1)


@pytest.fixture(scope="module")
def images(photos: Path) -> list[Pixels | None]:
    names = ["astronaut.png", "chelsea.png", "coffee.png", "rocket.jpg", "china.jpg"]
    return [decode((photos / name).read_bytes(), 512).rgb for name in names]


def table(images: list[Pixels | None]) -> pa.Table:
    columns = {"image": to_struct(images), "error": pa.nulls(len(images), ERROR.type)}
    return pa.table(columns | {"caption": pa.array(["a cat"] * len(images))})


def test_features_match_the_image_encoder_of_open_clip(
    model: str, images: list[Pixels | None]
) -> None:
    encoder = ImageFeatures(model, batch_rows=3, precision="fp32")
    batch = encoder(table(images))
    assert batch.schema.field(encoder.column).equals(encoder.writes[0], check_metadata=True)
    clip, preprocess = open_clip.create_model_from_pretrained(model)
    inputs = torch.stack([preprocess(Image.fromarray(image)) for image in images])
    with torch.inference_mode():
        expected = clip.eval().encode_image(inputs, normalize=True).numpy()
    features = np.stack([row for row in features_of(batch, encoder) if row is not None])
    np.testing.assert_allclose(features, expected, atol=1e-6)
    np.testing.assert_allclose(np.linalg.norm(features, axis=1), 1, atol=1e-6)


def test_a_row_does_not_depend_on_its_batch(model: str, images: list[Pixels | None]) -> None:
    encoder = ImageFeatures(model, batch_rows=3)
    together = encoder(table(images))[encoder.column]
    for i, image in enumerate(images):
        assert encoder(table([image]))[encoder.column][0] == together[i]


def test_failed_rows_stay_empty(model: str, images: list[Pixels | None]) -> None:
    failed = {"stage": "probe", "type": "empty", "message": ""}
    # The second row has no image, and the third has an error.
    errors = pa.array([None, None, failed, None], ERROR.type)
    encoder = ImageFeatures(model, batch_rows=3)
    rows = table([images[0], None, images[1], images[2]]).set_column(1, ERROR, errors)
    batch = encoder(rows)
    assert batch[encoder.column].is_valid().to_pylist() == [True, False, False, True]
    # A row that fails after the encoder is skipped by the heads, in slices and chunks as well.
    later_errors = pa.array([None, None, failed, failed], ERROR.type)
    batch = batch.set_column(1, ERROR, later_errors)
    features = features_of(batch, encoder)
    assert [row is not None for row in features] == [True, False, False, False]
    chunked = pa.concat_tables([batch.slice(1, 2), batch.slice(0, 1)])
    chunked_features = features_of(chunked, encoder)
    assert [row is None for row in chunked_features] == [True, True, False]
    np.testing.assert_array_equal(chunked_features[2], features[0])


def test_batches_without_images_get_a_null_column(model: str) -> None:
    encoder = ImageFeatures(model)
    assert encoder(table([]))[encoder.column].type == pa.list_(pa.float32())
    assert encoder(table([None, None]))[encoder.column].null_count == 2


def test_heads_with_equal_settings_share_an_encoder(model: str, other: str) -> None:
    heads = (
        Aesthetics(ImageFeatures(other), "head.pth"),
        Topics(ImageFeatures(model)),
        CaptionSimilarity(ImageFeatures(model)),
        ImageEmbedding(ImageFeatures(model)),
        Aesthetics(),
        Topics(),
        ImageEmbedding(),
    )
    encoders = dict.fromkeys(head.encoder for head in heads if head.encoder)
    assert list(encoders) == [ImageFeatures(other), ImageFeatures(model)]
    columns = {encoder.column for encoder in encoders}
    assert len(columns) == 2
    # The first four heads read their encoder's column, and the others read the image.
    assert all(head.reads[0] in columns for head in heads[:4])
    assert all(head.reads == ("image", "error") for head in heads[4:])

    # Another precision or other weights need a separate column.
    separate_encoders = (
        ImageFeatures(model, precision="bf16"),
        ImageFeatures(model, "tag"),
    )
    assert len({encoder.column for encoder in separate_encoders} - columns) == 2
    # The device and the batch size are used, but do not change any fingerprint.
    tuned = ImageFeatures(model, batch_rows=16, device="cuda")
    operators = with_encoders(
        [Topics(tuned, batch_rows=2), CaptionSimilarity(ImageFeatures(model))]
    )
    untuned = with_encoders([Topics(ImageFeatures(model)), CaptionSimilarity(ImageFeatures(model))])
    assert (operators[0], tuned.column) == (tuned, ImageFeatures(model).column)
    assert canonical(operators) == canonical(untuned)


def test_the_feature_column_is_transient_and_the_scores_are_not(model: str) -> None:
    assert is_transient(ImageFeatures(model).column)
    for head in (Aesthetics(), Topics(), CaptionSimilarity(ImageFeatures(model)), ImageEmbedding()):
        assert not any(is_transient(name) for name in head.writes.names)


def test_the_encoder_is_pickled_without_its_weights(
    model: str, images: list[Pixels | None]
) -> None:
    encoder = ImageFeatures(model, batch_rows=3)
    before = encoder(table(images))
    data = pickle.dumps(encoder)
    # The network has been loaded, but a pickle of less than 1,000 bytes cannot contain it.
    assert len(data) < 1000
    assert pickle.loads(data) == encoder
    assert pickle.loads(data)(table(images)).equals(before)


def test_the_identity_ignores_the_local_dir_prefix_and_invalid_settings_are_rejected(
    model: str,
) -> None:
    assert ImageFeatures(model).identity == ImageFeatures(model.removeprefix("local-dir:")).identity
    with pytest.raises(ValueError, match="`model` is empty"):
        ImageFeatures("")
    with pytest.raises(ValueError, match="batch_rows is 0"):
        ImageFeatures(model, batch_rows=0)
    with pytest.raises(ValueError, match="is not a folder, a hub id"):
        _ = ImageFeatures("CLAP").identity
