"""Rules over all images of clips, pairs, pages and conversations, against the stored documents."""

import io
import json
from pathlib import Path
from typing import Any

import av
import numpy as np
import pyarrow as pa
import pytest
from PIL import Image

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels, images_of
from nextscale.infra.sql import catalog
from nextscale.pipelines.checks.columns import check_rules
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import curate as run_curate
from nextscale.pipelines.summary.funnel import funnel
from nextscale.tools.reports.explain import explain
from tests.pipelines.conftest import this_process

DETECTOR = {"use": f"{__name__}:detect", "columns": {"unsafe": "float32"}}
SELECTION = {"use": "web_images", "min_side": 100, "clarity": None}
scored: list[Pixels] = []


def is_marked(rgb: Pixels) -> bool:
    """Return whether the image has the magenta square that represents unsafe content."""
    return bool(((rgb[..., 0] > 220) & (rgb[..., 1] < 30) & (rgb[..., 2] > 220)).mean() > 0.02)


def detect(batch: pa.Table) -> pa.Table:
    """Score marked images with 0.9 and others with 0.1, and record them in `scored`."""
    images = images_of(batch)
    scored.extend(rgb for rgb in images if rgb is not None)
    scores = [None if rgb is None else 0.1 + 0.8 * is_marked(rgb) for rgb in images]
    return batch.append_column("unsafe", pa.array(scores, pa.float32()))


def picture(marked: bool = False, side: int = 128) -> Image.Image:
    cells = np.random.default_rng(0).integers(40, 200, (6, 6, 3), np.uint8)
    image = Image.fromarray(cells).resize((side, side), Image.Resampling.BICUBIC)
    if marked:
        image.paste((255, 0, 255), (4, 4, 36, 36))
    return image


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    scored.clear()
    root = tmp_path / "data"
    root.mkdir()
    picture().save(root / "safe.png")
    picture(side=160).save(root / "other.png")
    picture(marked=True).save(root / "marked.png")
    picture(marked=True, side=80).save(root / "icon.png")
    return root


def write_rows(folder: Path, *rows: dict[str, Any]) -> None:
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def recipe_of(
    folder: Path, media: str, source: dict[str, Any], limit: float, **sections: Any
) -> Any:
    return build_recipe(
        {
            "media": media,
            "dataset": "d",
            "workspace": str(folder.parent / "workspace"),
            "sources": [{"name": "s", "path": str(folder)} | source],
            "scores": [{"name": "g", "operators": [DETECTOR]}],
            "decide": {"rules": [{"name": "unsafe", "keep": f"unsafe < {limit}"}]},
            "documents": {"level": 64},
        }
        | sections
    )


def curate(recipe: Any, columns: str = "status") -> list[Any]:
    """Return the results in their order, and the number of marked images in the documents."""
    check_rules(recipe)
    with this_process():
        run_curate(recipe)
    with catalog.connect(recipe.storage) as con:
        rows = con.sql(f"SELECT {columns} FROM results ORDER BY len(location), location").fetchall()
        segments = con.sql("SELECT unnest(segments).image FROM documents").fetchall()
    images = [np.asarray(Image.open(io.BytesIO(data))) for (data,) in segments if data]
    return [[row[0] if len(row) == 1 else row for row in rows], sum(map(is_marked, images))]


@pytest.mark.integration
def test_a_clip_is_rejected_for_any_frame_that_may_be_selected(folder: Path) -> None:
    patch = Image.fromarray(np.random.default_rng(0).integers(40, 200, (8, 8, 3), np.uint8))

    # Write two clips of 10 s with a moving patch. Only `b` is marked as unsafe, from 4 to 6.1 s.
    # The four frames of the usual scores are at 1.25, 3.75, 6.25 and 8.75 s.
    for name, (start, end) in {"a": (0, 0), "b": (4, 6.1)}.items():
        with av.open(str(folder / f"{name}.mp4"), "w") as video:
            stream = video.add_stream("libx264", rate=8, width=128, height=128, pix_fmt="yuv420p")
            for number in range(80):
                frame = picture(marked=start <= number / 8 < end)
                frame.paste(patch.resize((48, 48)), (round(44 + 35 * np.cos(number / 7)), 60))
                video.mux(stream.encode(av.VideoFrame.from_image(frame)))
            video.mux(stream.encode())

    def with_limit(limit: float, **sections: Any) -> Any:
        frames = {"flow": {"method": "dis"}}
        return recipe_of(folder, "video", {"kind": "folder"}, limit, frames=frames, **sections)

    # A marked frame scores 0.9. `curate` returns the statuses of the clips, and the number of
    # marked images in their documents.
    assert curate(with_limit(0.5)) == [["kept", "rejected"], 0]
    assert curate(with_limit(0.95)) == [["kept", "kept"], 2]
    # Each of the two clips has six candidate frames, which are scored only once.
    assert len(scored) == 2 * 6

    # Each selected frame was scored itself, and not a neighbour in which the patch has moved.
    with catalog.connect(with_limit(0.95).storage) as con:
        selected_frames = con.sql("SELECT unnest(segments).image FROM documents").fetchall()
    scored_frames = np.array([Image.fromarray(rgb).convert("L").reduce(2) for rgb in scored], int)
    for (data,) in selected_frames:
        grey = np.asarray(Image.open(io.BytesIO(data)).convert("L"))
        # The patch moves in rows 30 to 53 of the halved frames. The limit allows for JPEG noise.
        assert np.abs(scored_frames - grey)[:, 30:54].mean(axis=(1, 2)).min() < 3

    # Without `all_images`, the four scored frames miss the mark between 4 and 6.1 s.
    usual_scores = [{"name": "g", "operators": [DETECTOR], "all_images": False}]
    assert curate(with_limit(0.5, scores=usual_scores)) == [["kept", "kept"], 2]


def test_a_pair_is_rejected_if_any_of_its_images_is_unsafe(folder: Path) -> None:
    # The first pair is safe. The others have the marked image as second input or as output.
    names = ["safe", "other", "safe"], ["safe", "marked", "other"], ["safe", "other", "marked"]
    rows = (dict(zip("abc", (f"{n}.png" for n in row), strict=True)) for row in names)
    write_rows(folder, *(row | {"text": "Edit it."} for row in rows))
    source = {"kind": "pairs", "columns": {"images": ["a", "b", "c"], "instruction": "text"}}
    recipe = recipe_of(folder, "pair", source, 0.5)

    # Each result is the reason and ten times the lowest score. No marked image is stored.
    results, num_marked = curate(recipe, "reason, round(unsafe_min * 10)")
    # Every pair has a safe image, so its lowest score is 0.1.
    assert (sorted(results, key=str), num_marked) == ([("unsafe", 1), ("unsafe", 1), (None, 1)], 0)
    assert dict(funnel(recipe.storage, "d"))["rejected unsafe"] == 2

    # Kept pairs get an empty id here, so `max(ids)` is the id of a rejected pair.
    [[*ids], _] = curate(recipe, "if(reason IS NULL, '', sample_id)")
    assert "unsafe (unsafe < 0.5)" in "\n".join(explain(recipe.storage, max(ids)))
    # The three images of each of the three pairs were scored only once.
    assert len(scored) == 9


@pytest.mark.parametrize("is_later", [False, True])
def test_a_page_is_rejected_only_for_images_that_it_keeps(folder: Path, is_later: bool) -> None:
    # The icon is marked too, but has only 80 pixels. The file gone.png does not exist.
    pages = ["safe", "icon", "gone"], ["safe", "marked", "marked"], []
    images = ([None, *(f"{name}.png" for name in page)] for page in pages)
    write_rows(folder, *({"images": i, "texts": ["Text."] + [None] * (len(i) - 1)} for i in images))

    def with_limits(limit: float, min_side: int) -> Any:
        selection = SELECTION | {"min_side": min_side}
        # The detector either has a later score group, or shares the group of the selection.
        groups = [[selection], [DETECTOR]] if is_later else [[selection, DETECTOR]]
        scores = [{"name": f"g{n}", "operators": group} for n, group in enumerate(groups)]
        return recipe_of(folder, "web", {"kind": "jsonl"}, limit, scores=scores)

    # A marked image scores 0.9. `curate` returns the statuses of the pages, and the number of
    # marked images in their documents.
    assert curate(with_limits(0.5, 100)) == [["kept", "rejected", "kept"], 0]
    assert curate(with_limits(0.95, 100)) == [["kept"] * 3, 1]
    # The small icon, the missing image and the repeated image are not scored.
    assert len(scored) == 3

    # A lower `min_side` keeps the marked icon.
    assert curate(with_limits(0.5, 70)) == [["rejected", "rejected", "kept"], 0]
    # A later group only scores the changed page again (2 images), and a shared group all (4).
    assert len(scored) == (5 if is_later else 7)


def test_a_conversation_has_the_minimum_mean_and_maximum_of_its_image_scores(folder: Path) -> None:
    Image.new("RGB", (128, 128), "grey").save(folder / "grey.png")
    messages = [
        {"role": "user", "content": "<image><image>?"},
        {"role": "assistant", "content": "!"},
    ]
    write_rows(folder, {"images": ["marked.png", "grey.png"], "messages": messages})
    scores = [{"name": "g", "operators": [SELECTION, "colour", DETECTOR]}]
    recipe = recipe_of(folder, "conversation", {"kind": "jsonl"}, 0.5, scores=scores)
    [[(status, low, mean, high)], _] = curate(
        recipe, "status, colourfulness_min, colourfulness, colourfulness_max"
    )
    # The grey image has a colourfulness of 0, so the mean is half of the maximum.
    assert (status, low) == ("rejected", 0)
    assert mean == pytest.approx(high / 2) != 0


def test_scoring_the_images_of_pages_before_their_selection_is_refused(folder: Path) -> None:
    scores = [{"name": "g", "operators": ["colour", SELECTION]}]
    with pytest.raises(ConfigError, match="Colour scores the images that `web_images` keeps"):
        recipe_of(folder, "web", {"kind": "jsonl"}, 0.5, scores=scores)
