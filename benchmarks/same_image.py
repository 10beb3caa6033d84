"""How a run treats the copies and the lookalikes of dropped images, and what comparing costs.

    python -m benchmarks.same_image PHOTOS [--count N] [--memes 200]

Each photograph is an original, and also the template of a meme, the logo of an invoice and the
texture of a product. Each original is dropped, and has five copies. Each of the last three kinds
also has six lookalikes, of which three are resized and re-encoded.
"""

import argparse
import io
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from contextlib import chdir
from pathlib import Path

import numpy as np
from PIL import Image, ImageOps

from tests.lookalikes import draw_invoice, draw_meme, draw_product, save
from tests.pipelines.projects import COPY_RULE, command, save_recipe, select

SUFFIXES = (".jpg", ".jpeg", ".png", ".webp")
KINDS = {"meme": draw_meme, "invoice": draw_invoice, "product": draw_product}
OUTCOMES = {"override": "called copies", "uncertain_copy": "held", None: "kept"}
ONE_CPU = ("--num-cpus", "1")  # All work then counts as the time of this process.

type Family = tuple[bytes, list[tuple[str, bytes]]]  # An original, and files with their kinds.


def encode(image: Image.Image, format_: str = "PNG", quality: int = 95) -> bytes:
    file = io.BytesIO()
    image.save(file, format_, quality=quality, compress_level=1)
    return file.getvalue()


def degrade(image: Image.Image, random: np.random.Generator) -> bytes:
    """Return a JPEG or WebP of quality 50 to 95, at 30% to 100% of the size."""
    scale = random.uniform(0.3, 1)
    resized = image.resize((round(scale * image.width), round(scale * image.height)))
    return encode(resized, str(random.choice(["JPEG", "WEBP"])), int(random.integers(50, 96)))


def read_photos(folder: Path) -> list[Image.Image]:
    paths = (path for path in sorted(folder.iterdir()) if path.suffix.lower() in SUFFIXES)
    photos = (ImageOps.exif_transpose(Image.open(path)).convert("RGB") for path in paths)
    return [ImageOps.contain(photo, (640, 640)) for photo in photos]


def create_families(photos: Iterable[Image.Image]) -> Iterator[Family]:
    random = np.random.default_rng(0)
    for photo in photos:
        yield encode(photo), [("copy", degrade(photo, random)) for _ in range(5)]
        for kind, draw in KINDS.items():
            # A meme would otherwise also be a lookalike of the photograph.
            original, *variants = (draw(number, ImageOps.mirror(photo)) for number in range(4))
            files = [("copy", degrade(original, random)) for _ in range(5)]
            files += [(kind, encode(image)) for image in variants]
            files += [(kind, degrade(image, random)) for image in variants]
            yield encode(original), files


def count_outcomes(families: Iterable[Family]) -> dict[str, Counter[str | None]]:
    """Drop the originals in a run, and count the reasons of the other files by their kind."""
    kinds = {}
    drops = []
    Path("pool").mkdir()
    for number, (original, files) in enumerate(families):
        Path(f"pool/{number}.png").write_bytes(original)
        drops.append(f"{number}.png,drop\n")
        for index, (kind, data) in enumerate(files):
            kinds[f"{number}-{index}.png"] = kind
            Path(f"pool/{number}-{index}.png").write_bytes(data)
    Path("overrides.csv").write_text("".join(drops))
    documents = {"level": 64, "allow_no_text": True}
    command("curate", save_recipe("pool", overrides="overrides.csv", documents=documents), *ONE_CPU)

    outcomes: dict[str, Counter[str | None]] = defaultdict(Counter)
    for key, reason in select(
        "SELECT key, coalesce(reason, '') FROM decisions NATURAL JOIN samples"
    ):
        if key in kinds:
            outcomes[kinds[key]][reason or None] += 1
    return outcomes


def print_outcomes(outcomes: dict[str, Counter[str | None]]) -> None:
    print(f"| files | number | {' | '.join(OUTCOMES.values())} |\n|---|---|---|---|---|")
    for kind, counts in outcomes.items():
        cells = " | ".join(str(counts[reason]) for reason in OUTCOMES)
        print(f"| {kind} | {counts.total()} | {cells} |", flush=True)


def time_run(name: str, *overrides: str) -> float:
    """Return the CPU seconds of `curate`."""
    start_s = time.process_time()
    command("curate", f"{name}.yaml", *overrides, *ONE_CPU)
    return time.process_time() - start_s


def time_memes(template: Image.Image, count: int) -> None:
    """Print the time that it takes to add a split of 10% to memes of one template."""
    name = f"memes{count}"
    for number in range(count):
        save(f"{name}/{number}.jpg", draw_meme(number, template), quality=90)
    save_recipe(name, workspace=f"{name}-workspace")
    first_s = time_run(name)
    split_s = time_run(name, "hold_out=0.1")
    query = "SELECT count(*) FROM held_out WHERE role <> 'validation'"
    [num_held] = select(query, f"{name}-workspace")
    print(f"{count} memes: {first_s:.1f} s, and {split_s:.2f} s for a split that holds {num_held}")


def time_nights(photos: list[Image.Image], count: int) -> None:
    """Print the time of a night that adds a tenth to random crops, without and with a split."""
    random = np.random.default_rng(0)

    def add_crops(numbers: range) -> None:
        for number in numbers:
            photo = photos[number % len(photos)].rotate(random.uniform(0, 360))
            left, top = random.uniform(0.1, 0.5, 2) * photo.size
            crop = photo.crop((left, top, left + 0.4 * photo.width, top + 0.4 * photo.height))
            save(f"crops/{number}.jpg", crop, scale=2, quality=90)

    add_crops(range(count))
    save_recipe("crops", duplicates={}, decide={"rules": [COPY_RULE]})
    settings = [("workspace=plain",), ("workspace=split", "hold_out=0.1")]
    for overrides in settings:
        time_run("crops", *overrides)
    step = max(1, count // 10)
    nights = []
    for start in range(count, count + 3 * step, step):
        add_crops(range(start, start + step))
        nights.append([time_run("crops", *overrides) for overrides in settings])
    plain_s, split_s = np.median(nights, axis=0)
    print(f"a night: {plain_s:.2f} s, with a split {split_s:.2f} s, ratio {split_s / plain_s:.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("photos", type=Path)
    parser.add_argument("--memes", type=int, default=200, help="Ten times as many are timed too.")
    parser.add_argument("--count", type=int, help="The number of photographs. Default: all.")
    arguments = parser.parse_args()
    photos = read_photos(arguments.photos)[: arguments.count]
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        print_outcomes(count_outcomes(create_families(photos)))
        if arguments.memes:
            for count in (arguments.memes, 10 * arguments.memes):
                time_memes(ImageOps.contain(photos[0], (384, 384)), count)
            time_nights(photos, 10 * arguments.memes)


if __name__ == "__main__":
    main()
