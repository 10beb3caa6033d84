import dataclasses
from pathlib import Path
from typing import Any

import pytest
import torch

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.lab.tokenizer_training.recipe import TrainTokenizer
from nextscale.tokenize_offline.model.siglip2 import Siglip2Settings
from nextscale.tokenize_offline.model.tokenizer import (
    ResidualBlock,
    Tokenizer,
    TokenizerSettings,
    double_decoder,
)

SMALL = TokenizerSettings(
    num_codes=32,
    encoder_channels=(8, 8, 8),
    decoder_channels=(8, 8, 8),
    semantic_channels=(8, 8),
    teacher_dim=12,
)
# These settings have the architecture of the full tokenizer, with tiny sizes.
LIKE_FULL = dataclasses.replace(
    SMALL,
    semantic_encoder="siglip2",
    siglip2=Siglip2Settings(
        hidden_size=24, intermediate_size=40, num_layers=3, num_heads=2, num_patches=16
    ),
    semantic_decoder_layers=2,
    semantic_decoder_heads=3,
)
RECIPES = Path(__file__).parents[3] / "pipelines/recipes/built_in"


def trained(settings: TokenizerSettings, std: float = 0.1) -> Tokenizer:
    """Return a tokenizer with random weights, in which no block is an identity."""
    torch.manual_seed(0)
    tokenizer = Tokenizer(settings)
    for parameter in tokenizer.parameters():
        torch.nn.init.normal_(parameter, std=std)
    return tokenizer


@pytest.mark.parametrize("settings", [SMALL, LIKE_FULL])
@pytest.mark.parametrize("size", [(16, 16), (64, 256), (240, 272)])
def test_any_image_size_that_is_a_multiple_of_16_is_encoded_and_decoded(
    settings: TokenizerSettings, size: tuple[int, int]
) -> None:
    tokenizer = Tokenizer(settings)
    pixels = torch.randn(2, 3, *size)
    features = tokenizer.encode(pixels)
    # The features have 8 semantic and 16 pixel channels. The teacher has 12 channels.
    assert features.shape == (2, 24, size[0] // 16, size[1] // 16)
    assert tokenizer.decode(features).shape == pixels.shape
    assert tokenizer.decode_semantics(features).shape == (2, 12, size[0] // 16, size[1] // 16)


@pytest.mark.parametrize("settings", [SMALL, LIKE_FULL])
def test_the_semantic_decoder_reads_only_the_semantic_channels(settings: TokenizerSettings) -> None:
    tokenizer = trained(settings)
    features = torch.randn(1, 24, 4, 4)
    changed = features.clone()
    # The first 8 channels are the semantic channels.
    changed[:, 8:] = 0
    assert torch.equal(tokenizer.decode_semantics(features), tokenizer.decode_semantics(changed))
    assert not torch.equal(tokenizer.decode(features), tokenizer.decode(changed))


def test_a_new_residual_block_is_an_identity() -> None:
    block = ResidualBlock(8)
    x = torch.randn(1, 8, 5, 5)
    assert torch.equal(block(x), x)


@pytest.mark.parametrize("settings", [SMALL, LIKE_FULL])
def test_doubling_the_decoder_changes_no_output(
    settings: TokenizerSettings,
) -> None:
    tokenizer = trained(dataclasses.replace(settings, decoder_blocks=(1, 2, 1)))
    larger = double_decoder(tokenizer)
    assert larger.settings.decoder_blocks == (2, 4, 2)
    features = torch.randn(1, 24, 3, 4)
    assert torch.equal(larger.decode(features), tokenizer.decode(features))
    assert torch.equal(larger.decode_semantics(features), tokenizer.decode_semantics(features))
    assert torch.equal(larger.quantizer.pixel, tokenizer.quantizer.pixel)
    pixels = torch.randn(1, 3, 48, 64)
    assert torch.equal(larger.encode(pixels), tokenizer.encode(pixels))

    # The decoders have 1 + 2 + 1 and 2 + 4 + 2 residual blocks.
    num_blocks = [
        sum(isinstance(module, ResidualBlock) for module in network.pixel_decoder)
        for network in (tokenizer, larger)
    ]
    assert num_blocks == [4, 8]


def test_standardize_uses_the_teachers_mean_and_deviation() -> None:
    tokenizer = Tokenizer(SMALL)
    tokenizer.teacher_mean.fill_(3)
    tokenizer.teacher_deviation.fill_(2)
    # The expected value is (7 - 3) / 2.
    assert torch.equal(
        tokenizer.standardize(torch.full((1, 12, 2, 2), 7.0)), torch.full((1, 12, 2, 2), 2.0)
    )


def test_the_semantic_encoder_is_global_and_the_pixel_encoder_is_local() -> None:
    tokenizer = trained(LIKE_FULL, std=0.3)
    pixels = torch.randn(1, 3, 64, 160)
    changed = pixels.clone()
    # Only the top left cell of 16 x 16 pixels changes.
    changed[:, :, :16, :16] += 1
    is_different = tokenizer.encode(pixels) != tokenizer.encode(changed)
    # The first 8 channels are the semantic channels.
    semantic, pixel = is_different.tensor_split([8], dim=1)

    # The semantic features of every cell change.
    assert semantic.any(dim=1).all()
    # The pixel features change in the top left cell, but not in the rightmost column.
    assert pixel[..., 0, 0].any()
    assert not pixel[..., -1].any()


def test_all_encoder_and_decoder_weights_of_the_full_architecture_get_gradients() -> None:
    tokenizer = trained(LIKE_FULL)
    features = tokenizer.encode(torch.randn(1, 3, 32, 48))
    (
        tokenizer.decode(features).square().sum()
        + tokenizer.decode_semantics(features).square().sum()
    ).backward()
    # Only the quantizer is unused, because the features are decoded without quantization.
    names_without_gradient = {name for name, p in tokenizer.named_parameters() if p.grad is None}
    assert names_without_gradient == {
        "quantizer.semantic",
        "quantizer.pixel",
        "quantizer.log_magnitude",
    }
    assert all(p.grad.any() for p in tokenizer.pretrained() if p.grad is not None)


def test_only_the_siglip2_encoder_counts_as_pretrained() -> None:
    assert list(Tokenizer(SMALL).pretrained()) == []
    tokenizer = Tokenizer(LIKE_FULL)
    names = {id(p): name for name, p in tokenizer.named_parameters()}
    pretrained = {names[id(p)] for p in tokenizer.pretrained()}
    # The first module of the semantic encoder is SigLIP 2.
    assert pretrained == {n for n in names.values() if n.startswith("semantic_encoder.0.")}


def test_the_encoder_gives_nearly_the_same_features_in_bfloat16() -> None:
    tokenizer = trained(LIKE_FULL)
    pixels = torch.randn(2, 3, 64, 96)
    with torch.no_grad():
        fp32_features = tokenizer.encode(pixels)
        with torch.autocast("cpu", torch.bfloat16):
            bf16_features = tokenizer.encode(pixels).float()
    # The squared error is below 0.1% of the features' mean square.
    assert (bf16_features - fp32_features).square().mean() < 1e-3 * fp32_features.square().mean()
    # The small difference shows that autocast was in effect.
    assert not torch.equal(bf16_features, fp32_features)


def test_the_full_recipe_has_the_papers_sizes() -> None:
    recipe = config.load(TrainTokenizer, RECIPES / "train_tokenizer_full.yaml")
    with torch.device("meta"):
        tokenizer = Tokenizer(recipe.tokenizer)
    million_parameters = {
        name: round(sum(p.numel() for p in part.parameters()) / 1e6)
        for name, part in tokenizer.named_children()
    }
    # This is SigLIP 2 so400m without its last layer and its pooling.
    assert million_parameters["semantic_encoder"] == 399
    assert 29 <= million_parameters["pixel_encoder"] <= 35
    # The recipe has 32 semantic and 8 pixel channels.
    assert tokenizer.encode(torch.empty(1, 3, 256, 512, device="meta")).shape == (1, 40, 16, 32)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"num_codes": 0}, "num_codes is 0"),
        ({"semantic_encoder": "siglip2"}, "siglip2 is missing: set its sizes"),
        ({"siglip2": {}}, "siglip2 is set but not used: set semantic_encoder"),
        ({"semantic_encoder": "siglip"}, "choose one of convolutions, siglip2"),
        (
            {"semantic_encoder": "siglip2", "siglip2": {"hidden_size": 100}},
            r"`tokenizer.siglip2`: hidden_size is 100: use a multiple of num_heads, 16",
        ),
        ({"pixel_weight": float("nan")}, "pixel_weight` is nan: use a number"),
        ({"encoder_channels": [8, 0, 8]}, r"encoder_channels is \[8, 0, 8\]: use 1 or more"),
        ({"decoder_blocks": [1, 1, -1]}, "decoder_blocks contain a negative number: use 0"),
        ({"semantic_decoder_heads": 0}, "semantic_decoder_heads is 0"),
        ({"semantic_decoder_layers": -1}, "semantic_decoder_layers is -1"),
        ({"semantic_decoder_layers": 1, "teacher_dim": 100}, "use a divisor of teacher_dim, 100"),
    ],
)
def test_impossible_settings_are_rejected(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message) as caught:
        config.build(TokenizerSettings, changes, "tokenizer")
    assert "\n" not in str(caught.value)
