"""The adversarial loss: a discriminator of image patches that is trained against the decoder.

The network is the PatchGAN of Isola et al. 2017 (arXiv:1611.07004, section 3.2), which returns one
number per patch; positive numbers mean "real". With 3 layers, a patch is 70 pixels wide. It uses
group normalization (Wu and He 2018) instead of batch normalization: at level 1024 a process has a
single image, and batch statistics would reveal whether a batch is real.
"""

import math
from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from nextscale.infra.training.distributed import Ranks
from nextscale.lab.tokenizer_training.batches import StepDraws
from nextscale.lab.tokenizer_training.recipe import AdversarialSettings, Learning

_MAX_WEIGHT = 1e4


class Discriminator(nn.Module):
    """Maps pixels [B, 3, H, W] in [-1, 1] to one logit per patch, [B, 1, h, w].

    ``h`` is H / 2^layers - 2, rounded down. The sides must be at least 3 * 2^layers pixels.
    """

    def __init__(self, settings: AdversarialSettings) -> None:
        super().__init__()
        widths = [settings.channels * min(2**layer, 8) for layer in range(settings.layers + 1)]
        layers: list[nn.Module] = [nn.Conv2d(3, widths[0], 4, 2, padding=1), nn.LeakyReLU(0.2)]
        for layer in range(1, len(widths)):
            stride = 2 if layer < settings.layers else 1
            layers += [
                nn.Conv2d(widths[layer - 1], widths[layer], 4, stride, padding=1, bias=False),
                nn.GroupNorm(math.gcd(32, widths[layer]), widths[layer]),
                nn.LeakyReLU(0.2),
            ]
        self.layers = nn.Sequential(*layers, nn.Conv2d(widths[-1], 1, 4, padding=1))

        for module in self.layers:
            if isinstance(module, nn.Conv2d):
                nn.init.normal_(module.weight, std=0.02)

    def forward(self, pixels: Tensor) -> Tensor:
        return self.layers(pixels)


def generator_loss(logits: Tensor) -> Tensor:
    """Return the decoder's loss: the negative mean of the logits of reconstructions, in float32."""
    return -logits.float().mean()


def discriminator_loss(real: Tensor, reconstructed: Tensor) -> Tensor:
    """Return the hinge loss (Lim and Ye 2017, arXiv:1705.02894) of real and reconstructed logits.

    The reconstructions must be detached. A discriminator that cannot distinguish them from real
    images has a loss of 1.
    """
    real_loss = F.relu(1 - real.float()).mean()
    reconstructed_loss = F.relu(1 + reconstructed.float()).mean()
    return (real_loss + reconstructed_loss) / 2


def adaptive_weight(
    reconstruction_loss: Tensor,
    adversarial_loss: Tensor,
    last_layer: Tensor,
    mean: Callable[[Tensor], Tensor] = lambda gradient: gradient,
) -> Tensor:
    """Return the adversarial loss weight that gives both losses equal gradient norms, up to 10,000.

    This follows Esser et al. 2021 (arXiv:2012.09841, equation 7), and the constant 1e-4 is from the
    authors' code. The graphs of both losses are retained.

    Args:
        reconstruction_loss: The scalar loss whose gradient norm is the reference.
        adversarial_loss: The decoder's scalar adversarial loss.
        last_layer: The weights of the decoder's last layer, at which the gradients are compared.
        mean: Averages a gradient over the ranks.
    """

    def gradient_norm(loss: Tensor) -> Tensor:
        (gradient,) = torch.autograd.grad(loss, last_layer, retain_graph=True)
        return mean(gradient).float().norm()

    ratio = gradient_norm(reconstruction_loss) / (gradient_norm(adversarial_loss) + 1e-4)
    return ratio.clamp(0, _MAX_WEIGHT).detach()


class AdversarialTraining:
    """A discriminator and its optimizer, equal on all ranks."""

    def __init__(self, learning: Learning, ranks: Ranks) -> None:
        settings = learning.adversarial
        self.settings = settings
        self.ranks = ranks
        self.passes = learning.gradient_accumulation
        self.bfloat16 = learning.bfloat16
        # Each training stage counts its steps from 0. These offsets convert them to steps since the
        # start of the joint stage, for comparison with `settings.start_step`.
        self.first_step = {"joint": 0, "decoders": learning.joint_steps}

        self.discriminator = Discriminator(settings).to(ranks.device)
        ranks.broadcast_module(self.discriminator)
        self.optimizer = torch.optim.AdamW(
            self.discriminator.parameters(),
            lr=settings.learning_rate,
            betas=(0.5, 0.9),
            weight_decay=0.0,
        )

    def is_active(self, draws: StepDraws) -> bool:
        """Return whether training has reached the step at which the discriminator starts."""
        return self.first_step[draws.stage] + draws.step >= self.settings.start_step

    def losses(
        self, pixels: Tensor, decoded: Tensor, reconstruction: Tensor, last_layer: Tensor
    ) -> dict[str, Tensor]:
        """Return the decoder's weighted adversarial loss, and the discriminator's detached loss.

        The discriminator's backward pass runs here, and `step` applies its gradients later.

        Args:
            pixels: The real images [B, 3, H, W].
            decoded: The decoder's reconstructions of these images.
            reconstruction: The reconstruction loss, against which the adversarial loss is balanced.
            last_layer: The weights of the decoder's last layer (see `adaptive_weight`).
        """
        # The decoder's loss must not add gradients to the discriminator's weights.
        self.discriminator.requires_grad_(False)
        adversarial = generator_loss(self._logits(decoded))
        balance = adaptive_weight(
            reconstruction, adversarial, last_layer, self.ranks.all_reduce_mean
        )

        self.discriminator.requires_grad_(True)
        loss = discriminator_loss(self._logits(pixels), self._logits(decoded.detach()))
        torch.autograd.backward(loss / self.passes)
        return {
            "adversarial": self.settings.weight * balance * adversarial,
            "discriminator": loss.detach(),
        }

    def _logits(self, images: Tensor) -> Tensor:
        with torch.autocast(self.ranks.device.type, torch.bfloat16, enabled=self.bfloat16):
            return self.discriminator(images)

    def step(self) -> None:
        """Update the discriminator with the gradients since the last step, if there are any."""
        self.ranks.average_gradients(self.discriminator.parameters())
        self.optimizer.step()
        self.optimizer.zero_grad()

    def state_dict(self) -> dict[str, Any]:
        return {
            "discriminator": self.discriminator.state_dict(),
            "optimizer": self.optimizer.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.discriminator.load_state_dict(state["discriminator"])
        self.optimizer.load_state_dict(state["optimizer"])
