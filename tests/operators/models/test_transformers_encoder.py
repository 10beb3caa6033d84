"""Encoders give the features of transformers, for published SigLIP 2 and small random models."""

import json
import subprocess
import sys
from unittest.mock import patch

import numpy as np
import pyarrow as pa
import pytest
import torch
import transformers
from PIL import Image

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.probe import Probe
from nextscale.operators.image.similarity import CaptionSimilarity
from nextscale.operators.models.image_features import ImageFeatures, features_of
from nextscale.operators.models.thresholds import default_threshold
from nextscale.operators.models.transformers_encoder import load_image_input, load_text_input

SIZES = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1}
SIZES |= {"num_attention_heads": 2}
TOWERS = {"vision_config": SIZES, "text_config": SIZES | {"vocab_size": 49_408}}


def encode(encoder, paths):
    """Return the batch with features of files, which are decoded as in a run."""
    files = pa.array([path.read_bytes() for path in paths], pa.large_binary())
    return encoder(Probe()(pa.table({"bytes": files, "error": pa.nulls(len(paths), ERROR_TYPE)})))


@torch.inference_mode()
def cosines(encoder, folder, paths):
    """Return the cosines of our features to those of the whole model for the original files."""
    model = transformers.AutoModel.from_pretrained(folder)
    processor = transformers.AutoImageProcessor.from_pretrained(folder)
    inputs = processor([Image.open(path).convert("RGB") for path in paths], return_tensors="pt")
    expected = getattr(model, "get_image_features", model)(**inputs).pooler_output
    ours = np.stack(features_of(encode(encoder, paths), encoder))
    return torch.cosine_similarity(torch.from_numpy(ours), expected)


@pytest.mark.parametrize(
    ("name", "config", "processor"),
    [
        ("Siglip2", TOWERS, "Siglip2ImageProcessor"),  # NaFlex
        ("CLIP", TOWERS | {"projection_dim": 24}, "CLIPImageProcessor"),
        ("Dinov2", SIZES, "BitImageProcessor"),
    ],
)
def test_each_architecture_gives_the_same_features_as_transformers(
    name, config, processor, photos, tmp_path
):
    torch.manual_seed(0)
    config = getattr(transformers, f"{name}Config")(**config)
    getattr(transformers, f"{name}Model")(config).save_pretrained(tmp_path)
    getattr(transformers, processor)().save_pretrained(tmp_path)
    encoder = ImageFeatures(str(tmp_path), precision="fp32")
    paths = [photos / "chelsea.png", photos / "astronaut.png"]
    assert cosines(encoder, tmp_path, paths).min() > 0.99999

    # DINOv2 has no text encoder.
    if name == "Dinov2":
        with pytest.raises(ConfigError, match="needs a text encoder"):
            CaptionSimilarity(encoder).prepare()

    # A model that has passed its check is not loaded again, until one of its files changes.
    encoder.prepare()
    with patch.object(ImageFeatures, "_load", side_effect=AssertionError):
        encoder.prepare()
    (tmp_path / "preprocessor_config.json").write_text("{")
    with pytest.raises(ConfigError, match="copy or download it again"):
        encoder.prepare()


@pytest.mark.parametrize(
    "options",
    [
        {"resample": 0},
        {"resample": 2},
        {"resample": 3},
        {"size": {"height": 96, "width": 160}},
        {"size": {"shortest_edge": 32}},
        {"do_resize": False},
        {"do_center_crop": True, "crop_size": 128},
    ],
)
def test_the_input_of_siglip_equals_the_pixels_of_its_processor(options, tmp_path):
    processor = transformers.SiglipImageProcessor(**options)
    processor.save_pretrained(tmp_path)
    prepare = load_image_input(tmp_path)
    rng = np.random.default_rng(0)
    for size in ((480, 641), (224, 224), (100, 900), (3, 1)):
        rgb = rng.integers(0, 256, (*size, 3), np.uint8)
        inputs = processor(Image.fromarray(rgb), do_rescale=False, do_normalize=False)
        pixels = np.asarray(prepare(rgb))
        np.testing.assert_array_equal(pixels, np.asarray(inputs["pixel_values"][0]), strict=True)
        assert pixels.flags.c_contiguous


def test_a_plain_resize_does_not_load_the_processor(tmp_path):
    transformers.SiglipImageProcessor().save_pretrained(tmp_path)
    with patch.object(
        transformers.AutoImageProcessor, "from_pretrained", side_effect=AssertionError
    ):
        pixels = load_image_input(tmp_path)(np.zeros((30, 40, 3), np.uint8))
    assert np.shape(pixels) == (3, 224, 224)


def test_nested_processor_settings_have_priority_as_in_transformers(tmp_path):
    transformers.SiglipImageProcessor().save_pretrained(tmp_path)
    nested = transformers.SiglipImageProcessor(size={"height": 32, "width": 48}).to_json_string()
    (tmp_path / "processor_config.json").write_text(f'{{"image_processor": {nested}}}')
    rgb = np.random.default_rng(0).integers(0, 256, (90, 120, 3), np.uint8)

    processor = transformers.AutoImageProcessor.from_pretrained(tmp_path)
    inputs = processor(Image.fromarray(rgb), do_rescale=False, do_normalize=False)
    pixels = np.asarray(load_image_input(tmp_path)(rgb))
    assert pixels.shape == (3, 32, 48)
    np.testing.assert_array_equal(pixels, np.asarray(inputs["pixel_values"][0]))


def test_a_damaged_tokenizer_of_siglip2_is_reported(tmp_path):
    transformers.SiglipConfig().save_pretrained(tmp_path)
    settings = {"tokenizer_class": "GemmaTokenizer", "add_bos_token": False, "add_eos_token": True}
    settings |= {"pad_token": "<pad>", "padding_side": "right"}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(settings))
    (tmp_path / "tokenizer.json").write_text("{")
    with pytest.raises(ValueError, match=r"tokenizer\.json is damaged"):  # See `explain_loading`.
        load_text_input(tmp_path)


PREPARE_INPUTS = """
import json, sys
import numpy as np, pyarrow as pa
from nextscale.infra.image.pixels import to_struct
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.models.image_features import ImageFeatures

encoder = ImageFeatures(sys.argv[1])
image = to_struct([np.zeros((30, 40, 3), np.uint8)])
[pixels] = encoder.preprocess(pa.table({"image": image, "error": pa.nulls(1, ERROR_TYPE)}))
ids = [row.tolist() for row in encoder.tokenize_texts(json.load(sys.stdin))]
print(json.dumps([pixels.shape, ids, sorted({"transformers", "diffusers"} & set(sys.modules))]))
"""


@pytest.mark.integration
def test_the_inputs_of_siglip2_are_prepared_without_importing_transformers(siglip2):
    texts = ["", " ", "A Cat.", "two  spaces\tand\nlines ", "猫と犬 🐈 İß\x00", "word " * 100]
    texts += ["<eos> <pad><mask> <start_of_turn> <unused3> <table> ▁"]
    texts += ["a " * count for count in range(60, 66)]  # These end around the context's limit.
    command = [sys.executable, "-c", PREPARE_INPUTS, siglip2]
    output = subprocess.check_output(command, input=json.dumps(texts), text=True)
    shape, ids, imported = json.loads(output)
    assert (shape, imported) == ([3, 224, 224], [])

    folder = ImageFeatures(siglip2).checkpoint.download()
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    options = {"padding": "max_length", "truncation": True, "max_length": 64}
    assert ids == tokenizer([text.lower() for text in texts], **options)["input_ids"]


@pytest.mark.integration
def test_the_published_siglip2_matches_transformers_and_scores_captions(siglip2, photos):
    encoder = ImageFeatures(siglip2, batch_rows=1, precision="fp32")
    paths = [photos / name for name in ("chelsea.png", "china.jpg", "retina.jpg")]
    assert cosines(encoder, encoder.checkpoint.download(), paths).min() >= 0.999

    # The downloaded folder is recognised as SigLIP 2, whose caption threshold is 0.05.
    assert default_threshold(str(encoder.checkpoint.download()), "caption", "") == 0.05

    caption = "A tabby cat with green eyes."
    filler = "The picture was uploaded on a Tuesday, and it may be used for any purpose. " * 5
    texts = [caption, caption.upper(), caption.title(), filler + caption, filler]

    # All five texts are compared with the first image, which shows a cat.
    batch = encode(encoder, paths[:1]).take([0] * 5).append_column("caption", pa.array(texts))
    scores = CaptionSimilarity(encoder)(batch)["caption_similarity"].to_pylist()
    # Letter case does not affect the score.
    assert scores[0] == scores[1] == scores[2] > 0.1
    # The subject counts even though it comes after the first 64 tokens.
    assert scores[3] > 0.08 > scores[4]
