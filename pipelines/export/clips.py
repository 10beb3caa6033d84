"""The clips of an export, as MP4 files of their spans."""

from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pyarrow as pa

from nextscale.infra.errors import StorageError
from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.video import decode
from nextscale.infra.video.cut import cut_clip
from nextscale.infra.video.file import VideoFile
from nextscale.infra.video.process import worker_process
from nextscale.operators.image.borders import Bars
from nextscale.operators.video.clip_probe import ClipProbe, open_clip
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.source import Source

_MAX_LIMIT_S = 86_400.0


def read_clips(
    source: Source, samples: pa.Table, probe: ClipProbe
) -> Iterator[tuple[str, bytes, int, int]]:
    """Yield id, MP4 file, width and height of each row of `samples`, in their order.

    A clip may take ``probe.limit_s`` for each of its seconds. Raises StorageError if a video cannot
    be read any more.
    """
    for row in read_media(source, samples).to_pylist():
        try:
            if row["error"]:
                raise DecodeError(row["error"]["type"], row["error"]["message"])
            clip = _read_clip(row["file"], probe)
        except DecodeError as error:
            advice = "restore the file, or run `nextscale curate` again"
            if error.type == "timeout":
                advice = "increase `clips.probe.limit_s`"
            raise StorageError(f'source "{source.name}", {row["key"]}: {error}: {advice}') from None
        yield row["sample_id"], *clip


def _read_clip(place: dict[str, Any], probe: ClipProbe) -> tuple[bytes, int, int]:
    process = worker_process()
    file = VideoFile.from_location(place)
    duration_s = process.call(decode.probe, file, limit_s=probe.limit_s).duration_s
    start_s, end_s = decode.span_in_file(duration_s, place["start_s"], place["end_s"])
    metadata, _ = process.call(open_clip, probe, place, limit_s=probe.limit_s)
    crop = Bars.parse(metadata["crop"]).crop if metadata["crop"] else None
    limit_s = min(probe.limit_s * (1 + metadata["duration_s"]), _MAX_LIMIT_S)
    # FFmpeg needs a file to move the index. This process removes it, as the child may be killed.
    with TemporaryDirectory(prefix="nextscale-") as folder:
        path = Path(folder, "clip.mp4")
        size = process.call(cut_clip, file, str(path), start_s, end_s, crop, limit_s=limit_s)
        return path.read_bytes(), *size
