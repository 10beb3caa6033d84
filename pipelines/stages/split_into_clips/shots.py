"""Find the shots of videos.

    videos/<source> ─► durations/<source> ─► cuts/<source> ─► shots/<source>

The table of cuts has one row per *section* of a video, so that several workers share a long video,
and an interrupted run resumes within it. The other tables have one row per video. New limits for
the length of clips only recompute the last table, which decodes nothing.
"""

import math
from collections import defaultdict
from dataclasses import dataclass

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import ERROR, column, make_schema
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.video.section_cuts import SectionCuts
from nextscale.operators.video.shots import Shots
from nextscale.operators.video.video_duration import SPAN, VideoDuration
from nextscale.pipelines.decisions.columns import SAMPLE_ID, score_schema
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import InputPart
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.inputs import SampleInput

CUTS = make_schema(
    column("section_id", pa.string(), "", "The video's id, followed by the section's number."),
    SAMPLE_ID,
    column("section", SPAN, "s", "The start and exclusive end of the section in the file."),
    *SectionCuts.writes,
    ERROR,
)
_VIDEOS_WITH_CUTS = pa.schema([SAMPLE_ID, *VideoDuration.writes, *SectionCuts.writes, ERROR])


def duration_phase(source: Source, videos: TableRecord, shots: Shots, pool: Pool) -> Phase:
    """Return the phase that measures the ``videos``, with as many workers as ``pool`` allows."""
    operators = (VideoDuration(shots.limit_s),)
    return Phase(
        table=Tables.DURATIONS.of(source.name),
        key="sample_id",
        schema=score_schema(operators),
        input=SampleInput(source, videos),
        num_parts=len(videos.parts),
        operators=operators,
        pool=Pool(workers=pool.workers, max_failed=pool.max_failed),
        inputs=(videos,),
    )


def cut_phase(
    source: Source, videos: TableRecord, durations: TableRecord, shots: Shots, pool: Pool
) -> Phase:
    """Return the phase in which the workers of ``pool`` search each section for cuts."""
    return Phase(
        table=Tables.CUTS.of(source.name),
        key="section_id",
        schema=CUTS,
        input=SectionInput(source, videos, earlier=(durations,), section_s=shots.section_s),
        num_parts=len(videos.parts),
        operators=(shots.section_cuts,),
        pool=pool,
        inputs=(videos, durations),
        spec={"section_s": shots.section_s},
    )


def shot_phase(source: Source, durations: TableRecord, cuts: TableRecord, shots: Shots) -> Phase:
    """Return the phase that turns each video's cuts into the time spans of its clips."""
    return Phase(
        table=Tables.SHOTS.of(source.name),
        key="sample_id",
        schema=score_schema((shots,)),
        input=CutsInput(durations, cuts),
        num_parts=len(durations.parts),
        operators=(shots,),
        pool=Pool(batch_rows=1024, unit_rows=4096),
        inputs=(durations, cuts),
    )


@dataclass(frozen=True, kw_only=True)
class SectionInput(SampleInput):
    """The readable videos, each repeated for its sections. ``earlier`` is their durations."""

    section_s: float

    @property
    def columns(self) -> tuple[str, ...]:
        return (*super().columns, "span", "section", "section_id")

    def rows(self, storage: Storage, part: int) -> pa.Table:
        """Return the sections of a part's videos, in reading order."""
        videos = super().rows(storage, part)
        [record] = self.earlier
        durations = storage.read_table(record.path(part))
        positions = pc.index_in(videos["sample_id"], durations["sample_id"].combine_chunks())
        videos = videos.append_column("span", durations["span"].take(positions))

        video_rows = []
        sections = []
        ids = []
        for row, video in enumerate(videos.select(["sample_id", "span"]).to_pylist()):
            for number, section in enumerate(self._divide(**video["span"])):
                video_rows.append(row)
                sections.append(section)
                ids.append(f"{video['sample_id']}-{number:06d}")

        rows = videos.take(pa.array(video_rows, pa.int64()))
        rows = rows.append_column("section", pa.array(sections, SPAN))
        return rows.append_column("section_id", pa.array(ids, pa.string()))

    def _divide(self, start_s: float, end_s: float) -> list[tuple[float, float]]:
        """Return the (start, end) of the sections that cover a span."""
        num_sections = math.ceil((end_s - start_s) / self.section_s)
        starts = [start_s + number * self.section_s for number in range(num_sections)]
        return list(zip(starts, [*starts[1:], end_s], strict=True))


@dataclass(frozen=True)
class CutsInput:
    """The videos with the cuts of all their sections. A failed section fails its video."""

    durations: TableRecord
    cuts: TableRecord
    columns = tuple(_VIDEOS_WITH_CUTS.names)
    is_remote = False  # Both tables are in the workspace.

    def part(self, number: int) -> InputPart:
        """Return a part's stable name, and the versions of its durations and cuts."""
        durations = self.durations.parts[number]
        return InputPart(durations.origin, (durations.version, self.cuts.parts[number].version))

    def rows(self, storage: Storage, part: int) -> pa.Table:
        """Return one row for each video of a part."""
        sections_by_video = defaultdict(list)
        for section in storage.read_table(self.cuts.path(part)).to_pylist():
            sections_by_video[section["sample_id"]].append(section)

        videos = storage.read_table(self.durations.path(part)).to_pylist()
        for video in videos:
            video.update(cuts=[], gaps=[], first_frame_s=None)
            for section in sections_by_video[video["sample_id"]]:  # They are in order of time.
                video["cuts"] += section["cuts"] or []
                video["gaps"] += section["gaps"] or []
                video["error"] = video["error"] or section["error"]
                if video["first_frame_s"] is None:
                    video["first_frame_s"] = section["first_frame_s"]
        return pa.Table.from_pylist(videos, _VIDEOS_WITH_CUTS)

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        """Return the rows unchanged, because they are complete."""
        return rows
