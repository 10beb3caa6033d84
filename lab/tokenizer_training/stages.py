"""The three training stages: their preparation, trainable weights and losses (paper, section 3.1).

1. *branches* trains encoders and decoders without a quantizer. Noise on the features replaces the
   quantization error, and their mean square is kept at 1. The semantic branch learns the teacher's
   features only. A pretrained semantic encoder is frozen.
2. *joint* fits the codebooks to the features with Lloyd's algorithm, then trains everything, with
   scale dropout in some steps and restarts of unused codes.
3. *decoders* doubles the pixel decoder, and trains only the decoders on the final, frozen codes.

The reconstruction loss is the logarithm of the squared error, as in PSNR. A relative improvement
then counts the same in a smooth image and in a detailed one.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import (
    apply_activation_checkpointing,
)

from nextscale.infra.networks.codebook import exact_float32
from nextscale.infra.sequence.paper_schedules import PAPER_LEVELS
from nextscale.infra.sequence.schedules import MAX_SCALES
from nextscale.infra.training.distributed import Ranks
from nextscale.lab.tokenizer_training import codebook_fit
from nextscale.lab.tokenizer_training.batches import Batch, StepDraws, prefetch
from nextscale.lab.tokenizer_training.discriminator import AdversarialTraining
from nextscale.lab.tokenizer_training.evaluation import count_codes
from nextscale.lab.tokenizer_training.images import ImageDataset
from nextscale.lab.tokenizer_training.perceptual import PerceptualDistance
from nextscale.lab.tokenizer_training.recipe import Learning
from nextscale.lab.tokenizer_training.teacher import Teacher
from nextscale.tokenize_offline.model.tokenizer import Tokenizer, double_decoder

Log = Callable[[str], None]
STAGES = ("branches", "joint", "decoders")
_TEACHER_STEPS = 16  # The teacher's statistics are computed from the images of this many steps.
_ENERGY_WEIGHT = 0.1
_FEATURE_NOISE = 0.45  # Noise of this standard deviation imitates quantization in the first stage.
_COMMIT_WEIGHT = 0.25  # The commitment loss pulls the encoder's features towards their codes.


class StageLosses:
    """The networks in training and the losses of each stage. All ranks have the same weights."""

    def __init__(
        self,
        tokenizer: Tokenizer,
        learning: Learning,
        teacher: Teacher,
        ranks: Ranks,
        perceptual: PerceptualDistance | None = None,
    ) -> None:
        self.learning = learning
        self.ranks = ranks
        self._set_tokenizer(tokenizer)
        self.teacher = self._to_device(teacher)

        # `used` covers the steps since the last restart, and `counts` since the last log entry.
        num_codes = tokenizer.settings.num_codes
        self.used = torch.zeros(num_codes, dtype=torch.bool, device=ranks.device)
        self.counts = torch.zeros(MAX_SCALES, num_codes, dtype=torch.long, device=ranks.device)

        self.perceptual = perceptual
        has_adversarial = learning.adversarial.weight > 0
        self.adversarial = AdversarialTraining(learning, ranks) if has_adversarial else None

    def parameter_groups(self, stage: str) -> list[dict[str, Any]]:
        """Freeze all weights that the stage does not train; return the others for the optimizer.

        The stage "branches" trains everything but a pretrained encoder, "joint" trains everything,
        and "decoders" trains only the two decoders.

        Each group has a ``scale``, which multiplies its learning rate.
        """
        tokenizer = self.tokenizer
        pretrained = list(tokenizer.pretrained())
        tokenizer.requires_grad_(stage != "decoders")
        if stage == "decoders":
            tokenizer.pixel_decoder.requires_grad_(True)
            tokenizer.semantic_decoder.requires_grad_(True)
        elif stage == "branches":
            for parameter in pretrained:
                parameter.requires_grad_(False)

        pretrained_ids = {id(parameter) for parameter in pretrained}
        from_scratch = [
            parameter
            for parameter in tokenizer.parameters()
            if parameter.requires_grad and id(parameter) not in pretrained_ids
        ]
        groups = [{"params": from_scratch, "scale": 1.0}]
        if pretrained and stage == "joint":
            scale = self.learning.semantic_learning_rate_scale
            groups.append({"params": pretrained, "scale": scale})
        return groups

    def losses(self, stage: str, batch: Batch) -> dict[str, Tensor]:
        """Return the weighted losses of one pass, whose sum is minimized.

        The discriminator's loss is included without a gradient. Stages that quantize also update
        the code usage in ``self.counts`` and ``self.used``.
        """
        if stage == "branches":
            return self._branch_stage_losses(batch)
        if stage == "joint":
            return self._joint_stage_losses(batch)
        return self._decoder_stage_losses(batch)

    def restart_codes(self, batch: Batch, log: Log) -> None:
        """Replace the codes that no rank has used since the last call by residuals of ``batch``."""
        self.sync_used_codes()
        quantizer = self.tokenizer.quantizer
        num_codes = len(self.used)
        generator = batch.draws.torch_generator("restart")
        restarted = codebook_fit.restart_unused_codes(
            quantizer, self.used, self.latents(batch), generator
        )
        self.ranks.broadcast_module(quantizer)
        self.used.zero_()
        log(f"  restarted {restarted} of {num_codes} codes")

    def sync_used_codes(self) -> None:
        """All-reduce ``used``, so that it is true for each code that any rank has used."""
        self.used = self.ranks.all_reduce_sum(self.used.int()) > 0

    @torch.no_grad()
    def latents(self, batch: Batch) -> codebook_fit.Latents:
        """Encode this rank's batch, and return the features of all ranks with their grids."""
        features = self.tokenizer.encode(batch.pixels).float()
        return self.ranks.all_gather(features), batch.grids

    def double_decoder(self) -> None:
        """Double the blocks of the pixel decoder for the last stage."""
        torch.manual_seed(self.learning.seed)  # The new blocks have random weights.
        self._set_tokenizer(double_decoder(self.tokenizer))

    def state_dict(self) -> dict[str, Any]:
        return {
            "tokenizer": self.tokenizer.state_dict(),
            "used": self.used,
            "adversarial": self.adversarial.state_dict() if self.adversarial else None,
        }

    def load_state_dict(self, stage: str, state: Mapping[str, Any]) -> None:
        """Restore the result of `state_dict`, which was saved in ``stage``."""
        if stage == "decoders":
            self.double_decoder()
        self.tokenizer.load_state_dict(state["tokenizer"])
        self.used.copy_(state["used"])
        if self.adversarial:
            self.adversarial.load_state_dict(state["adversarial"])

    def _branch_stage_losses(self, batch: Batch) -> dict[str, Tensor]:
        """Return the losses of stage 1, in which noise on the features imitates quantization."""
        settings = self.tokenizer.settings
        with self._autocast():
            features = self.tokenizer.encode(batch.pixels).float()
            semantic, pixel = features.tensor_split([settings.semantic_dim], dim=1)
            # Without this loss, the encoders could evade the noise by scaling their features up.
            energy = self._energy_loss(semantic) + self._energy_loss(pixel)

            noisy = features + _FEATURE_NOISE * batch.noise(features.shape[1])
            semantic, pixel = noisy.tensor_split([settings.semantic_dim], dim=1)
            # The semantic branch is detached, so that it learns only from the teacher.
            decoded = self.tokenizer.decode(torch.cat([semantic.detach(), pixel], dim=1))
            semantics = self.tokenizer.decode_semantics(noisy)

        losses = self._reconstruction_losses(batch, decoded, semantics)
        losses["energy"] = _ENERGY_WEIGHT * energy
        return losses

    def _joint_stage_losses(self, batch: Batch) -> dict[str, Tensor]:
        """Return the losses of stage 2, which trains all networks through the quantizer."""
        tokenizer = self.tokenizer
        with self._autocast():
            features = tokenizer.encode(batch.pixels)
        quantized = tokenizer.quantizer(features, batch.grids, batch.keep)

        losses = self._decoding_losses(batch, quantized.features)
        losses["codebook"] = quantized.codebook_loss
        losses["commit"] = _COMMIT_WEIGHT * quantized.commit_loss
        self._record_code_usage(quantized.codes, batch)
        return losses

    def _decoder_stage_losses(self, batch: Batch) -> dict[str, Tensor]:
        """Return the losses of stage 3, which trains only the decoders, on frozen codes."""
        tokenizer = self.tokenizer
        with torch.no_grad(), exact_float32(self.ranks.device):
            # Autocast is off, so that the codes match an extraction in fp32.
            codes = tokenizer.quantizer.encode(tokenizer.encode(batch.pixels), batch.grids)
            features = tokenizer.quantizer.decode(codes, batch.grids)
        self._record_code_usage(codes, batch)
        return self._decoding_losses(batch, features)

    def _decoding_losses(self, batch: Batch, features: Tensor) -> dict[str, Tensor]:
        """Decode quantized features, and return all enabled losses on the decoders' outputs."""
        with self._autocast():
            decoded = self.tokenizer.decode(features)
            semantics = self.tokenizer.decode_semantics(features)
        losses = self._reconstruction_losses(batch, decoded, semantics)

        decoded = decoded.float()
        reconstruction = losses["reconstruction"]
        if self.perceptual is not None:
            with self._autocast():
                distance = self.perceptual(decoded, batch.pixels).float().mean()
            losses["perceptual"] = self.learning.perceptual.weight * distance
            reconstruction = reconstruction + losses["perceptual"]

        if self.adversarial is not None and self.adversarial.is_active(batch.draws):
            decoder = self.tokenizer.pixel_decoder
            convolutions = [module for module in decoder.modules() if isinstance(module, nn.Conv2d)]
            # The adversarial loss is balanced against `reconstruction` by their gradients here.
            last_layer = convolutions[-1].weight
            losses |= self.adversarial.losses(batch.pixels, decoded, reconstruction, last_layer)
        return losses

    def _reconstruction_losses(
        self, batch: Batch, decoded: Tensor, semantics: Tensor
    ) -> dict[str, Tensor]:
        """Return the log MSE of the pixels, and the cosine loss against the teacher's features."""
        error = (decoded.float() - batch.pixels).square().mean(dim=(1, 2, 3))
        with self._autocast():
            target = self.tokenizer.standardize(self.teacher(batch.pixels))
        similarity = F.cosine_similarity(semantics.float(), target, dim=1)
        return {
            "reconstruction": (error + 1e-4).log().mean(),
            "semantic": (1 - similarity).mean(),
        }

    def _energy_loss(self, branch: Tensor) -> Tensor:
        """Return (mean square - 1)^2 over all ranks' features, which keeps their scale near 1."""
        mean = branch.square().mean()
        difference = self.ranks.all_reduce_mean(mean.detach()) - 1
        # An all-reduce has no gradient. The second term is 0, but supplies this rank's gradient.
        return difference.square() + 2 * difference * (mean - mean.detach())

    def _record_code_usage(self, codes: Tensor, batch: Batch) -> None:
        """Add codes to the histogram for the log, and flag them as used to prevent a restart."""
        counts = torch.zeros_like(self.counts)
        count_codes(counts, codes, batch.grids)
        self.counts += counts
        self.used |= counts.any(dim=0)

    def _set_tokenizer(self, tokenizer: Tokenizer) -> None:
        """Move the tokenizer to the device, with activation checkpointing if it is enabled."""
        if self.learning.gradient_checkpointing:
            apply_activation_checkpointing(
                tokenizer.semantic_encoder,
                check_fn=lambda module: isinstance(module, nn.TransformerEncoderLayer),
            )
        self.tokenizer = self._to_device(tokenizer)

    def _to_device[Network: nn.Module](self, network: Network) -> Network:
        # Convolutions are fastest with channels last.
        return network.to(memory_format=torch.channels_last).to(self.ranks.device)

    def _autocast(self) -> torch.autocast:
        return torch.autocast(
            self.ranks.device.type, torch.bfloat16, enabled=self.learning.bfloat16
        )


def prepare(
    stages: StageLosses, stage: str, images: ImageDataset, log: Log, num_threads: int = 0
) -> None:
    """Prepare the networks for the first step of a stage. All ranks must call this.

    Args:
        stages: The networks, which are changed in place.
        stage: "branches" measures the teacher's statistics, "joint" fits the codebooks, and
            "decoders" doubles the pixel decoder.
        images: The training images.
        log: Receives progress messages.
        num_threads: The number of threads that prefetch images.
    """
    if stage == "branches":
        measure_teacher(stages, images, num_threads)
    elif stage == "joint":
        _fit_codebooks(stages, images, log, num_threads)
    else:
        stages.double_decoder()
    stages.ranks.broadcast_module(stages.tokenizer)


@torch.no_grad()
def measure_teacher(stages: StageLosses, images: ImageDataset, num_threads: int) -> None:
    """Store the mean and deviation of the teacher's channels, for `Tokenizer.standardize`."""
    tokenizer = stages.tokenizer
    ranks = stages.ranks
    # Row 0 sums the values of each channel, and row 1 sums their squares.
    sums = torch.zeros(2, tokenizer.settings.teacher_dim, dtype=torch.float64, device=ranks.device)
    count = 0
    for micro_batches in _preparation_batches(
        stages, "branches", images, 256, _TEACHER_STEPS, num_threads
    ):
        for batch in micro_batches:
            features = stages.teacher(batch.pixels).double()
            sums += torch.stack([features.sum((0, 2, 3)), features.square().sum((0, 2, 3))])
            count += features[:, 0].numel() * ranks.size

    mean, mean_square = ranks.all_reduce_sum(sums) / count
    variance = (mean_square - mean.square()) * count / max(1, count - 1)
    tokenizer.teacher_mean.copy_(mean)
    tokenizer.teacher_deviation.copy_(variance.clamp_min(0).sqrt().clamp_min(1e-3))


@torch.no_grad()
def _fit_codebooks(stages: StageLosses, images: ImageDataset, log: Log, num_threads: int) -> None:
    """Initialize the codebooks by k-means on the features of random crops.

    Crops of all levels are used, because the finest scales only occur at high resolutions.
    """
    learning = stages.learning
    latents: list[codebook_fit.Latents] = []
    for level, num_steps in zip(PAPER_LEVELS, learning.fit_batches, strict=True):
        for micro_batches in _preparation_batches(
            stages, "joint", images, level, num_steps, num_threads
        ):
            # Latents are (features, grid sizes). All micro-batches of a step have the same grids.
            features = [stages.latents(batch)[0] for batch in micro_batches]
            latents.append((torch.cat(features), micro_batches[0].grids))

    generator = StepDraws(learning, "joint", step=-1).torch_generator("codebooks")
    errors = codebook_fit.fit_codebooks(
        stages.tokenizer.quantizer, latents, learning.lloyd_rounds, generator
    )
    log(f"codebooks: error {errors[0]:.3f} to {min(errors):.3f} in {len(errors) - 1} rounds")


def _preparation_batches(
    stages: StageLosses,
    stage: str,
    images: ImageDataset,
    level: int,
    num_steps: int,
    num_threads: int,
) -> Iterator[list[Batch]]:
    """Yield this rank's micro-batches for ``num_steps`` steps at one level, to prepare a stage.

    Their seeds differ from the seeds of the stage's training batches.
    """
    learning = stages.learning
    ranks = stages.ranks
    passes = learning.gradient_accumulation

    def create(number: int) -> Batch:
        step, pass_index = divmod(number, passes)
        draws = StepDraws(learning, f"{stage}-{level}", step)
        micro_batch_number = ranks.rank + pass_index * ranks.size
        return draws.batch(images, micro_batch_number, level=level)

    with closing(prefetch(create, 0, num_steps * passes, num_threads)) as batches:
        for _ in range(num_steps):
            yield [next(batches).to(ranks.device) for _ in range(passes)]
