"""Write a corpus of damaged and unusual image files, with the possible results of each."""

import os
import random
import struct
import zlib
from dataclasses import dataclass, field
from pathlib import Path

from PIL import Image, ImageCms, PngImagePlugin

from tests.sample_images import encode

OK = "ok"
DAMAGED = frozenset(
    {"truncated", "corrupt", "unknown_format", "too_many_pixels", "unsupported_mode"}
)
CUT_SHARES = [i / 20 for i in range(1, 20)]


@dataclass
class Corpus:
    """A folder of files with the possible results of each."""

    folder: Path
    expected: dict[str, frozenset[str]] = field(default_factory=dict)

    def add(self, name: str, data: bytes, *outcomes: str) -> None:
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
        self.expected[name] = frozenset(outcomes)


def write_corpus(photos: Path, folder: Path) -> Corpus:
    files = Corpus(folder)
    cat = Image.open(photos / "chelsea.png").convert("RGB").resize((300, 200))
    flower = Image.open(photos / "flower.jpg").convert("RGB").resize((320, 240))
    intact_files = {
        "jpg": encode(flower, "JPEG", quality=90),
        "progressive.jpg": encode(cat, "JPEG", progressive=True),
        "png": encode(cat, "PNG"),
        "webp": encode(flower, "WEBP"),
        "lossless.webp": encode(cat, "WEBP", lossless=True),
        "gif": encode(flower, "GIF"),
        "bmp": encode(cat, "BMP"),
        "tif": encode(flower, "TIFF"),
        "lzw.tif": encode(cat, "TIFF", compression="tiff_lzw"),
        "avif": encode(flower, "AVIF"),
    }
    _cut(files, intact_files)
    _flip_bits(files, intact_files)
    _mislabel(files, intact_files)
    _odd_images(files, cat, flower)
    _bombs(files, cat)
    _odd_names(files, intact_files["jpg"])
    return files


def _cut(made: Corpus, whole: dict[str, bytes]) -> None:
    for suffix, data in whole.items():
        for share in CUT_SHARES:
            made.add(f"cut/{share:.2f}.{suffix}", data[: int(len(data) * share)], *DAMAGED)
        for rest in (1, 2, 7):  # Some decoders accept a missing end marker.
            made.add(f"cut/less_{rest}.{suffix}", data[:-rest], OK, *DAMAGED)


def _flip_bits(made: Corpus, whole: dict[str, bytes]) -> None:
    draw = random.Random(0)
    for suffix, data in whole.items():
        for number in range(24):
            damaged = bytearray(data)
            # Half of the files are damaged in their header, which contains sizes and offsets.
            end = len(data) if number % 2 else min(len(data), 600)
            for _ in range(1 + number % 5):
                damaged[draw.randrange(end)] ^= 1 << draw.randrange(8)
            made.add(f"flipped/{number}.{suffix}", bytes(damaged), OK, *DAMAGED)


def _mislabel(made: Corpus, whole: dict[str, bytes]) -> None:
    for number, data in enumerate(whole.values()):
        for suffix in ("jpg", "png", "avif"):
            made.add(f"mislabelled/{number}.{suffix}", data, OK)
    other_files = {
        "svg": b'<svg xmlns="http://www.w3.org/2000/svg"><script>alert(1)</script></svg>',
        "html": b"<!doctype html><title>404</title><h1>Not found</h1>",
        "pdf": b"%PDF-1.7\n" + b"x" * 500,
        "zip": b"PK\x03\x04" + b"\0" * 500,
        "mp4": b"\0\0\0\x20ftypisom" + b"\0" * 500,
        "elf": b"\x7fELF" + b"\1" * 500,
        "text": "Ein Bild, das keines ist. 写真ではない".encode(),
        "blanks": b" " * 4096,
        "zeros": b"\0" * 4096,
        "postscript": b"%!PS-Adobe-3.0 EPSF-3.0\n(/etc/passwd) run\n",
    }
    for name, data in other_files.items():
        for suffix in ("jpg", "png", "tiff"):
            made.add(f"not_an_image/{name}.{suffix}", data, "unknown_format")
    magic = {"jpg": b"\xff\xd8\xff", "png": b"\x89PNG\r\n\x1a\n", "gif": b"GIF89a", "bmp": b"BM"}
    for suffix, start in magic.items():
        made.add(f"not_an_image/magic_alone.{suffix}", start, "corrupt", "truncated")
        made.add(
            f"not_an_image/magic_and_noise.{suffix}", start + b"\x55" * 999, "corrupt", "truncated"
        )
        made.add(f"not_an_image/empty.{suffix}", b"", "empty")


def _odd_images(made: Corpus, cat: Image.Image, flower: Image.Image) -> None:
    for size in ((1, 1), (1, 65_535), (65_535, 1), (2, 3), (8_000, 9)):
        for format_, suffix in (("PNG", "png"), ("TIFF", "tif"), ("GIF", "gif")):
            data = encode(flower.resize(size).convert("L"), format_)
            made.add(f"shapes/{size[0]}x{size[1]}.{suffix}", data, OK)
    made.add("shapes/1x65500.jpg", encode(flower.resize((1, 65_500)), "JPEG"), OK)
    frames = [cat.rotate(angle) for angle in range(0, 90, 10)]
    for format_, suffix in (("GIF", "gif"), ("WEBP", "webp"), ("PNG", "png"), ("AVIF", "avif")):
        # Only AVIF has the option `speed`, and it needs seconds with the default.
        data = encode(cat, format_, save_all=True, append_images=frames, duration=40, speed=10)
        made.add(f"animated/nine.{suffix}", data, OK)
    made.add("modes/pages.tif", encode(cat, "TIFF", save_all=True, append_images=frames), OK)
    for mode in ("1", "L", "LA", "P", "RGBA", "I;16"):
        made.add(f"modes/{mode.replace(';', '')}.png", encode(flower.convert(mode), "PNG"), OK)
    for mode in ("1", "L", "CMYK", "YCbCr", "RGBA"):
        made.add(f"modes/{mode}.tif", encode(flower.convert(mode), "TIFF"), OK)
    made.add("modes/LAB.tif", encode(_lab(flower), "TIFF"), OK)
    for image in (flower.convert("F"), flower.convert("I")):
        made.add(f"modes/{image.mode}.tif", encode(image, "TIFF"), "unsupported_mode")
    made.add("modes/cmyk.jpg", encode(cat.convert("CMYK"), "JPEG"), OK)
    srgb = ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes()
    for name, profile in (
        ("srgb", srgb),
        ("cut", srgb[:90]),
        ("noise", os.urandom(70_000)),
        ("huge", srgb * 3_000),
    ):
        for format_, suffix in (("JPEG", "jpg"), ("PNG", "png"), ("WEBP", "webp")):
            # Pillow refuses to read a PNG with such a large profile.
            if len(profile) < 1_000_000 or format_ != "PNG":
                made.add(f"icc/{name}.{suffix}", encode(cat, format_, icc_profile=profile), OK)
    _exif(made, cat)


def _lab(image: Image.Image) -> Image.Image:
    lab = ImageCms.createProfile("LAB")
    return ImageCms.profileToProfile(image, ImageCms.createProfile("sRGB"), lab, outputMode="LAB")


def _exif(made: Corpus, cat: Image.Image) -> None:
    for orientation in (0, 9, 6, 255, 65_535):
        exif = Image.Exif()
        exif[0x0112] = orientation
        made.add(f"exif/orientation_{orientation}.jpg", encode(cat, "JPEG", exif=exif), OK)
    endless = b"Exif\0\0II*\0\x08\0\0\0\x01\0\x12\x01\x03\0\x01\0\0\0\x06\0\0\0\x08\0\0\0"
    many = b"Exif\0\0II*\0\x08\0\0\0\xff\xff" + b"\x12\x01\x03\0\xff\xff\xff\xff\x06\0\0\0" * 5_000
    for name, block in (
        ("endless", endless),
        ("many_tags", many),
        ("noise", b"Exif\0\0" + os.urandom(60_000)),
    ):
        for format_, suffix in (("JPEG", "jpg"), ("WEBP", "webp"), ("PNG", "png")):
            made.add(f"exif/{name}.{suffix}", encode(cat, format_, exif=block), OK)
    comment = encode(cat, "JPEG")
    segment = b"\xff\xfe\xff\xff" + b"c" * 65_533
    made.add("exif/four_megabytes_of_comments.jpg", comment[:2] + segment * 64 + comment[2:], OK)


def _bombs(made: Corpus, cat: Image.Image) -> None:
    def png(width: int, height: int, rows: bytes, *extra: bytes) -> bytes:
        def chunk(kind: bytes, data: bytes) -> bytes:
            return (
                struct.pack(">I", len(data))
                + kind
                + data
                + struct.pack(">I", zlib.crc32(kind + data))
            )

        header = chunk(b"IHDR", struct.pack(">IIBBBBB", width, height, 8, 2, 0, 0, 0))
        return (
            b"\x89PNG\r\n\x1a\n"
            + header
            + b"".join(extra)
            + chunk(b"IDAT", rows)
            + chunk(b"IEND", b"")
        )

    zeros = zlib.compress(b"\0" * 20_000_000, 9)
    made.add("bombs/30000x30000.png", png(30_000, 30_000, zeros), "too_many_pixels")
    made.add("bombs/2g_wide.png", png(2**31 - 1, 1, zeros), "too_many_pixels")
    made.add("bombs/2g_high.png", png(1, 2**31 - 1, zeros), "too_many_pixels")
    made.add("bombs/more_rows_than_declared.png", png(10, 10, zeros), OK, *DAMAGED)
    made.add(
        "bombs/fewer_rows_than_declared.png",
        png(9_000, 9_000, zlib.compress(b"\0" * 999)),
        *DAMAGED,
    )
    text = PngImagePlugin.PngInfo()
    text.add_text("comment", "0" * 60_000_000, zip=True)
    made.add("bombs/text.png", encode(cat, "PNG", pnginfo=text), OK, *DAMAGED)
    gif = bytearray(encode(cat, "GIF"))
    gif[6:10] = b"\xff\xff\xff\xff"
    made.add("bombs/65535x65535.gif", bytes(gif), "too_many_pixels")
    bmp = bytearray(encode(cat, "BMP"))
    bmp[18:26] = struct.pack("<ii", 60_000, 60_000)
    made.add("bombs/60000x60000.bmp", bytes(bmp), "too_many_pixels")
    bmp[18:26] = struct.pack("<ii", -300, -200)
    made.add("bombs/negative.bmp", bytes(bmp), OK, *DAMAGED)
    plain = Image.new("1", (13_000, 13_000))  # This size is below the pixel limit.
    made.add("bombs/169_megapixels.png", encode(plain, "PNG"), OK)
    made.add("bombs/169_megapixels.tif", encode(plain, "TIFF", compression="group4"), OK)


def _odd_names(made: Corpus, photo: bytes) -> None:
    made.add("/".join(["deep"] * 300) + "/a.jpg", photo, OK)
    made.add("long/" + "n" * 251 + ".jpg", photo, OK)
    names = (
        "quote'\" semi;colon,comma new\nline tab\t percent%20 star*? [bracket] {brace} back\\slash "
        "#hash a?b=c -rf ~ rtl\u202egpj \U0001f469\u200d\U0001f680 e\u0301 \u00e9 日本語 <script>"
    )
    names = [*(f"{name}.jpg" for name in names.split(" ")), " lead.jpg", "trail .jpg", "UPPER.JPG"]
    for name in names:
        made.add(f"names/{name}", photo, OK)
