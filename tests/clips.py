"""Clips for tests: each frame carries its number as ten black and white fields in its top."""

import os
from collections.abc import Callable, Sequence
from fractions import Fraction
from pathlib import Path
from typing import Any

import numpy as np

WIDTH = 320
HEIGHT = 192
FIELD = 32


def image(number: int, width: int = WIDTH, height: int = HEIGHT) -> np.ndarray:
    """RGB: the number in its top, below it a ramp from left to right that moves with it."""
    # The frame has only three kinds of rows: fields, the ramp, and the ramp with red.
    columns = np.arange(width) * WIDTH // width
    kinds = np.empty((3, width, 3), np.uint8)
    kinds[0] = np.where(number >> (columns // FIELD) & 1, 235, 16)[:, None]
    kinds[1:] = ((columns + 3 * number) % 200)[:, None]
    kinds[2, :, 0] = 220  # The red lower half shows which side is up.
    rows = np.arange(height) * HEIGHT // height
    return kinds[np.digitize(rows, [FIELD, HEIGHT // 2])]


def number_of(rgb: np.ndarray) -> int:
    """The number painted into an upright frame of any size."""
    height, width = rgb.shape[:2]
    field = width * FIELD // WIDTH
    row = rgb[height * FIELD // HEIGHT // 2]
    return sum(1 << bit for bit in range(10) if row[bit * field + field // 2].mean() > 126)


def write_clip(
    path: Path,
    times_ms: Sequence[int],
    codec: str = "libx264",
    rotation: int = 0,
    mirrored: bool = False,
    first_number: int = 0,
    aspect: tuple[int, int] = (1, 1),
    gop: int = 12,
    b_frames: int = 2,
    streams: int = 1,
    faststart: bool = False,
    size: tuple[int, int] = (WIDTH, HEIGHT),
    rate: Fraction | None = None,
    options: dict[str, str] | None = None,
) -> Path:
    """A clip whose frame i is shown from ``times_ms[i]``; stream s paints 100 s more.

    With ``rate``, frame i is shown at ``i / rate`` seconds, and only the length of ``times_ms``
    matters. ``options`` are those of the codec. ``rotation`` degrees against the clock, and then a
    mirror, make stored frames upright.
    """
    import av

    tick = 1 / rate if rate else Fraction(1, 1000)
    with av.open(
        str(path), "w", options={"movflags": "+faststart"} if faststart else {}
    ) as container:
        made = []
        for _ in range(streams):
            stream = container.add_stream(codec, rate=rate or 25)
            stream.codec_context.width, stream.codec_context.height = (
                size if rotation % 180 == 0 else size[::-1]
            )
            stream.codec_context.pix_fmt = "yuvj420p" if codec == "mjpeg" else "yuv420p"
            stream.time_base = stream.codec_context.time_base = tick
            stream.codec_context.gop_size = gop
            stream.codec_context.thread_count = 1
            if codec == "libx264":
                stream.codec_context.options = {"bf": str(b_frames), "preset": "veryfast"}
            if codec == "libvpx":
                stream.codec_context.options = {"deadline": "realtime", "cpu-used": "8"}
            stream.codec_context.options |= options or {}
            if aspect != (1, 1):
                stream.codec_context.sample_aspect_ratio = Fraction(*aspect)
            if rotation or mirrored:
                stream.set_display_rotation(rotation, hflip=mirrored)
            made.append(stream)
        for i, time_ms in enumerate(times_ms):
            for number, stream in enumerate(made):
                rgb = image(first_number + i + 100 * number, *size)
                rgb = np.rot90(rgb[:, ::-1] if mirrored else rgb, -rotation // 90)
                frame = av.VideoFrame.from_ndarray(np.ascontiguousarray(rgb), format="rgb24")
                frame.pts = i if rate else time_ms
                frame.time_base = tick
                container.mux(stream.encode(frame))
        for stream in made:
            container.mux(stream.encode(None))
    if codec == "libsvtav1" and hasattr(os, "sched_setscheduler"):
        # For root, the SVT-AV1 of PyAV 18.1 leaves its caller with real-time priority. Later
        # threads would inherit it, and starve the other tests.
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    return path


def write_images(path: Path, images: Sequence[np.ndarray]) -> Path:
    """Write RGB images as an H.264 clip with 25 frames per second."""
    import av

    with av.open(str(path), "w") as container:
        stream = container.add_stream("libx264", 25, {"preset": "veryfast", "crf": "10"})
        stream.codec_context.height, stream.codec_context.width = images[0].shape[:2]
        for rgb in images:
            container.mux(stream.encode(av.VideoFrame.from_ndarray(rgb, format="rgb24")))
        container.mux(stream.encode(None))
    return path


def remux(source: Path, target: Path, change: Callable[[Any], None] = lambda packet: None) -> Path:
    """Copy the packets of a clip to another container, after ``change`` was applied to each."""
    import av

    with av.open(str(source)) as reader, av.open(str(target), "w") as writer:
        stream = writer.add_stream_from_template(reader.streams.video[0])
        for packet in reader.demux(video=0):
            if packet.size:
                change(packet)
                packet.stream = stream
                writer.mux(packet)
    return target
