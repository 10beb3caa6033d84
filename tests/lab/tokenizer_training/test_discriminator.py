import pytest
import torch
from torch import Tensor, nn

from nextscale.lab.tokenizer_training.discriminator import (
    Discriminator,
    adaptive_weight,
    discriminator_loss,
    generator_loss,
)
from nextscale.lab.tokenizer_training.images import NamedImage
from nextscale.lab.tokenizer_training.recipe import AdversarialSettings
from nextscale.tokenize_offline.codes import to_unit


@pytest.mark.parametrize("layers", [1, 2, 3])
@pytest.mark.parametrize(("height", "width"), [(64, 96), (176, 32), (24, 24)])
def test_the_discriminator_returns_one_score_per_patch(
    layers: int, height: int, width: int
) -> None:
    discriminator = Discriminator(AdversarialSettings(channels=4, layers=layers))
    scores = discriminator(torch.zeros(2, 3, height, width))
    # Each layer halves the size, and the two last convolutions each remove one row and column.
    assert scores.shape == (2, 1, height // 2**layers - 2, width // 2**layers - 2)


def test_a_patch_is_seventy_pixels_wide() -> None:
    """Normalisation depends on the whole image, so the receptive field is measured without it."""
    discriminator = Discriminator(AdversarialSettings(channels=4))
    layers = [m for m in discriminator.layers if not isinstance(m, nn.GroupNorm)]
    pixels = torch.zeros(1, 3, 128, 128, requires_grad=True)
    # Backpropagate from the score of one patch near the centre.
    nn.Sequential(*layers)(pixels)[0, 0, 7, 7].backward()
    assert pixels.grad is not None
    rows_with_gradient = pixels.grad.abs().sum((0, 1, 3)).nonzero()
    assert int(rows_with_gradient.max() - rows_with_gradient.min()) + 1 == 70


def test_the_score_of_an_image_does_not_depend_on_its_batch() -> None:
    torch.manual_seed(0)
    discriminator = Discriminator(AdversarialSettings(channels=8))
    pixels = torch.randn(3, 3, 64, 64)
    single_scores = torch.cat([discriminator(image[None]) for image in pixels])
    torch.testing.assert_close(discriminator(pixels), single_scores)
    channels_last_scores = discriminator(pixels.to(memory_format=torch.channels_last))
    torch.testing.assert_close(channels_last_scores, single_scores)


def test_hinge_losses_match_a_manual_calculation() -> None:
    real = torch.tensor([2.0, 0.5, -1.0])
    generated = torch.tensor([-3.0, 0.0, 1.0, -0.5])
    # The loss is (0 + 0.5 + 2) / 3 for real images and (0 + 1 + 2 + 0.5) / 4 for generated ones.
    assert float(discriminator_loss(real, generated)) == pytest.approx((2.5 / 3 + 3.5 / 4) / 2)

    # Scores of 0 cost the full margin of 1, and correct scores at the margin cost nothing.
    assert float(discriminator_loss(torch.zeros(2), torch.zeros(2))) == 1
    assert float(discriminator_loss(torch.ones(2), -torch.ones(2))) == 0
    # The generator's loss is the negative mean score.
    assert float(generator_loss(generated)) == pytest.approx(2.5 / 4)
    assert generator_loss(generated.bfloat16()).dtype == torch.float32


@pytest.mark.nightly
def test_the_discriminator_learns_to_distinguish_sharp_from_blurred_photos(
    sample_images: list[NamedImage],
) -> None:
    torch.manual_seed(0)
    pixels = torch.cat([to_unit([photo.rgb[100:228, 100:228]]) for photo in sample_images])
    blurred = torch.nn.functional.avg_pool2d(pixels, 5, 1, padding=2, count_include_pad=False)
    discriminator = Discriminator(AdversarialSettings(channels=16, layers=2))
    optimiser = torch.optim.Adam(discriminator.parameters(), 1e-3, betas=(0.5, 0.9))
    losses = []
    for _ in range(70):
        optimiser.zero_grad()
        loss = discriminator_loss(discriminator(pixels), discriminator(blurred))
        loss.backward()
        optimiser.step()
        losses.append(loss.item())
    # Scores near 0 have a hinge loss of 1.
    assert losses[0] == pytest.approx(1, abs=0.2)
    assert losses[-1] < 0.2
    with torch.no_grad():
        sharp_scores = discriminator(pixels)
        blurred_scores = discriminator(blurred)
    assert (sharp_scores.mean((1, 2, 3)) > blurred_scores.mean((1, 2, 3))).all()


def test_the_adaptive_weight_gives_both_losses_the_same_gradient_norm() -> None:
    torch.manual_seed(0)
    decoder = nn.Sequential(nn.Conv2d(4, 8, 1), nn.Conv2d(8, 3, 3, padding=1))
    last_layer = decoder[-1].weight
    assert isinstance(last_layer, nn.Parameter)
    discriminator = Discriminator(AdversarialSettings(channels=4, layers=1))
    features = torch.randn(2, 4, 16, 16)
    target = torch.randn(2, 3, 16, 16)

    def losses() -> tuple[Tensor, Tensor]:
        drawn = decoder(features)
        return (drawn - target).square().mean(), generator_loss(discriminator(drawn))

    # Measure the gradient norm of each loss separately.
    gradient_norms = []
    for index in range(2):
        decoder.zero_grad()
        losses()[index].backward()
        assert last_layer.grad is not None
        gradient_norms.append(float(last_layer.grad.square().sum() ** 0.5))
    decoder.zero_grad()
    image_loss, adversarial_loss = losses()
    weight = adaptive_weight(image_loss, adversarial_loss, last_layer)

    # `adaptive_weight` adds 1e-4 to the denominator.
    assert float(weight) == pytest.approx(gradient_norms[0] / (gradient_norms[1] + 1e-4), rel=1e-5)
    assert not weight.requires_grad
    assert last_layer.grad is None
    # This would fail if `adaptive_weight` had freed the graphs.
    (image_loss + weight * adversarial_loss).backward()

    # Without an adversarial gradient, the norm is divided by 1e-4 and limited to 10,000.
    largest_weight = adaptive_weight(
        image_loss.detach() + 0 * last_layer.sum() + last_layer[0, 0, 0, 0],
        0 * last_layer.sum(),
        last_layer,
    )
    assert float(largest_weight) == 10_000
    assert float(adaptive_weight(10 * last_layer.sum(), 0 * last_layer.sum(), last_layer)) == 10_000


def test_the_adaptive_weight_uses_gradients_that_are_averaged_over_ranks() -> None:
    last_layer = nn.Parameter(torch.ones(2))
    other_rank_gradients = iter([torch.tensor([-2.0, 0.0]), torch.tensor([0.0, 1.0])])
    weight = adaptive_weight(
        2 * last_layer[0] + 3 * last_layer[1],
        last_layer[1] * 1,
        last_layer,
        lambda gradient: (gradient + next(other_rank_gradients)) / 2,
    )
    # The local gradients (2, 3) and (0, 1) are averaged to (0, 1.5) and (0, 1).
    assert float(weight) == pytest.approx(1.5, rel=1e-3)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"weight": -1.0}, "weight is -1.0: use at least 0"),
        ({"weight": float("nan")}, "weight is nan"),
        ({"start_step": -1}, "start_step is -1"),
        ({"channels": 0}, "channels is 0: use at least 1"),
        ({"layers": 0}, "layers is 0"),
        ({"learning_rate": -0.1}, "learning_rate is -0.1: use at least 0"),
    ],
)
def test_invalid_adversarial_settings_are_rejected(changes: dict[str, float], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        AdversarialSettings(**changes)  # type: ignore[arg-type]
