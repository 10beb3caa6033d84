"""Our encoder compared with that of `transformers`, with tiny random weights."""

import json
import shutil
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.paper_schedules import ROWS
from nextscale.lab.tokenizer_training.teacher import initialise
from nextscale.tokenize_offline import checkpoint
from nextscale.tokenize_offline.model import siglip2
from nextscale.tokenize_offline.model.siglip2 import Siglip2Settings
from nextscale.tokenize_offline.model.tokenizer import Tokenizer, TokenizerSettings

transformers = pytest.importorskip("transformers")

TINY = Siglip2Settings(
    hidden_size=24, intermediate_size=40, num_layers=3, num_heads=2, num_patches=9
)
TOKENIZER = TokenizerSettings(
    semantic_encoder="siglip2",
    siglip2=TINY,
    num_codes=16,
    semantic_dim=4,
    pixel_dim=4,
    encoder_channels=(8, 8, 8),
    decoder_channels=(8, 8, 8),
    teacher_dim=24,
    semantic_decoder_layers=1,
    semantic_decoder_heads=2,
)


def write(folder: Path, **changes: Any) -> Path:
    """Save a model with a vision and a text encoder, as on the hub."""
    torch.manual_seed(0)
    vision = {
        "hidden_size": 24,
        "intermediate_size": 40,
        "num_hidden_layers": 3,
        "num_attention_heads": 2,
        "num_patches": 9,
    }
    text = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "vocab_size": 9}
    config = transformers.Siglip2Config(
        vision_config=vision | changes, text_config=text | {"num_attention_heads": 1}
    )
    model = transformers.Siglip2Model(config)
    for parameter in model.parameters():  # This includes the biases, which start at 0.
        torch.nn.init.normal_(parameter, std=0.2)
    model.save_pretrained(folder)
    return folder


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write(tmp_path_factory.mktemp("siglip2") / "naflex")


def theirs(source: Path, images: list[np.ndarray[Any, Any]], patches: int) -> list[Tensor]:
    """Return each image's features [C, h, w] from `transformers`, which pads and masks them."""
    processor = transformers.Siglip2ImageProcessor()
    inputs = processor(
        images, max_num_patches=patches, do_resize=False, return_tensors="pt",
        input_data_format="channels_last",
    )  # fmt: skip
    model = transformers.Siglip2VisionModel.from_pretrained(source).eval()
    with torch.no_grad():
        states = model(**inputs, output_hidden_states=True).hidden_states
    assert len(states) == model.config.num_hidden_layers + 1
    shapes = [tuple(shape) for shape in inputs["spatial_shapes"].tolist()]
    return [
        state[: h * w].T.reshape(-1, h, w) for state, (h, w) in zip(states[-2], shapes, strict=True)
    ]


def unit(image: np.ndarray[Any, Any]) -> Tensor:
    return torch.from_numpy(image).permute(2, 0, 1)[None].float() / 127.5 - 1


def test_features_are_those_of_transformers_on_any_rectangle(source: Path) -> None:
    rng = np.random.default_rng(0)
    sizes = [(48, 48), (32, 96), (96, 32), (16, 80), (112, 48)]
    images = [rng.integers(0, 256, (*size, 3), dtype=np.uint8) for size in sizes]
    settings, encoder = siglip2.read(source)
    assert settings == TINY
    # `transformers` pads each image to 24 patches.
    expected = theirs(source, images, patches=24)
    with torch.no_grad():
        for image, (height, width), features in zip(images, sizes, expected, strict=True):
            our_features = encoder(unit(image))
            # The encoder has 24 channels, and a patch has 16 x 16 = 256 pixels.
            assert our_features.shape == (1, 24, height // 16, width // 16)
            torch.testing.assert_close(our_features[0], features, atol=2e-5, rtol=1e-5)

            # The features also equal those of `transformers` without padding.
            (unpadded,) = theirs(source, [image], patches=height * width // 256)
            torch.testing.assert_close(our_features[0], unpadded, atol=2e-5, rtol=1e-5)

            # Another image in the batch does not change the features.
            batch_features = encoder(torch.cat([unit(image), -unit(image)]))
            torch.testing.assert_close(batch_features[0], our_features[0], atol=2e-5, rtol=1e-5)
        # The comparison distinguishes height from width: a transposed image has other features.
        transposed_features = encoder(unit(images[1]).mT).mT
        assert (transposed_features - encoder(unit(images[1]))).abs().max() > 0.1


def test_the_encoder_handles_the_largest_image_of_level_1024(source: Path) -> None:
    _, encoder = siglip2.read(source)
    # The last grid of a schedule has one cell per patch. A square of level 1024 has 64 x 64 = 4096.
    schedule = max(ROWS, key=lambda s: s.grids[-1][0] * s.grids[-1][1])
    height, width = schedule.grids[-1]
    assert height * width >= 4096
    with torch.no_grad():
        features = encoder(torch.randn(1, 3, *schedule.image_size(1024)))
    assert features.shape == (1, 24, height, width)
    assert features.isfinite().all()


def test_the_encoder_starts_from_the_published_weights(source: Path) -> None:
    tokenizer = Tokenizer(TOKENIZER)
    # `semantic_encoder[0]` is SigLIP 2. Layer 1 is a new convolution, which must keep its weights.
    head = tokenizer.state_dict()["semantic_encoder.1.weight"].clone()
    initialise(tokenizer, source)
    _, encoder = siglip2.read(source)
    pixels = torch.randn(1, 3, 32, 48)
    assert torch.equal(tokenizer.semantic_encoder[0](pixels), encoder(pixels))
    assert torch.equal(tokenizer.state_dict()["semantic_encoder.1.weight"], head)

    # Exactly the parameters of SigLIP 2 count as pretrained.
    pretrained = {id(parameter) for parameter in tokenizer.pretrained()}
    assert pretrained == {id(p) for p in tokenizer.semantic_encoder[0].parameters()}
    assert len(pretrained) == len(list(encoder.parameters()))


def test_a_trained_tokenizer_needs_no_transformers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "full.safetensors"
    checkpoint.save(Tokenizer(TOKENIZER), path)
    monkeypatch.setitem(sys.modules, "transformers", None)  # Importing it now fails.
    # The features have 4 semantic and 4 pixel channels for each cell of 16 x 16 pixels.
    assert checkpoint.load(path).encode(torch.zeros(1, 3, 32, 48)).shape == (1, 8, 2, 3)


def test_weights_that_do_not_match_the_settings_are_reported(source: Path) -> None:
    deeper_settings = replace(TOKENIZER, siglip2=replace(TINY, num_layers=4))
    with pytest.raises(ConfigError, match=r"siglip2.num_layers is 4, .* has 3: set it to 3"):
        initialise(Tokenizer(deeper_settings), source)

    # This tokenizer does not have a SigLIP 2 encoder at all.
    with pytest.raises(ConfigError, match="set it to initialize"):
        initialise(Tokenizer(TokenizerSettings(num_codes=4)), source)


def test_a_folder_with_only_the_vision_tower_gives_the_same_features(
    source: Path, tmp_path: Path
) -> None:
    transformers.Siglip2VisionModel.from_pretrained(source).save_pretrained(tmp_path)
    pixels = torch.randn(1, 3, 32, 48)
    # `read` returns the settings and the encoder.
    assert torch.equal(siglip2.read(tmp_path)[1](pixels), siglip2.read(source)[1](pixels))


def broken(case: str, source: Path, folder: Path) -> str:
    """Return a copy of the source with one mistake."""
    shutil.copytree(source, folder)
    weights = folder / "model.safetensors"
    config = folder / "config.json"
    tree = json.loads(config.read_text())
    if case == "torn":
        weights.write_bytes(weights.read_bytes()[:1000])
    elif case == "no weights":
        weights.unlink()
    elif case == "no JSON":
        config.write_text("{")
    else:
        vision = tree["vision_config"]
        changes = {
            "wider": {"hidden_size": 48},
            "more layers": {"num_hidden_layers": 5},
            "patch 14": {"patch_size": 14},
            "other activation": {"hidden_act": "relu"},
        }
        vision.update(changes.get(case, {}))
        if case == "other model":
            tree["model_type"] = "bert"
        config.write_text(json.dumps(tree))
    return str(folder)


@pytest.mark.parametrize(
    ("case", "message"),
    [
        ("torn", "cannot be loaded"),
        ("no weights", "cannot be loaded: .*model.safetensors"),
        ("no JSON", "cannot be loaded"),
        ("other model", "has the model type 'bert': use a SigLIP 2 model"),
        ("wider", "cannot be loaded: .*mismatch"),
        ("more layers", "is incomplete: `encoder.layers.3"),
        ("patch 14", "cannot be loaded: .*mismatch"),
        ("other activation", "has hidden_act relu: only gelu_pytorch_tanh is supported"),
    ],
)
def test_a_broken_source_gives_a_short_one_line_error(
    source: Path, tmp_path: Path, case: str, message: str
) -> None:
    with pytest.raises(ConfigError, match=message) as caught:
        siglip2.read(broken(case, source, tmp_path / "broken"))
    assert "\n" not in str(caught.value)
    assert len(str(caught.value)) < 500


@pytest.mark.parametrize("name", ["/nowhere/at/all", "./nowhere", "a/b/c", "nowhere/x y"])
def test_invalid_sources_are_rejected(name: str) -> None:
    with pytest.raises(ConfigError, match=r"neither a folder|cannot be loaded") as caught:
        siglip2.read(name)
    assert "\n" not in str(caught.value)


def test_a_hub_id_can_select_a_revision(hub, source: Path, tmp_path: Path) -> None:
    # The revision v1 has 3 layers, and the newest revision has 4.
    hub.publish("lab/siglip", source, "v1")
    hub.publish("lab/siglip", write(tmp_path / "deeper", num_hidden_layers=4))
    # `read` returns the settings and the encoder.
    assert siglip2.read("lab/siglip")[0].num_layers == 4
    assert torch.equal(
        siglip2.read("lab/siglip@v1")[1].positions, siglip2.read(source)[1].positions
    )
    with pytest.raises(ConfigError, match="nowhere: it is neither a folder nor on the hub"):
        siglip2.read("nowhere")


def test_a_hub_id_without_a_connection_gives_a_one_line_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    import huggingface_hub

    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(ConfigError, match=r"cannot download the model nobody/nothing: ") as caught:
        siglip2.read("nobody/nothing")
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"hidden_size": 25}, "hidden_size is 25: use a multiple of num_heads, 2"),
        ({"num_layers": 1}, "num_layers is 1"),
        ({"num_layers": 0}, "num_layers is 0: use a positive number"),
        ({"num_patches": 10}, "num_patches is 10: use a square"),
        ({"patch_size": 14}, "patch_size is 14: use 16"),
    ],
)
def test_impossible_sizes_are_rejected(changes: dict[str, int], message: str) -> None:
    sizes = {"hidden_size": 24, "num_heads": 2, "num_layers": 3}
    with pytest.raises(ValueError, match=message):
        Siglip2Settings(**sizes | changes)


@pytest.mark.integration
def test_the_published_fixed_resolution_model_matches_transformers(
    request: pytest.FixtureRequest,
) -> None:
    name = request.getfixturevalue("siglip2")
    settings, encoder = siglip2.read(name)
    assert (settings.hidden_size, settings.num_layers, settings.num_patches) == (768, 12, 196)
    pixels = torch.rand(1, 3, 224, 224, generator=torch.Generator().manual_seed(0)) * 2 - 1
    model = transformers.SiglipVisionModel.from_pretrained(name, dtype=torch.float32).eval()
    with torch.no_grad():
        # Our encoder returns the second-to-last hidden state.
        expected = model(pixels, output_hidden_states=True).hidden_states[-2]
        features = encoder(pixels).flatten(2).mT
        # Other sizes work too: 96 x 224 pixels are 6 x 14 patches.
        assert encoder(pixels[:, :, :96]).shape == (1, 768, 6, 14)
    torch.testing.assert_close(features, expected, atol=2e-3, rtol=1e-3)
