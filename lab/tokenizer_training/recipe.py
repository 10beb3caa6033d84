"""A recipe with ``kind: tokenizer_training``: data, teacher, network, learning and output."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from nextscale.infra import config
from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.devices import choose_device
from nextscale.infra.recipe_paths import FilePath, PathOrName
from nextscale.infra.sequence.paper_schedules import PAPER_LEVELS
from nextscale.infra.training.distributed import num_processes
from nextscale.lab.tokenizer_training.images import ImageDataset
from nextscale.lab.tokenizer_training.oversampling import Oversample
from nextscale.lab.tokenizer_training.perceptual import PerceptualSettings
from nextscale.tokenize_offline.model.settings import TokenizerSettings

_MAX_BATCH = 4_096  # More images per pass, or more passes per step, are probably a typo.


@dataclass(frozen=True, kw_only=True)
class AdversarialSettings:
    """The size and the loss of the discriminator."""

    # Weight of the adversarial loss, after its gradient is scaled to match the gradient of the
    # reconstruction losses. With 0, no discriminator is trained.
    weight: float = 0.0
    # Step at which the adversarial loss starts, counted from the start of the second stage.
    start_step: int = 20_000
    # Channels of the discriminator's first layer. Each layer doubles them, up to 8 times as many.
    channels: int = 64
    layers: int = 3  # Number of discriminator layers that halve the resolution.
    learning_rate: float = 1e-4  # Constant learning rate of the discriminator.

    def __post_init__(self) -> None:
        check_range(self, ("weight", "start_step", "learning_rate"), 0)
        check_range(self, ("channels", "layers"), 1)


@dataclass(frozen=True)
class Learning:
    """The ``learning`` section: steps, batches, learning rates and loss weights.

    The defaults train a small tokenizer on one CPU core. The reconstruction loss has weight 1.
    """

    # Steps of the first stage, which trains the encoders and decoders without quantization.
    branch_steps: int = 800
    joint_steps: int = 2_200  # Steps of the second stage, which trains all networks and codebooks.
    decoder_steps: int = 600  # Steps of the third stage, which trains only the decoders.
    # Images per process and forward pass at resolution 256. Resolution 512 uses a quarter as many,
    # and resolution 1024 a sixteenth, but at least one.
    batch_size: int = 4
    gradient_accumulation: int = 1  # Number of forward passes per process in each optimizer step.
    level_512_share: float = 0.15  # Fraction of the steps with images of about 512 x 512 pixels.
    level_1024_share: float = 0.0  # Fraction of the steps with images of about 1024 x 1024 pixels.
    learning_rate: float = 1e-3  # Peak learning rate of the first stage. Later stages use half.
    # Multiplier for the learning rate of a pretrained semantic encoder.
    semantic_learning_rate_scale: float = 1.0
    warmup_steps: int = 100  # Steps of learning-rate warm-up at the start of each training stage.
    # Optional perceptual loss for the second and third training stages.
    perceptual: PerceptualSettings = field(default_factory=PerceptualSettings)
    # Optional adversarial (GAN) loss for the second and third training stages.
    adversarial: AdversarialSettings = field(default_factory=AdversarialSettings)
    # In a step with scale dropout, the probability of skipping each scale except the first.
    scale_dropout: float = 0.5
    # Fraction of the second stage's steps in which the quantizer skips random scales.
    scale_dropout_share: float = 0.1
    # Numbers of batches at resolution 256, 512 and 1024 on which k-means initializes the codebooks.
    fit_batches: tuple[int, int, int] = (40, 20, 4)
    lloyd_rounds: int = 12  # Number of k-means iterations that initialize the codebooks.
    restart_every: int = 200  # Steps between reinitializations of unused codes in the second stage.
    seed: int = 0  # Random seed for the initial weights, the held-out split and all sampling.
    num_threads: int = 1  # Number of PyTorch CPU threads per process.
    # Whether to recompute the semantic encoder's activations, which saves memory but costs time.
    gradient_checkpointing: bool = False
    bfloat16: bool = True  # Whether to autocast to bfloat16. The quantizer always uses float32.

    def __post_init__(self) -> None:
        check_range(self, ("level_512_share", "level_1024_share"), 0, 1)
        check_range(self, ("scale_dropout", "scale_dropout_share"), 0, 1)
        if self.level_512_share + self.level_1024_share > 1:
            raise ValueError("level_512_share and level_1024_share exceed 1 in total: lower them")
        check_range(self, ("batch_size", "gradient_accumulation"), 1, _MAX_BATCH)
        check_range(self, ("branch_steps", "joint_steps", "decoder_steps"), 1)
        check_range(self, ("lloyd_rounds", "restart_every", "num_threads"), 1)
        check_range(self, ("learning_rate", "semantic_learning_rate_scale", "warmup_steps"), 0)
        if min(self.fit_batches) < 0 or sum(self.fit_batches) == 0:
            raise ValueError(f"fit_batches is {list(self.fit_batches)}: use 0 or more, not only 0")

    def fraction_at(self, level: int) -> float:
        """Return the fraction of the steps that train at ``level``. Level 256 gets the rest."""
        larger = {512: self.level_512_share, 1024: self.level_1024_share}
        return larger.get(level, 1 - sum(larger.values()))

    def steps_of(self, stage: str) -> int:
        """Return the number of steps of the stage."""
        return {
            "branches": self.branch_steps,
            "joint": self.joint_steps,
            "decoders": self.decoder_steps,
        }[stage]

    def images_at(self, level: int) -> int:
        """Return the micro-batch size at ``level``, which shrinks with the image area."""
        return max(1, self.batch_size * 256**2 // level**2)


# These paths and options may change when a run resumes.
_NOT_IN_IDENTITY = (
    "output",
    "images",
    "documents",
    "oversample",
    "teacher",
    "max_evaluation_images",
    "frechet",
    "device",
    "read_ahead",
    "cache_mib",
    "log_every",
    "save_every",
    "sample_every",
    "evaluate_every",
    "wandb_project",
)


@dataclass(frozen=True)
class TrainTokenizer:
    """A recipe with ``kind: tokenizer_training``, which trains a visual tokenizer."""

    # Local path of the trained tokenizer, NAME.safetensors. Checkpoints and logs are written to the
    # folder NAME.training/.
    output: FilePath
    # Frozen network whose features the tokenizer learns to predict: a safetensors file of
    # EfficientNet-Lite0, or the folder or hub id of a SigLIP 2 model.
    teacher: PathOrName
    images: tuple[FilePath, ...] = ()  # Image files, or folders of images, to train on.
    # Tables of documents whose images are used for training, as WORKSPACE/documents/NAME.
    documents: tuple[FilePath, ...] = ()
    # Rules for sampling some images more often, such as images with faces or text.
    oversample: tuple[Oversample, ...] = ()
    exclude: tuple[str, ...] = ()  # Glob patterns of file names that are skipped in `images`.
    held_out: str = "*"  # Glob pattern of the image names that may be held out for evaluation.
    # Fraction of the images matching `held_out` that are used for evaluation instead of training.
    held_out_share: float = 0.1
    # Maximum number of held-out images in an evaluation. The seed selects them.
    max_evaluation_images: int = 2_500
    # Feature network for the Fréchet distance in evaluations: a file of `torch.export`, or
    # "teacher". If empty, the distance is not computed.
    frechet: PathOrName = ""
    # Maximum short side of an image, in pixels. Larger images are downsampled when they are read.
    short_side: int = 1_600
    device: str = "auto"  # Device for training: cpu, cuda, cuda:N, or auto to prefer a GPU.
    read_ahead: int = 2  # Number of threads per process that prefetch batches.
    # Size in MiB of each of two caches per process: for decoded images, and for Parquet row groups.
    cache_mib: int = 1_024
    log_every: int = 200  # Number of steps between log entries.
    save_every: int = 500  # Number of steps between checkpoints.
    # Number of steps between sample reconstructions in the last two stages. 0 disables them.
    sample_every: int = 0
    # Number of steps between evaluations in the last two stages. With 0, the tokenizer is only
    # evaluated after training.
    evaluate_every: int = 0
    wandb_project: str | None = None  # If set, the run also logs to this Weights & Biases project.
    # Architecture of the tokenizer.
    tokenizer: TokenizerSettings = field(default_factory=TokenizerSettings)
    # Training steps, batch sizes, learning rates and loss weights.
    learning: Learning = field(default_factory=Learning)

    def __post_init__(self) -> None:
        if not self.output.endswith(".safetensors") or "://" in self.output:
            raise ConfigError(f"output is {self.output!r}: use a local path, NAME.safetensors")
        if not self.images and not self.documents:
            raise ConfigError("images and documents are empty: set one of them")
        check_range(self, ("held_out_share",), 0, 0.999)
        check_range(self, ("max_evaluation_images", "short_side", "read_ahead"), 1)
        check_range(self, ("log_every", "save_every"), 1)
        check_range(self, ("cache_mib", "sample_every", "evaluate_every"), 0)

    @property
    def folder(self) -> Path:
        """The folder for checkpoints, logs and sample images."""
        return Path(self.output).with_suffix(".training")

    @property
    def levels(self) -> tuple[int, ...]:
        """The resolutions to evaluate. Level 1024 is only included if it is trained."""
        return (256, 512, 1024) if self.learning.level_1024_share else (256, 512)

    def is_save_step(self, stage: str, step: int) -> bool:
        """Return whether to save a checkpoint: periodically, and before every evaluation."""
        return step % self.save_every == 0 or self.is_evaluation_step(stage, step)

    def is_evaluation_step(self, stage: str, step: int) -> bool:
        """Return whether to evaluate after this step. The first stage has no codes to evaluate."""
        return self._is_due(self.evaluate_every, stage, step)

    def is_sample_step(self, stage: str, step: int) -> bool:
        """Return whether to write sample images after this step."""
        return self._is_due(self.sample_every, stage, step)

    def _is_due(self, interval: int, stage: str, step: int) -> bool:
        """Return whether a task that runs every ``interval`` steps is due. 0 disables the task.

        The first stage, "branches", is skipped because it has no codes yet.
        """
        return stage != "branches" and bool(interval) and step % interval == 0

    def check(self) -> None:
        """Raise ConfigError if the device is missing, or the output is unwritable or unsafe."""
        choose_device(self.device)
        if Path(self.output).is_dir():
            raise ConfigError(f"output {self.output} is a folder: use a file name")
        is_resuming = self.folder.exists()  # The folder contains this run's checkpoints and logs.
        for path in (Path(self.output), Path(self.output).with_suffix(".json")):
            if path.exists() and not is_resuming:
                raise ConfigError(f"output would replace {path} of another run: use another name")

        parent = next(path for path in self.folder.absolute().parents if path.exists())
        if not (parent.is_dir() and os.access(parent, os.W_OK | os.X_OK)):
            raise ConfigError(f"output: {parent} is not writable: choose another folder")

        for source in map(Path, self.images):
            if source.is_dir() and self.folder.resolve().is_relative_to(source.resolve()):
                raise ConfigError(
                    f"output {self.output} is in {source}, so its sample images would be used for "
                    "training: choose another folder"
                )

    def identity(
        self, images: ImageDataset, contents: Mapping[str, str] | None = None
    ) -> dict[str, Any]:
        """Return the settings that must not change when training resumes.

        Process count, gradient accumulation and batch size may change if their product stays the
        same at every level. ``contents`` are hashes of the frozen networks, whose paths may change.
        """
        tree = config.as_dict(self)
        for name in _NOT_IN_IDENTITY:
            del tree[name]

        learning = tree["learning"]
        settings = self.learning
        for name in ("batch_size", "gradient_accumulation", "num_threads"):
            del learning[name]
        del learning["gradient_checkpointing"]
        del learning["perceptual"]["weights"]

        micro_batches = settings.gradient_accumulation * num_processes()
        # Only levels (resolutions) that are used count: for fitting the codebooks, or for training.
        learning["images_per_step"] = {
            f"level_{level}": micro_batches * settings.images_at(level)
            for level, num_fit_batches in zip(PAPER_LEVELS, settings.fit_batches, strict=True)
            if num_fit_batches or settings.fraction_at(level)
        }
        tree["images"] = f"{len(images)} ({images.identity[:12]})"
        return tree | {"weights": dict(contents or {})}
