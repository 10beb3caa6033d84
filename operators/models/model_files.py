"""The files of the weights that come with the project."""

from pathlib import Path

BUNDLED = Path(__file__).parents[1] / "weights"
NIMA = BUNDLED / "nima_mobilenet_fp16.safetensors"
EFFICIENTNET = BUNDLED / "efficientnet_lite0_fp16.safetensors"
TOPIC_EMBEDDINGS = BUNDLED / "conse_minilm_fp16.safetensors"
RAFT_SMALL = BUNDLED / "raft_small_fp16.safetensors"
