"""Each network through our operator, beside a plain script. Both start from pixels on the host."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import batched

import diffusers
import numpy as np
import pyarrow as pa
import torch
import transformers
from torch import Tensor
from torch.utils.flop_counter import FlopCounterMode

from benchmarks.gpu.media import draw_image, draw_schedules
from benchmarks.gpu.setup import DEVICE, PLAIN_DTYPE, Setup, print_rates, time_call
from nextscale.infra.image.pixels import Pixels, encode_jpeg
from nextscale.infra.networks.hub import find_checkpoint, quiet_transformers
from nextscale.infra.schema import DOCUMENTS
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.models.thresholds import SIGLIP2
from nextscale.operators.video.flow.optical_flow import Flow
from nextscale.operators.video.flow.raft import load_raft
from nextscale.tokenize_offline.extract_codes import ExtractCodes

PLAIN_SIGLIP_ROWS = 256
PLAIN_RAFT_PAIRS = 16
PLAIN_AUTOENCODER_PIXELS = 32 * 256**2  # Larger batches are not faster.


def measure_networks(setup: Setup) -> None:
    for level in setup.choose((256, 512, 1024), tiny=(64,)):
        measure_codes(setup, level)
    measure_siglip(setup)
    for short_side in setup.choose((128, 256), tiny=(128,)):
        measure_raft(setup, short_side)


def to_plain_input(images: Sequence[Pixels], dtype: torch.dtype = PLAIN_DTYPE) -> Tensor:
    """Convert images [h, w, 3] to a tensor [n, 3, h, w] from -1 to 1 on the device."""
    pixels = torch.from_numpy(np.stack(images)).to(DEVICE)
    return pixels.permute(0, 3, 1, 2).contiguous().to(dtype) / 127.5 - 1


def count_flops(call: Callable[[], object]) -> int:
    with FlopCounterMode(display=False) as counter:
        call()
    return counter.get_total_flops()


def load_plain_siglip() -> torch.nn.Module:
    folder = find_checkpoint(SIGLIP2).download()
    with quiet_transformers():
        network = transformers.SiglipVisionModel.from_pretrained(folder, dtype=PLAIN_DTYPE)
    return network.to(DEVICE).requires_grad_(False)


def measure_codes(setup: Setup, level: int) -> None:
    """The plain script only computes latents. Ours also quantizes them, with self-correction."""
    operator = ExtractCodes(level=level, tokenizer=setup.tokenizer)
    num_images = setup.choose(operator.gpu_images, tiny=3)
    rows = []
    images_by_size = defaultdict(list)
    for number, schedule in enumerate(draw_schedules(num_images, level)):
        rgb = draw_image(number, *PAPER.image_size(schedule))
        images_by_size[rgb.shape].append(rgb)
        segment = {"kind": "image", "image": encode_jpeg(rgb), "role": "target"}
        rows.append({"doc_id": str(number), "segments": [segment]})
    documents = pa.Table.from_pylist(rows, DOCUMENTS)
    inputs = list(operator.preprocess(documents))

    first_s = time_call(lambda: operator.infer(documents.slice(0, 1), inputs[:1]))
    ours_s = setup.median_s(lambda: operator.infer(documents, inputs))
    tokens = operator.infer(documents, inputs)["segments"]
    others = list(reversed(range(0, num_images, 7)))
    again = operator.infer(documents.take(others), [inputs[number] for number in others])
    pairs = zip(again["segments"], tokens.take(others), strict=True)
    num_equal = sum(first.equals(second) for first, second in pairs)

    network = diffusers.AutoencoderKL.from_pretrained(
        setup.tokenizer.model, dtype=PLAIN_DTYPE, low_cpu_mem_usage=False
    )
    network.to(DEVICE).requires_grad_(False)

    def encode_plainly() -> None:
        for images in images_by_size.values():
            for batch in batched(images, PLAIN_AUTOENCODER_PIXELS // level**2):  # noqa: B911
                network.encode(to_plain_input(batch)).latent_dist.mode().cpu()

    flops = setup.describe_flops(count_flops(encode_plainly) / ours_s)
    print_rates(
        f"codes at level {level}, images/s",
        num_images / ours_s,
        num_images / setup.median_s(encode_plainly),
        f"{flops}; loading and a first image take {first_s:.1f} s; "
        f"{num_equal} of {len(others)} images get equal codes in other batches",
    )


def measure_siglip(setup: Setup) -> None:
    num_images = setup.choose(1024, tiny=2)
    images = [draw_image(number, 224, 224) for number in range(num_images)]
    inputs = [np.ascontiguousarray(rgb.transpose(2, 0, 1)) for rgb in images]
    operator = ImageFeatures(SIGLIP2)
    batch = pa.table({"row": range(num_images)})
    ours_s = setup.median_s(lambda: operator.infer(batch, inputs))

    network = load_plain_siglip()

    def encode_plainly() -> None:
        for batch in batched(images, PLAIN_SIGLIP_ROWS):  # noqa: B911
            network(to_plain_input(batch)).pooler_output.cpu()

    print_rates(
        "SigLIP 2, images/s",
        num_images / ours_s,
        num_images / setup.median_s(encode_plainly),
        setup.describe_flops(count_flops(encode_plainly) / ours_s),
    )


def measure_raft(setup: Setup, short_side: int) -> None:
    flow = Flow(short_side=short_side)
    num_pairs = setup.choose(512, tiny=1)
    frames = [draw_image(number, *flow.working_size(720, 1280)) for number in range(num_pairs)]
    pairs = [(frame, np.roll(frame, 3, axis=1)) for frame in frames]

    network = load_raft(flow.method, flow.weights, str(DEVICE))

    @torch.backends.cudnn.flags(enabled=True, deterministic=True, allow_tf32=False)
    def estimate_plainly(count: int = num_pairs) -> None:
        for batch in batched(pairs[:count], PLAIN_RAFT_PAIRS):  # noqa: B911
            sides = zip(*batch, strict=True)
            first, second = (to_plain_input(images, torch.float32) for images in sides)
            network(first, second, num_flow_updates=flow.updates)[-1].cpu()

    plain_rate = num_pairs / setup.median_s(estimate_plainly)
    pair_flops = count_flops(lambda: estimate_plainly(1))
    for precision in ("fp32", "fp16"):
        estimate = partial(replace(flow, precision=precision).estimate_clips, dis_first=False)
        rate = num_pairs / setup.median_s(partial(estimate, [pairs]))
        name = f"RAFT at {short_side} pixels in {precision}, pairs/s"
        print_rates(name, rate, plain_rate, setup.describe_flops(pair_flops * rate))
