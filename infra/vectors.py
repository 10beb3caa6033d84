"""Store a published embedding in a sample's JSON metadata, with under 3 bytes per number."""

import base64
from typing import Any

import numpy as np
from numpy.typing import NDArray


def encode_vector(values: Any) -> str:
    """Return the base64 of a vector as little-endian float16. Raises ValueError or TypeError."""
    return base64.b64encode(decode_vector(values).astype("<f2").tobytes()).decode()


def decode_vector(value: Any) -> NDArray[np.float32]:
    """Return the L2-normalised vector [dim] for a list of numbers, or a text of `encode_vector`.

    Raises ValueError or TypeError for other values, and for a vector without a direction.
    """
    if isinstance(value, str):
        value = np.frombuffer(base64.b64decode(value, validate=True), "<f2")
    vector = np.asarray(value, np.float32)
    norm = np.linalg.norm(vector)
    if vector.ndim != 1 or not np.isfinite(norm) or not norm:
        raise ValueError("it must be a list of finite numbers that are not all 0")
    return np.asarray(vector / norm, np.float32)
