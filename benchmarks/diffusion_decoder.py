"""Does the diffusion decoder improve reconstructions of images that no network has seen?

    python -m benchmarks.diffusion_decoder FOLDER ASSETS [key=value ...] [--crops 400 48]

ASSETS contains images/ and videos/. Crops of them are written to FOLDER: images to train the
decoder for the bundled tokenizer, and images for the test, from photographs and videos that neither
has seen. ``key=value`` changes the training. The same command resumes all steps.

The test compares images with their reconstructions from the same codes, by the tokenizer's decoder
and by the diffusion decoder. LPIPS 0.1 reads AlexNet, which torchvision downloads once; without a
network connection, put ``alexnet-owt-7be5be79.pth`` into ``$TORCH_HOME/hub/checkpoints``.
FOLDER/decoder contains each image next to both reconstructions.

training.md uses these changes, where RESNET is model.safetensors of timm/resnet50.a1_in1k:

    steps=500 batch_size=4 parts_per_image=2 part_size=96 learning_rate=2e-3 warmup_steps=20
    "decoder={channels: [32], num_layers: 1, one_step: true, start_noise: 0.05}"
    "perceptual={network: resnet50, weights: RESNET, weight: 0.2}"
"""

import argparse
from collections.abc import Iterator, Sequence
from functools import cache, partial
from pathlib import Path

import av
import numpy as np
import torch
import yaml
from PIL import Image

from nextscale.infra import config
from nextscale.infra.image.pixels import Pixels, decode
from nextscale.lab.diffusion import decoder as diffusion
from nextscale.lab.diffusion.training import (
    TrainDecoder,
    TrainingImage,
    train_decoder,
)
from nextscale.lab.tokenizer_training.images import NamedImage, random_crop, resize_to_schedule
from nextscale.lab.tokenizer_training.perceptual import load_lpips
from nextscale.tokenize_offline import checkpoint, codes
from nextscale.tokenize_offline.correction import Correction
from nextscale.tokenize_offline.metrics import mse, psnr_db
from nextscale.tokenize_offline.model.tokenizer import Tokenizer

# COCO images that the bundled tokenizer was not trained on (tokenize_offline/weights/README.md).
UNSEEN = "10014 10125 10229 10239 10309 10405 12062 12667 13004 14473 15517 15746 17182".split()
TEST_VIDEOS = ("sea_1s.mp4", "driving_mjpeg.avi", "flower_bloom.mp4")


def main(folder: Path, assets: Path, overrides: Sequence[str], num_crops: dict[str, int]) -> None:
    if not (folder / "test").exists():
        write_crops(assets, folder, num_crops)
    recipe, output = folder / "decoder.yaml", folder / "decoder"
    recipe.write_text(
        yaml.safe_dump(
            {"kind": "diffusion_training", "tokenized_dataset": "train", "output": str(output)}
        )
    )
    settings = config.load(TrainDecoder, str(recipe), overrides)
    encode_once = cache(partial(encode, checkpoint.load()))
    paths = sorted((folder / "train").iterdir())

    def draw(rng: np.random.Generator, group: np.random.Generator, factor: int) -> TrainingImage:
        return encode_once(paths[int(rng.integers(len(paths)))])

    train_decoder(settings, "", draw, f"{len(paths)} crops", lambda line: print(line, flush=True))
    compare(folder / "test", output)


def encode(tokenizer: Tokenizer, path: Path) -> TrainingImage:
    """Return a crop with its codes at level 256, without self-correction."""
    schedule, rgb = resize_to_schedule(NamedImage("", np.array(Image.open(path))), 256)
    encoded = codes.extract(tokenizer, [rgb], [""], schedule, Correction(rate=0.0))
    return TrainingImage(schedule, encoded.target_codes[0], rgb, "")


def write_crops(assets: Path, folder: Path, num_crops: dict[str, int]) -> None:
    """Write crops of random zoom and shape as PNG, the same number of each image and video."""
    originals: dict[str, list[list[Pixels]]] = {"train": [], "test": []}
    for path in sorted((assets / "images").iterdir()):
        if "text" not in path.name:
            is_test = any(number in path.name for number in UNSEEN)
            rgb = decode(path.read_bytes(), 1_000).rgb
            originals["test" if is_test else "train"].append([rgb])
    for path in sorted((assets / "videos").iterdir()):
        originals["test" if path.name in TEST_VIDEOS else "train"].append(list(frames(path)))
    for seed, (name, images) in enumerate(originals.items()):
        rng = np.random.default_rng(seed)
        (folder / name).mkdir(parents=True)
        for number in range(num_crops[name]):
            choices = images[number % len(images)]
            rgb = choices[int(rng.integers(len(choices)))]
            size = [(256, 256), (224, 320), (320, 224)][int(rng.integers(3))]
            crop = random_crop(NamedImage("", rgb), size, rng)
            Image.fromarray(crop).save(folder / name / f"{number:04}.png")


def frames(path: Path) -> Iterator[Pixels]:
    """Yield about one frame per second, 12 at most."""
    with av.open(str(path)) as video:
        rate = round(float(video.streams.video[0].average_rate or 25))
        for number, frame in enumerate(video.decode(video=0)):
            if number >= 12 * rate:
                return
            if number % rate == 0:
                yield frame.to_ndarray(format="rgb24")


@torch.inference_mode()
def compare(test: Path, output: Path) -> None:
    """Print the mean quality of both decoders."""
    torch.set_num_threads(1)
    decoder = diffusion.load(output)
    lpips = load_lpips("alex")
    quality: dict[str, list[list[float]]] = {}
    for path in sorted(test.glob("*.png")):
        schedule, original = resize_to_schedule(NamedImage("", np.array(Image.open(path))), 256)
        plain = Correction(rate=0.0)
        encoded = codes.extract(decoder.tokenizer, [original], [""], schedule, plain)
        drawn = {
            "tokenizer's decoder": codes.decode(decoder.tokenizer, encoded.target_codes, schedule)[
                0
            ],
            "diffusion decoder": decoder.draw(encoded.target_codes[0], schedule, steps=4),
        }
        Image.fromarray(np.hstack([original, *drawn.values()])).save(output / path.name)
        for name, rgb in drawn.items():
            scores = {
                "PSNR": psnr_db(mse(original, rgb)),
                "LPIPS": float(lpips(codes.to_unit([original]), codes.to_unit([rgb]))),
            }
            quality.setdefault(name, []).append(list(scores.values()))
    first, second = (np.array(rows) for rows in quality.values())
    errors = (second - first).std(0, ddof=1) / len(first) ** 0.5
    for name, a, b, error in zip(scores, first.mean(0), second.mean(0), errors, strict=True):
        print(f"{name}: {a:.4f} -> {b:.4f}, difference {b - a:.4f} (standard error {error:.4f})")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("assets", type=Path)
    parser.add_argument("overrides", nargs="*")
    parser.add_argument("--crops", type=int, nargs=2, default=[400, 48], metavar=("TRAIN", "TEST"))
    options = parser.parse_args()
    crops_by_split = dict(zip(("train", "test"), options.crops, strict=True))
    main(options.folder.resolve(), options.assets, options.overrides, crops_by_split)
