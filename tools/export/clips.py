"""Cut the clips of an export out of their videos, as MP4 files."""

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

    The time limit for cutting a clip is ``probe.limit_s`` per second of video. Raises StorageError
    if a video can no longer be read.
    """
    for row in read_media(source, samples).to_pylist():
        try:
            if row["error"]:
                raise DecodeError(row["error"]["type"], row["error"]["message"])
            data, width, height = _read_clip(row["file"], probe)
        except DecodeError as error:
            advice = "restore the file, or run `nextscale curate` again"
            if error.type == "timeout":
                advice = "increase `clips.probe.limit_s`"
            raise StorageError(f'source "{source.name}", {row["key"]}: {error}: {advice}') from None
        yield row["sample_id"], data, width, height


def _read_clip(location: dict[str, Any], probe: ClipProbe) -> tuple[bytes, int, int]:
    """Cut a clip out of its video, crop detected bars, and return the MP4, width and height.

    Decoding runs in a child process, which can be killed if it exceeds the time limit.
    """
    process = worker_process()
    file = VideoFile.from_location(location)
    video = process.call(decode.probe, file, limit_s=probe.limit_s)
    # Both times are None if the file contains only the clip.
    start_s, end_s = decode.span_in_file(video.duration_s, location["start_s"], location["end_s"])
    clip_metadata, _ = process.call(open_clip, probe, location, limit_s=probe.limit_s)
    bars = Bars.parse(clip_metadata["crop"], (video.height, video.width))
    crop = bars.crop if any(bars) else None
    limit_s = min(probe.limit_s * (1 + clip_metadata["duration_s"]), _MAX_LIMIT_S)

    # FFmpeg needs a real file to move the MP4 index. We own the file, as the child may be killed.
    with TemporaryDirectory(prefix="nextscale-") as folder:
        path = Path(folder, "clip.mp4")
        width, height = process.call(
            cut_clip, file, str(path), start_s, end_s, crop, limit_s=limit_s
        )
        return path.read_bytes(), width, height
