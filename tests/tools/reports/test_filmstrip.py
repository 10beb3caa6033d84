"""The filmstrip page: it shows what the tables and clips contain, and data cannot inject HTML."""

import base64
import io
import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from PIL import Image

from nextscale.examples.demo.clips import encode_clip, slides
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import FRAMES, SAMPLES
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.decision_schemas import DECISIONS
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.pipelines.recipes.videos import VideoRecipe
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.recaption.clips import CLIP_CAPTIONS
from nextscale.tools.reports.filmstrip import write_filmstrip

EVIL = "<script>document.title = 'owned'</script>\"'><img src=x onerror=alert(1)>"
COLOURS = {"red": (200, 30, 30), "green": (20, 180, 40), "blue": (30, 40, 210)}
FEW = {"stage": "frames", "type": "too_few_frames", "message": f"1 would be kept {EVIL}"}


def jpeg(colour: str, size: tuple[int, int] = (256, 256)) -> bytes:
    buffer = io.BytesIO()
    Image.new("RGB", size, COLOURS[colour]).save(buffer, "JPEG")
    return buffer.getvalue()


def candidate(time_s: float | None, class_: str | None, kept: str = "", **values: Any) -> Any:
    row = {"timestamp_s": time_s, "class": class_, "kept": bool(kept), "evidence": EVIL}
    if kept:
        row |= {"width": 256, "height": 256, "cropped": 0.25, "image": jpeg(kept), "rank": 0}
    return row | values


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Clips that are red, green from 1 s and blue from 3 s, and a damaged file."""
    folder = tmp_path_factory.mktemp("clips")
    images = [Image.new("RGB", (320, 240), colour) for colour in COLOURS.values()]
    shots = [lambda time_s, slide=slide: slide for slide in images]
    clip = encode_clip(slides(shots, first_s=1, each_s=2), 5)
    for name in ("plain.mp4", "long.mp4", "few.mp4", "early.mp4", f"{EVIL.replace('/', '_')}.mp4"):
        (folder / name).write_bytes(clip)
    (folder / "broken.mp4").write_bytes(clip[:1500])
    return folder


CLIPS: Mapping[str, Any] = {
    "plain.mp4": [
        candidate(0.5, "object", "red", flow=[30.0, 0.0] * 64),
        candidate(2.5, "camera", flow=[0.0, 8.0] * 64),
        candidate(4.5, "cut", "blue"),
    ],
    "long.mp4": [candidate(n / 16, "static", "red" if n == 70 else "") for n in range(80)],
    "few.mp4": FEW,
    "broken.mp4": [candidate(0.0, "object", "green"), candidate(2.0, "static")],
    "gone.mp4": [candidate(None, None), candidate(2.0, "camera")],
    f"{EVIL.replace('/', '_')}.mp4": [candidate(3.0, EVIL, "green")],
}


@pytest.fixture
def recipe(folder: Path, tmp_path: Path) -> VideoRecipe:
    """A dataset of these clips. early.mp4 is rejected before frames are selected."""
    recipe = VideoRecipe(
        dataset="d",
        workspace=str(tmp_path / "ws"),
        sources=(Source(name="some", kind="folder", path=str(folder), media="video"),),
    )
    names = [*CLIPS, "early.mp4"]
    samples = [
        {
            "sample_id": name,
            "source": "some",
            "key": name,
            "uri": name,
            "media": "video",
            "start_s": 0.5 if name == "plain.mp4" else None,
            "caption": f"Of {name}: {EVIL}",
            "metadata": '{"attribution": "Ann", "licence": "CC0"}',
        }
        for name in names
    ]
    put(recipe.storage, "samples/some", samples, SAMPLES)
    decisions = [{"sample_id": name, "status": "kept", "repeats": 1} for name in CLIPS]
    early = {"sample_id": "early.mp4", "status": "rejected", "reason": "too_long"}
    put(recipe.storage, "decisions/d", [*decisions, early], DECISIONS)
    frames = [
        {"sample_id": name, "error": clip} if isinstance(clip, dict) else row_of(name, clip)
        for name, clip in CLIPS.items()
    ]
    put(
        recipe.storage,
        "frames/d-256",
        frames,
        FRAMES,
        {"operators": [{"flow": {"short_side": 64}}]},
    )
    return recipe


def row_of(name: str, candidates: Sequence[Any]) -> dict[str, Any]:
    num_kept = sum(frame["kept"] for frame in candidates)
    counts = {"num_candidates": len(candidates), "num_kept": num_kept}
    return {"sample_id": name, "candidates": list(candidates)} | counts


def put(
    storage: Storage,
    table: str,
    rows: list[dict[str, Any]],
    schema: pa.Schema,
    config: dict[str, Any] | None = None,
) -> None:
    bare = pa.schema([field.remove_metadata() for field in schema])
    data = pa.Table.from_pylist(rows, schema=bare)
    storage.write_part(f"{table}/v-1/part-00000.parquet", data, schema, "sample_id")
    failed = sum(row.get("error") is not None for row in rows)
    part = Part("v-1/part-00000.parquet", len(rows), failed)
    record = TableRecord(table, "f" * 32, "s", "sample_id", (part,))
    samples = records.load_record(storage, "samples/some")
    inputs = () if samples is None else (samples,)
    records.finish(storage, record, config or {}, inputs, time.time())


def page_of(recipe: VideoRecipe) -> str:
    return Path(write_filmstrip(recipe)).read_text(encoding="utf-8")


def strips(page: str) -> dict[str, str]:
    """The sections of the page by the clip's name."""
    sections = re.findall(r'<section class="card">(.*?)</section>', page, re.S)
    return {re.findall(r'<h3 class="data">(.*?)</h3>', section)[0]: section for section in sections}


def cells(strip: str) -> list[str]:
    return re.findall(r'<figure class="cell.*?</figure>', strip, re.S)


def colours(strip: str) -> list[str]:
    """Return the colour of each image of a strip."""
    names = []
    for data in re.findall(r'"data:image/jpeg;base64,([^"]*)"', strip):
        image = Image.open(io.BytesIO(base64.b64decode(data))).convert("RGB")
        mean = image.resize((1, 1), Image.Resampling.BOX).getpixel((0, 0))
        assert isinstance(mean, tuple)
        names.append(
            min(
                COLOURS,
                key=lambda name: sum(abs(a - b) for a, b in zip(COLOURS[name], mean, strict=False)),
            )
        )
    return names


def test_a_strip_shows_the_time_class_flow_and_crop_of_each_candidate(recipe: VideoRecipe) -> None:
    # plain.mp4 has three candidates (see `CLIPS`). The first and the last are kept.
    strip = strips(page_of(recipe))["plain.mp4"]
    strip_cells = cells(strip)
    # Times of candidates are those of the file, and the clip starts at 0.5 s of it.
    assert re.findall(r"<b>(.*?)</b>", strip) == ["0.00 s", "2.00 s", "4.00 s"]
    # The clip changes its colour between the candidates.
    assert colours(strip) == ["red", "green", "blue"]
    # The first quoted text of a cell is its CSS class, "cell kept" or "cell dropped".
    assert [" kept" in cell.split('"')[1] for cell in strip_cells] == [True, False, True]
    assert re.findall(r'class="badge (\w+)"', strip) == ["object", "camera", "cut"]
    # Only the first two candidates have optical flow, which is drawn as arrows.
    assert [cell.count('class="flow"') for cell in strip_cells] == [1, 1, 0]
    assert "2 of 3 frames kept" in strip
    assert "rank 1" in strip_cells[0]

    # The preview has 149 x 112 pixels, so its central square starts at (149 - 112) / 2 = 18.5.
    assert 'viewBox="0 0 149 112"' in strip_cells[0]
    # The SVG path outlines the whole preview, and then the crop as left, top, width and height.
    crop = re.search(r"M0 0h149v112h-149zM([\d.]+) ([\d.]+)h([\d.]+)v([\d.]+)h", strip_cells[0])
    assert crop is not None
    assert [float(number) for number in crop.groups()] == [18.5, 0, 112, 112]


def test_arrows_are_scaled_from_the_size_of_the_flow_to_the_preview(recipe: VideoRecipe) -> None:
    strip = strips(page_of(recipe))["plain.mp4"]
    # The flow has a short side of 64 pixels, where an arrow may be 10 pixels long.
    # At 30 pixels per second, 0.2 s is the longest of `ARROW_SECONDS` that fits.
    assert "motion of 0.2 s" in strip
    # The preview's short side is 112 pixels.
    # In an SVG path, "l DX DY" draws a line. This arrow points to the right.
    assert f"l{30 * 0.2 * 112 / 64:.1f} 0.0" in cells(strip)[0]


def test_kept_frames_are_always_shown(recipe: VideoRecipe) -> None:
    # long.mp4 has 80 candidates at 16 per second, of which one is kept.
    strip = strips(page_of(recipe))["long.mp4"]
    # A strip has at most 24 cells.
    assert len(cells(strip)) == 24
    assert "1 of 80 frames kept, 24 shown" in strip
    assert strip.count('class="cell kept"') == 1
    # The kept frame is number 70, at 70 / 16 s.
    assert "<b>4.38 s</b>" in strip
    # The bold text of each cell is its time.
    times = [float(time) for time in re.findall(r"<b>(.*?) s</b>", strip)]
    assert times == sorted(times)


def test_a_clip_without_frames_shows_the_reason_and_its_middle_frame(recipe: VideoRecipe) -> None:
    strips_by_name = strips(page_of(recipe))
    # few.mp4 is kept, but has too few frames. early.mp4 is rejected before frames are selected.
    too_few_frames = strips_by_name["few.mp4"]
    rejected_early = strips_by_name["early.mp4"]
    assert 'class="status kept">kept' in too_few_frames
    assert "not packed: frames:too_few_frames, 1 would be kept" in too_few_frames
    assert 'class="status rejected">rejected' in rejected_early
    assert "too_long" in rejected_early
    for strip in (too_few_frames, rejected_early):
        assert colours(strip) == ["green"]  # The clip is green in its middle.
        assert "no candidates" in strip
    assert 'class="status kept">kept' in strips_by_name["plain.mp4"]


def test_an_unreadable_clip_shows_only_its_stored_frames(recipe: VideoRecipe) -> None:
    strips_by_name = strips(page_of(recipe))
    # broken.mp4 is truncated, and only its first candidate is kept. gone.mp4 does not exist.
    broken_cells = cells(strips_by_name["broken.mp4"])
    missing_cells = cells(strips_by_name["gone.mp4"])
    assert colours(broken_cells[0]) == ["green"]  # This is the stored image of the kept frame.
    assert colours(broken_cells[1]) == []
    # A cell without an image shows the type of its error, which is one word.
    assert re.search(r'<span class="soft data">\w+</span>', broken_cells[1])
    # This candidate has no timestamp, so its time is shown as "?".
    assert "?" in missing_cells[0]
    assert all(colours(cell) == [] for cell in missing_cells)


def test_transitions_are_shown_with_the_times_of_their_kept_frames(recipe: VideoRecipe) -> None:
    texts = [{"text": f"The light changes. {EVIL}"}]
    rows = [{"sample_id": "plain.mp4", "text": "New caption.", "transitions": texts}]
    put(recipe.storage, "captions/d", rows, CLIP_CAPTIONS)
    strips_by_name = strips(page_of(recipe))
    assert "New caption." in strips_by_name["plain.mp4"]
    # The kept frames are at 0.5 s and 4.5 s of the file, and the clip starts at 0.5 s.
    assert "0.00 s to 4.00 s</span>" in strips_by_name["plain.mp4"]
    assert "The light changes. &lt;script&gt;" in strips_by_name["plain.mp4"]
    assert "transitions" not in strips_by_name["broken.mp4"]


def test_data_cannot_inject_html(recipe: VideoRecipe) -> None:
    # Captions, classes, errors and a file name of this dataset contain the HTML of `EVIL`.
    page = page_of(recipe)
    assert "<script" not in page
    assert "onerror=alert(1)>" not in page
    # Every link and image source is an embedded JPEG.
    assert re.findall(r'(?:href|src)="(?!data:image/jpeg;base64,)', page) == []
    assert "default-src &#39;none&#39;" in page or "default-src 'none'" in page
    # The page has the six clips of `CLIPS`, and early.mp4.
    assert len(strips(page)) == 7
    # The page is reproducible.
    assert page_of(recipe) == page


def test_missing_frames_invalid_outputs_and_unknown_sources_are_reported(
    recipe: VideoRecipe, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match="does not contain frames of other"):
        write_filmstrip(replace(recipe, dataset="other"))
    with pytest.raises(ConfigError, match="is a folder"):
        write_filmstrip(recipe, str(tmp_path))
    other_source = Source(name="else", kind="folder", path=str(tmp_path), media="video")
    page = page_of(replace(recipe, sources=(other_source,)))
    assert "source not in the recipe" in page
