"""The numbers that convert the latents of an autoencoder to bits. Does not import PyTorch."""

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
_VECTORS = "vectors."  # followed by the number of scales
_RESIDUALS = "residuals."  # The level follows.


@dataclass(frozen=True, eq=False)
class Calibration:
    """A cell has D numbers: C channels of ``patch_size`` x ``patch_size`` latents."""

    model: str  # hub id or folder of the autoencoder
    weights_hash: str  # of its files
    mean: Floats  # [C], which is subtracted from the latents
    deviation: Floats  # [1], by which they are then divided
    # For a level with K scales: [K, bits, D]. A bit 1 adds its vector, and a bit 0 subtracts it.
    # The longest vector of a scale comes first.
    vectors: dict[int, Floats]
    # The mean squared error that the codes leave in the latents of its hardest images, by level.
    # The bundled files lack it, because they are fitted to varied images.
    residuals: dict[int, float] = field(default_factory=dict)

    @property
    def num_bits(self) -> int:
        return int(next(iter(self.vectors.values())).shape[1])

    @property
    def patch_size(self) -> int:
        return round((next(iter(self.vectors.values())).shape[2] / len(self.mean)) ** 0.5)

    @property
    def identity(self) -> str:
        """A hash of all that determines the codes. It does not depend on the model's location."""
        arrays = self.mean, self.deviation, *(self.vectors[key] for key in sorted(self.vectors))
        content = b"".join([self.weights_hash.encode(), *(array.tobytes() for array in arrays)])
        return hashlib.sha256(content).hexdigest()

    def to_bytes(self, metadata: dict[str, str] | None = None) -> bytes:
        """Return a safetensors file. Equal calibrations give equal bytes."""
        arrays = {f"{_VECTORS}{key}": vectors for key, vectors in self.vectors.items()}
        for level, residual in self.residuals.items():
            arrays[f"{_RESIDUALS}{level}"] = np.array([residual], np.float32)
        # Not metadata, because safetensors writes several entries in a random order.
        texts = {"model": self.model, "weights_hash": self.weights_hash}
        encoded = {name: np.frombuffer(text.encode(), np.uint8) for name, text in texts.items()}
        return save({"mean": self.mean, "deviation": self.deviation} | arrays | encoded, metadata)


def parse_calibration(data: bytes) -> Calibration:
    """Return the inverse of `Calibration.to_bytes`. Raises SafetensorError or KeyError."""
    arrays = load(data)
    model, weights_hash = (arrays[name].tobytes().decode() for name in ("model", "weights_hash"))
    names = [name for name in arrays if name.startswith(_VECTORS)]
    vectors = {int(name.removeprefix(_VECTORS)): arrays[name] for name in names}
    residuals = {
        int(name.removeprefix(_RESIDUALS)): float(array[0])
        for name, array in arrays.items()
        if name.startswith(_RESIDUALS)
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
