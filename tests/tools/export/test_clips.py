"""Exported clips contain the frames that were curated, wherever their videos are stored."""

import io
import json
import re
import tarfile
from fractions import Fraction
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
import pytest

from nextscale.infra.errors import StorageError
from nextscale.infra.image import pixels
from nextscale.infra.store.storage import Storage
from nextscale.infra.video.process import worker_process
from nextscale.pipelines.recipes.load import build_recipe, load_recipe
from nextscale.pipelines.recipes.videos import VideoRecipe
from nextscale.pipelines.run import run
from nextscale.pipelines.summary.rejections import loss_lines
from nextscale.tools.commands.options import NOTHING_KEPT, exit_status
from nextscale.tools.export.clips import read_clips
from nextscale.tools.export.export import export_dataset
from nextscale.tools.forget.forget import Request, forget_samples
from nextscale.tools.init.init import create_recipe
from tests.clips import number_of, write_clip
from tests.pipelines.projects import index_clips
from tests.scenes import query

SIZE = 160, 96


def make_recipe(workspace: Path, source: dict[str, Any], **sections: Any) -> VideoRecipe:
    sources = [{"name": "mine", "kind": "folder"} | source]
    recipe = build_recipe(
        {"media": "video", "dataset": "clips", "workspace": str(workspace), "sources": sources}
        | sections
    )
    assert isinstance(recipe, VideoRecipe)
    return recipe


def read_numbers(recipe: VideoRecipe) -> list[list[int]]:
    """Return the numbers in the frames of each clip, ordered by row and key."""
    [record] = index_clips(recipe)
    samples = recipe.storage.read_table(record.path(0)).sort_by(
        [("table_row", "ascending"), ("key", "ascending")]
    )
    clips = list(read_clips(recipe.sources[0], samples, recipe.clips.probe))
    assert [clip[0] for clip in clips] == samples["sample_id"].to_pylist()
    assert {clip[2:] for clip in clips} == {SIZE}
    return [[number_of(frame) for frame in decode(clip[1])] for clip in clips]


def decode(content: bytes) -> list[np.ndarray]:
    with av.open(io.BytesIO(content)) as container:
        return [frame.to_ndarray(format="rgb24") for frame in container.decode(video=0)]


def test_clips_have_the_frames_of_their_time_spans_in_the_chosen_stream(tmp_path: Path) -> None:
    """The second file was already cut to its span during the download, so it is used whole."""
    write_clip(tmp_path / "a.mp4", range(50), streams=2, size=SIZE, rate=Fraction(25))
    write_clip(tmp_path / "b.mp4", range(10), streams=2, size=SIZE, rate=Fraction(25))
    # Each row is (file, start, end), in seconds.
    rows = [("a.mp4", 1.4, 1.6), ("a.mp4", 0.2, 0.4), ("b.mp4", 60, 60.4)]
    lines = (json.dumps({"video": name, "start": start, "end": end}) for name, start, end in rows)
    (tmp_path / "t.jsonl").write_text("\n".join(lines))
    source = {"kind": "jsonl", "path": str(tmp_path / "t.jsonl"), "video_stream": 1}
    # At 25 frames per second, 1.4 s is frame 35. Frames of stream 1 are numbered from 100.
    expected = [list(range(135, 140)), list(range(105, 110)), list(range(100, 110))]
    assert read_numbers(make_recipe(tmp_path / "workspace", source)) == expected


@pytest.mark.integration
def test_clips_are_read_from_a_tar_in_an_object_store(tmp_path: Path, s3: str) -> None:
    with tarfile.open(tmp_path / "a.tar", "w") as tar:
        # Each clip has three frames at 0, 40 and 80 ms, which show numbers from `first` on.
        for name, first in ("a.mp4", 0), ("b.mkv", 50):
            tar.add(write_clip(tmp_path / name, [0, 40, 80], first_number=first, size=SIZE), name)
    Storage(s3).write("a.tar", (tmp_path / "a.tar").read_bytes())
    worker_process().close()  # A running child process lacks the address of the S3 server.
    recipe = make_recipe(tmp_path / "workspace", {"kind": "webdataset", "path": s3})
    assert read_numbers(recipe) == [[0, 1, 2], [50, 51, 52]]


def test_a_truncated_or_deleted_video_raises_a_storage_error(tmp_path: Path) -> None:
    path = write_clip(tmp_path / "a.mp4", [0, 40, 80], size=SIZE)
    recipe = make_recipe(tmp_path / "workspace", {"path": str(tmp_path)})
    [record] = index_clips(recipe)
    samples = recipe.storage.read_table(record.path(0))
    for damage in (lambda: path.write_bytes(path.read_bytes()[:100]), path.unlink):
        damage()
        with pytest.raises(StorageError, match=r'"mine", a\.mp4: .*: restore the file'):
            list(read_clips(recipe.sources[0], samples, recipe.clips.probe))


def write_shots(path: Path, lengths: tuple[int, ...]) -> np.ndarray:
    """Write shots of a moving object between black bars, and return the frames without bars."""
    random = np.random.default_rng(0)
    frames = []
    for length in lengths:
        cells = random.integers(40, 255, (12, 20, 3), np.uint8)
        scene = cv2.resize(cells, (320, 192), interpolation=cv2.INTER_CUBIC)
        for number in range(length):
            frames.append(scene.copy())
            frames[-1][50:140, 4 * number : 4 * number + 90] = scene[:90, -90:]
    with av.open(str(path), "w") as container:
        stream = container.add_stream("libx264", 12, {"crf": "12", "sc_threshold": "0"})
        stream.codec_context.width = 320
        stream.codec_context.height = 256
        for frame in frames:
            padded = np.pad(frame, ((32, 32), (0, 0), (0, 0)))
            container.mux(stream.encode(av.VideoFrame.from_ndarray(padded, format="rgb24")))
        container.mux(stream.encode(None))
    return np.stack(frames)


@pytest.mark.integration
def test_shots_are_exported_and_give_the_same_documents(tmp_path: Path, curate_here: Any) -> None:
    (tmp_path / "data").mkdir()
    originals = write_shots(tmp_path / "data/a.mp4", (37, 12, 41))  # The second is too short.
    (tmp_path / "data/a.txt").write_text("A square moves.")

    def curate(name: str, path: Path, **clips: Any) -> VideoRecipe:
        recipe = make_recipe(
            tmp_path / name,
            {"path": str(path)},
            clips=clips,
            scores=[{"name": "heuristics", "operators": ["clarity"]}],
            # Encoding again may change which of several equally sharp frames is the sharpest.
            frames={"every_s": 1, "sharpest_within_s": 0, "flow": {"method": "dis"}},
            transitions={"operator": {"engine": "none"}},
            documents={"level": 128},
        )
        curate_here(recipe)
        return recipe

    # Split the video into shots, crop its black bars, and export the shots.
    recipe = curate("first", tmp_path / "data", shots={}, probe={"crop_bars": True})
    export_dataset(recipe, output=tmp_path / "export")
    lines = (tmp_path / "export/train.jsonl").read_text().splitlines()
    shots = []
    for row in map(json.loads, lines):
        path = tmp_path / "export" / row["video_path"]
        assert not row["caption"]  # The file's caption does not describe each of its shots.
        frames = np.stack(decode(path.read_bytes())).astype(int)
        margin = (192 - frames.shape[1]) // 2  # The row next to a bar is removed with it.
        assert 0 <= margin <= 2
        reference_frames = originals[:, margin : 192 - margin : 4, ::4]
        # Identify each exported frame by the most similar original frame.
        shots.append([abs(reference_frames - f[::4, ::4]).mean((1, 2, 3)).argmin() for f in frames])
    # The first shot has 37 frames, and the third starts at frame 37 + 12 = 49.
    assert sorted(shots) == [list(range(37)), list(range(49, 90))]

    # Curating the export gives the same texts and nearly the same images.
    starter = create_recipe(
        "videos", str(tmp_path / "export"), tmp_path / "mine.yaml", offline=True
    )
    reimported = curate("again", tmp_path / "export")
    [source] = load_recipe(str(starter.path)).sources
    assert source.identity == reimported.sources[0].identity
    sql = "SELECT sample_ids[1], segments FROM documents WHERE error IS NULL"
    keys = dict(query(reimported, "SELECT sample_id, key FROM samples"))
    # The name of an exported file ends with the 32 characters of the original sample's id.
    copies = {Path(keys[id_]).stem[-32:]: segments for id_, segments in query(reimported, sql)}
    documents = dict(query(recipe, sql))
    assert len(documents) == len(copies) == 2
    for id_, segments in documents.items():
        for segment, copy in zip(segments, copies[id_], strict=True):
            assert segment["text"] == copy["text"]
            if segment["image"]:
                original_pixels, copied_pixels = (
                    pixels.decode(s["image"]).rgb.astype(int) for s in (segment, copy)
                )
                # The limit of 4 out of 255 allows for the loss of encoding the video again.
                assert abs(original_pixels - copied_pixels).mean() < 4


def write_brief_clips(
    tmp_path: Path, captions: list[str], level: int = 64, **sections: Any
) -> VideoRecipe:
    """Write clips that have too few frames for a document, and return their recipe."""
    folder = tmp_path / "data"
    folder.mkdir()
    for number, caption in enumerate(captions):
        write_clip(folder / f"{number}.mp4", [0, 40, 80], first_number=10 * number)
        (folder / f"{number}.txt").write_text(caption)
    rules = [{"name": "advert", "keep": "text NOT LIKE 'Buy%'"}]
    return make_recipe(
        tmp_path / "workspace",
        {"path": str(folder)},
        scores=[{"name": "heuristics", "operators": ["clarity"]}],
        frames={"min_frames": 4, "flow": {"method": "dis"}},
        transitions={"operator": {"engine": "given"}, "rules": rules},
        documents={"level": level},
        **sections,
    )


def read_captions(recipe: VideoRecipe, export: str, split: str = "train") -> dict[str, str]:
    rows = map(json.loads, Path(export, f"{split}.jsonl").read_text().splitlines())
    keys = dict(query(recipe, "SELECT sample_id, key FROM samples"))
    return {keys[Path(row["video_path"]).stem[-32:]]: row["caption"] for row in rows}


@pytest.mark.parametrize(("level", "limit"), [(64, "too_few_frames"), (512, "too_small_for_level")])
def test_clips_without_a_document_are_exported_updated_and_forgotten(
    tmp_path: Path, level: int, limit: str
) -> None:
    # The clips have 3 of the 4 required frames. A rule rejects captions that start with "Buy".
    recipe = write_brief_clips(
        tmp_path, ["A red ramp.", "A secret ramp.", "Buy a ramp.", ""], level
    )
    funnel = run(recipe, "curate").funnel
    assert (funnel["kept"], funnel["documents"]) == (2, 0)
    assert query(recipe, "SELECT status, reason, doc_id FROM results ORDER BY key") == [
        ("kept", None, None),
        ("kept", None, None),
        ("rejected", "advert", None),
        ("failed", "caption:no_caption", None),
    ]
    assert re.search(f"2 of 2 .* frames:{limit}", loss_lines(recipe)[1])
    assert exit_status(recipe, allow_empty=False) == 0
    assert exit_status(recipe, allow_empty=False, needs_documents=True) == NOTHING_KEPT

    # The two kept clips are exported, although they have no documents.
    export = export_dataset(recipe)
    assert read_captions(recipe, export.path) == {"0.mp4": "A red ramp.", "1.mp4": "A secret ramp."}
    assert export.num_left_out == 0
    assert "| kept | 2 |" in Path(export.path, "README.md").read_text()

    # The export follows a changed caption and a forgotten clip.
    (tmp_path / "data/0.txt").write_text("A moving ramp.")
    run(recipe, "curate")
    export_dataset(recipe)
    assert forget_samples(recipe, Request(where="key = '1.mp4'", verify=True))
    assert read_captions(recipe, export.path) == {"0.mp4": "A moving ramp."}
    [video] = Path(export.path).rglob("*.mp4")
    # The remaining file has the three numbered frames of 0.mp4.
    assert [number_of(frame) for frame in decode(video.read_bytes())] == [0, 1, 2]


def test_clips_without_a_document_are_held_out(tmp_path: Path) -> None:
    recipe = write_brief_clips(tmp_path, ["A ramp."] * 6, hold_out=0.4, hold_out_by="key")
    run(recipe, "curate")
    export = export_dataset(recipe)
    held_out = query(recipe, "SELECT key FROM held_out JOIN samples USING (sample_id)")
    validation = set(read_captions(recipe, export.path, "validation"))
    assert validation == {key for (key,) in held_out}
    # The training split has all other clips.
    assert (
        set(read_captions(recipe, export.path))
        == {f"{number}.mp4" for number in range(6)} - validation
    )
