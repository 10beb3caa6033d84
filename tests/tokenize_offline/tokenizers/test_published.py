"""The adapters, compared with results of the authors' code (see seeded.py)."""

import hashlib
import shutil

import numpy as np
import pytest
import torch

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import decode as decode_file
from nextscale.infra.image.pixels import resize_crop
from nextscale.tokenize_offline.codes import decode, extract, to_unit
from nextscale.tokenize_offline.correction import Correction
from nextscale.tokenize_offline.metrics import mse, psnr_db
from nextscale.tokenize_offline.protocol import parse_tokenizer, tokenizer_id
from nextscale.tokenize_offline.published import tensors
from nextscale.tokenize_offline.testing import TokenizerTests
from tests.tokenize_offline.tokenizers.seeded import DATA, read_shapes, seeded_image, seeded_weights

CPU = torch.device("cpu")
LEVELS = {
    "var": 256,
    "switti": 256,
    "infinity": 256,
    "tokenflow_clip": 256,
    "tokenflow_siglip": 384,
}


def architecture(name):
    return "var" if name == "switti" else name


@pytest.mark.integration
@pytest.mark.parametrize("name", LEVELS)
def test_codes_and_pixels_are_those_of_the_authors(narrow, name):
    # `narrow` selects a narrow network with seeded weights, for which the authors' results are
    # stored.
    tokenizer = parse_tokenizer(narrow(name))
    expected = np.load(DATA / f"{architecture(name)}.npz")
    network = tokenizer.load(CPU)
    schedule = tokenizer.schedules.nearest(3, 4, LEVELS[name])
    image = seeded_image(*tokenizer.schedules.image_size(schedule))
    codes = extract(network, [image], ["a"], schedule, Correction(rate=0)).target_codes
    # A few codes may differ, because another processor may round differently.
    assert (codes == expected["codes"]).mean() >= 0.99

    # Their codes decode to their pixels, of which every 16th row and column is stored.
    their_codes = torch.from_numpy(expected["codes"].astype(np.int64))
    pixels = network.decode(network.codebook.accumulate(their_codes, schedule.grids)[-1])
    np.testing.assert_allclose(pixels[0, :, ::16, ::16].clamp(-1, 1), expected["pixels"], atol=1e-3)


@pytest.mark.parametrize("name", ["var", "infinity", "tokenflow_clip", "tokenflow_siglip"])
def test_the_adapters_accept_tensors_with_the_published_shapes(narrow, name, monkeypatch):
    shapes = read_shapes(name, narrow=False)
    empty = {key: torch.empty(shape, device="meta") for key, shape in shapes.items()}
    monkeypatch.setattr(tensors, "read_weights", lambda _: empty)
    tokenizer = parse_tokenizer(narrow(name))
    network = tokenizer.load(torch.device("meta"))
    schedule = tokenizer.schedules.nearest(1, 1, LEVELS[name])
    pixels = torch.empty(1, 3, *tokenizer.schedules.image_size(schedule), device="meta")
    assert network.decode(network.encode(pixels)).shape == pixels.shape


@pytest.mark.integration
@pytest.mark.parametrize("name", LEVELS)
def test_published_weights_reconstruct_a_photograph(name, photos):
    # A name such as "tokenflow_clip" contains the tokenizer and its encoder.
    use, _, encoder = name.partition("_")
    try:
        tokenizer = parse_tokenizer({"use": use} | ({"encoder": encoder} if encoder else {}))
    except ConfigError as error:
        if "cannot download" not in str(error) or "HTTP 404" in str(error):
            raise
        pytest.skip("the published weights cannot be downloaded")
    network = tokenizer.load(CPU)
    schedule = tokenizer.schedules.nearest(1, 1, LEVELS[name])
    photo = decode_file((photos / "chelsea.png").read_bytes()).rgb
    image = resize_crop(photo, *tokenizer.schedules.image_size(schedule))[0]
    noisy = extract(network, [image], ["a"], schedule, Correction()).input_codes
    plain = extract(network, [image], ["a"], schedule, Correction(rate=0)).input_codes
    # The limits are PSNRs in dB. Codes with noise may lose some quality.
    assert psnr_db(mse(image, decode(network, plain, schedule)[0])) > 20
    assert psnr_db(mse(image, decode(network, noisy, schedule)[0])) > 17


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (
            {"decoder.up.3.block.1.conv2.bias": None},
            r"`decoder.up.3.block.1.conv2.bias` is missing",
        ),
        ({"encoder.mid.attn_1.qkv.weight": None}, r"`encoder.mid.attn_1.q.weight` is missing"),
        ({"encoder.extra.weight": torch.ones(1)}, r"`encoder.extra.weight` is unexpected"),
        ({"quantize.embedding.weight": torch.ones(8, 32)}, r"is \[8, 32\], expected \[4096, 32\]"),
        ({"encoder.conv_in.weight": torch.ones(7, 3, 3, 3)}, r"is \[7, 3, 3, 3\]"),
    ],
)
def test_a_missing_unexpected_or_misshapen_tensor_is_named(tmp_path, change, message):
    # The value None in `change` removes a tensor.
    weights = {k: v for k, v in (seeded_weights("var") | change).items() if v is not None}
    torch.save(weights, tmp_path / "other.pth")
    with pytest.raises(ConfigError, match=f"other.pth is not the tokenizer of VAR .*{message}"):
        parse_tokenizer({"use": "var", "weights": f"{tmp_path}/other.pth"}).load(CPU)


def test_wrong_weight_files_and_bit_counts_are_reported(narrow, tmp_path):
    # The weights have 32 bits, but the settings ask for 16.
    with pytest.raises(ConfigError, match=r"with 16 bits .*\[32, 128, 3, 3\], expected \[16, "):
        parse_tokenizer(narrow("infinity") | {"bits": 16, "file": "infinity_vae_d32reg.pth"}).load(
            CPU
        )

    # The file contains a `Path` object, which PyTorch's safe loader rejects.
    torch.save({"weights": tmp_path}, tmp_path / "object.pth")
    with pytest.raises(
        ConfigError, match=r"object\.pth cannot be loaded: Weights only load failed"
    ):
        parse_tokenizer({"use": "var", "weights": f"{tmp_path}/object.pth"}).load(CPU)

    # Neither the folder nor the path leads to a weight file.
    for weights in (str(tmp_path), "models/missing.pth"):
        with pytest.raises(ConfigError, match=r"\.pth does not exist: set `weights`"):
            parse_tokenizer({"use": "var", "weights": weights})


def test_a_hub_id_can_select_a_revision(hub, tmp_path):
    folder = tmp_path / "published/vae"
    folder.mkdir(parents=True)
    for tag in ("v1", "v2"):
        # The file's content is its tag, which shows what revision was downloaded.
        (folder / "vae.pth").write_text(tag)
        hub.publish("lab/var", folder.parent, tag)
    for settings, tag in (
        ({"weights": "lab/var"}, "v2"),
        ({"weights": "lab/var@v1"}, "v1"),
        ({"weights": "lab/var", "revision": "v1"}, "v1"),
    ):
        tokenizer = parse_tokenizer({"use": "var", "file": "vae/vae.pth", **settings})
        assert tokenizer.path.read_text() == tag
        assert tokenizer.identity == hashlib.sha256(tag.encode()).hexdigest()


def test_infinity_accepts_tensor_names_without_its_wrapper_modules(narrow, tmp_path):
    renamed_weights = {
        key.replace(".conv.weight", ".weight").replace(".norm.weight", ".weight"): value
        for key, value in seeded_weights("infinity").items()
    }
    torch.save({"vae": renamed_weights}, tmp_path / "plain.pth")
    networks = [
        parse_tokenizer(narrow("infinity") | changes).load(CPU)
        for changes in ({}, {"weights": f"{tmp_path}/plain.pth"})
    ]
    pixels = torch.rand(1, 3, 32, 32)
    assert networks[0].encode(pixels).equal(networks[1].encode(pixels))


def test_the_id_depends_on_the_weights_but_not_on_their_path(narrow, tmp_path):
    tokenizer = parse_tokenizer(narrow("var"))
    shutil.copy(tokenizer.path, tmp_path / "copy.pth")
    moved = parse_tokenizer({"use": "var", "weights": f"{tmp_path}/copy.pth"})
    assert tokenizer_id(moved) == tokenizer_id(tokenizer)
    torch.save(seeded_weights("var") | {"quant_conv.bias": torch.ones(32)}, moved.path)
    assert tokenizer_id(moved) != tokenizer_id(tokenizer)


@pytest.mark.integration
class TestProtocol(TokenizerTests):
    is_trained = False

    @pytest.fixture(autouse=True, scope="class", params=["var", "infinity", "tokenflow_clip"])
    @classmethod
    def choose(cls, narrow, request):
        cls.tokenizer = parse_tokenizer(narrow(request.param))

    @torch.inference_mode()
    def test_bf16_gives_nearly_the_same_features_and_pixels(self):
        pixels = to_unit([seeded_image(32, 32)])
        features = self.network.encode(pixels)
        with torch.autocast("cpu", torch.bfloat16):
            rounded = self.network.encode(pixels), self.network.decode(features)
        for half, exact in zip(rounded, (features, self.network.decode(features)), strict=True):
            # The error is above 0, which shows that autocast was in effect, and below 10%.
            assert 0 < (half - exact).norm() < 0.1 * exact.norm()
