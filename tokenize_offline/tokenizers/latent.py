"""Next-scale codes for a published autoencoder, without any training."""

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
from nextscale.tokenize_offline.protocol import Network, VisualTokenizer

if TYPE_CHECKING:
    import torch

DEFAULT_MODEL = "stabilityai/sd-vae-ft-mse"
DEFAULT_COMMIT = "31f26fdeee1355a5c34592e401dd41e45d25a493"  # that the calibrations are for
CPU_SECONDS = 2.3  # that it needs for an image at level 256 (BENCHMARKS.md)


def bundled_calibration(bits: int) -> Path:
    """Return the path for the default model. It exists for 32 and 64 bits."""
    return Path(__file__).parents[1] / f"weights/sd-vae-ft-mse-{bits}.safetensors"


@dataclass(frozen=True, kw_only=True)
class Latent:
    """Residual bits over the latents of an autoencoder of diffusers, on the grids of the paper."""

    packages: ClassVar[tuple[str, ...]] = ("diffusers",)
    memory_gb: ClassVar[float] = 3.0
    bitwise: ClassVar[bool] = True
    not_in_output: ClassVar[tuple[str, ...]] = ("calibration", "workspace")  # see `identity`

    # A hub id or a folder, with the autoencoder itself or in `vae/`. Its class is AutoencoderKL,
    # AutoencoderDC, AutoencoderKLQwenImage or AutoencoderKLWan.
    model: PathOrName = DEFAULT_MODEL
    bits: int = 32  # per cell, 1 to 64
    # The codebook.safetensors of packs or of a model, whose codes to reproduce. "": the bundled
    # file for the default model with 32 or 64 bits, and else one that the first run computes.
    calibration: FilePath = ""
    workspace: str = ""  # stores the computed calibration; recipes set it

    def __post_init__(self) -> None:
        check_range(self, ("bits",), 1, 64)

    @cached_property
    def files(self) -> Autoencoder:
        revision = DEFAULT_COMMIT if self.model == DEFAULT_MODEL else None
        return Autoencoder(find_checkpoint(self.model, revision))

    @property
    def is_default_model(self) -> bool:
        return without_revision(self.model) == DEFAULT_MODEL

    @property
    def schedules(self) -> Schedules:
        """Those of the paper. If a latent is larger than 16 pixels, it is a cell by itself."""
        # The default model needs no download for this, so that `curate` does not need the hub.
        return PAPER if self.is_default_model else _schedules(self.files.factor)

    @property
    def num_codes(self) -> int:
        return 1 << self.bits

    @property
    def calibration_path(self) -> str:
        """The file that it reads; "" if it has none. That in the workspace may not exist yet."""
        if self.calibration:
            return self.calibration
        if self.is_default_model and bundled_calibration(self.bits).exists():
            return str(bundled_calibration(self.bits))
        model = os.path.normpath(without_revision(as_written(self.model)))
        name = f"calibrations/{Path(model).name}-{self.bits}-{digest(model)[:8]}.safetensors"
        return Storage(self.workspace).path(name) if self.workspace else ""

    @property
    def needs_calibration(self) -> bool:
        if self.calibration or "_stored" in vars(self):
            return False
        folder, name = os.path.split(self.calibration_path)
        return not name or not Storage(folder).exists(name)

    @cached_property
    def _stored(self) -> Calibration:
        """Once it is read, it travels to the workers with this object."""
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
        """That of the calibration, which contains the hash of the weights."""
        return f"uncalibrated {self.model}" if self.needs_calibration else self._stored.identity

    def prepare(self) -> None:
        """Download the weights. Raises ConfigError if the calibration is for other ones."""
        weights_hash = self.files.weights_hash
        if not self.needs_calibration and weights_hash != self._stored.weights_hash:
            raise ConfigError(
                f"model {self.model!r} has other weights than its calibration "
                f"{self.calibration_path}: restore those of {self._stored.model}, or put the new "
                "ones into a folder with another name and leave `calibration` out"
            )

    def load(self, device: "torch.device") -> Network:
        from nextscale.infra.networks.latent_codebook import LatentCodebook
        from nextscale.tokenize_offline.latent.network import AutoencoderNetwork, LatentNetwork

        codebook = LatentCodebook.from_calibration(self._stored).to(device)
        self.prepare()
        return LatentNetwork(AutoencoderNetwork(self.files, device), codebook)


@lru_cache
def _schedules(factor: int) -> Schedules:
    if factor <= PIXELS_PER_CELL:
        return PAPER
    ratio = factor // PIXELS_PER_CELL
    return Schedules({level * ratio: PAPER.levels[level] for level in PAPER.levels}, factor)


def in_workspace(tokenizer: VisualTokenizer, workspace: str) -> VisualTokenizer:
    """Return the tokenizer of a recipe. An earlier workspace stays, for copies of the recipe."""
    if isinstance(tokenizer, Latent) and not tokenizer.workspace:
        return replace(tokenizer, workspace=workspace)
    return tokenizer


def with_codebook(tokenizer: VisualTokenizer | None, codebook: str) -> VisualTokenizer:
    """Return the tokenizer of packs or a model whose ``codebook`` is a calibration.

    A given ``tokenizer`` can name another location of the autoencoder. Raises ConfigError.
    """
    if tokenizer is not None and not isinstance(tokenizer, Latent):
        return tokenizer
    stored = read_calibration(codebook)
    if tokenizer is None and "@" not in stored.model and not Path(stored.model).is_dir():
        raise ConfigError(
            f"{codebook} is for the autoencoder in the folder {stored.model}, which does not exist "
            "here: add --tokenizer '{use: latent, model: FOLDER}'"
        )
    model = tokenizer.model if tokenizer else stored.model
    return Latent(model=model, bits=stored.num_bits, calibration=codebook)
