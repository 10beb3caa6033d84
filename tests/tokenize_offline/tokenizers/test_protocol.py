"""The protocol, with the bundled tokenizer, the example of the documentation, and faulty ones."""

import pickle
from dataclasses import dataclass, replace

import numpy as np
import pytest
import torch

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.codebook import from_bits, to_bits
from nextscale.infra.sequence.schedules import Schedules, square
from nextscale.tokenize_offline import checkpoint
from nextscale.tokenize_offline.codes import decode, extract
from nextscale.tokenize_offline.correction import Correction
from nextscale.tokenize_offline.extract_codes import ExtractCodes
from nextscale.tokenize_offline.protocol import find_tokenizer, parse_tokenizer, tokenizer_id
from nextscale.tokenize_offline.testing import TokenizerTests
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale
from tests.tokenize_offline.tokenizers.mosaic import Mosaic
from tests.tokenize_offline.tokenizers.seeded import seeded_image

CPU = torch.device("cpu")


class TestBundled(TokenizerTests):
    tokenizer = Nextscale()


class TestExample(TokenizerTests):
    tokenizer = Mosaic()


@dataclass(frozen=True)
class Faulty(Mosaic):
    fault: str

    def load(self, device):
        network = super().load(device)
        faults = {
            "random": {"encode": lambda _, x: network.encode(x + torch.randn_like(x))},
            "grid": {"encode": lambda _, x: network.encode(x)[:, :, 1:]},
            "negative": {"decode": lambda _, x: -network.decode(x)},
            "bits": {"codebook": replace(network.codebook, vectors=torch.eye(48)[:40])},
        }
        methods = {"encode": network.encode, "decode": network.decode, "codebook": network.codebook}
        return type("Network", (), methods | faults[self.fault])()


@pytest.mark.parametrize(
    ("fault", "test"),
    [
        ("random", "test_codes_do_not_depend_on_other_images"),
        ("grid", "test_features_and_pixels_fit_the_schedules"),
        ("negative", "test_images_are_reconstructed"),
        ("bits", "test_codebook_is_the_declared_one"),
    ],
)
def test_the_tokenizer_test_suite_fails_for_a_faulty_tokenizer(fault, test):
    suite = TokenizerTests()
    suite.tokenizer = Faulty(fault)
    with pytest.raises(AssertionError):
        getattr(suite, test)()


@pytest.mark.parametrize("num_bits", [1, 16, 32, 63, 64])
def test_to_bits_gives_the_unsigned_binary_digits_and_from_bits_inverts_it(num_bits):
    numbers = [0, 1, 2 ** (num_bits - 1), 2**num_bits - 1]
    codes = torch.from_numpy(np.array(numbers, np.uint64).astype(np.int64))
    bits = to_bits(codes, num_bits)
    assert ["".join(map(str, row)) for row in bits.int().tolist()] == [
        f"{number:0{num_bits}b}" for number in numbers
    ]
    assert from_bits(bits).equal(codes)


def test_later_scales_correct_flipped_bits():
    network = Mosaic().load(CPU)
    schedule = Mosaic.schedules.nearest(1, 1, 128)
    image = seeded_image(128, 128)
    ids = [str(number) for number in range(40)]
    plain = extract(network, [image], ["a"], schedule, Correction(rate=0))
    noisy = extract(network, [image] * 40, ids, schedule, Correction(rate=0.5, max_flipped=0.4))
    # XOR marks the bits in which input and target differ. A code of `Mosaic` has 48 bits.
    flipped = to_bits(torch.from_numpy(noisy.input_codes ^ noisy.target_codes), 48).numpy()
    assert np.array_equal(plain.input_codes, plain.target_codes)
    assert not flipped[~noisy.sampled].any()
    # The flip probability is uniform between 0 and `max_flipped`, so its mean is 0.2.
    assert flipped[noisy.sampled].mean() == pytest.approx(0.2, abs=0.03)
    # The same flips in the plain codes are not corrected.
    uncorrected = plain.input_codes ^ noisy.input_codes ^ noisy.target_codes
    corrected_error, uncorrected_error = (
        np.square(decode(network, codes, schedule) - image.astype(float)).mean()
        for codes in (noisy.input_codes, uncorrected)
    )
    # The correction reduces the squared error by more than 20%.
    assert corrected_error < 0.8 * uncorrected_error


def test_no_bits_are_flipped_if_max_flipped_is_zero():
    schedule = Mosaic.schedules.nearest(1, 1, 128)
    correction = Correction(rate=1, max_flipped=0)
    encoded = extract(Mosaic().load(CPU), [seeded_image(128, 128)], ["a"], schedule, correction)
    assert encoded.sampled.all()
    assert np.array_equal(encoded.input_codes, encoded.target_codes)


def test_a_tokenizer_with_other_schedules_has_another_id():
    # This subclass has the same name as `Mosaic`, and differs only in its schedules.
    other_tokenizer = type("Mosaic", (Mosaic,), {"schedules": Schedules({64: [square(1, 4)]})})()
    model_id = tokenizer_id(Mosaic())
    other_id = tokenizer_id(other_tokenizer)
    with pytest.raises(ConfigError, match=f"model has the tokenizer {model_id}, not {other_id}"):
        find_tokenizer(other_tokenizer, model_id, "model")

    # An empty setting falls back to the bundled tokenizer, whose id does not match either.
    with pytest.raises(ConfigError, match=r"not nextscale-\w+: set --tokenizer .* MODULE:CLASS"):
        find_tokenizer("", model_id, "model")


def test_a_worker_rejects_weights_that_differ_from_the_drivers(tmp_path):
    network = checkpoint.load()
    path = tmp_path / "t.safetensors"
    checkpoint.save(network, path)
    pickled = pickle.dumps(ExtractCodes(tokenizer=Nextscale(str(path))))

    # The file changes after the driver has pickled the operator. Reading `_network` loads it, as a
    # worker does.
    network.quantizer.pixel += 1
    checkpoint.save(network, path)
    with pytest.raises(
        ConfigError, match=r"worker has the tokenizer nextscale-\w+, the driver has"
    ):
        _ = pickle.loads(pickled)._network


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"tokenizer": "vaar"}, "unknown tokenizer `vaar`: did you mean `var`"),
        ({"tokenizer": {"use": "infinity", "bits": 65}}, "bits is 65: use 1 to 64"),
        ({"tokenizer": "var", "documents.level": 128}, "`documents`: level is 128: choose 256, "),
        ({"tokenize.operator.tokenizer": "var"}, "only set `tokenizer` at the top"),
        ({"tokenizer": "pathlib:Path"}, "not a dataclass with a method `load`"),
    ],
)
def test_invalid_tokenizer_settings_in_a_recipe_are_reported(changes, message):
    with pytest.raises(ConfigError, match=message):
        nextscale.load_recipe("demo", changes)


def test_a_missing_attribute_is_named():
    with pytest.raises(ConfigError, match="Lacking needs the attribute `identity` of type str"):
        # This creates a subclass of `Mosaic` whose `identity` is None.
        parse_tokenizer(type("Lacking", (Mosaic,), {"identity": None})())
