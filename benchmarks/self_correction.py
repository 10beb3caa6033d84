"""What self-correction's noise costs: the choice of top_k and temperature.

    python -m benchmarks.self_correction CHECKPOINT FOLDER [level] [patterns to leave out …]

CHECKPOINT "" is the tokenizer that comes with the project. For each setting, over all photographs
of FOLDER whole at ``level`` (256): the share of codes that the noise changed, and the mean PSNR of
the pictures drawn from the input codes, which a model reads, and from the target codes. Noise is
cheap if the inputs lose little: later scales repair it. Then, by scale, the defaults' share of
tokens drawn and changed.
"""

import sys
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from nextscale.infra.image.pixels import Pixels
from nextscale.infra.sequence.schedules import Schedule
from nextscale.infra.sequence.segments import Codes
from nextscale.lab.tokenizer_training.images import open_images, resize_to_schedule
from nextscale.tokenize_offline import checkpoint, codes
from nextscale.tokenize_offline.codes import to_unit
from nextscale.tokenize_offline.correction import Correction, Encoded, encode
from nextscale.tokenize_offline.metrics import mse, psnr_db
from nextscale.tokenize_offline.model.tokenizer import Tokenizer

SETTINGS = (
    Correction(rate=0.0),
    Correction(top_k=2),
    Correction(top_k=4),
    Correction(temperature=0.05),
    Correction(),
    Correction(temperature=0.2),
    Correction(top_k=16),
    Correction(top_k=32, temperature=0.2),
    Correction(rate=1.0),
)

SHORT_SIDE = 1_600  # larger photographs are reduced to it first, as in training

Picture = tuple[str, Schedule, Pixels, Tensor]  # name, schedule, pixels, features


@torch.inference_mode()
def main(path: str, folder: str, level: int | str = 256, *exclude: str) -> None:
    torch.set_num_threads(1)
    level = int(level)
    tokenizer = checkpoint.load(path)
    photographs = list(open_images([folder], short_side=SHORT_SIDE, exclude=exclude).decodable())
    pictures: list[Picture] = []
    for photo in photographs:
        schedule, rgb = resize_to_schedule(photo, level)
        pictures.append((photo.name, schedule, rgb, tokenizer.encode(to_unit([rgb]))))
    print(f"{len(pictures)} photographs at level {level}")
    print("rate  top_k  temperature   changed    inputs    targets")
    for correction in SETTINGS:
        encoded = [noisy(tokenizer, picture, correction) for picture in pictures]
        changed = np.mean([(one.input_codes != one.target_codes).mean() for one in encoded])
        of_inputs = mean_db(tokenizer, pictures, [one.input_codes for one in encoded])
        of_targets = mean_db(tokenizer, pictures, [one.target_codes for one in encoded])
        mark = "  default" if correction == Correction() else ""
        print(
            f"{correction.rate:4}  {correction.top_k:5}  {correction.temperature:11}"
            f"   {changed:7.1%}  {of_inputs:5.2f} dB  {of_targets:5.2f} dB{mark}"
        )
        if correction == Correction():
            default = encoded
    by_scale = [
        [
            codes.per_scale(marks, schedule)[0]
            / [height * width for height, width in schedule.grids]
            for marks in (one.sampled, one.input_codes != one.target_codes)
        ]
        for one, (_, schedule, _, _) in zip(default, pictures, strict=True)
    ]
    print("scale    drawn  changed")
    for scale, (drawn, flipped) in enumerate(np.mean(by_scale, axis=0).T, start=1):
        print(f"{scale:5}  {drawn:7.1%}  {flipped:7.1%}")


def noisy(tokenizer: Tokenizer, picture: Picture, correction: Correction) -> Encoded:
    name, schedule, _, features = picture
    grids = schedule.grids
    return encode(tokenizer.quantizer, features, grids, [name], correction)


def mean_db(tokenizer: Tokenizer, pictures: Sequence[Picture], streams: Sequence[Codes]) -> float:
    """Mean PSNR of the pictures drawn from one of the two streams."""
    of_each = []
    for (_, schedule, rgb, _), stream in zip(pictures, streams, strict=True):
        drawn = codes.decode(tokenizer, stream, schedule)
        of_each.append(psnr_db(mse(rgb, drawn[0])))
    return float(np.mean(of_each))


if __name__ == "__main__":
    main(*sys.argv[1:])
