"""``nextscale sample MODEL PROMPT``: generate or edit images with an exported model."""

import argparse
import re
from dataclasses import replace
from pathlib import Path

import numpy as np
from PIL import Image as Png
from PIL.PngImagePlugin import PngInfo

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError, Pixels
from nextscale.infra.schema import digest
from nextscale.infra.sequence.schedules import NUM_SCALES, Schedule, nearest
from nextscale.infra.sequence.segments import Image, Segment, Text
from nextscale.infra.training.distributed import check_device
from nextscale.operators.image.level_image import LevelImage
from nextscale.tokenize_offline import checkpoint, text
from nextscale.tokenize_offline.codes import decode, extract, read_stored
from nextscale.tokenize_offline.correction import Correction
from nextscale.tokenize_offline.diffusion.decoder import load as load_decoder
from nextscale.tokenize_offline.model.tokenizer import Tokenizer
from nextscale.trainer.export import load_for_sampling, read_model_metadata
from nextscale.trainer.sampling import Sampling, sample_images


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("model", help="the folder of an exported model")
    parser.add_argument("prompt", help='the text; "" for an unconditional image')
    parser.add_argument(
        "--image",
        action="append",
        default=[],
        metavar="FILE",
        help="an image to edit, with the instruction as prompt; repeat it for several images",
    )
    parser.add_argument("--images", type=int, default=1, help="to generate (default: %(default)s)")
    parser.add_argument("--level", type=int, default=256, choices=NUM_SCALES, help="resolution")
    parser.add_argument(
        "--aspect", default="", metavar="W:H", help="default: that of the last --image, or 1:1"
    )
    parser.add_argument("--temperature", type=float, default=1.0, help="0: the most likely codes")
    parser.add_argument("--top-k", type=int, default=0, help="sample from k codes (default: all)")
    parser.add_argument("--top-p", type=float, default=1.0, help="probability mass to sample from")
    parser.add_argument("--guidance", type=float, default=1.0, help="towards the prompt; 1: none")
    parser.add_argument("--seed", type=int, default=0, help="of the first image")
    parser.add_argument("--tokenizer", default="", help="visual tokenizer (default: built-in)")
    parser.add_argument(
        "--decoder", default="", help="folder of a diffusion decoder (default: none)"
    )
    parser.add_argument("--vocabulary", default="", help="text vocabulary (default: Qwen2.5's)")
    parser.add_argument("--device", default="", help="cpu or cuda (default: cuda if available)")
    parser.add_argument("--output", default="samples", help="a folder (default: %(default)s)")


def run_command(args: argparse.Namespace) -> None:
    """Write the images as PNG files, with the prompt, seed and settings as text, and print them."""
    try:
        sampling = Sampling(
            temperature=args.temperature,
            top_k=args.top_k,
            top_p=args.top_p,
            guidance=args.guidance,
            seed=args.seed,
        )
    except ValueError as error:
        raise ConfigError(str(error)) from None
    if args.images < 1:
        raise ConfigError(f"--images is {args.images}: use at least 1")
    check_identities(args.model, args.tokenizer, args.vocabulary)
    inputs = [read_input(path, args.level) for path in args.image]
    schedule, num_scales = nearest_schedule(args.aspect or "1:1"), NUM_SCALES[args.level]
    if inputs and not args.aspect:
        schedule = inputs[-1][0]
    device = check_device(args.device)
    try:
        Path(args.output).mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"output {args.output} is not writable: {error}") from None
    model, later = load_for_sampling(args.model, device)
    tokenizer = checkpoint.load(args.tokenizer, device)
    decoder = load_decoder(args.decoder, args.tokenizer, device) if args.decoder else None
    ids = np.array(text.load(args.vocabulary).encode(args.prompt), np.int32)
    segments: list[Segment] = [to_condition(tokenizer, *image, num_scales) for image in inputs]
    segments += [Text(ids)] if len(ids) else []
    for seed in range(args.seed, args.seed + args.images):
        settings = replace(sampling, seed=seed)
        codes = sample_images(model, segments, schedule.index, num_scales, settings, later=later)[0]
        if decoder is None:
            [pixels] = decode(tokenizer, codes[None], schedule, num_scales)
        else:
            pixels = decoder.draw(codes, schedule, num_scales, args.prompt, seed=seed)
        path = Path(args.output) / f"{_file_name(args.prompt)}-{args.level}-{seed}.png"
        metadata = PngInfo()
        for key, value in {"prompt": args.prompt, "level": args.level, **vars(settings)}.items():
            metadata.add_itxt(key, str(value))
        Png.fromarray(pixels).save(path, pnginfo=metadata)
        print(path, flush=True)


def read_input(path: str, level: int) -> tuple[Schedule, Pixels]:
    """Return an image at the size of ``level``, as in training documents. Raises ConfigError."""
    try:
        data = LevelImage(level, jpeg_quality=95, max_cropped=0.5).of_file(Path(path).read_bytes())
    except (OSError, DecodeError) as error:
        raise ConfigError(f"--image {path}: {error}") from None
    return read_stored(data["image"], level)


def to_condition(tokenizer: Tokenizer, schedule: Schedule, rgb: Pixels, num_scales: int) -> Image:
    """Return an input image as the segment that the model reads before the instruction."""
    no_noise = Correction(rate=0.0)
    [codes] = extract(tokenizer, [rgb], [""], schedule, num_scales, no_noise).target_codes
    return Image(schedule.index, num_scales, codes, codes, "condition", loss=False)


def nearest_schedule(aspect: str) -> Schedule:
    """Return the schedule nearest to ``width:height``. Raises ConfigError if it is not a ratio."""
    sides = re.fullmatch(r"0*([1-9]\d{0,5})[:x]0*([1-9]\d{0,5})", aspect)
    if sides is None:
        raise ConfigError(f"aspect is {aspect!r}: write width:height, for example 4:3")
    width, height = map(int, sides.groups())
    return nearest(height, width)


def check_identities(model: str, tokenizer: str, vocabulary: str) -> None:
    """Raise ConfigError unless the model was trained with these codes and text ids."""
    metadata = read_model_metadata(model)
    for name, option, given, expected in (
        ("visual tokenizer", "--tokenizer", checkpoint.identity(tokenizer), metadata.tokenizer_id),
        ("text vocabulary", "--vocabulary", text.identity(vocabulary), metadata.vocabulary_id),
    ):
        if given != expected:
            raise ConfigError(
                f"{model} was trained with the {name} {expected}, not with {given}: set {option}"
            )


def _file_name(prompt: str) -> str:
    """Return a readable name that differs between prompts."""
    words: list[str] = re.findall(r"[a-z0-9]+", prompt.lower())
    return f"{'-'.join(words)[:40].strip('-') or 'image'}-{digest(prompt)[:6]}"
