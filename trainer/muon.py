"""Muon for the matrices of the layers, with the same update at every ZeRO stage.

ZeRO gives an optimizer flat partitions of the weights, but Muon orthogonalises whole matrices. The
optimizer therefore only computes the momentum of the clipped gradients, and `update_matrices`
gathers it afterwards. DeepSpeed's own Muon (0.20) clips the orthogonal update instead under ZeRO.

Sources: https://kellerjordan.github.io/posts/muon/, and arXiv 2502.16982, section 2.2.
"""

import math
from typing import Any

import torch
from torch import Tensor, nn

from nextscale.trainer.model import Decoder
from nextscale.trainer.partitions import read_master, read_moment, write_weight

_MOMENTUM = 0.95
_NEWTON_SCHULZ = [(3.4445, -4.7750, 2.0315)] * 5  # coefficients of each iteration
# DeepSpeed converts only Adam's two states for another number of ranks, so Muon uses their names.
_AVERAGE, _DIRECTION = "exp_avg", "exp_avg_sq"


class MuonAndAdamW(torch.optim.AdamW):
    """AdamW, which only computes the Nesterov momentum for groups with ``is_muon``."""

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        groups = self.param_groups
        self.param_groups = [group for group in groups if not group["is_muon"]]
        super().step()
        self.param_groups = groups
        for weights in (p for group in groups if group["is_muon"] for p in group["params"]):
            state = self.state[weights]
            if not state:
                state.update({key: torch.zeros_like(weights) for key in (_AVERAGE, _DIRECTION)})
                state["step"] = weights.new_zeros(())
            state["step"] += 1
            state[_AVERAGE].lerp_(weights.grad, 1 - _MOMENTUM)
            torch.lerp(weights.grad, state[_AVERAGE], _MOMENTUM, out=state[_DIRECTION])


def muon_matrices(model: Decoder) -> list[Tensor]:
    """Return the trainable matrices of the layers."""
    weights = [module.weight for module in model.layers.modules() if isinstance(module, nn.Linear)]
    return [weight for weight in weights if weight.requires_grad]


@torch.no_grad()
def update_matrices(engine: Any) -> None:
    """Apply Muon's update, if any, after a step of the optimizer. All ranks must call this."""
    group = next((group for group in engine.optimizer.param_groups if group["is_muon"]), None)
    if group is None:
        return
    for matrix in muon_matrices(engine.module):
        update = _orthogonalise(read_moment(engine, matrix, _DIRECTION), matrix.dtype)
        rows, columns = update.shape
        # This gives square and tall matrices updates of AdamW's size, so that both use the same
        # rate. Wide ones (`down_proj`) get smaller updates than in arXiv 2502.16982.
        size = 0.2 * math.sqrt(engine.module.config.hidden_size * max(1, rows / columns))
        decayed = read_master(matrix) * (1 - group["lr"] * group["weight_decay"])
        write_weight(matrix, decayed.sub_(update, alpha=group["lr"] * size))


def _orthogonalise(matrix: Tensor, dtype: torch.dtype) -> Tensor:
    """Return the matrix with singular values near 1, computed in ``dtype``."""
    if len(matrix) > matrix.shape[1]:  # the Gram matrix of the shorter side is cheaper
        return _orthogonalise(matrix.T, dtype).T
    result = (matrix / matrix.norm().clamp_min(1e-7)).to(dtype)
    for linear, cubic, quintic in _NEWTON_SCHULZ:
        gram = result @ result.T
        result = result.addmm(
            gram.addmm(gram, gram, beta=cubic, alpha=quintic), result, beta=linear
        )
    return result
