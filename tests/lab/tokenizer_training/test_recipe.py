"""Settings of the training: sizes per level, and defaults that leave the options off."""

import pytest

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError
from nextscale.lab.tokenizer_training.recipe import Learning


def test_optional_losses_and_level_1024_are_off_by_default() -> None:
    learning = Learning()
    assert learning.perceptual.weight == learning.adversarial.weight == 0
    assert learning.level_1024_share == 0
    assert learning.semantic_learning_rate_scale == 1


@pytest.mark.parametrize(
    ("batch_size", "sizes"), [(4, (4, 1, 1)), (1, (1, 1, 1)), (32, (32, 8, 2)), (30, (30, 7, 1))]
)
def test_the_batch_size_shrinks_with_the_image_area(
    batch_size: int, sizes: tuple[int, int, int]
) -> None:
    """Each level divides the batch size by 4, rounded down to at least one image."""
    learning = Learning(batch_size=batch_size)
    assert tuple(map(learning.images_at, (256, 512, 1024))) == sizes


def test_each_stage_has_its_own_number_of_steps() -> None:
    learning = Learning(branch_steps=1, joint_steps=2, decoder_steps=3)
    assert [learning.steps_of(stage) for stage in ("branches", "joint", "decoders")] == [1, 2, 3]


def test_an_error_in_a_nested_setting_names_its_section() -> None:
    with pytest.raises(ConfigError, match=r"learning.*adversarial"):
        build(Learning, {"adversarial": {"weight": -1.0}}, "learning")


@pytest.mark.parametrize("name", ["batch_size", "gradient_accumulation"])
def test_an_impossible_batch_size_is_rejected(name: str) -> None:
    with pytest.raises(ConfigError, match=f"`learning`: {name} is 1000000000: use 1 to 4096"):
        build(Learning, {name: 10**9}, "learning")


def test_level_256_gets_the_share_that_the_other_levels_leave() -> None:
    learning = Learning(level_512_share=0.3, level_1024_share=0.1)
    shares = [learning.fraction_at(level) for level in (256, 512, 1024)]
    assert shares == pytest.approx([0.6, 0.3, 0.1])
