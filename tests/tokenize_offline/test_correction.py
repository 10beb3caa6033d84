import numpy as np
import pytest
import torch
import torch.nn.functional as F

from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.paper_schedules import nearest_row
from nextscale.lab.tokenizer_training.images import NamedImage, resize_to_schedule
from nextscale.tokenize_offline.codes import to_unit
from nextscale.tokenize_offline.correction import Correction, encode, uniforms
from nextscale.tokenize_offline.model.quantizer import Quantizer
from nextscale.tokenize_offline.model.tokenizer import Tokenizer

GRIDS = nearest_row(1, 1).grids[:12]


def noisy(batch: int = 3) -> tuple[Quantizer, torch.Tensor, list[str]]:
    torch.manual_seed(0)
    return (
        Quantizer(256, 4, 6),
        torch.randn(batch, 10, 16, 16),
        [f"image-{i}" for i in range(batch)],
    )


def test_a_noise_rate_of_zero_gives_the_plain_encoding() -> None:
    quantizer, features, ids = noisy()
    encoded = encode(quantizer, features, GRIDS, ids, Correction(rate=0))
    plain = quantizer.encode(features, GRIDS).numpy()
    assert np.array_equal(encoded.input_codes, plain)
    assert np.array_equal(encoded.target_codes, plain)
    assert not encoded.sampled.any()


def test_sampling_from_a_single_candidate_gives_the_plain_encoding() -> None:
    quantizer, features, ids = noisy(1)
    encoded = encode(quantizer, features, GRIDS, ids, Correction(rate=1, top_k=1))
    assert encoded.sampled.all()
    assert np.array_equal(encoded.input_codes, quantizer.encode(features, GRIDS).numpy())


def test_the_rate_is_the_share_of_sampled_codes_and_fewer_codes_change() -> None:
    quantizer, features, ids = noisy(8)
    encoded = encode(
        quantizer, features, GRIDS, ids, Correction(rate=0.6, top_k=4, temperature=1.0)
    )
    assert encoded.sampled.mean() == pytest.approx(0.6, abs=0.02)
    flipped = encoded.input_codes != encoded.target_codes
    # Only sampled codes can differ from their targets.
    assert not (flipped & ~encoded.sampled).any()
    # A sampled code may still be the nearest code.
    assert 0.2 < flipped.mean() < encoded.sampled.mean()


def test_sampled_codes_follow_the_softmax_of_their_distances() -> None:
    quantizer, _, _ = noisy()
    # 4,000 images have the same single cell, but different ids and thus different noise.
    features = torch.randn(1, 10, 1, 1).expand(4_000, -1, -1, -1)
    grids = ((1, 1),)
    correction = Correction(rate=1.0, top_k=3, temperature=0.5)
    ids = [str(i) for i in range(4_000)]
    codes = encode(quantizer, features, grids, ids, correction).input_codes[:, 0]
    # These are the 3 nearest codes at scale 0. Their distances are divided by the temperature 0.5.
    index, distance = quantizer.nearest(features[:1].reshape(1, 1, 10), 0, 3)
    expected = torch.softmax(-distance.flatten().double() / 0.5, dim=0)
    shares = [(codes == code).mean() for code in index.flatten().tolist()]
    # The tolerance allows for the sampling error of 4,000 draws.
    assert shares == pytest.approx(expected.tolist(), abs=0.03)


def test_the_noise_of_an_image_does_not_depend_on_its_position_in_the_batch() -> None:
    quantizer, features, ids = noisy()
    in_order = encode(quantizer, features, GRIDS, ids, Correction(seed=7))
    order = [2, 0, 1]
    shuffled = encode(
        quantizer, features[order], GRIDS, [ids[i] for i in order], Correction(seed=7)
    )
    assert np.array_equal(in_order.input_codes[order], shuffled.input_codes)
    assert np.array_equal(in_order.target_codes[order], shuffled.target_codes)


def test_noise_depends_on_id_seed_and_noise_variant() -> None:
    streams = [
        uniforms("a", Correction(), 50),
        uniforms("b", Correction(), 50),
        uniforms("a", Correction(seed=1), 50),
        uniforms("a", Correction(noise_variant=1), 50),
    ]
    assert len({stream.tobytes() for stream in streams}) == 4
    assert np.array_equal(streams[0], uniforms("a", Correction(), 50))
    # Each of the 50 tokens gets two random numbers in [0, 1).
    assert streams[0].shape == (2, 50)
    assert streams[0].min() >= 0
    assert streams[0].max() < 1


def test_noise_changes_the_targets_of_later_scales() -> None:
    quantizer, features, ids = noisy()
    plain = quantizer.encode(features, GRIDS).numpy()
    targets = encode(quantizer, features, GRIDS, ids, Correction(temperature=1.0)).target_codes
    # No noise precedes the first scale.
    assert np.array_equal(targets[:, 0], plain[:, 0])
    # The last scale has 16 x 16 = 256 codes.
    assert (targets[:, -256:] != plain[:, -256:]).mean() > 0.2


@pytest.mark.parametrize("repair", [True, False])
def test_the_codes_equal_those_of_a_plain_implementation_of_the_paper(repair: bool) -> None:
    """Compare token by token. Without correction, the targets equal plain encoding."""
    quantizer, features, ids = noisy(1)
    correction = Correction(rate=0.6, top_k=3, temperature=0.3)
    sampling_draws, choice_draws = uniforms(ids[0], correction, sum(h * w for h, w in GRIDS))

    # The plain implementation repeats the settings above: rate 0.6, 3 candidates, temperature 0.3.
    residual = features.clone()
    inputs: list[int] = []
    targets: list[int] = []
    for scale, grid in enumerate(GRIDS):
        rows = F.adaptive_avg_pool2d(residual, grid).flatten(2).mT
        index, distance = quantizer.nearest(rows, scale, 3)
        subtracted_codes = []
        for candidates, weights in zip(
            index[0], torch.softmax(-distance[0].double() / 0.3, 1), strict=True
        ):
            token = len(inputs)
            # The input is the nearest candidate, unless this token is sampled from the softmax.
            choice = 0
            if sampling_draws[token] < 0.6:
                choice = int((weights.cumsum(0) <= choice_draws[token]).sum())
            inputs.append(int(candidates[choice]))
            targets.append(int(candidates[0]))
            # Subtracting the noisy input lets later scales correct it.
            subtracted_codes.append(inputs[-1] if repair else targets[-1])
        residual = (
            residual
            - quantizer.codebook.upsample(torch.tensor([subtracted_codes]), scale, GRIDS).detach()
        )

    encoded = encode(quantizer, features, GRIDS, ids, correction)
    if repair:
        assert encoded.input_codes[0].tolist() == inputs
        assert encoded.target_codes[0].tolist() == targets
    else:
        assert targets == quantizer.encode(features, GRIDS)[0].tolist()
        assert inputs != targets


def test_input_codes_reconstruct_no_worse_than_target_codes(
    tokenizer: Tokenizer, sample_images: list[NamedImage]
) -> None:
    errors = {"input": 0.0, "target": 0.0}
    sum_of_flipped_shares = 0.0
    for photo in sample_images:
        schedule, rgb = resize_to_schedule(photo, 256)
        grids = schedule.grids
        pixels = to_unit([rgb])
        with torch.inference_mode():
            features = tokenizer.encode(pixels)
            encoded = encode(tokenizer.quantizer, features, grids, [photo.name], Correction())
            for name, codes in (("input", encoded.input_codes), ("target", encoded.target_codes)):
                decoded = tokenizer.quantizer.decode(torch.from_numpy(codes).long(), grids)
                errors[name] += float(F.mse_loss(tokenizer.decode(decoded), pixels))
        sum_of_flipped_shares += float((encoded.input_codes != encoded.target_codes).mean())
    # The noise changes more than 20% of the codes, so the comparison is not trivial.
    assert sum_of_flipped_shares / len(sample_images) > 0.2
    # Later scales correct the noise of the input codes, so these codes fit together.
    assert errors["input"] <= errors["target"]


@pytest.mark.parametrize(
    "wrong",
    [
        {"rate": 1.5},
        {"top_k": 0},
        {"temperature": 0.0},
        {"max_flipped": -0.1},
        {"max_flipped": 1.1},
    ],
)
def test_impossible_settings_are_rejected(wrong: dict[str, float]) -> None:
    # The message names the invalid setting.
    with pytest.raises(ConfigError, match=next(iter(wrong))):
        Correction(**wrong)  # type: ignore[arg-type]
