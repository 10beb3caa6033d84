import dataclasses
import hashlib
import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays
from safetensors.torch import load_file, save_file

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError
from nextscale.operators.operator import prepare_operators
from nextscale.tokenize_offline import checkpoint
from nextscale.tokenize_offline.extract_codes import ExtractCodes
from nextscale.tokenize_offline.model.siglip2 import Siglip2Settings
from nextscale.tokenize_offline.model.tokenizer import Tokenizer, TokenizerSettings
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale

SMALL = TokenizerSettings(
    num_codes=32, encoder_channels=(8, 8, 8), decoder_channels=(8, 8, 8), semantic_channels=(8, 8)
)
LIKE_FULL = dataclasses.replace(
    SMALL,
    semantic_encoder="siglip2",
    siglip2=Siglip2Settings(
        hidden_size=24, intermediate_size=40, num_layers=3, num_heads=2, num_patches=16
    ),
    teacher_dim=24,
    semantic_decoder_layers=1,
    semantic_decoder_heads=2,
)


def saved(folder: Path, settings: TokenizerSettings = SMALL) -> Path:
    torch.manual_seed(0)
    path = folder / "small.safetensors"
    checkpoint.save(Tokenizer(settings), path)
    return path


@pytest.mark.parametrize("settings", [SMALL, LIKE_FULL])
def test_loading_a_checkpoint_twice_gives_the_same_features(
    tmp_path: Path, settings: TokenizerSettings
) -> None:
    path = saved(tmp_path, settings)
    first = checkpoint.load(path)
    second = checkpoint.load(path)
    assert first.settings == settings
    assert not first.training
    assert {p.dtype for p in first.parameters()} == {torch.float32}
    pixels = torch.randn(1, 3, 64, 64)
    assert torch.equal(first.encode(pixels), second.encode(pixels))


def test_the_identity_is_stable_and_changes_with_the_settings(tmp_path: Path) -> None:
    path = saved(tmp_path)
    identity = checkpoint.identity(path)
    assert identity == checkpoint.identity(path)
    settings_path = path.with_suffix(".json")
    settings = json.loads(settings_path.read_text())
    settings_path.write_text(json.dumps(settings | {"pixel_weight": 9.0}))
    assert checkpoint.identity(path) != identity


def test_identity_is_the_hash_of_both_files(tmp_path: Path) -> None:
    path = saved(tmp_path)
    content = path.read_bytes() + path.with_suffix(".json").read_bytes()
    assert checkpoint.identity(path) == hashlib.blake2b(content, digest_size=16).hexdigest()


def test_loading_and_saving_a_checkpoint_keeps_its_identity(tmp_path: Path) -> None:
    path = saved(tmp_path, LIKE_FULL)
    identity = checkpoint.identity(path)
    checkpoint.save(checkpoint.load(path), path)
    assert checkpoint.identity(path) == identity

    # No temporary file remains, and both files have the same permissions.
    assert sorted(p.name for p in tmp_path.iterdir()) == ["small.json", "small.safetensors"]
    assert path.stat().st_mode == path.with_suffix(".json").stat().st_mode


def test_weights_outside_the_range_of_float16_are_stored_in_bfloat16(tmp_path: Path) -> None:
    tokenizer = Tokenizer(LIKE_FULL)
    # 3e5 is above the largest value of float16 (65,504), and 1e-9 is below its smallest.
    extremes = {"patches.weight": 3e5, "positions": 1e-9}
    encoder = dict(tokenizer.semantic_encoder[0].named_parameters())
    for name, value in extremes.items():
        torch.nn.init.normal_(encoder[name], std=value)
    checkpoint.save(tokenizer, tmp_path / "full.safetensors")
    stored = load_file(tmp_path / "full.safetensors")
    for name, value in tokenizer.state_dict().items():
        if name.removeprefix("semantic_encoder.0.") in extremes:
            assert stored[name].dtype == torch.bfloat16
            # bfloat16 has 8 significant bits.
            torch.testing.assert_close(stored[name].float(), value, rtol=2**-8, atol=0)
        else:
            assert stored[name].dtype == torch.float16
            # float16 has 11 significant bits, and its smallest positive value is 6e-8.
            torch.testing.assert_close(stored[name].float(), value, rtol=2**-10, atol=6e-8)


@given(arrays(np.float32, 5, elements=st.floats(-(2.0**100), 2.0**100, width=32)))
def test_narrow_chooses_the_16_bit_type_with_the_smaller_error(values: np.ndarray) -> None:
    tensor = torch.from_numpy(values)
    narrowed = checkpoint.narrow(tensor).double()
    assert narrowed.isfinite().all()
    for dtype in (torch.float16, torch.bfloat16):
        converted = tensor.to(dtype).double()
        max_error = (converted - tensor.double()).abs().max()
        # `narrow` minimises the sum of 5 squared errors, so one error may be sqrt(5) times larger.
        assert (narrowed - tensor.double()).abs().max() <= 5**0.5 * max_error * (1 + 1e-6)


def refused(path: Path, message: str) -> None:
    with pytest.raises(ConfigError, match=message) as caught:
        checkpoint.load(path)
    assert "\n" not in str(caught.value)


def test_weights_and_settings_that_do_not_fit_are_rejected(tmp_path: Path) -> None:
    path = saved(tmp_path)
    # The small weights get the settings of the larger bundled tokenizer.
    shutil.copy(checkpoint.bundled().with_suffix(".json"), path.with_suffix(".json"))
    refused(path, "cannot be loaded: Error.* in loading state_dict for Tokenizer")


def test_missing_and_unexpected_weights_are_rejected(tmp_path: Path) -> None:
    path = saved(tmp_path)
    weights = load_file(path)
    save_file({**weights, "more": torch.zeros(2)}, path)
    refused(path, "Unexpected key.*more")
    del weights["quantizer.pixel"]
    save_file(weights, path)
    refused(path, "Missing key.*quantizer.pixel")


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("small.safetensors", b"", "small.safetensors cannot be loaded"),
        ("small.safetensors", b"weights" * 9, "small.safetensors cannot be loaded"),
        ("small.json", b"{", "settings .*small.json: Expecting"),
        ("small.json", b"[]", "small.json: expected an object, not list"),
        ("small.json", b"\xff", "small.json: .*utf-8"),
        ("small.json", b'{"codes": 5}', "small.json: unknown key `codes`"),
        ("small.json", b'{"num_codes": 0}', "small.json: .*num_codes is 0: use"),
        ("small.json", b'{"semantic_encoder": "siglip2"}', "small.json: .*siglip2 is missing"),
    ],
)
def test_broken_files_are_reported(tmp_path: Path, name: str, content: bytes, message: str) -> None:
    path = saved(tmp_path)
    (tmp_path / name).write_bytes(content)
    refused(path, message)


def test_a_missing_file_is_named(tmp_path: Path) -> None:
    refused(tmp_path / "none.safetensors", r"none.safetensors does not exist")
    path = saved(tmp_path)
    path.with_suffix(".json").unlink()
    refused(path, r"small.json does not exist")


def test_the_bundled_checkpoint_is_small() -> None:
    assert checkpoint.bundled().stat().st_size <= 8 * 10**6
    assert checkpoint.read_settings().num_codes == 4096


def test_settings_of_older_checkpoints_still_fit_the_bundled_weights() -> None:
    """Settings files may lack newer fields, which have defaults."""
    older_settings = {
        "semantic_encoder": "convolutions", "num_codes": 4096, "semantic_dim": 8, "pixel_dim": 16,
        "pixel_weight": 2.0, "encoder_channels": [64, 128, 160], "encoder_blocks": [1, 1, 2],
        "decoder_channels": [160, 128, 64], "decoder_blocks": [2, 2, 2],
        "semantic_channels": [64, 80], "teacher_dim": 112,
    }  # fmt: skip
    settings = build(TokenizerSettings, older_settings)
    with torch.device("meta"):
        shapes = {n: v.shape for n, v in Tokenizer(settings).state_dict().items()}
    stored_shapes = {n: v.shape for n, v in load_file(checkpoint.bundled()).items()}
    assert shapes == stored_shapes


def test_a_failed_save_keeps_the_previous_weights_and_settings(tmp_path: Path) -> None:
    path = saved(tmp_path)
    identity_before = checkpoint.identity(path)
    # A folder with the name of the temporary file makes writing the settings fail.
    (tmp_path / ".small.json.partial").mkdir()
    other_tokenizer = Tokenizer(dataclasses.replace(SMALL, num_codes=64))
    with pytest.raises(IsADirectoryError):
        checkpoint.save(other_tokenizer, path)
    assert checkpoint.identity(path) == identity_before
    checkpoint.load(path)


def test_a_node_without_the_files_is_found_before_the_work(tmp_path: Path) -> None:
    path = saved(tmp_path)
    operator = ExtractCodes(tokenizer=Nextscale(str(path)), level=64)
    prepare_operators([operator])
    path.unlink()
    with pytest.raises(ConfigError, match="does not exist"):
        prepare_operators([operator])


def test_the_codebook_alone_equals_that_of_the_whole_tokenizer() -> None:
    alone = checkpoint.load_codebook()
    whole = checkpoint.load().codebook
    for name in ("vectors", "gains", "embeddings"):
        assert torch.equal(getattr(alone, name), getattr(whole, name))
