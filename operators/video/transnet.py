"""TransNetV2: the probability that a frame is the last one of its shot.

T. Soucek and J. Lokoc, "TransNet V2: An effective deep network architecture for fast shot
transition detection" (arXiv:2008.04838). Three pairs of dilated 3-D convolution cells process
frames of 48 x 27 pixels. Two similarities compare each frame with the 50 frames on either side:
learned features and colour histograms. The network sees windows of 100 frames, of which the middle
50 are used. The ends of a video are padded with its first and last frame.
"""

from collections.abc import Mapping

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional

from nextscale.infra.networks.memory import cache_models
from nextscale.infra.networks.weight_files import read_weights
from nextscale.operators.video.shot_cuts import Cut, Frames, Times

WIDTH, HEIGHT = 48, 27  # The size of a frame in pixels.
WINDOW = 100  # The network sees this many frames at once.
USED = 50  # Only the probabilities of this many frames in the middle of a window are used.
_MARGIN = (WINDOW - USED) // 2
_NEIGHBOURS = 50  # Each frame is compared with this many frames on either side.
_DILATIONS = (1, 2, 4, 8)
_NUM_BLOCKS = 3
_BATCH_NORM_EPSILON = 1e-3

Weights = Mapping[str, Tensor]


def transnet_cuts(weights: Weights, times: Times, frames: Frames, threshold: float) -> list[Cut]:
    """Detect cuts and gradual transitions in consecutive frames.

    Consecutive frames above the threshold are one transition, whose first frame ends a shot.

    Args:
        weights: The network, from `load_transnet`.
        times: The times [n] of the frames, in seconds.
        frames: The RGB frames [n, 27, 48, 3].
        threshold: The probability above which a frame belongs to a transition.
    """
    is_transition = video_probabilities(weights, frames) > threshold
    # The edges alternate between a transition's first frame and the first frame after it.
    edges = np.flatnonzero(np.diff(is_transition.astype(np.int8), prepend=0, append=0))
    return [
        Cut(float(times[first + 1]), float(times[after]))
        for first, after in edges.reshape(-1, 2).tolist()
        if after < len(times)  # No shot follows a transition at the end.
    ]


def video_probabilities(weights: Weights, frames: Frames) -> NDArray[np.float32]:
    """Return the probabilities [n] of any number of frames [n, 27, 48, 3], window by window."""
    results = [np.zeros(0, np.float32)]
    for start in range(0, len(frames), USED):
        # Clipping the indices repeats the first and the last frame.
        window = frames.take(start - _MARGIN + np.arange(WINDOW), axis=0, mode="clip")
        results.append(probabilities(weights, window)[_MARGIN : _MARGIN + USED])
    return np.concatenate(results)[: len(frames)]


def probabilities(weights: Weights, frames: NDArray[np.uint8]) -> NDArray[np.float32]:
    """Run the network on one window: [n, 27, 48, 3] uint8 RGB to probabilities [n] float32."""
    with torch.inference_mode():
        pixels = torch.from_numpy(np.array(frames)).to(weights["fc1.weight"].device)
        x = pixels.permute(0, 3, 1, 2).float() / 255  # [n, channels, height, width]
        blocks = []
        for number in range(_NUM_BLOCKS):
            x = _block(weights, f"SDDCNN.{number}.DDCNN", x)
            blocks.append(x)

        features = x.permute(0, 2, 3, 1).flatten(1)[None]  # [1, n, 3 * 6 * 256]
        similarities = [_colour_similarity(weights, pixels), _frame_similarity(weights, blocks)]
        joined = torch.cat([*similarities, features], dim=2)
        hidden = functional.relu(_linear(weights, "fc1", joined))
        logits = _linear(weights, "cls_layer1", hidden)[0, :, 0]
        return np.asarray(torch.sigmoid(logits).cpu().numpy(), np.float32)


@cache_models(1)
def load_transnet(path: str, device: str = "cpu") -> Weights:
    """Load the weights in fp32. Raises ValueError if the file does not contain TransNetV2."""
    weights = {name: value.float().to(device) for name, value in read_weights(path).items()}
    shape = tuple(weights.get("fc1.weight", torch.zeros(0)).shape)
    if shape != (1024, 4864):
        raise ValueError(f"weights: {path!r} is not TransNetV2: fc1.weight has shape {shape}")
    return weights


def _block(weights: Weights, name: str, x: Tensor) -> Tensor:
    """Apply two cells with a shortcut, then halve the height and width."""
    first = functional.relu(_cell(weights, f"{name}.0", x))
    both = functional.relu(_cell(weights, f"{name}.1", first)) + first
    return functional.avg_pool2d(both, 2)


def _cell(weights: Weights, name: str, x: Tensor) -> Tensor:
    """Apply the TransNetV2 cell ``name`` to the features [frames, channels, h, w] of a window.

    Four branches each convolve over space and then over time, with different dilations in time.
    Their channels are concatenated and batch-normalised.
    """
    num_frames, _, height, width = x.shape
    outputs = []
    for dilation in _DILATIONS:
        layer = f"{name}.Conv3D_{dilation}.layers"
        # Two 2-D convolutions are up to three times as fast as 3-D ones.
        spatial = functional.conv2d(x, weights[f"{layer}.0.weight"][:, :, 0], padding=1)
        sequences = spatial.flatten(2).transpose(0, 1)[None]  # [1, channels, n, height * width]
        kernel = weights[f"{layer}.1.weight"][..., 0]
        outputs.append(
            functional.conv2d(sequences, kernel, padding=(dilation, 0), dilation=(dilation, 1))
        )

    joined = torch.cat(outputs, dim=1)[0].transpose(0, 1).reshape(num_frames, -1, height, width)
    bn = f"{name}.bn"
    return functional.batch_norm(
        joined,
        weights[f"{bn}.running_mean"],
        weights[f"{bn}.running_var"],
        weights[f"{bn}.weight"],
        weights[f"{bn}.bias"],
        eps=_BATCH_NORM_EPSILON,
    )


def _frame_similarity(weights: Weights, blocks: list[Tensor]) -> Tensor:
    """Return features [1, n, 128] of how similar each frame is to its neighbours.

    Frames are compared by the cosine of their pooled ``blocks``, each [n, channels, h, w].
    """
    means = torch.cat([block.mean(dim=(2, 3)) for block in blocks], dim=1)[None]
    vectors = functional.normalize(_linear(weights, "frame_sim_layer.projection", means), dim=2)
    return functional.relu(_linear(weights, "frame_sim_layer.fc", _neighbours(vectors)))


def _colour_similarity(weights: Weights, pixels: Tensor) -> Tensor:
    """Return features [1, n, 128] of how similar each frame's colours are to its neighbours'.

    The frames ``pixels`` [n, h, w, 3] are compared by the cosine of 8 x 8 x 8 colour histograms.
    """
    bins = pixels.flatten(1, 2).long() >> 5  # Keep three bits per channel.
    index = (bins[..., 0] << 6) + (bins[..., 1] << 3) + bins[..., 2]
    counts = index.new_zeros(len(pixels), 8**3)
    counts = counts.scatter_add_(1, index, torch.ones_like(index)).float()
    similarities = _neighbours(functional.normalize(counts, dim=1)[None])
    return functional.relu(_linear(weights, "color_hist_layer.fc", similarities))


def _neighbours(vectors: Tensor) -> Tensor:
    """Return the dot products [1, n, 101] of each frame's vector [1, n, d] with its neighbours.

    The neighbours are 50 frames before to 50 frames after it. Outside the window, products are 0.
    """
    num_frames = vectors.shape[1]
    products = functional.pad(vectors @ vectors.transpose(1, 2), (_NEIGHBOURS, _NEIGHBOURS))
    indices = torch.arange(num_frames)[:, None] + torch.arange(2 * _NEIGHBOURS + 1)[None]
    return products[0].gather(1, indices.to(vectors.device))[None]


def _linear(weights: Weights, name: str, x: Tensor) -> Tensor:
    return functional.linear(x, weights[f"{name}.weight"], weights[f"{name}.bias"])
