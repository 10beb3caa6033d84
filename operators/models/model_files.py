"""Paths of the model weights that are bundled with nextscale."""

from pathlib import Path

BUNDLED = Path(__file__).parents[1] / "weights"
NIMA = BUNDLED / "nima_mobilenet_fp16.safetensors"
EFFICIENTNET = BUNDLED / "efficientnet_lite0_fp16.safetensors"
TOPIC_EMBEDDINGS = BUNDLED / "conse_minilm_fp16.safetensors"
TILED_WATERMARK = BUNDLED / "tiled_watermark_siglip2.safetensors"
RAFT_SMALL = BUNDLED / "raft_small_fp16.safetensors"
