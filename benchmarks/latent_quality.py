"""Quality and speed of the tokenizer `latent`, next to its autoencoder and the bundled tokenizer.

    python -m benchmarks.latent_quality IMAGES LEVEL SHEET.jpg [ASPECT]

Each image is cropped to its nearest schedule, or to that of ASPECT (width / height). "corrected"
decodes input codes with self-correction, and the targets of the last scale. The distance is 1 minus
the mean cosine of the patches of DINOv2. The sheet shows the first images.
"""

import sys
import time
from collections import defaultdict
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from diffusers import AutoencoderKL
from PIL import Image
from transformers import AutoModel

from nextscale.infra.image.pixels import Pixels, decode, resize_crop
from nextscale.infra.intervals import estimate_mean
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.infra.sequence.schedules import Schedule
from nextscale.tokenize_offline import codes
from nextscale.tokenize_offline.correction import Correction, encode
from nextscale.tokenize_offline.metrics import mse, psnr_db
from nextscale.tokenize_offline.protocol import Network
from nextscale.tokenize_offline.tokenizers.latent import Latent
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale

CPU, PLAIN = torch.device("cpu"), Correction(rate=0)
NUM_SHOWN, NUM_CORRECTED, NUM_TIMED = 6, 15, 3  # the first images


def reconstruct(
    networks: dict[str, Network], rgb: Pixels, schedule: Schedule, with_noise: bool
) -> dict[str, Pixels]:
    """Return the image from each tokenizer. The autoencoder encodes it only once."""
    default, bundled = networks["32 bits"], networks["bundled"]
    features = default.encode(codes.to_unit([rgb]))
    found = codes.extract(bundled, [rgb], [""], schedule, PLAIN).target_codes
    images = {"bundled": codes.decode(bundled, found, schedule)[0]}
    for name in "32 bits", "64 bits":
        found = encode(networks[name], features, schedule.grids, [""], PLAIN).target_codes
        images[name] = codes.decode(networks[name], found, schedule)[0]
    images["autoencoder"] = codes.to_pixels(default.decode(features))[0]
    if with_noise:
        noisy = encode(default, features, schedule.grids, [str(rgb.sum())], Correction())
        last = schedule.code_ends[-2]
        found = np.concatenate([noisy.input_codes[:, :last], noisy.target_codes[:, last:]], axis=1)
        images["corrected"] = codes.decode(default, found, schedule)[0]
    return images


def patches(model: torch.nn.Module, rgb: Pixels) -> torch.Tensor:
    mean, deviation = torch.tensor([[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]])[..., None, None]
    size = [side * 14 // 16 for side in rgb.shape[:2]]
    pixels = F.interpolate(codes.to_unit([rgb]), size, mode="bicubic", antialias=True)
    return model(((pixels + 1) / 2 - mean) / deviation).last_hidden_state[0, 1:]


def measure_speed(network: Network, images: list[tuple[Schedule, Pixels]]) -> None:
    theirs, seconds = AutoencoderKL.from_pretrained(Latent().files.folder), np.zeros(2)
    for schedule, rgb in images:
        start = time.process_time()
        codes.extract(network, [rgb], [""], schedule, Correction())
        middle = time.process_time()
        theirs.encode(codes.to_unit([rgb]))
        seconds += middle - start, time.process_time() - middle
    ours_s, theirs_s = seconds / len(images)
    print(f"extraction {ours_s:.2f} s, diffusers {theirs_s:.2f} s: {ours_s / theirs_s:.2f}")


@torch.inference_mode()
def main(folder: Path, level: int, sheet: str, aspect: float | None) -> None:
    tokenizers = {"bundled": Nextscale(), "32 bits": Latent(), "64 bits": Latent(bits=64)}
    networks = {name: tokenizer.load(CPU) for name, tokenizer in tokenizers.items()}
    dino, images, rows = AutoModel.from_pretrained("facebook/dinov2-small"), [], []
    for path in sorted(folder.iterdir()):
        rgb = decode(path.read_bytes()).rgb
        schedule = PAPER.nearest(*((100, round(100 * aspect)) if aspect else rgb.shape[:2]), level)
        images.append((schedule, resize_crop(rgb, *PAPER.image_size(schedule))[0]))
    results = defaultdict(list)
    for number, (schedule, rgb) in enumerate(images):
        drawn = reconstruct(networks, rgb, schedule, number < NUM_CORRECTED)
        own, limit_db = patches(dino, rgb), psnr_db(mse(rgb, drawn["autoencoder"]))
        for name, image in drawn.items():
            distance = 1 - float(F.cosine_similarity(own, patches(dino, image)).mean())
            decibels = psnr_db(mse(rgb, image))
            results[name].append((decibels, limit_db - decibels, distance))
        if number < NUM_SHOWN:
            row = np.concatenate([rgb, *drawn.values()], axis=1)
            rows.append(resize_crop(row, 6 * level * len(row) // row.shape[1], 6 * level)[0])
            Image.fromarray(np.concatenate(rows)).save(sheet, quality=92)
    for name, values in results.items():
        decibels, gaps, distances = np.array(values).T
        gap = estimate_mean(gaps)
        interval = f" ({gap.low:.2f} to {gap.high:.2f})" if gap and len(gaps) > 9 else ""
        print(
            f"{name:<12} {len(gaps):3} images  {decibels.mean():.2f} dB  "
            f"{gaps.mean():.2f} dB below the autoencoder{interval}  distance {distances.mean():.3f}"
        )
    if len(images) > NUM_TIMED:
        measure_speed(networks["32 bits"], images[:NUM_TIMED])


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3], float([*sys.argv, 0][4]))
