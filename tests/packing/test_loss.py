"""Scale weights of equation 2 and the fused cross-entropy."""

import numpy as np
import pytest
import torch
from torch.nn import functional as F
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.flop_counter import FlopCounterMode

from nextscale.infra.sequence.paper_schedules import NUM_SCALES, ROWS
from nextscale.packing.loss import fused_linear_cross_entropy
from nextscale.packing.tensors import scale_weights
from tests.simulated_gpu import simulate_gpu

SQUARE = next(s for s in ROWS if s.ratio == 1)


@pytest.mark.parametrize(
    ("level", "first", "last"),
    [(256, 52.38, 0.3563), (512, 148.33, 0.2897), (1024, 344.12, 0.1930)],
)
def test_the_first_and_last_scale_have_the_known_weights_at_alpha_0_9(level, first, last):
    """A weight is area^-0.9, scaled so that the mean over all codes is 1 (paper, equation 2)."""
    weights = scale_weights(SQUARE.grids[: NUM_SCALES[level]], 0.9)
    assert weights[0] == pytest.approx(first, abs=5e-3)
    assert weights[-1] == pytest.approx(last, abs=5e-5)


@pytest.mark.parametrize("alpha", [0.0, 0.5, 0.9, 2.0])
@pytest.mark.parametrize("schedule", [row.at(1024) for row in ROWS[::8]])
def test_the_total_weight_of_an_image_does_not_depend_on_alpha(schedule, alpha):
    areas = np.array([h * w for h, w in schedule.grids])
    weights = scale_weights(schedule.grids, alpha)
    assert (weights * areas).sum() == pytest.approx(areas.sum())
    if alpha == 0:
        np.testing.assert_allclose(weights, 1)


def _case(dtype=torch.float32, positions=37, width=16, vocabulary=101):
    generator = torch.Generator().manual_seed(1)
    hidden = torch.randn(positions, width, generator=generator).to(dtype).requires_grad_()
    head = torch.randn(vocabulary, width, generator=generator).to(dtype).requires_grad_()
    targets = torch.randint(vocabulary, (positions,), generator=generator)
    weights = torch.rand(positions, generator=generator) * 3
    return hidden, head, targets, weights


@pytest.mark.parametrize("chunk_rows", [1, 8, 37, 1000, None])
def test_fused_loss_and_gradients_equal_the_naive_ones(chunk_rows):
    hidden, head, targets, weights = _case()
    logits = hidden @ head.T
    cross_entropy = F.cross_entropy(logits, targets, reduction="none")
    # The factor 0.25 checks that the backward pass uses the incoming gradient.
    naive = (weights * cross_entropy).sum() * 0.25
    expected = torch.autograd.grad(naive, (hidden, head))

    fused = fused_linear_cross_entropy(hidden, head, targets, weights, chunk_rows)
    gradients = torch.autograd.grad(fused.loss * 0.25, (hidden, head))

    torch.testing.assert_close(fused.loss * 0.25, naive, atol=1e-5, rtol=1e-5)
    torch.testing.assert_close(fused.cross_entropy, cross_entropy.detach(), atol=1e-5, rtol=1e-5)
    torch.testing.assert_close(gradients, expected, atol=1e-5, rtol=1e-5)
    assert torch.equal(fused.correct, logits.argmax(-1) == targets)


def test_the_gradient_matches_finite_differences():
    # The case has 5 positions, the width 4 and 7 ids. The loss uses chunks of 2 rows.
    hidden, head, targets, weights = _case(torch.float64, 5, 4, 7)
    # The function sums in fp32, so `eps` must be larger than gradcheck's default.
    assert torch.autograd.gradcheck(
        lambda h, w: fused_linear_cross_entropy(h, w, targets, weights, 2).loss,
        (hidden, head),
        eps=1e-2,
        atol=1e-2,
        rtol=1e-2,
    )


def test_the_loss_of_bf16_inputs_is_summed_in_fp32():
    hidden, head, targets, weights = _case(torch.bfloat16)
    # The 37 positions are summed in chunks of 8 rows.
    loss = fused_linear_cross_entropy(hidden, head, targets, weights, 8).loss
    loss.backward()
    assert loss.dtype == torch.float32
    assert head.grad is not None
    assert head.grad.dtype == torch.bfloat16
    logits = (hidden @ head.T).float()
    expected = (weights * F.cross_entropy(logits, targets, reduction="none")).sum()
    torch.testing.assert_close(loss, expected)


@pytest.mark.parametrize("memory_bytes", [1 << 10, 80 << 30])
def test_the_padded_head_of_a_gpu_changes_nothing(memory_bytes):
    hidden, head, targets, weights = _case(positions=300)
    with torch.no_grad():  # All logits become negative, so that unmasked padding would dominate.
        hidden.abs_()
        head.abs_().neg_()
    cpu = fused_linear_cross_entropy(hidden, head, targets, weights)
    with simulate_gpu(memory_bytes):
        gpu = fused_linear_cross_entropy(*(x.cuda() for x in (hidden, head, targets, weights)))
    torch.testing.assert_close(gpu, cpu)
    gradients = [torch.autograd.grad(result.loss, (hidden, head)) for result in (gpu, cpu)]
    torch.testing.assert_close(*gradients, atol=1e-4, rtol=1e-5)


@pytest.mark.parametrize(("has_grad", "num_products"), [(True, 3), (False, 1)])
def test_gradients_are_only_computed_if_they_are_enabled(has_grad, num_products):
    case = _case(torch.bfloat16)
    with torch.set_grad_enabled(has_grad), FlopCounterMode(display=False) as counter:
        fused_linear_cross_entropy(*case)
    # A matrix product takes 2 x positions x width x vocabulary FLOPs. The logits need one product,
    # and the two gradients need one each.
    assert counter.get_total_flops() == num_products * 2 * 37 * 16 * 101


def test_no_positions_give_zero_loss_and_zero_gradients():
    hidden, head, targets, weights = _case()
    loss = fused_linear_cross_entropy(hidden[:0], head, targets[:0], weights[:0]).loss
    loss.backward()
    assert loss.item() == 0
    assert head.grad is not None
    assert not head.grad.any()


def test_logits_are_computed_in_chunks_of_the_given_size():
    hidden, head, targets, weights = _case(positions=64, vocabulary=500)
    max_rows = 0

    class Watch(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            nonlocal max_rows
            result = func(*args, **(kwargs or {}))
            # Logits have 500 columns. So does the transposed head, which has 16 rows.
            if (
                isinstance(result, torch.Tensor)
                and result.shape[1:] == (500,)
                and len(result) != 16
            ):
                max_rows = max(max_rows, len(result))
            return result

    with Watch():
        fused_linear_cross_entropy(hidden, head, targets, weights, 4).loss.backward()
    assert max_rows == 4
