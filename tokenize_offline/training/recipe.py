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
from nextscale.tokenize_offline.model.settings import TokenizerSettings
from nextscale.tokenize_offline.training.images import ImageDataset
from nextscale.tokenize_offline.training.oversampling import Oversample
from nextscale.tokenize_offline.training.perceptual import PerceptualSettings

_MAX_BATCH = 4_096  # more images per pass, or passes per step, are probably a typo


@dataclass(frozen=True, kw_only=True)
class AdversarialSettings:
    """The size and the loss of the discriminator."""

    weight: float = 0.0  # relative to the gradient of the other losses; 0: no discriminator
    start_step: int = 20_000  # counted over the last two stages
    channels: int = 64  # of the first layer; doubled in each layer, up to eight times
    layers: int = 3  # with stride 2
    learning_rate: float = 1e-4

    def __post_init__(self) -> None:
        check_range(self, ("weight", "start_step", "learning_rate"), 0)
        check_range(self, ("channels", "layers"), 1)


@dataclass(frozen=True)
class Learning:
    """The ``learning`` section: steps, batches, learning rates and loss weights.

    The defaults train a small tokenizer on one CPU core. The reconstruction loss has weight 1.
    """

    branch_steps: int = 800
    joint_steps: int = 2_200
    decoder_steps: int = 600
    batch_size: int = 4  # images per process and pass at level 256; a quarter at 512, and so on
    gradient_accumulation: int = 1  # passes per process and step
    level_512_share: float = 0.15  # fraction of the steps
    level_1024_share: float = 0.0
    learning_rate: float = 1e-3  # in stage 1; half of it in later stages
    semantic_learning_rate_scale: float = 1.0  # for a pretrained semantic encoder
    warmup_steps: int = 100  # in each stage
    feature_noise: float = 0.45  # standard deviation in stage 1
    semantic_weight: float = 1.0  # of 1 - cosine similarity to the teacher
    codebook_weight: float = 1.0
    commit_weight: float = 0.25
    perceptual: PerceptualSettings = field(default_factory=PerceptualSettings)  # stages 2, 3
    adversarial: AdversarialSettings = field(default_factory=AdversarialSettings)  # stages 2, 3
    scale_dropout: float = 0.5  # probability of dropping each scale except the first
    scale_dropout_share: float = 0.1  # fraction of the joint steps with scale dropout
    fit_batches: tuple[int, int, int] = (40, 20, 4)  # to fit codebooks, at 256, 512 and 1024
    lloyd_rounds: int = 12
    restart_every: int = 200  # joint steps after which unused codes are restarted
    seed: int = 0
    num_threads: int = 1  # per process, on the CPU
    gradient_checkpointing: bool = False  # of the semantic encoder; saves memory, costs time
    bfloat16: bool = True  # autocast; the quantizer always runs in float32

    def __post_init__(self) -> None:
        check_range(self, ("level_512_share", "level_1024_share"), 0, 1)
        check_range(self, ("scale_dropout", "scale_dropout_share"), 0, 1)
        if self.level_512_share + self.level_1024_share > 1:
            raise ValueError("level_512_share and level_1024_share exceed 1 in total: lower them")
        check_range(self, ("batch_size", "gradient_accumulation"), 1, _MAX_BATCH)
        check_range(self, ("branch_steps", "joint_steps", "decoder_steps"), 1)
        check_range(self, ("lloyd_rounds", "restart_every", "num_threads"), 1)
        check_range(self, ("learning_rate", "semantic_learning_rate_scale", "warmup_steps"), 0)
        check_range(self, ("feature_noise", "semantic_weight"), 0)
        check_range(self, ("codebook_weight", "commit_weight"), 0)
        if min(self.fit_batches) < 0 or sum(self.fit_batches) == 0:
            raise ValueError(f"fit_batches is {list(self.fit_batches)}: use 0 or more, not only 0")

    def share_of(self, level: int) -> float:
        """Return the fraction of steps at the level."""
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
        """Return the number of images per process and pass."""
        return max(1, self.batch_size * 256**2 // level**2)


# Paths and options that do not affect the weights.
_NOT_IN_IDENTITY = (
    *("output", "images", "documents", "oversample", "teacher", "max_evaluation_images", "frechet"),
    *("device", "read_ahead", "cache_mib"),
    *("log_every", "save_every", "sample_every", "evaluate_every", "wandb_project"),
)


@dataclass(frozen=True)
class TrainTokenizer:
    """The recipe."""

    output: FilePath  # checkpoint to write, NAME.safetensors; state and log are in NAME.training/
    teacher: PathOrName  # EfficientNet-Lite0 weights (safetensors), or SigLIP2's folder or hub id
    images: tuple[FilePath, ...] = ()  # folders or image files
    documents: tuple[FilePath, ...] = ()  # tables of documents: WORKSPACE/documents/NAME
    oversample: tuple[Oversample, ...] = ()  # such as faces and text
    exclude: tuple[str, ...] = ()  # file name patterns to skip
    held_out: str = "*"  # file name pattern of images that may be held out for evaluation
    held_out_share: float = 0.1  # fraction of them that is held out
    max_evaluation_images: int = 2_500  # selected from the held-out images by the seed
    frechet: PathOrName = ""  # network of the Fréchet distance: a TorchScript file, or "teacher"
    short_side: int = 1_600  # pixels; larger images are reduced when they are decoded
    device: str = "auto"  # cpu, cuda or cuda:N; auto: a GPU if one is available
    read_ahead: int = 2  # threads per process that prepare batches
    cache_mib: int = 1_024  # per process, for decoded images, and again for encoded row groups
    log_every: int = 200  # steps
    save_every: int = 500  # steps
    sample_every: int = 0  # steps of the last two stages between sample images; 0: none
    evaluate_every: int = 0  # steps of the last two stages; 0: only after training
    wandb_project: str | None = None  # also log to this project of Weights & Biases
    tokenizer: TokenizerSettings = field(default_factory=TokenizerSettings)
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
        """The folder for state, log and sample images."""
        return Path(self.output).with_suffix(".training")

    @property
    def levels(self) -> tuple[int, ...]:
        """The levels of the evaluation."""
        return (256, 512, 1024) if self.learning.level_1024_share else (256, 512)

    def is_save_step(self, stage: str, step: int) -> bool:
        """Whether the state is saved after this step, as it is before each evaluation."""
        return step % self.save_every == 0 or self.is_evaluation_step(stage, step)

    def is_evaluation_step(self, stage: str, step: int) -> bool:
        """Whether to evaluate after this step. The first stage has no codes to evaluate."""
        return self._is_due(self.evaluate_every, stage, step)

    def is_sample_step(self, stage: str, step: int) -> bool:
        """Whether to write sample images after this step."""
        return self._is_due(self.sample_every, stage, step)

    def _is_due(self, interval: int, stage: str, step: int) -> bool:
        return stage != "branches" and bool(interval) and step % interval == 0

    def check(self) -> None:
        """Raise ConfigError if the device does not exist or the output cannot be written."""
        choose_device(self.device)
        if Path(self.output).is_dir():
            raise ConfigError(f"output {self.output} is a folder: use a file name")
        for path in (Path(self.output), Path(self.output).with_suffix(".json")):
            if path.exists() and not self.folder.exists():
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

        The number of processes, passes and images per pass may change if their product stays the
        same at every level. ``contents`` are hashes of the frozen networks, whose paths may change.
        """
        tree = config.as_dict(self)
        for name in _NOT_IN_IDENTITY:
            del tree[name]
        learning, settings = tree["learning"], self.learning
        for name in ("batch_size", "gradient_accumulation", "num_threads"):
            del learning[name]
        del learning["gradient_checkpointing"]
        del learning["perceptual"]["weights"]
        passes = settings.gradient_accumulation * num_processes()
        learning["images_per_step"] = {
            f"level_{level}": passes * settings.images_at(level)
            for level, num_batches in zip(PAPER_LEVELS, settings.fit_batches, strict=True)
            if num_batches or settings.share_of(level)
        }
        tree["images"] = f"{len(images)} ({images.identity[:12]})"
        return tree | {"weights": dict(contents or {})}
