"""The calibration, which converts an autoencoder's latents to bits. Does not import PyTorch."""

import hashlib
import os
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray
from safetensors import SafetensorError
from safetensors.numpy import load, save

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage, client_errors

Floats = NDArray[np.float32]
_VECTORS_PREFIX = "vectors."  # Array names continue with the number of scales.
_RESIDUALS_PREFIX = "residuals."  # Array names continue with the level.


@dataclass(frozen=True, eq=False)
class Calibration:
    """How the latents of one autoencoder are normalised and quantized to bits.

    A grid cell is a vector of D numbers: the C channels of ``patch_size`` x ``patch_size`` latents.
    """

    model: str  # The autoencoder's hub id or folder.
    weights_hash: str  # The hash of the autoencoder's weight files.
    mean: Floats  # The channel means [C], which are subtracted from the latents.
    deviation: Floats  # The standard deviation [1], by which the centred latents are divided.
    # Maps a level's number of scales K to one vector per scale and bit, [K, bits, D], longest
    # first. A set bit adds its vector, and a cleared bit subtracts it.
    vectors: dict[int, Floats]
    # Maps a level to the mean squared quantization error of the hardest calibration images.
    # The bundled files lack this, because they are fitted to varied images.
    residuals: dict[int, float] = field(default_factory=dict)

    @property
    def num_bits(self) -> int:
        """The bits per code. The vectors of every level have the shape [scales, bits, D]."""
        any_level = next(iter(self.vectors.values()))
        return int(any_level.shape[1])

    @property
    def patch_size(self) -> int:
        """How many latents along each axis form one grid cell."""
        any_level = next(iter(self.vectors.values()))
        # The last axis has all channels of all latents in a cell. `mean` has one value per channel.
        latents_per_cell = any_level.shape[2] / len(self.mean)
        return round(latents_per_cell**0.5)

    @property
    def identity(self) -> str:
        """A hash of everything that determines the codes, independent of the model's location."""
        hasher = hashlib.sha256(self.weights_hash.encode())
        hasher.update(self.mean.tobytes())
        hasher.update(self.deviation.tobytes())
        for num_scales in sorted(self.vectors):
            hasher.update(self.vectors[num_scales].tobytes())
        return hasher.hexdigest()

    def to_bytes(self, metadata: dict[str, str] | None = None) -> bytes:
        """Return a safetensors file. Equal calibrations give equal bytes."""
        arrays = {f"{_VECTORS_PREFIX}{key}": vectors for key, vectors in self.vectors.items()}
        for level, residual in self.residuals.items():
            arrays[f"{_RESIDUALS_PREFIX}{level}"] = np.array([residual], np.float32)

        # Strings are stored as byte arrays, because safetensors writes metadata in a random order.
        texts = {"model": self.model, "weights_hash": self.weights_hash}
        encoded = {name: np.frombuffer(text.encode(), np.uint8) for name, text in texts.items()}
        return save({"mean": self.mean, "deviation": self.deviation} | arrays | encoded, metadata)

    def write_codebook(self, path: str | os.PathLike[str], tokenizer: str) -> None:
        """Write the codebook file of packs, with the id ``tokenizer`` as its metadata."""
        folder, name = os.path.split(path)
        Storage(folder).write(name, self.to_bytes({"tokenizer": tokenizer}))


def parse_calibration(data: bytes) -> Calibration:
    """Parse a file written by `Calibration.to_bytes`. Raises SafetensorError or KeyError."""
    arrays = load(data)
    model = arrays["model"].tobytes().decode()
    weights_hash = arrays["weights_hash"].tobytes().decode()
    names = [name for name in arrays if name.startswith(_VECTORS_PREFIX)]
    vectors = {int(name.removeprefix(_VECTORS_PREFIX)): arrays[name] for name in names}
    residuals = {
        int(name.removeprefix(_RESIDUALS_PREFIX)): float(array[0])
        for name, array in arrays.items()
        if name.startswith(_RESIDUALS_PREFIX)
    }
    return Calibration(model, weights_hash, arrays["mean"], arrays["deviation"], vectors, residuals)


def read_calibration(path: str | os.PathLike[str]) -> Calibration:
    """Read a local file or a URL. Raises ConfigError if it is missing or not a calibration."""
    folder, name = os.path.split(path)
    storage = Storage(folder or ".")
    unreadable: tuple[type[Exception], ...] = (SafetensorError, KeyError)
    try:
        return parse_calibration(storage.read(name))
    except (*unreadable, *client_errors(storage.root)) as error:
        raise ConfigError(
            f"calibration {path} is not readable ({error}): use the codebook.safetensors of packs "
            "or of a model with the tokenizer `latent`"
        ) from None
