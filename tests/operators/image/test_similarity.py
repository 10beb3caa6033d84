"""Captions against images, with a tiny random CLIP model."""

import pickle
from pathlib import Path
from unittest.mock import Mock

import open_clip
import pyarrow as pa
import pytest
import torch
from PIL import Image

from nextscale.infra.image.pixels import Pixels, decode
from nextscale.infra.schema import ERROR
from nextscale.operators.image.similarity import CaptionSimilarity
from nextscale.operators.models.image_features import ImageFeatures
from tests.operators.image.image_batches import similarity_batch

CAPTIONS = ["an astronaut", "a cat", "a cup of coffee", "a very " + "long " * 40 + "caption"]


def split_text(encoder, text):
    [[empty]] = encoder.tokenize_pieces([""])
    return [piece for piece, _ in encoder.split_text(text, empty)]


@pytest.fixture(scope="module")
def images(photos: Path) -> list[Pixels | None]:
    names = ["astronaut.png", "chelsea.png", "coffee.png", "rocket.jpg"]
    return [decode((photos / name).read_bytes(), 512).rgb for name in names]


def test_scores_are_cosines(model: str, images: list[Pixels | None]) -> None:
    operator = CaptionSimilarity(ImageFeatures(model, batch_rows=3, precision="fp32"))
    batch = operator(similarity_batch(operator, images, [*CAPTIONS]))
    assert batch.schema.field("caption_similarity").equals(
        CaptionSimilarity(ImageFeatures(model)).writes[0], check_metadata=True
    )

    # The reference is open_clip itself. It leaves out the fourth caption, which is too long.
    clip, preprocess = open_clip.create_model_from_pretrained(model)
    inputs = torch.stack([preprocess(Image.fromarray(image)) for image in images[:3]])
    with torch.inference_mode():
        texts = clip.eval().encode_text(
            open_clip.get_tokenizer(model)(CAPTIONS[:3]), normalize=True
        )
        expected = (clip.encode_image(inputs, normalize=True) * texts).sum(-1).tolist()
    assert batch["caption_similarity"].to_pylist()[:3] == pytest.approx(expected, abs=1e-5)


def test_a_long_caption_is_split_into_pieces_that_fit_the_context(model: str) -> None:
    sentences = [f"This is sentence {number}." for number in range(9)]
    for text in (" ".join(sentences), CAPTIONS[-1], "猫" * 50):
        pieces = split_text(ImageFeatures(model), text)
        # Apart from whitespace, the pieces contain the whole text.
        assert "".join("".join(pieces).split()) == "".join(text.split())
        # The model's context has 16 tokens, of which two mark the start and the end.
        assert all(len(open_clip.tokenizer.SimpleTokenizer().encode(p)) <= 14 for p in pieces[:2])

    # A text with sentences is split at their ends.
    assert all(p.endswith(".") for p in split_text(ImageFeatures(model), " ".join(sentences)))


def test_a_batch_of_short_captions_is_tokenized_in_one_call(
    model: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    encoder = ImageFeatures(model)
    # The context has 16 tokens, so these captions are shorter, as long and longer.
    texts = [" ".join(["cat"] * num_words) for num_words in range(1, 18)]
    expected = [
        open_clip.get_tokenizer(model)(split_text(encoder, text)).tolist() for text in texts
    ]
    assert [ids.tolist() for ids in encoder.tokenize_pieces(texts)] == expected

    tokenize = Mock(wraps=encoder._tokenize)
    monkeypatch.setattr(ImageFeatures, "_tokenize", tokenize)
    encoder.tokenize_pieces(texts[:12])
    assert tokenize.call_count == 1


def test_a_row_does_not_depend_on_its_batch(model: str, images: list[Pixels | None]) -> None:
    operator = CaptionSimilarity(ImageFeatures(model, batch_rows=3))
    together = operator(similarity_batch(operator, images, [*CAPTIONS]))[
        "caption_similarity"
    ].to_pylist()
    for image, caption, score in zip(images, CAPTIONS, together, strict=True):
        alone = operator(similarity_batch(operator, [image], [caption]))[
            "caption_similarity"
        ].to_pylist()
        assert alone == [score]


def test_rows_without_image_or_caption_stay_empty(model: str, images: list[Pixels | None]) -> None:
    operator = CaptionSimilarity(ImageFeatures(model, batch_rows=3))
    # The rows are complete, without an image, without a caption, and with an empty caption.
    batch = operator(
        similarity_batch(operator, [images[0], None, *images[1:3]], ["a cat", "a dog", None, ""])
    )
    assert batch["caption_similarity"].is_valid().to_pylist() == [True, False, False, False]
    assert batch["error"].null_count == 4

    # A row with an error gets no score either.
    failed = {"stage": "probe", "type": "empty", "message": ""}
    failed_batch = similarity_batch(operator, images[:1], ["a cat"])
    failed_batch = failed_batch.set_column(2, ERROR, pa.array([failed], ERROR.type))
    assert operator(failed_batch)["caption_similarity"].to_pylist() == [None]


def test_batches_without_images_get_a_null_column(model: str) -> None:
    operator = CaptionSimilarity(ImageFeatures(model))
    assert operator(similarity_batch(operator, [], []))["caption_similarity"].type == pa.float32()
    assert operator(similarity_batch(operator, [None], ["a cat"]))[
        "caption_similarity"
    ].to_pylist() == [None]


def test_the_operator_is_pickled_without_its_weights(
    model: str, images: list[Pixels | None]
) -> None:
    operator = CaptionSimilarity(ImageFeatures(model, batch_rows=3))
    batch = similarity_batch(operator, images, [*CAPTIONS])
    before = operator(batch)
    data = pickle.dumps(operator)
    # The network has been loaded, but a pickle of less than 1,000 bytes cannot contain it.
    assert len(data) < 1000
    assert pickle.loads(data) == operator
    assert pickle.loads(data)(batch).equals(before)


def test_the_operator_reads_the_features_of_its_encoder(model: str) -> None:
    operator = CaptionSimilarity(ImageFeatures(model, batch_rows=3))
    assert operator.reads == (operator.encoder.column, "caption", "error")


def test_the_text_column_gets_the_same_scores_as_the_caption_column(
    model: str, images: list[Pixels | None]
) -> None:
    caption_batch = similarity_batch(CaptionSimilarity(ImageFeatures(model)), images, CAPTIONS)
    text_batch = caption_batch.rename_columns(
        [{"caption": "text"}.get(n, n) for n in caption_batch.column_names]
    )
    caption_operator = CaptionSimilarity(ImageFeatures(model))
    text_operator = CaptionSimilarity(ImageFeatures(model), of="text")
    assert text_operator.writes.names == ["text_similarity", "text_generality"]
    scores = caption_operator(caption_batch)["caption_similarity"].to_pylist()
    assert text_operator(text_batch)["text_similarity"].to_pylist() == scores
