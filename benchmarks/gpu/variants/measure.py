"""The rows of the networks, the sampler and the trainer, with code that may be faster on a GPU.

A variant moves into the product once a GPU has shown its gain.
"""

import copy
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from pathlib import Path
from unittest.mock import patch

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel

from benchmarks.gpu import decoder
from benchmarks.gpu.networks import measure_networks
from benchmarks.gpu.setup import Setup, print_row
from benchmarks.gpu.variants.bf16_encoder import Bf16Encoder
from benchmarks.gpu.variants.cuda_graphs import CudaGraphs
from benchmarks.gpu.variants.raft_forward import estimate_flow
from nextscale.operators.models import image_features, transformers_encoder
from nextscale.operators.models.fixed_batches import Network
from nextscale.operators.models.transformers_encoder import load_image_encoder
from nextscale.operators.video.flow import optical_flow
from nextscale.operators.video.flow.raft import load_raft
from nextscale.tokenize_offline.latent.network import AutoencoderNetwork
from nextscale.trainer import model

# cuDNN's attention is missing, because it compiles a kernel for each new length of the cache.
_ATTENTION_KERNELS = [SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION, SDPBackend.MATH]


def measure_variants(setup: Setup) -> None:
    print_row("**with the variants**", "")
    with use_variants():
        measure_networks(setup)
        decoder.measure_sampler(setup)
        torch.cuda.empty_cache()
        decoder.measure_trainer(setup)


@contextmanager
def use_variants() -> Iterator[None]:
    """Replace parts of the product by their variants. The plain scripts stay as they are."""
    create_encoder = cache(Bf16Encoder)

    def encode(autoencoder: AutoencoderNetwork, pixels: Tensor) -> Tensor:
        return create_encoder(autoencoder.network)(pixels)

    replacements = (
        (AutoencoderNetwork, "encode", encode),
        (transformers_encoder, "load_image_encoder", _load_graphed_encoder),
        (image_features, "_DEFAULT_ROWS", (2, 64)),
        (optical_flow.Flow, "_load_raft", _load_own_raft),
        (optical_flow, "_DEFAULT_BATCH_PAIRS", (1, 128)),
        (model.Attention, "heads", _project_without_biases),
        (decoder, "sample_images", sdpa_kernel(_ATTENTION_KERNELS)(decoder.sample_images)),
    )
    with ExitStack() as patches:
        for owner, name, value in replacements:
            patches.enter_context(patch.object(owner, name, value))
        yield


def _load_graphed_encoder(folder: Path, device: str, dtype: torch.dtype) -> Network:
    network = load_image_encoder(folder, device, dtype)
    graphs = CudaGraphs()

    def encode(pixels: Tensor) -> Tensor:
        # Otherwise, the patches stay transposed in all layers.
        return network(pixels.contiguous(memory_format=torch.channels_last))

    return lambda pixels: graphs.map(encode, [pixels])[0]


def _load_own_raft(flow: optical_flow.Flow, device: str) -> Network:
    network = load_raft(flow.method, flow.weights, device)
    if flow.precision == "fp16" and device != "cpu":
        network = copy.deepcopy(network).half()
    return partial(estimate_flow, network, num_updates=flow.updates)


def _project_without_biases(
    attention: model.Attention, x: Tensor, rotation: model.Rotation
) -> tuple[Tensor, Tensor, Tensor]:
    """Replace `Attention.heads`. In ZeRO's flat buffer, a bias is not aligned for fast kernels."""

    def project(layer: nn.Linear) -> Tensor:
        heads = F.linear(x, layer.weight).view(len(x), -1, attention.head_dim)
        if layer.bias is not None:
            heads = heads + layer.bias.view(-1, attention.head_dim)
        return heads.transpose(0, 1)

    query = model.rotate(attention.q_norm(project(attention.q_proj)), rotation)
    key = model.rotate(attention.k_norm(project(attention.k_proj)), rotation)
    return query, key, project(attention.v_proj)
