"""The tokenizer `latent`: all architectures with random weights, and the default with real ones."""

import json
import pickle
from dataclasses import replace

import diffusers
import numpy as np
import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file, save_file

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import decode as decode_file
from nextscale.infra.image.pixels import resize_crop
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.tokenize_offline.codes import decode, extract, to_pixels, to_unit
from nextscale.tokenize_offline.correction import Correction
from nextscale.tokenize_offline.latent.calibrate import calibrate
from nextscale.tokenize_offline.metrics import mse, psnr_db
from nextscale.tokenize_offline.protocol import tokenizer_id
from nextscale.tokenize_offline.testing import TokenizerTests
from nextscale.tokenize_offline.tokenizers.latent import Latent, bundled_calibration
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale
from tests.tiers import nightly_except
from tests.tokenize_offline.tokenizers.autoencoders import ARCHITECTURES, write_autoencoder

CPU = torch.device("cpu")


@pytest.fixture(scope="module")
def images(photos):
    paths = sorted(path for path in photos.iterdir() if path.suffix in (".jpg", ".png"))
    return [decode_file(path.read_bytes()).rgb for path in paths]


def calibrated(model, images, path, bits=64):
    tokenizer = Latent(model=model, bits=bits)
    side = min(tokenizer.schedules.levels)
    small = [resize_crop(image, side, side)[0] for image in images]
    calibration = calibrate(tokenizer.files, tokenizer.schedules, small, bits, CPU)
    path.write_bytes(calibration.to_bytes())
    return replace(tokenizer, calibration=str(path))


@pytest.mark.parametrize("name", nightly_except(ARCHITECTURES, "stable_diffusion"))
@torch.inference_mode()
@pytest.mark.promise
def test_codes_approximate_the_latents_of_diffusers(name, images, tmp_path):
    model = write_autoencoder(tmp_path / "pipeline/vae", name)
    tokenizer = calibrated(str(tmp_path / "pipeline"), images[1:3], tmp_path / "calibration")
    assert {256, 512, 1024} <= {*tokenizer.schedules.levels}
    # The paper's schedule table has 41 aspect ratios.
    assert len(tokenizer.schedules.at(1024)) == 41
    network = tokenizer.load(CPU)
    # The image has the aspect ratio 2:3 at level 128.
    schedule = tokenizer.schedules.nearest(2, 3, 128)
    image = resize_crop(images[0], *tokenizer.schedules.image_size(schedule))[0]

    # Without quantization, the reconstruction equals that of diffusers.
    reference = getattr(diffusers, ARCHITECTURES[name][0]).from_pretrained(model)
    has_time_axis = name.startswith(("qwen", "wan"))
    pixels = to_unit([image])
    encoded = reference.encode(pixels.unsqueeze(2) if has_time_axis else pixels)
    latents = encoded.latent if name == "dc" else encoded.latent_dist.mode()
    expected = reference.decode(latents).sample.reshape(pixels.shape)
    features = network.encode(pixels)
    torch.testing.assert_close(network.decode(features), expected, atol=2e-3, rtol=0)

    # Each scale reduces the error.
    codes = extract(network, [image], ["a"], schedule, Correction(rate=0)).target_codes
    quantized = network.codebook.accumulate(torch.from_numpy(codes), schedule.grids)
    errors = [float((values - features).square().mean()) for values in quantized]
    assert errors == sorted(errors, reverse=True)
    # The codes have at least 0.5 bits for each latent value.
    assert errors[-1] < 0.5 * float(features.square().mean())

    # Encoding in bf16 adds little error.
    bf16_encoded = extract(network, [image], ["a"], schedule, Correction(rate=0), precision="bf16")
    bf16_features = network.codebook.accumulate(
        torch.from_numpy(bf16_encoded.target_codes), schedule.grids
    )[-1]
    assert (bf16_features - features).square().mean() < errors[-1] + 0.02 * features.square().mean()


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"_class_name": "VQModel"}, "because its class is VQModel: use a diffusers model"),
        ({"in_channels": 1}, "it reads 1 channels instead of RGB"),
        ({"block_out_channels": [8, 8]}, "it reduces images 2 times"),
    ],
)
def test_an_unsuitable_model_is_reported_before_its_weights_are_read(changes, message, tmp_path):
    config = {"_class_name": "AutoencoderKL", "block_out_channels": [8] * 4}
    (tmp_path / "config.json").write_text(json.dumps(config | changes))
    with pytest.raises(ConfigError, match=message):
        _ = Latent(model=str(tmp_path)).schedules


def test_the_identity_depends_on_the_calibration_and_the_weights(images, tmp_path):
    images = images[:2]
    # Both folders contain the same weights.
    first_model, second_model = (write_autoencoder(tmp_path / name) for name in "ab")
    tokenizer = calibrated(first_model, images, tmp_path / "all")
    assert tokenizer_id(replace(tokenizer, model=second_model)) == tokenizer_id(tokenizer)
    # The same images give the same identity, and fewer images give another.
    assert tokenizer_id(calibrated(first_model, images, tmp_path / "again")) == tokenizer_id(
        tokenizer
    )
    assert tokenizer_id(calibrated(first_model, images[1:], tmp_path / "x")) != tokenizer_id(
        tokenizer
    )

    # A calibration with other bits, an unreadable one and a missing one are rejected.
    with pytest.raises(ConfigError, match=r"64 bits.*`bits` .*32"):
        tokenizer_id(replace(tokenizer, bits=32))
    with pytest.raises(ConfigError, match=r"config\.json .*readable"):
        tokenizer_id(replace(tokenizer, calibration=f"{first_model}/config.json"))
    with pytest.raises(ConfigError, match=r"no calibration.*`nextscale pack`"):
        Latent(model=first_model).load(CPU)

    # A pickled tokenizer loads without the calibration file, as on another node.
    pickled = pickle.dumps(tokenizer)
    (tmp_path / "all").unlink()
    pickle.loads(pickled).load(CPU)

    # Weights that change after the calibration are rejected.
    write_autoencoder(tmp_path / "a", seed=1)
    with pytest.raises(ConfigError, match=r"other weights .*calibration"):
        tokenizer.prepare()


def test_missing_weights_are_not_replaced_by_random_ones(images, tmp_path):
    model = write_autoencoder(tmp_path / "a")
    file = tmp_path / "a/diffusion_pytorch_model.safetensors"
    weights = load_file(file)
    del weights["encoder.conv_in.bias"]
    save_file(weights, file)
    with pytest.raises(ConfigError, match=r"encoder\.conv_in\.bias"):
        calibrated(model, images, tmp_path / "calibration")
    file.unlink()
    with pytest.raises(ConfigError, match=r"it has no diffusion_pytorch_model\.safetensors"):
        Latent(model=model).prepare()


@pytest.mark.usefixtures("hub")
def test_the_default_needs_no_download_for_its_sizes_and_its_identity():
    assert Latent().schedules is PAPER
    # Other bundled calibrations would make all packs and models of users incompatible.
    assert tokenizer_id(Latent()) == "latent-61c566cd88f7c5b8"
    assert tokenizer_id(Latent(bits=64)) == "latent-94404e8967ac093d"
    assert Latent().calibration_path == str(bundled_calibration(32))


@pytest.mark.usefixtures("sd_vae")
class TestDefault(TokenizerTests):
    tokenizer = Latent()


@pytest.mark.nightly
@pytest.mark.usefixtures("sd_vae")
@torch.inference_mode()
def test_the_default_is_nearly_as_good_as_its_autoencoder(images):
    schedule = PAPER.nearest(1, 1, 256)
    astronaut = resize_crop(images[0], 256, 256)[0]
    network = Latent().load(CPU)
    features = network.encode(to_unit([astronaut]))
    unquantized = to_pixels(network.decode(features))[0]

    # Noise changes more than 20% of the codes before the last scale.
    noisy = extract(network, [astronaut], ["a"], schedule, Correction())
    last_scale_start = schedule.code_ends[-2]
    assert (noisy.input_codes != noisy.target_codes)[:, :last_scale_start].mean() > 0.2
    # No later scale corrects the noise of the last scale, so this scale uses its target codes.
    corrected = np.concatenate(
        [noisy.input_codes[:, :last_scale_start], noisy.target_codes[:, last_scale_start:]], axis=1
    )
    [reconstruction] = decode(network, corrected, schedule)
    # Quantization and noise together lose less than 2 dB.
    assert psnr_db(mse(astronaut, reconstruction)) > psnr_db(mse(astronaut, unquantized)) - 2

    # The default is better than the small bundled tokenizer.
    bundled_network = Nextscale().load(CPU)
    codes = extract(bundled_network, [astronaut], ["a"], schedule, Correction(rate=0)).target_codes
    assert psnr_db(mse(astronaut, reconstruction)) > psnr_db(
        mse(astronaut, decode(bundled_network, codes, schedule)[0])
    )

    # The first 30 of 900 codes contain the colours and the layout.
    [coarse] = decode(network, corrected, schedule, first_scales=4)
    # Both images are averaged to 4 x 4 blocks of 64 pixels per side.
    original, decoded = (F.avg_pool2d(to_unit([rgb]), 64) for rgb in (astronaut, coarse))
    assert (original - decoded).square().mean() < 0.2 * original.var()
