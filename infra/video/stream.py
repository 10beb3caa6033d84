"""Open the video stream of a file, and convert its frames to upright RGB, through PyAV.

Errors of damaged files are raised unchanged; `infra.video.errors` converts them.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import numpy as np

from nextscale.infra.image.pixels import MAX_ASPECT, DecodeError, Pixels
from nextscale.infra.image.tone_mapping import HLG, PQ, is_srgb, to_srgb
from nextscale.infra.video.decoder import VideoStream, has_no_index, is_other_clock
from nextscale.infra.video.fields import deinterlace, is_combed
from nextscale.infra.video.file import VideoFile

if TYPE_CHECKING:
    import av

# Only media: playlists and lists of files (HLS, concat) would open other files.
FORMATS = (
    "mov,mp4,m4a,3gp,3g2,mj2,matroska,webm,avi,mpeg,mpegts,mpegvideo,ogg,flv,asf,gif,h264,hevc,m4v,"
    "mxf,ivf,dv,apng,rm,yuv4mpegpipe"
)
MAX_PIXELS = 64_000_000  # of a frame: 8K has 33 million
_MAX_SCANNED_BYTES = 1 << 30  # the maximum size of a file of a DVD; reading it takes a second
_MAX_COMBED = 8  # reduction at which fields are no longer visible
_UNSPECIFIED = 2  # colour matrix
_BT709 = 1  # transfer characteristics


@dataclass(frozen=True)
class Geometry:
    """How to turn a stored frame upright. The upright size has square pixels."""

    width: int  # upright, at most the stored size
    height: int
    turns: int  # quarter turns, counterclockwise, after scaling
    flipped: bool = False  # left to right, before turning

    def reduced(self, short_side: int | None) -> tuple[int, int]:
        """Return width and height at ``short_side``. Frames are never enlarged."""
        short, long = min(self.width, self.height), max(self.width, self.height)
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
        stream = streams[number] if number else max(streams, key=_preference)
        context = stream.codec_context
        if context is None or not context.width or not context.height:
            raise DecodeError("corrupt", "the header does not contain the size of the frames")
        _check_size(context)
        context.thread_count = 1  # each core already has a worker
        context.open()  # some decoders keep the value that `skip_frame` has at this moment
        has_one_clock = not has_no_index(container) or _has_one_clock(file, stream.index)
        yield VideoStream(container, stream, has_one_clock)


def open_container(file: VideoFile) -> Any:
    """Open a file with PyAV, which may not open any other file."""
    import av

    path = file.local_path()
    return av.open(
        file.open() if path is None else f"file:{path}",
        container_options={"format_whitelist": FORMATS, "protocol_whitelist": "file"},
        metadata_errors="replace",
    )


@lru_cache(maxsize=64)
def _has_one_clock(file: VideoFile, index: int) -> bool:
    """Return whether the times of a stream never restart or jump, as in concatenated recordings.

    They also restart after 26.5 hours, when a broadcast clock of 33 bits overflows.
    """
    import av

    if file.num_bytes() > _MAX_SCANNED_BYTES:
        return True
    with open_container(file) as container:
        stream = container.streams[index]
        latest = None
        try:
            for packet in container.demux(stream):
                if packet.dts is not None:
                    is_overflow = not 0 <= packet.dts < 2**33
                    if is_overflow or is_other_clock(packet.dts, latest, stream.time_base):
                        return False
                    latest = packet.dts
        except av.error.FFmpegError:
            pass  # the rest of the file cannot be read
    return True


def _check_size(frame: Any) -> None:
    if frame.width * frame.height > MAX_PIXELS:
        size = f"{frame.width} x {frame.height}"
        raise DecodeError("too_many_pixels", f"frames have {size} pixels, more than {MAX_PIXELS:,}")


def video_streams(container: Any) -> list[Any]:
    """Return the video streams, without cover images."""
    from av.stream import Disposition

    cover = Disposition.attached_pic
    return [stream for stream in container.streams.video if not stream.disposition & cover]


def _preference(stream: Any) -> tuple[bool, bool, int]:
    """Rank a stream as players do: no thumbnail, the default stream, the largest."""
    from av.stream import Disposition

    context = stream.codec_context
    size = context.width * context.height if context else 0
    return stream.frames != 1, bool(stream.disposition & Disposition.default), size


def geometry(stream: VideoStream, frame: "av.VideoFrame") -> Geometry:
    """Return how to turn a frame upright, from the display matrix and the pixel aspect."""
    aspect = float(stream.stream.sample_aspect_ratio or 1)
    width, height = float(frame.width), float(frame.height)
    if 0.05 <= aspect <= 20:  # other values come from damaged headers
        width, height = (width, height / aspect) if aspect >= 1 else (width * aspect, height)
    turns, flipped = _turns(frame)
    upright = (height, width) if turns % 2 else (width, height)
    return Geometry(max(1, round(upright[0])), max(1, round(upright[1])), turns, flipped)


def _turns(frame: "av.VideoFrame") -> tuple[int, bool]:
    data: Any
    for data in frame.side_data:
        if data.type.name == "DISPLAYMATRIX":
            a, b, _, c, d, *_ = np.frombuffer(bytes(data), np.int32).tolist()
            flipped = a * d - b * c < 0
            if flipped:  # the matrix mirrors left to right, then turns
                a, b = -a, -b
            degrees = np.degrees(np.arctan2(-b, a))
            return round(float(degrees) / 90) % 4, flipped
    return 0, False


def is_hdr(frame: "av.VideoFrame") -> bool:
    """Return whether a frame contains HDR."""
    return frame.color_trc in (PQ, HLG)


def _is_untagged_hd(frame: "av.VideoFrame") -> bool:
    # If a file does not specify its matrix, players use BT.709 for HD and BT.601 for smaller sizes.
    return frame.colorspace == _UNSPECIFIED and (frame.width >= 1280 or frame.height > 576)


def needs_correction(stream: VideoStream, frame: "av.VideoFrame") -> bool:
    """Return whether `to_rgb` at the full size differs from the plain conversion of PyAV."""
    return (
        geometry(stream, frame) != Geometry(frame.width, frame.height, 0)
        or is_hdr(frame)
        or not is_srgb(frame.color_primaries, _BT709)
        or _is_untagged_hd(frame)
        or is_combed(frame)
    )


def to_rgb(frame: "av.VideoFrame", shape: Geometry, width: int, height: int) -> Pixels:
    """Convert a frame to upright sRGB [height, width, 3], reduced by area. HDR becomes SDR."""
    from av.video.reformatter import Colorspace, Interpolation

    _check_size(frame)
    stored = (height, width) if shape.turns % 2 else (width, height)
    # In thumbnails, both fields are averaged.
    if _MAX_COMBED * stored[1] > frame.height and is_combed(frame):
        frame = deinterlace(frame, stored[1])
    primaries = frame.color_primaries
    transfer = frame.color_trc if is_hdr(frame) else _BT709  # players treat all SDR curves alike
    is_converted = not is_srgb(primaries, transfer)
    rgb: Any = frame.reformat(
        *stored,
        format="rgb48le" if is_converted else "rgb24",
        src_colorspace=Colorspace.ITU709 if _is_untagged_hd(frame) else None,
        interpolation=Interpolation.AREA,
        threads=1,
    ).to_ndarray()
    if is_converted:
        rgb = to_srgb(rgb, primaries, transfer)
    if shape.flipped:
        rgb = rgb[:, ::-1]
    return np.ascontiguousarray(np.rot90(rgb, shape.turns))
