"""Encode the audio of a span of a video as AAC, for trainers that also generate sound."""

from collections.abc import Iterator
from contextlib import suppress
from fractions import Fraction
from itertools import chain
from typing import TYPE_CHECKING, Any

from nextscale.infra.video.file import VideoFile
from nextscale.infra.video.stream import open_container

if TYPE_CHECKING:
    import av

_RATE = 48_000  # samples per second
_BIT_RATE = 96_000  # bits per second and channel
_LEAD_S = 2.0  # decoders need earlier packets, and some formats seek to a later time


def add_audio(
    file: VideoFile, start_s: float, duration_s: float, output: Any
) -> Iterator["av.Packet"]:
    """Add an audio stream to ``output``, and return its packets, with times from 0.

    It is mono or stereo at 48 kHz, and lasts ``duration_s``. Gaps and the rest after a damaged
    packet are silent. No stream is added if the span does not have audio that can be decoded.
    """
    frames = _decode(file, start_s, duration_s)
    first = next(frames, None)
    if first is None:
        return iter(())
    channels = min(2, first.layout.nb_channels)
    layout = "mono" if channels == 1 else "stereo"
    audio = output.add_stream("aac", _RATE, {"flags": "+bitexact"}, layout=layout)
    audio.bit_rate, audio.time_base = _BIT_RATE * channels, Fraction(1, _RATE)
    aligned = _align(first, frames, layout, duration_s)
    return (packet for frame in chain(aligned, (None,)) for packet in audio.encode(frame))


def _decode(file: VideoFile, start_s: float, duration_s: float) -> Iterator["av.AudioFrame"]:
    """Yield the frames that overlap the span, with times from its start."""
    import av

    with open_container(file) as container, suppress(av.error.FFmpegError):
        stream = container.streams.best("audio")
        if stream is None or stream.codec_context is None:
            return
        origin_s = start_s + (container.start_time or 0) / av.time_base
        if start_s > _LEAD_S:
            container.seek(round((origin_s - _LEAD_S) * av.time_base))
        for frame in container.decode(stream):
            if frame.pts is None:
                continue
            frame.pts = round((frame.time - origin_s) * frame.rate)
            frame.time_base = Fraction(1, frame.rate)
            if frame.time >= duration_s:
                return
            if frame.pts + frame.samples > 0:
                yield frame


def _align(
    first: "av.AudioFrame", others: Iterator["av.AudioFrame"], layout: str, duration_s: float
) -> Iterator["av.AudioFrame"]:
    """Resample frames, and cut or pad them to the time from 0 to ``duration_s``."""
    import av

    graph = av.filter.Graph()
    graph.link_nodes(
        graph.add_abuffer(
            sample_rate=first.rate,
            format=first.format.name,
            layout=first.layout.name,
            time_base=first.time_base,
        ),
        graph.add("aresample", f"{_RATE}:async=1:first_pts=0"),
        graph.add("aformat", f"sample_fmts=fltp:channel_layouts={layout}"),
        graph.add("apad"),
        graph.add("atrim", f"end_sample={max(1, round(duration_s * _RATE))}"),
        graph.add("abuffersink"),
    ).configure()
    for frame in chain([first], others, (None,)):
        # A frame in another format is refused, and the filter may already have enough samples.
        with suppress(av.error.FFmpegError):
            graph.push(frame)
        with suppress(BlockingIOError, EOFError):
            while True:
                yield graph.pull()  # type: ignore[misc]
