"""Input batches for the operators that read video files, frames or kept frames."""

from typing import Any

import pyarrow as pa

from nextscale.infra.schema import CANDIDATE, ERROR, ERROR_TYPE, FILE_TYPE
from nextscale.infra.video.frames import Frame, to_frames
from nextscale.operators.video.video_duration import VideoDuration


def frames_batch(
    clips: list[list[Frame] | None], metadata: list[str | None] | None = None
) -> pa.Table:
    columns = {"frames": to_frames(clips), "error": pa.nulls(len(clips), ERROR.type)}
    return pa.table(columns | ({"metadata": metadata} if metadata else {}))


def video_batch(*places: dict[str, Any] | None, errors: list[Any] | None = None) -> pa.Table:
    """A batch of these files."""
    empty = {"offset": 0, "length": None, "start_s": None, "end_s": None, "stream": 0}
    rows = [place and empty | place for place in places]
    return pa.table(
        {
            "file": pa.array(rows, FILE_TYPE),
            "error": pa.array(errors or [None] * len(rows), ERROR_TYPE),
        }
    )


def as_one_section(batch: pa.Table) -> pa.Table:
    batch = VideoDuration()(batch)
    return batch.append_column("section", batch["span"])


def frame_candidates(
    *images: bytes | None, every_s: float = 2.0, start_s: float = 0.0
) -> list[dict[str, Any]]:
    """Candidates whose kept frames are ``images``, with others between them."""
    candidates = []
    for number, image in enumerate(images):
        time_s = start_s + every_s * number
        shape = {"width": 30, "height": 20, "cropped": 0.0}
        candidates.append({"timestamp_s": time_s, "kept": True, "image": image, **shape})
        candidates.append({"timestamp_s": time_s + every_s / 2, "kept": False})
    return candidates


def candidates_batch(
    clips: list[list[dict[str, Any]] | None],
    captions: list[str | None] | None = None,
    errors: list[dict[str, str] | None] | None = None,
    starts: list[float | None] | None = None,
    metadata: str | None = None,
) -> pa.Table:
    count = len(clips)
    return pa.table(
        {
            "sample_id": pa.array([str(i) for i in range(count)], pa.string()),
            "start_s": pa.array(starts or [None] * count, pa.float64()),
            "caption": pa.array(captions or [None] * count, pa.string()),
            "metadata": pa.array([metadata] * count, pa.string()),
            "candidates": pa.array(clips, pa.list_(CANDIDATE)),
            "error": pa.array(errors or [None] * count, ERROR_TYPE),
            "after": pa.array(range(count), pa.int32()),
        }
    )
