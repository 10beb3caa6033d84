"""Strong crops and coordinates, from sources to the last lines of a run and the report."""

import json
import re
from dataclasses import replace
from hashlib import md5
from pathlib import Path
from typing import Any

import pytest
from PIL import Image

from nextscale.infra.sql import catalog
from nextscale.operators.image.blocklist import Blocklist
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import curate as run_curate
from nextscale.pipelines.summary.crops import strong_crops
from nextscale.pipelines.summary.funnel import funnel
from nextscale.pipelines.summary.rejections import loss_lines
from nextscale.tools.reports.report import write_report
from tests.pipelines.conftest import this_process


def curate(folder: Path, source: dict[str, Any], **sections: Any) -> Any:
    sources = [{"name": "s", "path": str(folder / "data")} | source]
    recipe = build_recipe(
        {"dataset": "d", "workspace": str(folder / "w"), "sources": sources} | sections
    )
    with this_process():
        return recipe, run_curate(recipe)


def test_strong_crops_are_counted_and_shown(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    # Images are cropped to at most 1:4, so 1:5 loses 20%. 1:6 would lose 33% and fails, because the
    # default limit is 30%.
    for ratio in (1, 4, 5, 6):
        Image.new("RGB", (300, 300 * ratio), "red").save(tmp_path / f"data/{ratio}.png")
        (tmp_path / f"data/{ratio}.txt").write_text("A poster with a headline at its top.")
    recipe, documents = curate(tmp_path, {"kind": "folder"}, scores=[])
    num_cropped, num_checked, [crop] = strong_crops(recipe.storage, documents)
    assert (num_cropped, num_checked, crop.cropped) == (1, 3, pytest.approx(1 - 4 / 5, abs=0.01))
    assert dict(funnel(recipe.storage, "d"))["not packed documents:too_elongated"] == 1

    # The summary of the run and the report's section both show the cropped image.
    assert re.match(r"1 of 3 .* 10% .*max_cropped=0\.1$", loss_lines(recipe)[2])
    section = Path(write_report(recipe)).read_text().partition('id="crops"')[2]
    assert "1 of 3 documents" in section
    assert "5.png" in section.partition("What the model sees")[2]

    # The report hides an image that is on the blocklist.
    (tmp_path / "md5.txt").write_text(md5((tmp_path / "data/5.png").read_bytes()).hexdigest())
    blocking_recipe = replace(recipe, blocklist=Blocklist(md5=str(tmp_path / "md5.txt")))
    blocked_section = Path(write_report(blocking_recipe)).read_text().partition('id="crops"')[2]
    # The original and its crop are both missing.
    assert section.count("data:image") - blocked_section.count("data:image") == 2

    # With a limit of 10%, no strongly cropped document remains.
    recipe, _ = curate(tmp_path, {"kind": "folder"}, scores=[], documents={"max_cropped": 0.1})
    assert " 10% " not in "".join(loss_lines(recipe))


@pytest.mark.parametrize("media", ["conversation", "pair", "image"])
def test_unclear_coordinates_are_reported_with_a_fix(tmp_path: Path, media: str) -> None:
    (tmp_path / "data").mkdir()
    Image.new("RGB", (512, 512), "red").save(tmp_path / "data/a.png")
    # The box could be in pixels or in relative units, and the recipe does not specify which.
    text = 'Remove {"bbox_2d": [100, 200, 300, 400]}.'
    messages = [
        {"role": "user", "content": f"<image>{text}"},
        {"role": "assistant", "content": "No."},
    ]
    row = {"image": "a.png", "messages": messages, "text": text, "output": "a.png"}
    (tmp_path / "data/rows.jsonl").write_text(json.dumps(row))
    (tmp_path / "data/a.txt").write_text(text)
    source = {
        "conversation": {"kind": "jsonl"},
        "pair": {
            "kind": "pairs",
            "columns": {"images": ["image", "output"], "instruction": "text"},
        },
        "image": {"kind": "folder"},
    }[media]
    scores = {} if media == "conversation" else {"scores": []}
    recipe, _ = curate(tmp_path, source, media=media, **scores)
    assert dict(funnel(recipe.storage, "d"))["not packed documents:coordinates_unclear"] == 1
    assert "set documents.coordinates to `pixels`" in loss_lines(recipe)[-1]

    # With the fix, the box is halved, because the image is resized from 512 to 256 pixels.
    curate(tmp_path, source, media=media, **scores, documents={"coordinates": "pixels"})
    with catalog.connect(recipe.storage) as con:
        texts = con.sql("SELECT unnest(segments).text FROM documents").fetchall()
    assert ('Remove {"bbox_2d": [50, 100, 150, 200]}.',) in texts


def test_boxes_in_the_ms_swift_format_are_read_as_pixels(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    Image.new("RGB", (512, 512), "red").save(tmp_path / "data/a.png")
    row = {"image": "a.png", "query": "Where?", "response": "<bbox>"}
    objects = {"bbox": [[100, 200, 300, 400.2]]}
    (tmp_path / "data/rows.jsonl").write_text(json.dumps(row | {"objects": objects}))
    recipe, _ = curate(tmp_path, {"kind": "jsonl"}, media="conversation")
    with catalog.connect(recipe.storage) as con:
        texts = con.sql("SELECT unnest(segments).text FROM documents").fetchall()
    # The box is halved, because the image is resized from 512 to 256 pixels.
    assert ('{"bbox_2d": [50, 100, 150, 200]}',) in texts
