"""Convert decoded frames to and from the Arrow column ``frames``, which is never stored."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import pyarrow as pa

from nextscale.infra.image.pixels import Pixels, from_struct, to_struct
from nextscale.infra.schema import ERROR_TYPE, FRAME_TYPE, IMAGE_TYPE


@dataclass(frozen=True)
class Frame:
    """A decoded frame [h, w, 3] uint8, and optionally a partner frame shortly after it."""

    timestamp_s: float | None  # The time in the video. It is None for images of edits and pages.
    rgb: Pixels | None  # It is None if there is an error.
    partner_s: float | None = None  # The partner's time in the video.
    partner: Pixels | None = None  # The partner serves to measure motion, and may be smaller.
    error: Mapping[str, str] | None = None


def decoded_images(frames: Sequence[Frame] | None) -> list[Pixels]:
    """Return the pixels of the frames that could be decoded. A failed clip (None) has none."""
    return [frame.rgb for frame in frames or () if frame.rgb is not None]


def to_frames(clips: Sequence[Sequence[Frame] | None]) -> pa.ListArray:
    """Convert the frames of clips to an Arrow array of lists of `schema.FRAME_TYPE`."""
    all_frames: list[Frame] = []
    offsets = [0]
    for clip in clips:
        all_frames.extend(clip or ())
        offsets.append(len(all_frames))

    columns = [
        pa.array([frame.timestamp_s for frame in all_frames], pa.float64()),
        to_struct([frame.rgb for frame in all_frames]),
        # A partner is a second frame shortly after the first, which is used to measure motion.
        pa.array([frame.partner_s for frame in all_frames], pa.float64()),
        to_struct([frame.partner for frame in all_frames]),
        pa.array([frame.error for frame in all_frames], ERROR_TYPE),
    ]
    frames = pa.StructArray.from_arrays(columns, fields=list(FRAME_TYPE))
    missing = pa.array([clip is None for clip in clips], pa.bool_())
    return pa.ListArray.from_arrays(pa.array(offsets, pa.int32()), frames, mask=missing)


def frames_of(batch: pa.Table) -> list[list[Frame] | None]:
    """Return the frames of a batch's column ``frames``; None for nulls and failed rows.

    Images are read-only views of the column.
    """
    failed = iter(batch.column("error").is_valid().to_pylist())
    clips: list[list[Frame] | None] = []
    for chunk in batch.column("frames").chunks:
        # Convert the frames of all clips at once. The struct has the same field order as `Frame`.
        columns = (
            from_struct(column) if column.type == IMAGE_TYPE else column.to_pylist()
            for column in chunk.values.flatten()
        )
        frames = [Frame(*values) for values in zip(*columns, strict=True)]

        offsets = chunk.offsets.to_pylist()
        for i, is_valid in enumerate(chunk.is_valid().to_pylist()):
            is_usable = not next(failed) and is_valid
            clips.append(frames[offsets[i] : offsets[i + 1]] if is_usable else None)
    return clips
