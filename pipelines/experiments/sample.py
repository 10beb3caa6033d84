"""``nextscale sample MODEL PROMPT``: generate images and texts with an exported model."""

import argparse
import re
from contextlib import suppress
from dataclasses import fields
from pathlib import Path
from typing import Any, get_args

import numpy as np
from PIL import Image as Png
from PIL.PngImagePlugin import PngInfo

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.schema import digest
from nextscale.pipelines.phases.train.trained_model import Generation, Mode, Part, TrainedModel
from nextscale.tokenize_offline.protocol import TOKENIZER_HELP


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("model", help="the folder of an exported model")
    parser.add_argument("prompt", nargs="?", help='the text; "" for an unconditional image')
    parser.add_argument("--prompts", metavar="FILE", help="a text file with a prompt per line")
    parser.add_argument(
        "--image",
        action="append",
        default=[],
        metavar="FILE",
        help="an image before the prompt, to edit or to write about; repeat it for several images",
    )
    parser.add_argument(
        "--mode",
        choices=get_args(Mode),
        help="what follows: an image, a text, a text and then an image (reason), or both until the "
        "model ends the document. Default: text after an --image without a prompt, else image",
    )
    parser.add_argument("--images", type=int, default=1, help="results per prompt (default: 1)")
    parser.add_argument(
        "--chat",
        action=argparse.BooleanOptionalAction,
        help="whether the prompt is a message in ChatML (default: as for the images in training)",
    )
    parser.add_argument("--text-temperature", type=float, help="default: 0, the most likely words")
    parser.add_argument("--max-tokens", type=int, help=f"of a text ({Generation.max_tokens})")
    parser.add_argument("--max-images", type=int, help=f"of a document ({Generation.max_images})")
    add_sampling(parser)
    parser.add_argument("--output", default="samples", help="a folder (default: %(default)s)")


def add_sampling(parser: argparse.ArgumentParser) -> None:
    """Add the options for the model and its images."""
    parser.add_argument("--level", type=int, help="default: as in training")
    parser.add_argument("--aspect", metavar="W:H", help="default: that of the last image, or 1:1")
    parser.add_argument(
        "--temperature", type=float, help=f"of codes (default: {Generation.temperature})"
    )
    parser.add_argument("--top-k", type=int, help="sample from k codes or words (default: all)")
    parser.add_argument("--top-p", type=float, help="probability mass to sample from (default: 1)")
    parser.add_argument(
        "--guidance",
        type=numbers,
        help=f"towards the prompt; 1: none. 1,1,3: by scale (default: {Generation.guidance})",
    )
    parser.add_argument("--seed", type=int, help="of the first result (default: 0)")
    parser.add_argument("--batch-size", type=int, help=f"default: {Generation.batch_size}")
    parser.add_argument(
        "--tokenizer",
        default="",
        help=f"{TOKENIZER_HELP} (default: that of the model, if it is built in)",
    )
    parser.add_argument("--vocabulary", default="", help="text vocabulary (default: Qwen2.5's)")
    parser.add_argument("--decoder", default="", help="folder of a diffusion decoder")
    parser.add_argument("--device", default="", help="cpu or cuda (default: cuda if available)")


def numbers(text: str) -> float | tuple[float, ...]:
    """Return a number, or several that commas separate. Raises ValueError."""
    return tuple(map(float, text.split(","))) if "," in text else float(text)


def read_settings(args: argparse.Namespace) -> Generation:
    """Return the settings that the options contain. Raises ConfigError."""
    given = {field.name: getattr(args, field.name, None) for field in fields(Generation)}
    return Generation(**{name: value for name, value in given.items() if value is not None})


def run_command(args: argparse.Namespace) -> None:
    """Print the texts, and the paths of PNG files that contain the prompt and the settings."""
    if args.images < 1:
        raise ConfigError(f"--images is {args.images}: use at least 1")
    if args.prompts and args.prompt is not None:
        raise ConfigError("both a prompt and --prompts are given: remove one")
    if args.prompt is None and not args.prompts:
        if not args.image:
            raise ConfigError("the prompt is missing: add a text, --prompts FILE or --image FILE")
        args.mode = args.mode or "text"
    settings = read_settings(args)
    lines = read_lines(args.prompts) if args.prompts else [args.prompt or ""]
    texts = [line for line in lines for _ in range(args.images)]
    model = TrainedModel(args.model, args.tokenizer, args.vocabulary, args.decoder, args.device)
    settings = model.complete(settings)
    level, files = settings.level or model.metadata.level, [Path(path) for path in args.image]
    model.schedules.at(level)  # raises ConfigError
    for file in files:
        model.encode_image(file, level)  # raises ConfigError before the folder is created
    if settings.mode != "text":
        make_folder(args.output)
    prompts: list[list[Part]] = [[*files, text] for text in texts]
    results = zip(texts, model.stream(prompts, settings), strict=True)
    for seed, (text, parts) in enumerate(results, settings.seed):
        metadata = vars(settings) | {"prompt": text, "level": level, "seed": seed}
        for number, part in enumerate(parts or [""]):
            if isinstance(part, str):
                print(part, flush=True)
                continue
            suffix = f"-{number}" if settings.mode == "interleaved" else ""
            path = Path(args.output) / f"{_file_name(text)}-{level}-{seed}{suffix}.png"
            path = _free_path(path, part)
            write_png(path, part, metadata)
            print(path, flush=True)


def read_lines(path: str) -> list[str]:
    """Return the prompts of a text file. Raises ConfigError if there are none."""
    try:
        lines = Path(path).read_text(encoding="utf-8-sig").splitlines()
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"prompts {path} are not readable ({error}): use a text file") from None
    prompts = [line.strip() for line in lines if line.strip()]
    if not prompts:
        raise ConfigError(f"prompts {path} is empty: write a prompt per line")
    return prompts


def make_folder(path: str) -> None:
    """Create the folder of the results. Raises ConfigError."""
    try:
        Path(path).mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"output {path} is not writable: {error}") from None


def write_png(path: Path, pixels: Pixels, metadata: dict[str, Any]) -> None:
    """Write an image with text chunks."""
    chunks = PngInfo()
    for key, value in metadata.items():
        chunks.add_itxt(key, str(value))
    Png.fromarray(pixels).save(path, pnginfo=chunks)


def _free_path(path: Path, pixels: Pixels) -> Path:
    """Return ``path``, or ``NAME.2.png`` and so on if it contains another image."""
    stem, number = path.stem, 1
    while path.exists():
        with suppress(OSError), Png.open(path) as existing:
            if np.array_equal(np.asarray(existing), pixels):
                break
        number += 1
        path = path.with_name(f"{stem}.{number}.png")
    return path


def _file_name(prompt: str) -> str:
    """Return a readable name that differs between prompts."""
    words: list[str] = re.findall(r"[a-z0-9]+", prompt.lower())
    return f"{'-'.join(words)[:40].strip('-') or 'image'}-{digest(prompt)[:6]}"
