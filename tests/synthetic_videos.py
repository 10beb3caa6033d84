"""Videos and frames with known content: interlaced bars, coloured shots, pans and fades."""

from fractions import Fraction
from pathlib import Path

import av
import numpy as np
from PIL import Image, ImageOps

from nextscale.infra.image.arrays import resize
from nextscale.infra.video.file import VideoFile
from nextscale.operators.video.shot_cuts import HEIGHT, WIDTH

BAR_SPEED = 24  # The bar moves by this many pixels per field.
PAN_FPS = 25
PAN_PHOTOS = ("china.jpg", "coffee.png", "rocket.jpg", "chelsea.png", "flower.jpg")
COLOURED_SHOTS_FPS = 10


def write_bar(path: Path, is_marked: bool, speed: int) -> VideoFile:
    """Write frames of two fields with a moving bar, above a resting pattern of lines."""
    with av.open(str(path), "w") as container:
        stream = container.add_stream(
            "mpeg2video", rate=25, width=320, height=192, pix_fmt="yuv420p"
        )
        flags = {"flags": "+ilme+ildct"} if is_marked else {}
        stream.codec_context.options = {"qmin": "2", "qmax": "2"} | flags
        for number in range(5):
            woven = np.full((192, 320, 3), 40, np.uint8)
            woven[96::4] = woven[97::4] = 90
            for field in (0, 1):
                left = speed * (2 * number + field)
                woven[field:96:2, left : left + 40] = 220
            container.mux(stream.encode(av.VideoFrame.from_ndarray(woven, format="rgb24")))
        container.mux(stream.encode(None))
    return VideoFile(str(path.parent), path.name)


def pan(file: Path, num_frames: int = 75, speed: int = 1) -> np.ndarray:
    """Return float frames of a pan by ``speed`` of 320 pixels per frame."""
    image = ImageOps.fit(Image.open(file).convert("RGB"), (320 + speed * num_frames, 180))
    wide = np.array(image)
    views = [wide[:, speed * i : speed * i + 320] for i in range(num_frames)]
    return np.array([resize(view, HEIGHT, WIDTH) for view in views], np.float32)


def blend(first, second):
    opacity = np.linspace(0, 1, len(first) + 2)[1:-1, None, None, None]
    return first * (1 - opacity) + second * opacity


def write_coloured_shots(path: Path, lengths_s: tuple[int, ...], num_streams: int = 1) -> None:
    """Write a video whose shots have these lengths and one colour each, for each stream."""
    colours = [(200, 30, 30), (20, 20, 180), (240, 240, 240), (10, 90, 10)]
    with av.open(str(path), "w") as container:
        streams = []
        for _ in range(num_streams):
            stream = container.add_stream(
                "h264", rate=COLOURED_SHOTS_FPS, width=64, height=48, pix_fmt="yuv420p"
            )
            stream.codec_context.time_base = Fraction(1, COLOURED_SHOTS_FPS)
            streams.append(stream)
        for shift, stream in enumerate(streams):
            times = lengths_s if shift == 0 else lengths_s[::-1]
            for number, length_s in enumerate(times):
                image = np.full((48, 64, 3), colours[(number + shift) % 4], np.uint8)
                for _ in range(length_s * COLOURED_SHOTS_FPS):
                    container.mux(stream.encode(av.VideoFrame.from_ndarray(image)))
            container.mux(stream.encode(None))
