"""Open the video stream of a file, and convert its frames to upright RGB, through PyAV.

Errors of damaged files are raised unchanged; `infra.video.errors` converts them.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import numpy as np

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.image.pixels import MAX_ASPECT, DecodeError, Pixels
from nextscale.infra.image.tone_mapping import HLG, PQ, is_srgb, to_srgb
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.video.decoder import VideoStream, has_no_index, is_other_clock
from nextscale.infra.video.fields import deinterlace, is_combed
from nextscale.infra.video.file import VideoFile

if TYPE_CHECKING:
    import av
    from av.video.reformatter import VideoReformatter

# Only media formats are allowed, because playlists (HLS, concat) would open other files.
FORMATS = (
    "mov,mp4,m4a,3gp,3g2,mj2,matroska,webm,avi,mpeg,mpegts,mpegvideo,ogg,flv,asf,gif,h264,hevc,m4v,"
    "mxf,ivf,dv,apng,rm,yuv4mpegpipe"
)
MAX_PIXELS = 64_000_000  # The limit per frame. An 8K frame has 33 million pixels.
_MAX_SCANNED_BYTES = 1 << 30  # This is the largest file on a DVD. Scanning it takes a second.
_COMBING_INVISIBLE_FACTOR = 8  # Downscaling by this factor hides interlacing.
_SHARPNESS_SIDE = 360  # Sharpness is measured at no more than this short side, to average noise.
_UNSPECIFIED = 2  # The ITU-T H.273 code of an unspecified colour matrix.
_BT709 = 1  # The ITU-T H.273 code of the usual SDR transfer function.


@dataclass(frozen=True)
class Geometry:
    """How to turn a stored frame upright. The upright size has square pixels."""

    width: int  # The upright size in pixels, which never exceeds the stored size.
    height: int
    turns: int  # The number of counterclockwise quarter turns, applied after scaling.
    flipped: bool = False  # Whether to mirror left to right before turning.

    def reduced(self, short_side: int | None) -> tuple[int, int]:
        """Return width and height at ``short_side``. Frames are never enlarged."""
        short = min(self.width, self.height)
        long = max(self.width, self.height)
        if short_side is None:
            return self.width, self.height
        scale = min(1.0, short_side / short, MAX_ASPECT * short_side / long)
        return max(1, round(self.width * scale)), max(1, round(self.height * scale))


@contextmanager
def open_stream(file: VideoFile) -> Iterator[VideoStream]:
    """Open the video stream of a file. Raises DecodeError and the errors of the libraries."""
    with open_container(file) as container:
        streams = video_streams(container)
        number = file.stream or 0
        if not 0 <= number < len(streams):
            raise DecodeError(
                "no_video_stream",
                f"video stream {number} does not exist: the file has {len(streams)} video streams "
                f"among {len(container.streams)}",
            )

        # The number 0 means the stream that a player would choose, and not the first stream.
        stream = streams[number] if number else max(streams, key=_preference)
        context = stream.codec_context
        if context is None or not context.width or not context.height:
            raise DecodeError("corrupt", "the header does not contain the size of the frames")
        _check_size(context)

        context.thread_count = 1  # Each core already has a worker.
        # Open the decoder now, because some decoders keep the `skip_frame` that they are opened
        # with.
        context.open()
        # "One clock" means that the timestamps never jump. Only formats without a seek index (MPEG
        # streams) are scanned for jumps.
        has_one_clock = True
        if has_no_index(container):
            has_one_clock = _has_one_clock(file, file.version(), stream.index)
        yield VideoStream(container, stream, has_one_clock)


def open_container(file: VideoFile) -> Any:
    """Open a file with PyAV, which may not open any other file."""
    import av

    # PyAV 18 needs this option for tags that are not UTF-8. PyAV 19 has removed it.
    options: dict[str, Any] = {}
    if av.__version__.startswith("18."):
        options["metadata_errors"] = "replace"

    path = file.local_path()
    return av.open(
        file.open() if path is None else f"file:{path}",
        container_options={"format_whitelist": FORMATS, "protocol_whitelist": "file"},
        **options,
    )


@lru_cache(maxsize=64)
def _has_one_clock(file: VideoFile, _version: str, index: int) -> bool:
    """Return whether the timestamps of the stream at ``index`` are continuous.

    They restart or jump in concatenated recordings, and after 26.5 hours, when a 33-bit broadcast
    clock overflows. A file that is too large to scan counts as continuous. The file's version only
    serves as a key of the cache.
    """
    import av

    if file.num_bytes() > _MAX_SCANNED_BYTES:
        return True

    with open_container(file) as container:
        stream = container.streams[index]
        previous_dts = None
        try:
            for packet in container.demux(stream):
                if packet.dts is not None:
                    is_overflow = not 0 <= packet.dts < 2**33
                    if is_overflow or is_other_clock(packet.dts, previous_dts, stream.time_base):
                        return False
                    previous_dts = packet.dts
        except av.error.FFmpegError:
            pass  # The rest of the file cannot be read.
    return True


def _check_size(frame: Any) -> None:
    """Raise DecodeError if a frame or codec context has more than `MAX_PIXELS` pixels."""
    if frame.width * frame.height > MAX_PIXELS:
        size = f"{frame.width} x {frame.height}"
        raise DecodeError("too_many_pixels", f"frames have {size} pixels, more than {MAX_PIXELS:,}")


def video_streams(container: Any) -> list[Any]:
    """Return the video streams, without cover images."""
    from av.stream import Disposition

    cover = Disposition.attached_pic
    return [stream for stream in container.streams.video if not stream.disposition & cover]


def _preference(stream: Any) -> tuple[bool, bool, int]:
    """Return a sort key by which the stream that a player would choose ranks highest.

    Real videos beat single-frame thumbnails. Then the default stream wins, and then the largest.
    """
    from av.stream import Disposition

    context = stream.codec_context
    size = context.width * context.height if context else 0
    return stream.frames != 1, bool(stream.disposition & Disposition.default), size


def geometry(stream: VideoStream, frame: "av.VideoFrame") -> Geometry:
    """Return how to turn a frame upright, from the display matrix and the pixel aspect."""
    aspect = float(stream.stream.sample_aspect_ratio or 1)
    width, height = float(frame.width), float(frame.height)
    # Make the pixels square by shrinking one side. Extreme ratios come from damaged headers.
    if 1 <= aspect <= 20:
        height /= aspect
    elif 0.05 <= aspect < 1:
        width *= aspect

    turns, flipped = _turns(frame)
    if turns % 2:
        width, height = height, width
    return Geometry(max(1, round(width)), max(1, round(height)), turns, flipped)


def _turns(frame: "av.VideoFrame") -> tuple[int, bool]:
    """Return the counterclockwise quarter turns of the display matrix, and whether it mirrors."""
    data: Any = frame.side_data.get("DISPLAYMATRIX")
    if data is None:
        return 0, False

    matrix = np.frombuffer(bytes(data), np.int32).tolist()  # It is 3 x 3, row by row.
    a, b = matrix[0:2]
    c, d = matrix[3:5]
    # The upper left 2 x 2 block rotates. A negative determinant means that it also mirrors.
    flipped = a * d - b * c < 0
    if flipped:  # Undo the mirroring, so that only the rotation remains.
        a = -a
        b = -b
    degrees = np.degrees(np.arctan2(-b, a))
    return round(float(degrees) / 90) % 4, flipped


def is_hdr(frame: "av.VideoFrame") -> bool:
    """Return whether a frame contains HDR."""
    return frame.color_trc in (PQ, HLG)


def _is_untagged_hd(frame: "av.VideoFrame") -> bool:
    """Return whether a frame has HD size, but does not specify its colour matrix.

    Players assume BT.709 for such frames, and BT.601 for smaller ones.
    """
    return frame.colorspace == _UNSPECIFIED and (frame.width >= 1280 or frame.height > 576)


def needs_correction(stream: VideoStream, frame: "av.VideoFrame") -> bool:
    """Return whether `to_rgb` at the full size differs from the plain conversion of PyAV."""
    return (
        geometry(stream, frame) != Geometry(frame.width, frame.height, turns=0)
        or is_hdr(frame)
        or not is_srgb(frame.color_primaries, _BT709)
        or _is_untagged_hd(frame)
        or is_combed(frame)
    )


def to_rgb(frame: "av.VideoFrame", shape: Geometry, width: int, height: int) -> Pixels:
    """Convert a frame to upright sRGB [height, width, 3], with deinterlacing and tone mapping.

    Args:
        frame: A decoded frame.
        shape: The frame's `geometry`, which determines rotation and mirroring.
        width: The width of the upright result in pixels. Scaling uses area averaging.
        height: The height of the upright result in pixels.

    Raises:
        DecodeError: The frame has more than `MAX_PIXELS` pixels.
    """
    _check_size(frame)
    if shape.turns % 2:  # The frame is scaled before it is turned.
        width, height = height, width
    # Thumbnails need no deinterlacing, because downscaling averages both fields.
    if _COMBING_INVISIBLE_FACTOR * height > frame.height and is_combed(frame):
        frame = deinterlace(frame, height)

    primaries = frame.color_primaries
    transfer = frame.color_trc if is_hdr(frame) else _BT709  # Players treat all SDR curves alike.
    needs_conversion = not is_srgb(primaries, transfer)
    rgb = _scale(frame, width, height, "rgb48le" if needs_conversion else "rgb24")

    if needs_conversion:
        rgb = to_srgb(rgb, primaries, transfer)
    if shape.flipped:
        rgb = rgb[:, ::-1]
    return np.ascontiguousarray(np.rot90(rgb, shape.turns))


def sharpness(frame: "av.VideoFrame") -> float:
    """Return the standard deviation of a frame's Laplacian, in grey levels.

    It depends on the content, so it only compares neighbouring frames (J. Pech-Pacheco et al.,
    ICPR 2000). Raises DecodeError if the frame has more than `MAX_PIXELS` pixels.
    """
    _check_size(frame)
    # An even factor averages the fields of an interlaced frame, whose combing would count as sharp.
    factor = 2 * ceil_div(min(frame.width, frame.height), 2 * _SHARPNESS_SIDE)
    grey = _scale(frame, ceil_div(frame.width, factor), ceil_div(frame.height, factor), "gray")
    _, deviation = cv2.meanStdDev(cv2.Laplacian(grey, cv2.CV_16S))
    return float(deviation[0, 0])


def _scale(frame: "av.VideoFrame", width: int, height: int, pixel_format: str) -> Any:
    """Scale a frame by area averaging, and return it as an array in one of FFmpeg's formats."""
    from av.video.reformatter import Colorspace, Interpolation

    # Without these flags, colours are too dark at even widths: white becomes 253 (PyAV 18.1).
    exact_colours = Interpolation.ACCURATE_RND | Interpolation.FULL_CHR_H_INT
    scaler = _cached_scaler((threading.get_ident(), width, height, pixel_format))
    return scaler.reformat(
        frame,
        width,
        height,
        format=pixel_format,
        src_colorspace=Colorspace.ITU709 if _is_untagged_hd(frame) else None,
        interpolation=Interpolation.AREA | exact_colours,
        threads=1,
    ).to_ndarray()


@lru_cache(maxsize=8)
def _cached_scaler(_key: object) -> "VideoReformatter":
    """Return one scaler per key. A scaler keeps its last filters, and is not thread-safe."""
    from av.video.reformatter import VideoReformatter

    return VideoReformatter()
