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

_SAMPLE_RATE = 48_000  # In samples per second.
_BIT_RATE = 96_000  # In bits per second and channel.
# Seek this much earlier, because decoders need earlier packets and some formats seek too far.
_LEAD_S = 2.0


def add_audio(
    file: VideoFile, start_s: float, duration_s: float, output: Any
) -> Iterator["av.Packet"]:
    """Add an AAC stream to ``output``, and return its packets for the caller to mux.

    The stream is mono or stereo at 48 kHz, and its times start at 0. Gaps are silent, and so is
    everything after a damaged packet. No stream is added if the span has no decodable audio.

    Args:
        file: The source video.
        start_s: The start of the span in the source.
        duration_s: The duration of the span, and of the new stream.
        output: A PyAV container that is open for writing.
    """
    frames = _decode(file, start_s, duration_s)
    first = next(frames, None)
    if first is None:
        return iter(())

    channels = min(2, first.layout.nb_channels)
    layout = "mono" if channels == 1 else "stereo"
    audio = output.add_stream("aac", _SAMPLE_RATE, {"flags": "+bitexact"}, layout=layout)
    audio.codec_context.bit_rate = _BIT_RATE * channels
    audio.time_base = Fraction(1, _SAMPLE_RATE)
    aligned = _align(first, frames, layout, duration_s)

    def packets() -> Iterator["av.Packet"]:
        for frame in aligned:
            yield from audio.encode(frame)
        yield from audio.encode(None)  # Flush the encoder.

    return packets()


def _decode(file: VideoFile, start_s: float, duration_s: float) -> Iterator["av.AudioFrame"]:
    """Yield the audio frames that overlap a span, with times relative to ``start_s``."""
    import av

    with open_container(file) as container, suppress(av.error.FFmpegError):
        stream = container.streams.best("audio")
        if stream is None or stream.codec_context is None:
            return

        absolute_start_s = start_s + (container.start_time or 0) / av.time_base
        if start_s > _LEAD_S:
            container.seek(round((absolute_start_s - _LEAD_S) * av.time_base))
        for frame in container.decode(stream):
            if frame.pts is None:
                continue
            frame.pts = round((frame.time - absolute_start_s) * frame.rate)
            frame.time_base = Fraction(1, frame.rate)
            if frame.time >= duration_s:
                return
            if frame.pts + frame.samples > 0:
                yield frame


def _align(
    first: "av.AudioFrame", others: Iterator["av.AudioFrame"], layout: str, duration_s: float
) -> Iterator["av.AudioFrame"]:
    """Resample audio to 48 kHz and a channel layout, and trim or pad it to ``duration_s``."""
    import av.filter

    graph = av.filter.Graph()
    graph.link_nodes(
        graph.add_abuffer(
            sample_rate=first.rate,
            format=first.format.name,
            layout=first.layout.name,
            time_base=first.time_base,
        ),
        graph.add("aresample", f"{_SAMPLE_RATE}:async=1:first_pts=0"),
        graph.add("aformat", f"sample_fmts=fltp:channel_layouts={layout}"),
        graph.add("apad"),
        graph.add("atrim", f"end_sample={max(1, round(duration_s * _SAMPLE_RATE))}"),
        graph.add("abuffersink"),
    ).configure()

    for frame in chain([first], others, (None,)):  # None flushes the filters.
        # Skip a frame if `push` fails, because its format differs or the output is complete.
        with suppress(av.error.FFmpegError):
            graph.push(frame)
        with suppress(BlockingIOError, EOFError):  # The graph needs more input, or has ended.
            while True:
                yield graph.pull()  # type: ignore[misc]
