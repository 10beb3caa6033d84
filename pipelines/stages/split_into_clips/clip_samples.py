"""Cut videos at shot boundaries, so that each shot becomes one sample (a clip).

    videos/<source>  ─► shots/<source> ─► samples/<source>

A clip has the metadata of its video, and also its caption if the video is one shot. A video that
cannot be read or does not contain a clip becomes one sample with an error.
"""

import json
from dataclasses import dataclass
from typing import Any

import pyarrow as pa

from nextscale.infra.schema import ERROR, SAMPLES, SOURCE_TEXTS
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import InputPart
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.engine.row_inputs import (
    FILE_VERSION,
    INPUT_DIGEST,
    content_digests,
    row_versions,
)
from nextscale.pipelines.sources.formats.metadata import texts_of, to_json, without_use
from nextscale.pipelines.sources.formats.video_rows import clip_key, fragment
from nextscale.pipelines.sources.keys import set_key
from nextscale.pipelines.sources.media_files import hash_located_videos, locate
from nextscale.pipelines.sources.occurrences import assign_ids
from nextscale.pipelines.sources.source import Source

FILE = "_file"
"""A temporary column for the video file's version, while FILE_VERSION covers the whole row."""


def clip_phase(source: Source, videos: TableRecord, shots: TableRecord) -> Phase:
    """Return the phase that writes ``samples/<source>``, one row per clip."""
    return Phase(
        table=Tables.SAMPLES.of(source.name),
        key="sample_id",
        schema=SAMPLES,
        input=ClipInput(source, videos, shots),
        num_parts=len(videos.parts),
        operators=(),
        pool=Pool(batch_rows=1024, unit_rows=4096),
        inputs=(videos, shots),
        spec={"clips_of": source.name, "stream": source.video_stream},
        metadata=dict(videos.metadata),
        # Several rows of a table may name the same video.
        assign_ids=assign_ids if source.may_repeat_keys else None,
    )


@dataclass(frozen=True)
class ClipInput:
    """A phase input that expands each video into one row of `samples` per detected shot."""

    source: Source
    videos: TableRecord
    shots: TableRecord
    columns = tuple(SAMPLES.names)
    is_remote = False  # Both tables are in the workspace.

    def part(self, number: int) -> InputPart:
        """Return a part's stable name, and the versions of its videos and shots."""
        videos = self.videos.parts[number]
        shots = self.shots.parts[number]
        return InputPart(videos.origin, (videos.version, shots.version))

    def rows(self, storage: Storage, part: int) -> pa.Table:
        """Return the videos of a part, ordered by id, with their ``spans``.

        Their id column is renamed to ``video_id``, because each clip gets a new ``sample_id``.
        """
        videos = storage.read_table(self.videos.path(part))
        shots = storage.read_table(self.shots.path(part))
        # Both parts are sorted by the id.
        assert videos["sample_id"].equals(shots["sample_id"]), "the tables contain different videos"

        error_index = videos.column_names.index("error")
        videos = videos.set_column(error_index, ERROR.remove_metadata(), shots["error"])
        videos = videos.append_column("spans", shots["spans"])
        videos = videos.append_column("is_one_shot", shots["is_one_shot"])
        names = {"sample_id": "video_id"}
        videos = videos.rename_columns([names.get(name, name) for name in videos.column_names])

        # Clips are recomputed when FILE_VERSION changes, so it hashes the whole row, including
        # shots and caption. The version of the video file itself is passed to `load` as FILE.
        videos = videos.append_column(FILE, row_versions(storage, self.videos, part))
        return videos.append_column(FILE_VERSION, content_digests(videos, videos.column_names))

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        """Expand videos into clips, each with the INPUT_DIGEST and FILE_VERSION of its video."""
        # If a table lists the videos, indexing has not opened their files, so hash them now.
        if not self.source.lists_media:
            files = locate(self.source, rows, rows["error"].to_pylist())
            hashes = pa.array(hash_located_videos(files), pa.string())
            rows = rows.drop_columns("content_hash").append_column("content_hash", hashes)

        clips = []
        for video in rows.to_pylist():
            clips += _split_into_clips(self.source, video)

        schema = pa.schema([field.remove_metadata() for field in SAMPLES])
        schema = schema.append(pa.field(INPUT_DIGEST, pa.uint64()))
        schema = schema.append(pa.field(FILE, pa.uint64()))
        # Clips on the takedown list become anonymous rows.
        table = forgotten.replace_by_tombstones(storage, pa.Table.from_pylist(clips, schema=schema))
        # The last column, FILE (the video file's version), becomes the clips' FILE_VERSION.
        return table.rename_columns([*SAMPLES.names, INPUT_DIGEST, FILE_VERSION])


def _split_into_clips(source: Source, video: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the samples of one video: its clips, or the video itself if it failed."""
    spans = video.pop("spans")
    id_ = video.pop("video_id")
    if video["error"] is not None:
        return [video | {"sample_id": id_}]

    # Nothing shows which of several shots a caption describes. Prompts and rules can still use it.
    if video["caption"] and not video["is_one_shot"]:
        metadata = json.loads(video["metadata"] or "{}") | {"video_caption": video["caption"]}
        texts = without_use(texts_of(video))
        video = video | {"caption": None, "metadata": to_json(metadata), SOURCE_TEXTS: texts}

    # The row may be a time span of a longer video, and then its key ends with this span. Remove
    # that suffix, because each clip appends its own span to the file's key.
    span_suffix = fragment(source.video_stream, video["start_s"], video["end_s"])
    file_key = video["key"]
    if span_suffix:
        suffix_length = len(span_suffix) + 1  # The separator is removed, too.
        file_key = file_key[:-suffix_length]

    clips = []
    for span in spans:
        # `occurrence` numbers rows with equal keys. `set_key` gives the clip a new key and id.
        clip = video | span | {"occurrence": None}
        set_key(clip, clip_key(file_key, source.video_stream, span["start_s"], span["end_s"]))
        clips.append(clip)
    return clips
