"""Create altered copies of images, and report how many the perceptual hash finds.

    python -m benchmarks.duplicates FOLDER

FOLDER contains different images.
"""

import io
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray
from PIL import Image, ImageDraw, ImageEnhance, ImageFont, ImageOps

from nextscale.infra.image.pixels import Pixels, decode
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.perceptual_hash import (
    PerceptualHash,
    local_differences,
    perceptual_hash,
)
from nextscale.operators.image.probe import Probe
from nextscale.pipelines.decisions.duplicates.buckets import Hashes
from nextscale.pipelines.decisions.duplicates.find import Perceptual

SHORT_SIDE = 768  # pixels of the images that are altered
ORIGINAL = "the same file"


def reencoded(image: Image.Image, format_: str, quality: int) -> Image.Image:
    buffer = io.BytesIO()
    image.save(buffer, format_, quality=quality)
    return Image.open(buffer).convert("RGB")


def resized(image: Image.Image, width: float, height: float) -> Image.Image:
    size = (max(1, round(image.width * width)), max(1, round(image.height * height)))
    return image.resize(size, Image.Resampling.LANCZOS)


def cropped(image: Image.Image, share: float, x: float = 0.5, y: float = 0.5) -> Image.Image:
    """Remove ``share`` of the width and height: x of it on the left, y of it at the top."""
    width, height = round(image.width * (1 - share)), round(image.height * (1 - share))
    left, top = round((image.width - width) * x), round((image.height - height) * y)
    return image.crop((left, top, left + width, top + height))


def watermarked(image: Image.Image, size: float, x: float, y: float) -> Image.Image:
    """Add half-transparent white text. Its height is ``size`` times that of the image."""
    text, font = "© nextscale", ImageFont.load_default(size=max(8.0, image.height * size))
    layer = Image.new("RGBA", image.size, (0, 0, 0, 0))
    draw = ImageDraw.Draw(layer)
    left, top, right, bottom = draw.textbbox((0, 0), text, font=font)
    position = ((image.width - right + left) * x, (image.height - bottom + top) * y)
    draw.text(position, text, font=font, fill=(255, 255, 255, 128))
    return Image.alpha_composite(image.convert("RGBA"), layer).convert("RGB")


def bordered(image: Image.Image, x: float, y: float, colour: str) -> Image.Image:
    border = (round(image.width * x), round(image.height * y))
    return ImageOps.expand(image, border, colour)


def hue_rotated(image: Image.Image) -> Image.Image:
    hue, saturation, value = image.convert("HSV").split()
    rotated = hue.point([(x + 20) % 256 for x in range(256)])
    return Image.merge("HSV", (rotated, saturation, value)).convert("RGB")


VARIANTS: dict[str, Callable[[Image.Image], Image.Image]] = {
    ORIGINAL: lambda p: p,
    "JPEG q95": lambda p: reencoded(p, "JPEG", 95),
    "JPEG q75": lambda p: reencoded(p, "JPEG", 75),
    "JPEG q50": lambda p: reencoded(p, "JPEG", 50),
    "JPEG q30": lambda p: reencoded(p, "JPEG", 30),
    "WebP q80": lambda p: reencoded(p, "WEBP", 80),
    "WebP q30": lambda p: reencoded(p, "WEBP", 30),
    "size x 0.25": lambda p: resized(p, 0.25, 0.25),
    "size x 0.5": lambda p: resized(p, 0.5, 0.5),
    "size x 1.5": lambda p: resized(p, 1.5, 1.5),
    "size x 2": lambda p: resized(p, 2, 2),
    "size x 0.25, JPEG q50": lambda p: reencoded(resized(p, 0.25, 0.25), "JPEG", 50),
    "width x 0.8": lambda p: resized(p, 0.8, 1),
    "cropped 2%": lambda p: cropped(p, 0.02),
    "cropped 5%": lambda p: cropped(p, 0.05),
    "cropped 5%, one corner": lambda p: cropped(p, 0.05, 0, 0),
    "cropped 10%": lambda p: cropped(p, 0.1),
    "cropped 20%": lambda p: cropped(p, 0.2),
    "mirrored": ImageOps.mirror,
    "rotated by 90 degrees": lambda p: p.transpose(Image.Transpose.ROTATE_90),
    "brightness x 1.2": lambda p: ImageEnhance.Brightness(p).enhance(1.2),
    "contrast x 1.3": lambda p: ImageEnhance.Contrast(p).enhance(1.3),
    "saturation x 1.6": lambda p: ImageEnhance.Color(p).enhance(1.6),
    "grey": lambda p: p.convert("L").convert("RGB"),
    "hue rotated by 28 degrees": hue_rotated,
    "small watermark in a corner": lambda p: watermarked(p, 0.05, 0.97, 0.97),
    "large watermark in the centre": lambda p: watermarked(p, 0.12, 0.5, 0.5),
    "white border of 2%": lambda p: bordered(p, 0.02, 0.02, "white"),
    "white border of 5%": lambda p: bordered(p, 0.05, 0.05, "white"),
    "black bars of 10%": lambda p: bordered(p, 0, 0.1, "black"),
}


@dataclass(frozen=True)
class AlteredImages:
    """Hashes of different images and of their altered copies, by the name of the alteration."""

    variants: dict[str, Hashes]  # perceptual
    files: dict[str, list[str]]  # SHA-256
    tiny_thumbnails: dict[str, list[bytes]]

    def confirmed(self, variant: str) -> NDArray[np.bool_]:
        pairs = zip(self.tiny_thumbnails[ORIGINAL], self.tiny_thumbnails[variant], strict=True)
        differences = np.array([local_differences(b, [a])[0] for a, b in pairs])
        return (self.distances(variant) <= 4) & (differences <= Perceptual().max_difference)

    def distances(self, variant: str) -> NDArray[np.uint8]:
        return np.bitwise_count(self.variants[ORIGINAL] ^ self.variants[variant])

    def equal_files(self, variant: str) -> float:
        pairs = zip(self.files[ORIGINAL], self.files[variant], strict=True)
        return float(np.mean([a == b for a, b in pairs]))

    def false_pairs(self, radius: int) -> tuple[int, int]:
        """Count the pairs of different images: (within the radius, all)."""
        every = np.stack(list(self.variants.values()))
        near, total = 0, 0
        for i in range(every.shape[1]):
            others = every[:, i + 1 :].reshape(-1)
            near += int((np.bitwise_count(every[:, i, None] ^ others) <= radius).sum())
            total += every.shape[0] * len(others)
        return near, total


def hash_variants(images: list[Pixels]) -> AlteredImages:
    """Alter the images and hash them with the operators of the pipeline."""
    hashes, files, tiny_thumbnails = {}, {}, {}
    for name, make in VARIANTS.items():
        encoded = []
        for image in images:
            buffer = io.BytesIO()
            make(Image.fromarray(image)).save(buffer, "BMP")
            encoded.append(buffer.getvalue())
        batch = pa.table(
            {
                "bytes": pa.array(encoded, pa.large_binary()),
                "error": pa.nulls(len(encoded), ERROR_TYPE),
            }
        )
        batch = PerceptualHash()(Probe()(batch))
        hashes[name], files[name] = batch["phash"].to_numpy(), batch["sha256"].to_pylist()
        tiny_thumbnails[name] = batch["tiny_thumbnail"].to_pylist()
    return AlteredImages(hashes, files, tiny_thumbnails)


def read_images(folder: str, short_side: int) -> list[Pixels]:
    """Decode the images of a folder. If several files contain the same image, use the first."""
    images: dict[int, Pixels] = {}
    for file in sorted(path for path in Path(folder).iterdir() if path.is_file()):
        rgb = decode(file.read_bytes(), short_side).rgb
        if all((perceptual_hash(rgb) ^ known).bit_count() > 2 for known in images):
            images[perceptual_hash(rgb)] = rgb
    return list(images.values())


def recall(folder: str) -> None:
    variants = hash_variants(read_images(folder, SHORT_SIDE))
    print(f"{len(variants.files[ORIGINAL])} images, hash version {PerceptualHash.version}")
    print(
        "| variant | exact | confirmed | radius 4 | radius 8 | median distance |\n"
        + "|---" * 6
        + "|"
    )
    for name in VARIANTS:
        bits = variants.distances(name)
        shares = " | ".join(f"{(bits <= radius).mean():.2f}" for radius in (4, 8))
        shares = f"{variants.confirmed(name).mean():.3f} | {shares}"
        print(f"| {name} | {variants.equal_files(name):.2f} | {shares} | {np.median(bits):.0f} |")
    for radius in (4, 8):
        near, total = variants.false_pairs(radius)
        print(f"radius {radius}: {near} of {total:,} pairs of different images")


if __name__ == "__main__":
    recall(sys.argv[1])
