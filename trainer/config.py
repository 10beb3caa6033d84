"""The configuration of a training run: shape of the decoder and settings of the loop.

`infra.config.load` creates `TrainConfig` from YAML and adds the key to every error message.
"""

import math
from dataclasses import dataclass, field
from typing import ClassVar, Literal

from nextscale.infra.config import check_positive, check_range
from nextscale.infra.recipe_paths import FilePath, PathOrName
from nextscale.infra.sequence.layout import Vocabulary
from nextscale.packing.cost import ModelShape


@dataclass(frozen=True)
class ModelConfig:
    """Shape of the decoder. The defaults are small.

    With `TrainConfig.initialise_from`, the fields up to ``qk_norm`` are those of the initial model.
    """

    hidden_size: int = 256
    intermediate_size: int = 704
    num_layers: int = 4
    num_heads: int = 8
    num_kv_heads: int = 2
    head_dim: int = 32
    rope_theta: float = 1e3
    rope_divisors: tuple[float, ...] = ()  # of each rotary frequency, as in Llama 3; empty: all 1
    rms_norm_eps: float = 1e-6
    attention_bias: bool = True  # of queries, keys and values, as in Qwen2
    qk_norm: bool = False  # RMSNorm of queries and keys, as in Qwen3
    # Input of a scale: the codes of the previous one (paper, section 2.2), or the sum of all
    # earlier ones, similar to VAR. Small models learn much faster from the sum. With the
    # tokenizer `latent`, it is always the exact sum, and the embeddings of codes are not trained.
    image_inputs: Literal["previous_scale", "accumulated"] = "previous_scale"
    # "shared": a row for each text id and code, in one softmax (paper, section 2.2). "codebook":
    # the model predicts a vector, and the logits of codes are its products with the fixed codebook.
    # Similar codes then get similar logits, which small models would have to learn first.
    # A bitwise tokenizer always gets a logit per bit, and "codebook" only fixes its embeddings.
    head: Literal["shared", "codebook"] = "shared"
    # C of equation 1, which the paper does not specify. With 64, neighbouring cells of the 64 x 64
    # grid (level 1024) differ by 1, like the patches of Qwen2.5-VL.
    spatial_range: float = 64.0
    # "absolute": equation 1, with the same coordinates for every image of a document.
    # "follow_text": adds the text position of its <boi> to all axes.
    image_positions: Literal["absolute", "follow_text"] = "absolute"
    # Position of the text after an image. "next": the next text position.
    # "after": after the largest coordinate of the image, as in Qwen2.5-VL.
    text_after_image: Literal["next", "after"] = "next"
    init_std: float = 0.02

    def __post_init__(self) -> None:
        check_range(self, ("hidden_size", "intermediate_size", "num_layers"), 1)
        check_range(self, ("num_heads", "head_dim"), 1)
        if self.hidden_size % 2:
            raise ValueError(f"hidden_size is {self.hidden_size}: use an even number")
        if self.num_kv_heads < 1 or self.num_heads % self.num_kv_heads:
            raise ValueError(
                f"num_kv_heads is {self.num_kv_heads}: it must divide num_heads {self.num_heads}"
            )
        if self.head_dim % 2 or self.head_dim < 6:
            raise ValueError(f"head_dim is {self.head_dim}: use an even number of at least 6")
        if len(self.rope_divisors) not in (0, self.head_dim // 2):
            raise ValueError(
                f"rope_divisors has {len(self.rope_divisors)} values: use {self.head_dim // 2}"
            )
        check_positive(self, "rope_theta", "spatial_range", "init_std", "rms_norm_eps")

    def shape(self, vocabulary: Vocabulary) -> ModelShape:
        """Return the shape for the cost model (`packing.cost`)."""
        return ModelShape(
            hidden=self.hidden_size,
            num_layers=self.num_layers,
            num_heads=self.num_heads,
            num_kv_heads=self.num_kv_heads,
            head_dim=self.head_dim,
            intermediate=self.intermediate_size,
            vocabulary=vocabulary.size,
        )


@dataclass(frozen=True, kw_only=True)
class LoopConfig:
    """Settings of the loop and the optimizer, which all trainings of the decoder share."""

    output: FilePath  # folder or s3:// for the logs and checkpoints/; an existing run is resumed
    steps: int
    micro_batches: int = 1  # packs per rank and step
    learning_rate: float = 1e-4
    warmup_steps: int = 0
    decay: Literal["constant", "cosine"] = "constant"
    # A resumed run must have the learning rates of its checkpoint. To change them, set this to the
    # step of that checkpoint.
    reschedule_at: int | None = None
    # "muon": Muon for the matrices of the layers, with the update size of AdamW (arXiv 2502.16982)
    optimizer: Literal["adamw", "muon"] = "adamw"
    betas: tuple[float, float] = (0.9, 0.95)
    weight_decay: float = 0.05
    trainable: Literal["all", "new"] = "all"  # new: see `engine.train_new_parts`
    gradient_clip: float = 1.0
    scale_alpha: float = 0.9  # equation 2; 0: uniform; the paper uses 0.9 from level 512
    zero_stage: Literal[0, 1, 2, 3] = 2  # in bf16 at least 2, which adds gradients in fp32
    # "auto": bf16 on a GPU, and fp32 on a CPU. Master weights and the optimizer always use fp32.
    precision: Literal["auto", "bf16", "fp32"] = "auto"
    checkpoint_every: int = 100  # steps; the last step also writes a checkpoint
    keep_checkpoints: int = 2
    # Activation checkpointing, which saves memory and takes a quarter more time. "auto": on a GPU,
    # for as many layers as its memory requires, and in `reinforce` for all.
    recompute: bool | Literal["auto"] = "auto"
    seed: int = 0  # of new weights, and of the order of the packs or the sampled images
    num_threads: int | None = None  # CPU threads per rank; null: PyTorch's default
    wandb_project: str | None = None  # also log to this project of Weights & Biases

    not_in_output: ClassVar[tuple[str, ...]] = ("wandb_project",)

    def __post_init__(self) -> None:
        check_range(self, ("steps", "micro_batches", "checkpoint_every", "keep_checkpoints"), 1)
        check_range(self, ("num_threads",), 1)
        check_positive(self, "learning_rate", "gradient_clip")
        check_range(self, ("warmup_steps", "weight_decay", "scale_alpha"), 0)
        if self.warmup_steps >= self.steps:
            raise ValueError(
                f"warmup_steps is {self.warmup_steps}: use less than the steps, {self.steps}"
            )
        if "://" in self.output and not self.output.startswith("s3://"):
            raise ValueError(f"output is {self.output}: use a local (or mounted) folder, or s3://")
        if not all(0 <= beta < 1 for beta in self.betas):
            raise ValueError(f"betas are {self.betas}: use numbers in [0, 1)")

    def rate_schedule(self, steps: int) -> dict[str, float | str]:
        """Return all that `learning_rate_at` depends on, for a run of ``steps``."""
        names = "learning_rate", "warmup_steps", "decay"
        length = {} if self.decay == "constant" else {"steps": steps}
        return {name: getattr(self, name) for name in names} | length

    def learning_rate_at(self, step: int, steps: int) -> float:
        """Return the rate of a 1-based step: linear warm-up, then constant or a cosine to 0."""
        if step < self.warmup_steps:
            return self.learning_rate * step / self.warmup_steps
        if self.decay == "constant":
            return self.learning_rate
        progress = (step - self.warmup_steps) / max(1, steps - self.warmup_steps + 1)
        return self.learning_rate * (1 + math.cos(math.pi * progress)) / 2


@dataclass(frozen=True, kw_only=True)
class TrainConfig(LoopConfig):
    """A training run over the packs of a folder."""

    packs: FilePath  # folder with packs.json
    validation_packs: FilePath | None = None  # the log contains their losses at every checkpoint
    prompts: tuple[str, ...] = ()  # `nextscale train` logs their images at every checkpoint
    text_prompts: tuple[str, ...] = ()  # likewise, the texts that continue or answer them
    # Of the loss of texts after a condition image, such as captions. Their few tokens have little
    # influence next to the codes of other documents.
    answer_weight: float = 1.0
    # Codebook file for the visual embeddings; null: the file in `packs`, or random embeddings.
    codebook: FilePath | None = None
    # An exported model; or Llama, Qwen2, Qwen3 (hub id or folder)
    initialise_from: PathOrName | None = None
    same_vocabulary: bool = False  # skip the check that this language model has the packs' text ids
    code_dim: int = 40  # width of the visual embeddings without a codebook
    model: ModelConfig = field(default_factory=ModelConfig)
    restrict_text_vocabulary: bool = False  # leave out text ids that do not occur in the packs
    epochs: int = 1  # maximum number of passes over the packs
    # torch.compile for the layers. "auto": on a GPU, without ZeRO-3.
    compile: bool | Literal["auto"] = "auto"
    verify_packs: bool = True  # check all packs before step 1, not at a resume: 3 s per GB and rank
    reader_workers: int = 0  # processes that read ahead; 0: read between steps
    peak_tflops: float | None = None  # peak of a rank in the run's dtype; null: no MFU in the log

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range(self, ("epochs", "code_dim"), 1)
        check_range(self, ("reader_workers",), 0)
        check_positive(self, "peak_tflops", "answer_weight")
        if self.restrict_text_vocabulary and self.initialise_from is not None:
            raise ValueError(
                "restrict_text_vocabulary is true: remove it, because the run would lose the "
                "other text ids of initialise_from"
            )
        if self.peak_tflops and self.model.head != "shared":
            raise ValueError("peak_tflops is set: remove it, because MFU needs model.head `shared`")
        if self.compile is True and self.zero_stage == 3:
            raise ValueError("compile is true: use it with zero_stage 0 to 2, or remove it")


@dataclass(frozen=True, kw_only=True)
class ReinforceConfig(LoopConfig):
    """A run of reinforcement learning, from an exported model to an exported model."""

    model: FilePath  # folder of the exported model to start from, which is also the reference
    micro_batches: int = 4  # prompts per rank and step
    group_size: int = 8  # images per prompt
    trained_scales: int = 8  # the first scales; `model` samples the later ones without a change
    guidance: float = 1.0  # of the later scales; trained scales are sampled without guidance
    updates: int = 1  # optimizer steps for the same images; the ratio is only clipped after one
    clip: float = 0.2  # largest change of a code's probability ratio that has a gradient
    kl_weight: float = 0.04  # of the KL divergence from the reference
    learning_rate: float = 1e-6
    weight_decay: float = 0.0

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range(self, ("group_size",), 2)  # images are compared
        check_range(self, ("updates", "trained_scales"), 1)
        check_range(self, ("kl_weight", "guidance"), 0)
        if not 0 < self.clip < 1:
            raise ValueError(f"clip is {self.clip}: use a number in (0, 1)")
