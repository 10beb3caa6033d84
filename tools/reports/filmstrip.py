"""The filmstrip page: which frames of some clips were candidates, which are kept, and why."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

import duckdb
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.schema import PACK_LIMITS, REJECTIONS
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.sql.view_columns import split_level
from nextscale.infra.store.part_files import without_media
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import parse_table
from nextscale.infra.tables.records import TableRecord, run_of
from nextscale.infra.video.previews import middle_frame
from nextscale.infra.video.process import VideoProcess
from nextscale.operators.video.flow.optical_flow import Flow
from nextscale.pipelines.engine.id_search import Ids, find_rows
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.look_up import look_up
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.summary.counts import frames_of
from nextscale.pipelines.summary.motion_classes import class_counts
from nextscale.tools.pages import html
from nextscale.tools.pages.templates import TEMPLATES
from nextscale.tools.reports.clips import Clip, choose_clips
from nextscale.tools.reports.contact_sheets import PICK_ORDER, image_uri
from nextscale.tools.reports.filmstrip_cells import Cells, clip_time, make_cells

MAX_CLIPS = 24  # Number of clips that are shown with their candidate frames.
# These limits apply to clips that were rejected or failed before frame selection.
MAX_DROPPED_CLIPS = 8
MAX_PER_REASON = 2


class Strip(NamedTuple):
    """A clip on the page."""

    key: str
    status: str  # "kept", "rejected" or "failed".
    reason: str
    caption: str
    credit: str
    num_candidates: int
    num_kept: int
    is_used: bool  # Whether the kept frames are used. They may be too few for a document.
    cells: Cells
    # The times of two consecutive kept frames, and the text that describes the change.
    transitions: list[tuple[str, str, str]]
    image: str | None  # The middle frame as a data URI, only for a clip without candidates.


def write_filmstrip(recipe: Recipe, path: str | None = None) -> str:
    """Write the HTML page that shows the frame selection of example clips, and return its path.

    The default ``path`` is report-<dataset>-filmstrip.html in the workspace.

    Raises:
        ConfigError: If the dataset has no frames, or the page cannot be written.
    """
    storage = recipe.storage
    dataset = recipe.dataset
    record = choose_frames(recipe)
    if record is None:
        raise ConfigError(
            f"{storage.path('frames')} does not contain frames of {dataset}: run `nextscale curate`"
        )

    path = path or html.report_path(storage, dataset, "filmstrip")
    html.check_page(path)

    with catalog.connect(storage) as con:
        clips: dict[str, Clip | None] = {
            clip.sample_id: clip for clip in choose_clips(storage, record, MAX_CLIPS)
        }
        # The dropped clips map to None, because they have no row in the frames table.
        clips |= dict.fromkeys(_choose_dropped_clips(con, dataset, record))
        strips = list(_make_strips(con, recipe, record, clips))
        errors = scan_files(storage, map(without_media, record.paths()))
        query = f"SELECT count(*) FROM {errors} WHERE list_contains(?, error.type)"
        [(num_not_packed,)] = con.execute(query, [list(PACK_LIMITS)]).fetchall()
    counts = class_counts(storage, record)
    page = html.render(
        TEMPLATES,
        "filmstrip.html",
        dataset=dataset,
        table=record.table,
        workspace=storage.path(),
        num_clips=record.num_rows,
        num_failed=record.num_failed - num_not_packed,
        num_not_packed=num_not_packed,
        classes=counts,
        num_candidates=sum(count.candidates for count in counts),
        num_kept=sum(count.kept for count in counts),
        strips=strips,
    )
    return html.write_page(path, page)


def find_strip(con: duckdb.DuckDBPyConnection, recipe: Recipe, sample_id: str) -> Strip | None:
    """Return the filmstrip of one clip, or None if its frames have not been selected."""
    record = choose_frames(recipe)
    if record is None:
        return None
    paths = [without_media(path) for path in record.paths()]
    matches = find_rows(recipe.storage, paths, {"sample_id": Ids(frozenset([sample_id]))})
    if not matches:
        return None
    [(path, [row])] = matches.items()
    clip = Clip(0.0, sample_id, paths.index(path), int(row))
    [strip] = _make_strips(con, recipe, record, {sample_id: clip})
    return strip


def choose_frames(recipe: Recipe) -> TableRecord | None:
    """Return the table of frames at the recipe's level, or else at the highest level."""
    tables = frames_of(recipe.storage, recipe.dataset)
    at_level = [record for record in tables if record.table.endswith(f"-{recipe.level}")]
    return (at_level or tables)[-1] if tables else None


def _make_strips(
    con: duckdb.DuckDBPyConnection,
    recipe: Recipe,
    record: TableRecord,
    clips: Mapping[str, Clip | None],
) -> Iterator[Strip]:
    """Yield the filmstrip of each clip, given its row in the table of frames ``record``, if any."""
    dataset = recipe.dataset
    flow_side = _flow_side(recipe.storage, record)
    samples = _read_samples(con, recipe, list(clips))
    outcomes = _read_outcomes(con, dataset, list(clips))
    transition_captions = _read_transitions(con, dataset, list(clips))

    with VideoProcess() as process:
        for sample_id, clip in clips.items():
            sample = samples.get(sample_id, {"key": sample_id})
            candidates: list[dict[str, Any]] = []
            error = None
            status, reason = outcomes.get(sample_id, ("", ""))
            if clip is not None:
                [row] = recipe.storage.read_rows(record.path(clip.part), [clip.row]).to_pylist()
                candidates = row["candidates"] or []
                error = row["error"]
                if error is not None and error["type"] in PACK_LIMITS:
                    reason = f"{reason or 'without a document'}, {error['message']}"
                elif error is not None:
                    status = "rejected" if error["type"] in REJECTIONS else "failed"
                    reason = f"{error['stage']}:{error['type']}, {error['message']}"

            kept_times = [
                clip_time(candidate, sample) for candidate in candidates if candidate["kept"]
            ]
            # Each transition caption describes the change between two consecutive kept frames.
            spans = zip(pairwise(kept_times), transition_captions.get(sample_id, ()), strict=False)
            yield Strip(
                key=sample["key"],
                status=status,
                reason=reason,
                caption=sample.get("shown") or "",
                credit=sample.get("credit") or "",
                num_candidates=len(candidates),
                num_kept=len(kept_times),
                is_used=error is None,
                cells=make_cells(process, sample, candidates, flow_side),
                transitions=[(start, stop, text) for (start, stop), text in spans],
                image=None if candidates else _middle_frame_uri(process, sample),
            )


def _flow_side(storage: Storage, record: TableRecord) -> int:
    """Return the resolution (short side in pixels) at which a table's optical flow was computed."""
    run = run_of(storage, record) or {}
    for operator in run.get("config", {}).get("operators", ()):
        if "flow" in operator:
            return int(operator["flow"]["short_side"])
    return Flow().short_side


def _middle_frame_uri(process: VideoProcess, sample: dict[str, Any]) -> str | None:
    """Return a clip's middle frame as a data URI, or None if the clip cannot be decoded."""
    if sample.get("file") is None:
        return None
    try:
        return image_uri(middle_frame(process, sample["file"]))
    except DecodeError:
        return None  # The strip already shows why the clip was dropped.


def _choose_dropped_clips(
    con: duckdb.DuckDBPyConnection, dataset: str, record: TableRecord
) -> list[str]:
    """Return a few clip ids for each reason why clips were dropped before frame selection."""
    _, level, _ = split_level(parse_table(record.table).name)
    rows = con.execute(
        "SELECT sample_id FROM results "
        "ANTI JOIN (FROM frames WHERE level = $level) USING (dataset, sample_id) "
        "WHERE dataset = $dataset AND status <> 'kept' QUALIFY row_number() OVER "
        f"(PARTITION BY reason ORDER BY {PICK_ORDER}) <= {MAX_PER_REASON} "
        f"ORDER BY status DESC, reason, {PICK_ORDER} LIMIT {MAX_DROPPED_CLIPS}",
        {"level": level, "dataset": dataset},
    ).fetchall()
    return [sample_id for (sample_id,) in rows]


def _read_samples(
    con: duckdb.DuckDBPyConnection, recipe: Recipe, ids: Sequence[str]
) -> dict[str, dict[str, Any]]:
    """Return the rows of the given clips by id, each with its video ``file``."""
    rows = look_up(con, recipe.dataset, ids)
    samples = {}
    for source in recipe.sources:
        source_rows = rows.filter(pc.equal(rows["source"], source.name))
        for row in read_media(source, source_rows).to_pylist():
            samples[row["sample_id"]] = row
    return samples


def _read_outcomes(
    con: duckdb.DuckDBPyConnection, dataset: str, ids: Sequence[str]
) -> dict[str, tuple[str, str]]:
    """Return the final (status, reason) of the given clips by id."""
    rows = con.execute(
        "SELECT sample_id, status, "
        "concat_ws(', ', reason, failed_message, 'not packed: ' || not_packed) "
        "FROM results WHERE dataset = ? AND sample_id IN (SELECT unnest(?::VARCHAR[]))",
        [dataset, list(ids)],
    ).fetchall()
    return {sample_id: (status, reason) for sample_id, status, reason in rows}


def _read_transitions(
    con: duckdb.DuckDBPyConnection, dataset: str, ids: Sequence[str]
) -> dict[str, list[str]]:
    """Return the captions of the changes between consecutive kept frames, by clip id.

    A failed caption is replaced by its error type. Clips without such captions are left out.
    """
    columns = con.execute(
        "SELECT column_name FROM duckdb_columns() WHERE table_name = 'captions'"
    ).fetchall()
    if ("transitions",) not in columns:
        return {}

    rows = con.execute(
        "SELECT sample_id, list_transform(transitions, lambda t: "
        "coalesce(substr(t.text, 1, 1000), t.error.type, '')) FROM captions "
        "WHERE dataset = ? AND transitions IS NOT NULL "
        "AND sample_id IN (SELECT unnest(?::VARCHAR[]))",
        [dataset, list(ids)],
    ).fetchall()
    return dict(rows)
