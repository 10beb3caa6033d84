"""Compare the video starter's cuts, clips and documents with videos.csv.

The rows of a video cover it from start to end. Each is a shot or a gradual `transition`, so two
adjacent shots mean a hard cut. A label that starts with "+" continues the previous shot. Files with
the same `footage` show the same recording. A path without a suffix is a folder of frames.

    good       something moves, and nothing below applies
    still      nothing moves, or slides
    blurred    out of focus, or heavily compressed
    overlay    burnt-in subtitles, logos, watermarks or drawings
    watermark  the preview of a stock agency, with its name across the frame
    title      title cards, credits and blank frames
    tiny       the short side is below 256 pixels
"""

import csv
import io
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import av
import numpy as np
from PIL import Image

import nextscale
from benchmarks.quality.checkouts import PublicFile
from benchmarks.quality.results import Result
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import load_record
from nextscale.operators.video.shot_cuts import Cut, merge_cuts

LABELS = Path(__file__).with_suffix(".csv")
FOLDER_FPS = 30
TOLERANCE_S = 0.07  # A cut may be off by two frames at 30 frames per second.
ROUNDING_S = 0.002
MIN_CONTRAST = 3  # A frame whose grey levels have a lower standard deviation is empty.

Span = tuple[float, float]


class Label(NamedTuple):
    start_s: float
    end_s: float
    name: str
    shot: int


class Document(NamedTuple):
    span: Span
    frame_times_s: list[float]
    has_empty_frame: bool


@dataclass(frozen=True)
class Video:
    """The labels of a video, and what the starter has made of it."""

    footage: str
    labels: list[Label] = field(default_factory=list)
    cuts: list[Cut] = field(default_factory=list)
    kept: list[Span] = field(default_factory=list)
    documents: list[Document] = field(default_factory=list)

    def labelled(self, name: str) -> list[Span]:
        return [(label.start_s, label.end_s) for label in self.labels if label.name == name]

    @property
    def hard_cuts(self) -> list[Span]:
        return [
            (after.start_s, after.start_s)
            for before, after in pairwise(self.labels)
            if before.shot != after.shot and "transition" not in (before.name, after.name)
        ]


def measure(checkouts: Path, work: Path, split: str, *, captions: bool | None) -> list[Result]:
    """Curate the videos of a split in the folder ``work``, and compare them with their labels."""
    videos = copy_videos(checkouts, work / "videos", split)
    recipe = work / "videos.yaml"
    recipe.unlink(missing_ok=True)
    nextscale.init("videos", str(work / "videos"), output=recipe, captions=captions)
    # Some repositories keep their videos in a folder `test`, which is not a split of this dataset.
    dataset = nextscale.open(recipe, {"sources.videos.split": "all"})
    dataset.curate()
    read_outcomes(dataset, videos)
    return compare(list(videos.values()))


def copy_videos(checkouts: Path, folder: Path, split: str) -> dict[str, Video]:
    """Write the videos of a split to a folder, and return their labels by relative path."""
    videos: dict[str, Video] = {}
    for row in csv.DictReader(LABELS.read_text(encoding="utf-8").splitlines()):
        if row["split"] != split:
            continue
        file = PublicFile(checkouts, row["repository"], row["commit"], row["path"])
        is_folder = not Path(file.path).suffix
        name = f"{file.repository}/{file.path}" + (".mp4" if is_folder else "")
        copy = folder / name
        if not copy.exists():
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(encode_frames(file) if is_folder else file.read())

        labels = videos.setdefault(name, Video(row["footage"] or name)).labels
        shot = labels[-1].shot if row["label"].startswith("+") else len(labels)
        label = row["label"].removeprefix("+")
        labels.append(Label(float(row["start_s"]), float(row["end_s"]), label, shot))
    return videos


def encode_frames(folder: PublicFile) -> bytes:
    """Return an MP4 file with the JPEG images of a folder."""
    buffer = io.BytesIO()
    with av.open(buffer, "w", format="mp4") as container:
        stream = container.add_stream("h264", rate=FOLDER_FPS, options={"preset": "veryfast"})
        files = [file for file in folder.children() if file.path.endswith((".jpg", ".jpeg"))]
        stream.codec_context.width, stream.codec_context.height = Image.open(
            io.BytesIO(files[0].read())
        ).size
        for file in files:
            rgb = np.array(Image.open(io.BytesIO(file.read())).convert("RGB"))
            container.mux(stream.encode(av.VideoFrame.from_ndarray(rgb, format="rgb24")))
        container.mux(stream.encode(None))
    return buffer.getvalue()


def read_outcomes(dataset: nextscale.Dataset, videos: dict[str, Video]) -> None:
    """Add the cuts, kept clips and documents of a curated dataset to ``videos``."""
    cuts = dataset.sql("SELECT uri, unnest(c.cuts) FROM cuts AS c JOIN videos USING (sample_id)")
    for name, cut in cuts.itertuples(index=False):
        videos[name].cuts.append(Cut(**cut))

    storage = dataset.recipe.storage
    record = load_record(storage, Tables.FRAMES.of("videos-256"))
    assert record is not None
    frames_by_clip = {}
    for path in record.paths():
        for row in storage.read_table(path).to_pylist():
            if row["error"] is None:
                kept = [frame for frame in row["candidates"] if frame["kept"]]
                frames_by_clip[row["sample_id"]] = kept

    clips = dataset.sql(
        "SELECT sample_id, s.uri, s.start_s, s.end_s "
        "FROM results JOIN samples AS s USING (sample_id) WHERE status = 'kept'"
    )
    for sample_id, name, start_s, end_s in clips.itertuples(index=False):
        videos[name].kept.append((start_s, end_s))
        frames = frames_by_clip.get(sample_id)
        if frames:
            greys = [Image.open(io.BytesIO(frame["image"])).convert("L") for frame in frames]
            has_empty_frame = any(np.array(grey).std() < MIN_CONTRAST for grey in greys)
            times_s = [frame["timestamp_s"] for frame in frames]
            videos[name].documents.append(Document((start_s, end_s), times_s, has_empty_frame))


def compare(videos: Sequence[Video]) -> list[Result]:
    """Return the rows of the table."""
    copies_by_footage = defaultdict(list)
    for video in videos:
        copies_by_footage[video.footage].append(video)
    recordings = copies_by_footage.values()

    def kept(label: str, min_s: float = 0.0) -> list[tuple[float, float]]:
        return [count_kept_seconds(copies, label, min_s) for copies in recordings]

    hard = [count_matched(video.hard_cuts, video.cuts) for video in videos]
    gradual = [count_matched(video.labelled("transition"), video.cuts) for video in videos]
    faulty = [count_faulty_documents(copies) for copies in recordings]
    faults = ("overlay", "still", "title", "blurred", "tiny")
    return [
        Result("hard cuts found", hard, "at least 95%"),
        Result("gradual transitions found", gradual, "at least 50%"),
        Result("false cuts", [count_false_cuts(video) for video in videos], "at most 10%"),
        Result("`good` seconds kept", kept("good"), "at least 85%"),
        Result("`good` seconds kept, in shots of at least 2 s", kept("good", min_s=2)),
        *(Result(f"`{label}` seconds kept", kept(label)) for label in faults),
        Result("`watermark` seconds kept", kept("watermark"), "at most 10%"),
        Result("documents with a foreign or empty frame, or copies", faulty, "at most 5%"),
    ]


def overlap_s(first: Span, second: Span) -> float:
    """Return the seconds that two spans share. A gap between them is negative."""
    return min(first[1], second[1]) - max(first[0], second[0])


def count_matched(spans: Sequence[Span], others: Sequence[Span]) -> tuple[int, int]:
    """Return how many spans touch one of the others, and the number of spans."""
    matches = [any(overlap_s(span, other) >= -TOLERANCE_S for other in others) for span in spans]
    return sum(matches), len(spans)


def count_false_cuts(video: Video) -> tuple[int, int]:
    """Return the number of detected cuts without a label, and of all detected cuts."""
    labelled = video.hard_cuts + video.labelled("transition")
    num_true, num_cuts = count_matched(merge_cuts(video.cuts), labelled)
    return num_cuts - num_true, num_cuts


def count_kept_seconds(copies: Iterable[Video], label: str, min_s: float) -> tuple[float, float]:
    """Return the kept and the labelled seconds of a recording. Only one copy needs to be kept."""
    kept_s = 0.0
    labelled_s = 0.0
    for video in copies:
        spans = [(start, end) for start, end in video.labelled(label) if end - start >= min_s]
        labelled_s = max(labelled_s, sum(end - start for start, end in spans))
        kept_s += sum(max(overlap_s(span, clip), 0) for span in spans for clip in video.kept)
    return min(kept_s, labelled_s), labelled_s


def count_faulty_documents(copies: Iterable[Video]) -> tuple[int, int]:
    """Return the number of a recording's faulty documents, and of all its documents."""
    num_faulty = 0
    earlier: list[Span] = []
    for video in copies:
        for document in video.documents:
            start_s, end_s = document.span
            half_s = (end_s - start_s) / 2
            is_copy = any(overlap_s(document.span, span) > half_s for span in earlier)
            num_faulty += is_copy or document.has_empty_frame or has_foreign_frame(video, document)
            earlier.append(document.span)
    return num_faulty, len(earlier)


def has_foreign_frame(video: Video, document: Document) -> bool:
    """Return whether a document has frames of two shots, or a frame of a transition."""
    shown = [
        label
        for label in video.labels
        for time_s in document.frame_times_s
        if label.start_s <= time_s + ROUNDING_S < label.end_s
    ]
    has_transition = any(label.name == "transition" for label in shown)
    return has_transition or len({label.shot for label in shown}) > 1
