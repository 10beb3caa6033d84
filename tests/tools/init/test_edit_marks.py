"""`init` notices a mark on all outputs, and documents lose it without losing their alignment."""

import io
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from PIL import Image

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import decode
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.edits.pair_document import EDIT_TURN, PairDocument
from nextscale.operators.edits.shared_mark import Edit, Margins, find_mark
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.tools.init import init
from tests.pipelines.projects import command, read_segments

RED = (255, 0, 0)


def draw_edit(number, size=(320, 320), mark=None):
    """Return a grey scene and its edit. ``mark`` has the rows and columns to paint red."""
    rng = np.random.default_rng(number)
    cells = Image.fromarray(rng.integers(30, 220, (20 + number, 23 - number), np.uint8))
    before = np.array(cells.resize(size, Image.Resampling.NEAREST).convert("RGB"))
    after = before.copy()
    top, left = rng.integers(60, 180, 2)
    after[top : top + 70, left : left + 70] = rng.integers(256)
    if mark:
        after[mark] = RED
    return Edit(before, after, min(size))


def has_red(data):
    return np.ptp(decode(data).rgb, axis=2).max() > 60


def test_a_mark_of_fixed_size_is_covered_in_images_of_all_shapes():
    sizes = [(320, 320), (480, 320), (320, 400), (640, 640), (500, 340), (330, 520)]
    edits = [draw_edit(n, size, np.s_[4:40, -20:-4]) for n, size in enumerate(sizes)]
    [(side, depth)] = find_mark(edits).items()
    assert side == "right"
    assert 20 / 320 <= depth < 0.1


def test_unmarked_edits_and_white_backgrounds_have_no_mark():
    edits = [draw_edit(number) for number in range(6)]
    assert find_mark(edits) is None
    whitened = [edit._replace(output=np.full_like(edit.output, 255)) for edit in edits]
    assert find_mark(whitened) is None


@pytest.mark.usefixtures("without_summaries")
def test_only_the_marked_source_is_cropped(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, mark, numbers in (("a", np.s_[-10:, :30], range(4)), ("b", None, range(4, 8))):
        for number in numbers:
            for folder, rgb in zip(("input", "output"), draw_edit(number, mark=mark), strict=False):
                Path(name, folder).mkdir(parents=True, exist_ok=True)
                Image.fromarray(rgb).save(f"{name}/{folder}/{number}.png")
            Path(f"{name}/output/{number}.txt").write_text("Add a square.")
    path, _ = init.create_recipe("pairs", ["a", "b"], workspace="workspace", offline=True)
    assert list(load_recipe(path).documents.crop) == ["pairs-a"]
    with pytest.raises(ConfigError, match="`c`, which is not a source"):
        load_recipe(path, {"documents.crop": {"c": {"top": 0.1}}})

    command("curate", str(path), "decide.rules=[]")
    documents = read_segments("pairs")
    assert len(documents) == 8
    command("export", str(path), "decide.rules=[]", "--output", "out")
    exported = [path.read_bytes() for path in Path("out").rglob("*.png")]
    assert not any(map(has_red, exported))
    assert sum(decode(data).height < 320 for data in exported) == 8


@pytest.mark.parametrize("originals", [False, True])
def test_a_shifted_pair_loses_the_marks_of_both_images_and_is_aligned(originals):
    before = draw_edit(0).input
    after = np.roll(before, -16, axis=0)
    files = []
    for rgb in (before, after):
        rgb[-12:, :40] = RED
        file = io.BytesIO()
        Image.fromarray(rgb).save(file, "PNG")
        files.append(file.getvalue())
    turn = {"sample_id": "a", "instruction": "Keep it.", "images": files}
    turns = pa.array([[turn | {"alignment": [1, 0, 0, 0, 1, -0.05]}]], pa.list_(EDIT_TURN))
    batch = pa.table({"source": ["s"], "turns": turns, "error": pa.nulls(1, ERROR_TYPE)})
    operator = PairDocument(originals=originals, crop={"s": Margins(bottom=0.05)})
    [segments] = operator(batch)["segments"].to_pylist()
    first, last = (segment["image"] for segment in segments if segment["image"])
    assert not has_red(first)
    assert not has_red(last)
    assert np.abs(decode(first).rgb.astype(int) - decode(last).rgb).mean() < 1
