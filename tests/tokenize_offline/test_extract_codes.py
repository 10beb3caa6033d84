import pickle
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
import torch

from nextscale.infra.errors import ConfigError
from nextscale.infra.image import pixels
from nextscale.infra.image.pixels import encode_jpeg
from nextscale.infra.schema import DOCUMENTS
from nextscale.infra.sequence import layout
from nextscale.infra.sequence.paper_schedules import ROWS, nearest_row
from nextscale.infra.sequence.schedules import parse_schedule
from nextscale.infra.sequence.segments import stored_input_codes
from nextscale.infra.tables import records
from nextscale.lab.tokenizer_training.images import NamedImage, resize_to_schedule
from nextscale.packing import members
from nextscale.tokenize_offline import checkpoint, extract_codes, text
from nextscale.tokenize_offline.codes import extract, reduce_by_area
from nextscale.tokenize_offline.correction import Correction
from nextscale.tokenize_offline.extract_codes import ExtractCodes
from nextscale.tokenize_offline.model.tokenizer import Tokenizer, TokenizerSettings
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale

END = 151_643


def words(content: str, loss: bool = True) -> dict[str, Any]:
    return {"kind": "text", "text": content, "loss": loss, "sample_id": "s"}


def image_segment(photo: NamedImage, level: int = 256, **changes: Any) -> dict[str, Any]:
    _, rgb = resize_to_schedule(photo, level)
    segment = {"kind": "image", "image": encode_jpeg(rgb), "role": "target", "loss": True}
    return segment | {"sample_id": photo.name} | changes


def table(
    *documents: list[dict[str, Any]] | None, errors: dict[int, Any] | None = None
) -> pa.Table:
    rows = [
        {
            "doc_id": f"d{row}",
            "task": "t2i",
            "source": "test",
            "segments": segments,
            "error": (errors or {}).get(row),
        }
        for row, segments in enumerate(documents)
    ]
    return pa.Table.from_pylist(rows, schema=DOCUMENTS)


@pytest.fixture(scope="module")
def operator() -> ExtractCodes:
    return ExtractCodes()


def test_documents_become_token_rows(
    operator: ExtractCodes, sample_images: list[NamedImage]
) -> None:
    batch = table(
        [words("a woman in an orange suit"), image_segment(sample_images[0])],
        [image_segment(sample_images[1]), words("a cat")],
        [image_segment(sample_images[2], role="condition"), words("what is it?", loss=False)],
    )
    tokens = operator(batch)
    assert tokens["error"].null_count == 3
    assert tokens["doc_id"].to_pylist() == ["d0", "d1", "d2"]
    rows = tokens.to_pylist()
    vocabulary = layout.Vocabulary(operator.metadata["num_codes"])
    # The stored counts equal the counts of the sequence's layout.
    for row in rows:
        segments = [
            layout.Text(np.array(s["text_ids"]), s["loss"])
            if s["kind"] == "text"
            else layout.Image(
                parse_schedule(s["schedule"]),
                stored_input_codes(s),
                np.array(s["target_codes"]),
                s["role"],
                s["loss"],
            )
            for s in row["segments"]
        ]
        counts = layout.layout([segments], vocabulary).counts
        assert counts[:3] == (row["num_tokens"], row["num_loss"], row["num_pairs"])

    first, second, third = (row["segments"] for row in rows)
    # After an image or text without loss, the end of text is a segment of its own.
    assert [s["kind"] for s in first] == ["text", "image", "text"]
    assert first[2]["text_ids"] == [END]
    assert second[1]["text_ids"] == [*text.load().encode("a cat"), END]
    assert [s["text_ids"] for s in third[1:]] == [text.load().encode("what is it?"), [END]]
    assert [s["loss"] for s in third[1:]] == [False, True]

    # An image has the schedule of its aspect ratio, and a text has no schedule.
    assert first[1]["schedule"] == str(nearest_row(*sample_images[0].rgb.shape[:2]).at(256))
    assert first[0]["schedule"] is None


def test_images_between_messages_keep_their_codes(
    operator: ExtractCodes, sample_images: list[NamedImage]
) -> None:
    """Images keep their codes, although the chat template splits and merges text segments."""
    image = image_segment(sample_images[0], role="condition", loss=False)
    question = words("look", loss=False)
    answer = words("a cat", loss=True) | {"role": "assistant"}
    turns = [question | {"role": "system"}, question | {"role": "user"}]
    [row] = operator(table([*turns, image, answer, image, *turns, answer])).to_pylist()
    assert row["error"] is None
    # "t" is a text and "i" an image. "+" marks a segment with loss, and "-" one without.
    kinds = [segment["kind"][0] + "-+"[segment["loss"]] for segment in row["segments"]]
    assert kinds == ["t-", "i-", "t-", "t+", "t-", "i-", "t-", "t+", "t-"]

    # Both images have the codes that the same image gets outside a chat.
    reference_image = operator(table([image, words("a cat")])).to_pylist()[0]["segments"][0]
    for segment in row["segments"]:
        if segment["kind"] == "image":
            assert (
                stored_input_codes(segment).tolist() == stored_input_codes(reference_image).tolist()
            )
        else:
            assert segment["input_xor"] is None
    # Each of the two answers has a loss on its tokens and on the end of its turn.
    assert row["num_loss"] == 2 * (len(text.load().encode("a cat")) + 1)


def test_a_repeated_frame_of_a_document_gets_different_noise(
    operator: ExtractCodes, sample_images: list[NamedImage]
) -> None:
    frame = image_segment(sample_images[0])
    one_frame_row, two_frame_row = operator(
        table([words("a"), frame], [frame, words("then"), frame])
    ).to_pylist()
    single_frame = one_frame_row["segments"][1]
    # The segments are the frame, "then", the repeated frame and the end of text.
    first, _, second, _ = two_frame_row["segments"]
    assert stored_input_codes(first).tolist() == stored_input_codes(single_frame).tolist()
    assert stored_input_codes(second).tolist() != stored_input_codes(single_frame).tolist()


@pytest.mark.integration
@pytest.mark.parametrize("batch_rows", [1, 3])
def test_rows_do_not_depend_on_their_neighbours(
    sample_images: list[NamedImage], batch_rows: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Images of many schedules and both roles get the same codes in a batch as alone."""
    # The limit is below the 20 images of the batch.
    monkeypatch.setattr(extract_codes, "_max_waiting_images", lambda _: 8)
    operator = ExtractCodes(level=128, batch_rows=batch_rows)
    rotated = [NamedImage(f"{p.name} turned", np.rot90(p.rgb).copy()) for p in sample_images]
    documents = [
        [image_segment(photo, 128, role=role, loss=role == "target"), words(photo.name)]
        for photo in [*sample_images, *rotated]
        for role in ("target", "condition")
    ]
    separate_segments = [
        operator(table(document)).to_pylist()[0]["segments"] for document in documents
    ]
    order = np.random.default_rng(batch_rows).permutation(len(documents))
    batch_results = operator(table(*(documents[i] for i in order))).to_pylist()
    for position, i in enumerate(order):
        assert batch_results[position]["segments"] == separate_segments[i]


def test_another_batch_size_changes_almost_no_code(
    operator: ExtractCodes, sample_images: list[NamedImage]
) -> None:
    batch = table([image_segment(photo) for photo in sample_images])
    [row_batch_1], [row_batch_3] = (
        ExtractCodes(batch_rows=rows)(batch).to_pylist() for rows in (1, 3)
    )
    pairs = [
        (np.array(a[name]), np.array(b[name]))
        for a, b in zip(row_batch_1["segments"], row_batch_3["segments"], strict=True)
        for name in ("input_xor", "target_codes")
        if a["kind"] == "image"
    ]
    # Fewer than 0.2% of the codes differ. Another batch size may round the features differently.
    assert np.mean(np.concatenate([a != b for a, b in pairs])) < 0.002


def test_a_condition_image_gets_no_noise_unless_condition_rate_is_set(
    operator: ExtractCodes, tokenizer: Tokenizer, sample_images: list[NamedImage]
) -> None:
    photo = sample_images[1]
    segments = [image_segment(photo, role=role) for role in ("condition", "target", "condition")]
    [row] = operator(table(segments)).to_pylist()

    # By default, the two conditions get no noise, and the target gets noise at the rate 0.6.
    rgb = pixels.decode(segments[0]["image"]).rgb
    schedule = nearest_row(*rgb.shape[:2]).at(256)
    plain, noisy = (
        extract(tokenizer, [rgb], [photo.name], schedule, Correction(rate=rate))
        for rate in (0.0, 0.6)
    )
    for segment, encoded in zip(row["segments"], (plain, noisy, plain), strict=False):
        assert stored_input_codes(segment).tolist() == encoded.input_codes[0].tolist()
        assert segment["target_codes"] == encoded.target_codes[0].tolist()
    assert stored_input_codes(row["segments"][0]).tolist() == row["segments"][0]["target_codes"]
    # Level 256 has 12 scales.
    assert row["segments"][0]["sampled"] == row["segments"][0]["flipped"] == [0] * 12

    # With `condition_rate`, a condition gets the same noise as a target.
    [row] = ExtractCodes(condition_rate=0.6)(table(segments)).to_pylist()
    assert stored_input_codes(row["segments"][0]).tolist() == noisy.input_codes[0].tolist()


@pytest.mark.parametrize("level", [256, 512])
def test_sampled_and_flipped_counts_per_scale_match_the_codes(
    sample_images: list[NamedImage], level: int
) -> None:
    operator = ExtractCodes(level=level, condition_rate=0.3)
    rows = operator(
        table(
            *(
                [image_segment(photo, level, role=role)]
                for photo in sample_images
                for role in ("target", "condition")
            )
        )
    ).to_pylist()
    sampled_shares: dict[str, float] = {"target": 0.0, "condition": 0.0}
    for row in rows:
        image, end = row["segments"]
        assert end["sampled"] is end["flipped"] is None
        grids = parse_schedule(image["schedule"]).grids
        changed = np.array(image["input_xor"]) != 0
        start = 0
        for (height, width), sampled, flipped in zip(
            grids, image["sampled"], image["flipped"], strict=True
        ):
            stop = start + height * width
            assert flipped == changed[start:stop].sum()
            assert flipped <= sampled <= height * width
            start = stop
        assert start == len(changed)
        sampled_shares[image["role"]] += sum(image["sampled"]) / start / len(sample_images)
    # Targets have the default `rate` of 0.6.
    assert sampled_shares == pytest.approx({"target": 0.6, "condition": 0.3}, abs=0.03)


@pytest.mark.integration
def test_codes_above_16_bits_survive_packing_and_layout(
    tmp_path: Path, sample_images: list[NamedImage]
) -> None:
    torch.manual_seed(0)
    settings = TokenizerSettings(
        num_codes=70_000,
        semantic_dim=2,
        pixel_dim=3,
        encoder_channels=(4, 4, 4),
        decoder_channels=(4, 4, 4),
        semantic_channels=(4, 4),
        teacher_dim=4,
    )
    path = tmp_path / "wide.safetensors"
    checkpoint.save(Tokenizer(settings), path)
    operator = ExtractCodes(level=128, tokenizer=Nextscale(weights=str(path)))
    # The random network uses few codes, and noise over many candidates reaches more of them.
    noisy_operator = replace(operator, top_k=512, temperature=1e6)
    tokens = noisy_operator(table([image_segment(sample_images[0], 128)]))
    codes = stored_input_codes(tokens.to_pylist()[0]["segments"][0])
    assert codes.max() > 65_535

    # The codes are unchanged after they are stored in a pack and read again.
    documents = members.documents_from_tokens(tokens)
    num_codes = operator.metadata["num_codes"]
    [decoded_document] = members.decode_documents(members.encode_documents(documents, num_codes))
    sequence = layout.layout([decoded_document.segments], layout.Vocabulary(num_codes))
    assert np.array_equal(sequence.input_codes, codes)

    # A pack for only 2**16 codes rejects them.
    with pytest.raises(ValueError, match=r"tokenizer .*65536"):
        members.encode_documents(documents, 65_536)


def test_a_lower_level_encodes_the_stored_image_reduced_by_area(
    operator: ExtractCodes, tokenizer: Tokenizer, sample_images: list[NamedImage]
) -> None:
    photo = sample_images[0]
    schedule, _ = resize_to_schedule(photo, 512)
    segment = image_segment(photo, 512)
    codes = stored_input_codes(operator(table([segment])).to_pylist()[0]["segments"][0]).tolist()
    # The operator reduces the stored JPEG, and not the original photo.
    rgb = reduce_by_area(pixels.decode(segment["image"]).rgb, 2)
    # The operator's level 256 has half the side length, and uses the first 12 scales.
    expected = extract(tokenizer, [rgb], [photo.name], schedule.first(12), Correction())
    assert codes == expected.input_codes[0].tolist()


def test_a_bad_document_does_not_fail_the_others(
    operator: ExtractCodes, sample_images: list[NamedImage]
) -> None:
    valid_image = image_segment(sample_images[0])
    earlier_error = {"stage": "documents", "type": "corrupt", "message": "m"}
    rows = operator(
        table(
            [valid_image],
            [valid_image, image_segment(sample_images[0], image=b"not an image")],
            [image_segment(sample_images[0], image=encode_jpeg(np.zeros((250, 250, 3), np.uint8)))],
            [image_segment(sample_images[0], role="other")],
            [],
            None,
            errors={5: earlier_error},
        )
    ).to_pylist()
    error_types = [row["error"] and row["error"]["type"] for row in rows]
    assert error_types == [None, "unknown_format", "wrong_size", "bad_segment", "empty", "corrupt"]
    assert rows[1]["error"]["stage"] == "codes"
    assert rows[5]["error"] == earlier_error
    assert [row["segments"] is None for row in rows] == [False] + [True] * 5
    assert [row["num_tokens"] is None for row in rows] == [False] + [True] * 5


def test_an_image_that_is_too_small_for_the_level_fails(sample_images: list[NamedImage]) -> None:
    row = ExtractCodes(level=512)(table([image_segment(sample_images[0], 256)])).to_pylist()[0]
    assert row["error"]["type"] == "too_small_for_level"


def test_an_empty_batch_gives_an_empty_table_with_all_columns(operator: ExtractCodes) -> None:
    tokens = operator(table())
    assert tokens.num_rows == 0
    assert set(operator.writes.names) <= set(tokens.column_names)
    assert tokens.schema.field("segments").type == operator.writes.field("segments").type


def test_a_loaded_operator_is_pickled_without_its_weights(
    operator: ExtractCodes, sample_images: list[NamedImage]
) -> None:
    # The first call loads the weights, which would take far more than 2,000 bytes.
    operator(table([image_segment(sample_images[0])]))
    assert len(pickle.dumps(operator)) < 2_000
    assert pickle.loads(pickle.dumps(operator)) == operator


def test_metadata_and_identity_describe_the_tokenizers(operator: ExtractCodes) -> None:
    # The bundled tokenizer has 4096 codes, and Qwen's large models have 152,064 text embeddings.
    assert operator.metadata == {
        "tokenizer_id": operator.tokenizer_id,
        "vocabulary_id": operator.vocabulary_id,
        "num_codes": 4096,
        "text_vocab_size": 152_064,
        "level": 256,
        "bitwise": False,
        "schedules": [str(row.at(256)) for row in ROWS],
        "chat": False,
    }
    assert operator.identity != ExtractCodes(vocabulary="other/hub").identity


def test_impossible_settings_are_rejected() -> None:
    with pytest.raises(ConfigError, match="level is 300"):
        _ = ExtractCodes(level=300).metadata
    with pytest.raises(ConfigError, match="rate is 2"):
        ExtractCodes(rate=2)
    with pytest.raises(ConfigError, match="rate is -1"):
        ExtractCodes(condition_rate=-1.0)
    with pytest.raises(ConfigError, match="device is 'gpu'"):
        ExtractCodes(device="gpu")
    # All ids must fit into int32, which leaves 2**31 - 2_147_480_000 - 2 ids for codes.
    with pytest.raises(ValueError, match="use 1 to 3646 with 2147480000 text ids"):
        _ = ExtractCodes(text_size=2_147_480_000).metadata
    # The bundled text tokenizer has 151,665 ids.
    with pytest.raises(ConfigError, match="use 151665 or more"):
        ExtractCodes(text_size=1_000)(table([words("a")]))


def test_the_fingerprint_includes_precision_and_noise_but_not_the_device() -> None:
    assert records.describe(ExtractCodes(device="cpu")) == records.describe(ExtractCodes())
    assert records.describe(ExtractCodes(precision="fp32")) != records.describe(ExtractCodes())
    assert records.describe(ExtractCodes(condition_rate=0.6)) != records.describe(ExtractCodes())


@pytest.mark.skipif(torch.cuda.is_available(), reason="has a GPU")
def test_a_missing_device_is_rejected(sample_images: list[NamedImage]) -> None:
    with pytest.raises(ConfigError, match=r"not among the 0 visible GPUs: .*pool.num_gpus"):
        ExtractCodes(device="cuda")(table([image_segment(sample_images[0])]))
