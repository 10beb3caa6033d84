"""The Muon optimizer for the layers' matrices, with the same update at every ZeRO stage.

Muon is for small models. Every rank gathers and orthogonalises every matrix, so this work does not
shrink with more ranks. For a 7B model, it is about 5e14 FLOPs per rank and step, or 60% of the cost
of training on a pack of 20,480 tokens. Use AdamW for large models.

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
_NEWTON_SCHULZ_COEFFICIENTS = (3.4445, -4.7750, 2.0315)
_NEWTON_SCHULZ_STEPS = 5
_ADAMW_UPDATE_RMS = 0.2  # The typical size of an AdamW update, according to arXiv 2502.16982.
# DeepSpeed can only repartition Adam's two states for other ranks, so Muon reuses their names.
_AVERAGE = "exp_avg"
_DIRECTION = "exp_avg_sq"


class MuonAndAdamW(torch.optim.AdamW):
    """AdamW, except that groups with ``is_muon`` only get their Nesterov momentum computed."""

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Take an AdamW step, but only update the momentum of the groups that use Muon.

        Their Nesterov momentum is stored in the optimizer state. `update_matrices` later
        orthogonalises it, and changes the weights.
        """
        # Hide the Muon groups during AdamW's step.
        groups = self.param_groups
        self.param_groups = [group for group in groups if not group["is_muon"]]
        super().step()
        self.param_groups = groups

        muon_parameters = [
            weight for group in groups if group["is_muon"] for weight in group["params"]
        ]
        for weights in muon_parameters:
            state = self.state[weights]
            if not state:
                state.update({key: torch.zeros_like(weights) for key in (_AVERAGE, _DIRECTION)})
                state["step"] = weights.new_zeros(())
            state["step"] += 1
            # `_AVERAGE` is the gradient's moving average, and `_DIRECTION` the Nesterov momentum.
            state[_AVERAGE].lerp_(weights.grad, 1 - _MOMENTUM)
            torch.lerp(weights.grad, state[_AVERAGE], _MOMENTUM, out=state[_DIRECTION])


def muon_matrices(model: Decoder) -> list[Tensor]:
    """Return the weights that Muon updates: the trainable matrices in the transformer layers."""
    weights = [module.weight for module in model.layers.modules() if isinstance(module, nn.Linear)]
    return [weight for weight in weights if weight.requires_grad]


@torch.no_grad()
def update_matrices(engine: Any) -> None:
    """Update the matrices with their orthogonalised momentum, if the run uses Muon.

    All ranks must call this after each optimizer step.
    """
    group = next((group for group in engine.optimizer.param_groups if group["is_muon"]), None)
    if group is None:
        return

    for matrix in muon_matrices(engine.module):
        update = _orthogonalise(read_moment(engine, matrix, _DIRECTION), matrix.dtype)
        rows, columns = update.shape
        # This gives square and tall matrices updates of AdamW's size, so that both use the same
        # rate. Wide ones (`down_proj`) get smaller updates than in arXiv 2502.16982.
        tallness = max(1, rows / columns)
        size = _ADAMW_UPDATE_RMS * math.sqrt(engine.module.config.hidden_size * tallness)
        decayed = read_master(matrix) * (1 - group["lr"] * group["weight_decay"])
        write_weight(matrix, decayed.sub_(update, alpha=group["lr"] * size))


def _orthogonalise(matrix: Tensor, dtype: torch.dtype) -> Tensor:
    """Move all singular values of a matrix close to 1, by Newton-Schulz iterations in ``dtype``."""
    if len(matrix) > matrix.shape[1]:  # The Gram matrix of the shorter side is cheaper.
        return _orthogonalise(matrix.T, dtype).T

    result = (matrix / matrix.norm().clamp_min(1e-7)).to(dtype)
    linear, cubic, quintic = _NEWTON_SCHULZ_COEFFICIENTS
    for _ in range(_NEWTON_SCHULZ_STEPS):
        # X becomes linear X + (cubic G + quintic G^2) X, where G = X X^T.
        gram = result @ result.T
        result = result.addmm(
            gram.addmm(gram, gram, beta=cubic, alpha=quintic), result, beta=linear
        )
    return result
