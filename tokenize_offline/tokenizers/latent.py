"""Next-scale codes for a published autoencoder, without any training.

A *calibration* is a small file that defines how the autoencoder's continuous latents are quantized
to bits. It is bundled for the default model, and otherwise fitted once per workspace. Its hash is
the tokenizer's identity.
"""

import os
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.calibration import Calibration, read_calibration
from nextscale.infra.networks.hub import find_checkpoint, without_revision
from nextscale.infra.recipe_paths import FilePath, PathOrName, as_written
from nextscale.infra.schema import digest
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.infra.sequence.schedules import PIXELS_PER_CELL, Schedules
from nextscale.infra.store.storage import Storage
from nextscale.tokenize_offline.latent.architectures import Autoencoder
from nextscale.tokenize_offline.protocol import Network, VisualTokenizer, tokenizer_id

if TYPE_CHECKING:
    import torch

    from nextscale.infra.networks.latent_codebook import LatentCodebook

DEFAULT_MODEL = "stabilityai/sd-vae-ft-mse"
DEFAULT_COMMIT = "31f26fdeee1355a5c34592e401dd41e45d25a493"  # The bundled calibrations need it.
CPU_SECONDS_PER_IMAGE = 1.6  # Measured at level 256 (benchmarks/training.md).
H200_IMAGES_PER_S = {256: 890, 512: 240, 1024: 69}  # By level (benchmarks/gpu/README.md).


def bundled_calibration(bits: int) -> Path:
    """Return the path of the default model's calibration, which exists for 32 and 64 bits."""
    return Path(__file__).parents[1] / f"weights/sd-vae-ft-mse-{bits}.safetensors"


@dataclass(frozen=True, kw_only=True)
class Latent:
    """Quantizes the latents of a diffusers autoencoder to residual bits, on the paper's grids."""

    packages: ClassVar[tuple[str, ...]] = ("diffusers",)
    memory_gb: ClassVar[float] = 3.0
    bitwise: ClassVar[bool] = True
    # `identity` covers the calibration's content, so its location does not matter.
    not_in_output: ClassVar[tuple[str, ...]] = ("calibration", "workspace")

    # Hub id or folder of the autoencoder, or of a pipeline that has it in `vae/`. Its class must be
    # AutoencoderKL, AutoencoderDC, AutoencoderKLQwenImage or AutoencoderKLWan.
    model: PathOrName = DEFAULT_MODEL
    bits: int = 32  # Bits per code, from 1 to 64.
    # Path of the codebook.safetensors of existing packs or of a model, to reproduce their codes.
    # If empty, the default model with 32 or 64 bits uses a bundled calibration, and any other
    # choice is calibrated during the first run.
    calibration: FilePath = ""
    workspace: str = ""  # Workspace that stores the computed calibration. Set automatically.

    def __post_init__(self) -> None:
        check_range(self, ("bits",), 1, 64)

    @cached_property
    def files(self) -> Autoencoder:
        """The autoencoder's files. The default model is pinned to one commit."""
        revision = DEFAULT_COMMIT if self.model == DEFAULT_MODEL else None
        return Autoencoder(find_checkpoint(self.model, revision))

    @property
    def is_default_model(self) -> bool:
        return without_revision(self.model) == DEFAULT_MODEL

    @property
    def schedules(self) -> Schedules:
        """The paper's schedules, with larger cells if one latent spans more than 16 pixels."""
        # The default model needs no download for this, so that `curate` does not need the hub.
        return PAPER if self.is_default_model else _schedules_for_factor(self.files.factor)

    @property
    def num_codes(self) -> int:
        return 1 << self.bits

    @property
    def code_dim(self) -> int:
        """The width of a code's vector. Reading it from the calibration needs no PyTorch."""
        any_level = next(iter(self._calibration.vectors.values()))
        return int(any_level.shape[2])

    @property
    def calibration_path(self) -> str:
        """The calibration file: the given one, else a bundled one, else one in the workspace.

        The workspace's file may not exist yet. If there is no workspace either, this is "".
        """
        if self.calibration:
            return self.calibration
        if self.is_default_model and bundled_calibration(self.bits).exists():
            return str(bundled_calibration(self.bits))

        model = os.path.normpath(without_revision(as_written(self.model)))
        name = f"calibrations/{Path(model).name}-{self.bits}-{digest(model)[:8]}.safetensors"
        return Storage(self.workspace).path(name) if self.workspace else ""

    @property
    def needs_calibration(self) -> bool:
        """Whether a calibration must be computed, because none is given, loaded or stored."""
        is_loaded = "_calibration" in vars(self)  # `cached_property` stores its value there.
        if self.calibration or is_loaded:
            return False
        folder, name = os.path.split(self.calibration_path)
        return not name or not Storage(folder).exists(name)

    @cached_property
    def _calibration(self) -> Calibration:
        """The calibration, read from its file. Once cached, it is pickled for the workers too."""
        if self.needs_calibration:
            raise ConfigError(
                f"tokenizer {self.model} with {self.bits} bits has no calibration yet: run "
                "`nextscale pack` with it, or set `calibration` to the codebook of such packs"
            )

        stored = read_calibration(self.calibration_path)
        if stored.num_bits != self.bits:
            raise ConfigError(
                f"calibration {self.calibration_path} has {stored.num_bits} bits, but `bits` is "
                f"{self.bits}: change either"
            )
        return stored

    @property
    def identity(self) -> str:
        """The calibration's hash, which also covers the autoencoder's weights."""
        if self.needs_calibration:
            return f"uncalibrated {self.model}"
        return self._calibration.identity

    def prepare(self) -> None:
        """Download the weights. Raises ConfigError if they do not match the calibration."""
        weights_hash = self.files.weights_hash  # This property downloads the weights to hash them.
        if not self.needs_calibration and weights_hash != self._calibration.weights_hash:
            raise ConfigError(
                f"model {self.model!r} has other weights than its calibration "
                f"{self.calibration_path}: restore those of {self._calibration.model}, or put the "
                "new ones into a folder with another name and leave `calibration` out"
            )

    def load_codebook(self) -> "LatentCodebook":
        """Return the codebook on the CPU, without loading the autoencoder."""
        from nextscale.infra.networks.latent_codebook import LatentCodebook

        return LatentCodebook.from_calibration(self._calibration)

    def write_codebook(self, path: str) -> None:
        """Write the codebook file of packs, without importing PyTorch."""
        self._calibration.write_codebook(path, tokenizer_id(self))

    def load(self, device: "torch.device") -> Network:
        from nextscale.tokenize_offline.latent.network import AutoencoderNetwork, LatentNetwork

        codebook = self.load_codebook().to(device)
        self.prepare()  # Download the weights, and check that they match the calibration.
        return LatentNetwork(AutoencoderNetwork(self.files, device), codebook)


@lru_cache
def _schedules_for_factor(factor: int) -> Schedules:
    """Return the schedules for an autoencoder that downsamples images by ``factor``.

    A cell contains at least one latent. Above a factor of 16, the same grids cover larger images.
    """
    if factor <= PIXELS_PER_CELL:
        return PAPER
    ratio = factor // PIXELS_PER_CELL
    return Schedules({level * ratio: PAPER.levels[level] for level in PAPER.levels}, factor)


def in_workspace(tokenizer: VisualTokenizer, workspace: str) -> VisualTokenizer:
    """Set the workspace in which a `Latent` tokenizer stores its calibration.

    A workspace that is already set stays, so that derived recipes share the calibration. Other
    tokenizers are returned unchanged.
    """
    if isinstance(tokenizer, Latent) and not tokenizer.workspace:
        return replace(tokenizer, workspace=workspace)
    return tokenizer


def with_codebook(tokenizer: VisualTokenizer | None, codebook: str) -> VisualTokenizer:
    """Return the `Latent` tokenizer that reproduces the codes of existing packs or of a model.

    Args:
        tokenizer: The user's choice, if any. A `Latent` overrides the autoencoder's location, and
            any other tokenizer is returned unchanged.
        codebook: The path of the calibration that is stored with the packs or the model.

    Raises:
        ConfigError: If the calibration is unreadable, or its autoencoder's folder is missing.
    """
    if tokenizer is not None and not isinstance(tokenizer, Latent):
        return tokenizer

    stored = read_calibration(codebook)
    is_hub_id = "@" in stored.model
    if tokenizer is None and not is_hub_id and not Path(stored.model).is_dir():
        raise ConfigError(
            f"{codebook} is for the autoencoder in the folder {stored.model}, which does not exist "
            "here: add --tokenizer '{use: latent, model: FOLDER}'"
        )
    model = tokenizer.model if tokenizer else stored.model
    return Latent(model=model, bits=stored.num_bits, calibration=codebook)
