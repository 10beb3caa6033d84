"""Files of model weights: the folder of those that come with the project, and file hashes."""

from pathlib import Path

from nextscale.infra.networks.downloads import hash_file

BUNDLED = Path(__file__).parents[1] / "weights"
NIMA = BUNDLED / "nima_mobilenet_fp16.safetensors"
EFFICIENTNET = BUNDLED / "efficientnet_lite0_fp16.safetensors"
TOPIC_EMBEDDINGS = BUNDLED / "conse_minilm_fp16.safetensors"
RAFT_SMALL = BUNDLED / "raft_small_fp16.safetensors"


def hash_folder(folder: Path, *patterns: str) -> str:
    """Names and hashes of a folder's files that match any of the glob ``patterns``."""
    files = {file for pattern in patterns for file in folder.glob(pattern)}
    return " ".join(f"{file.name}:{hash_file(file)}" for file in sorted(files))
