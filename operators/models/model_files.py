"""Files of model weights: the folder of those that come with the project, and file hashes."""

import hashlib
from functools import lru_cache
from pathlib import Path

BUNDLED = Path(__file__).parents[1] / "weights"
NIMA = BUNDLED / "nima_mobilenet_fp16.safetensors"
EFFICIENTNET = BUNDLED / "efficientnet_lite0_fp16.safetensors"
TOPIC_EMBEDDINGS = BUNDLED / "conse_minilm_fp16.safetensors"
RAFT_SMALL = BUNDLED / "raft_small_fp16.safetensors"


def hash_file(path: str | Path) -> str:
    """SHA-256 of a file as hex, which identifies the weights in it.

    The result is cached, because fingerprints ask for it repeatedly and weights are gigabytes.
    """
    status = Path(path).stat()
    return _hash_version(Path(path), status.st_mtime_ns, status.st_size)


@lru_cache(maxsize=256)
def _hash_version(path: Path, _mtime_ns: int, _size: int) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def hash_folder(folder: Path, *patterns: str) -> str:
    """Names and hashes of a folder's files that match any of the glob ``patterns``."""
    files = {file for pattern in patterns for file in folder.glob(pattern)}
    return " ".join(f"{file.name}:{hash_file(file)}" for file in sorted(files))
