"""Edited images from a published layout to packs, with conversations of several turns."""

import base64
import io
import re
import tarfile
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image, ImageDraw

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.packing.packs import open_packs
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import check, curate
from nextscale.pipelines.stages.extract_codes.token_tables import token_phases
from nextscale.tools.estimate.sample import sample_sources
from nextscale.tools.reports.report import write_report
from tests.pipelines.as_large import check_as_large
from tests.pipelines.projects import stored_pack_table

SIZES = {"wide": (640, 480), "tiny": (64, 48)}


@pytest.fixture(scope="module")
def imgedit(photos, tmp_path_factory):
    """A folder in the layout of sysuyy/ImgEdit: tables with paths, and a tar in two pieces."""
    root = tmp_path_factory.mktemp("imgedit")
    (root / "Parquet").mkdir()
    (root / "Singleturn").mkdir()
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name, size in SIZES.items():
            image = Image.open(photos / "china.jpg").resize(size)
            for turn in range(4):
                file = io.BytesIO()
                image.save(file, "PNG")
                member = tarfile.TarInfo(f"results/{name}/{turn}.png")
                member.size = len(file.getvalue())
                tar.addfile(member, io.BytesIO(file.getvalue()))
                ImageDraw.Draw(image).ellipse((60 * turn, 40, 60 * turn + 50, 90), "red")
    data = buffer.getvalue()
    for number, part in enumerate((data[: len(data) // 2], data[len(data) // 2 :])):
        (root / f"Singleturn/add_part0.tar.split.{number:03d}").write_bytes(part)

    def turn(name, number):
        paths = [f"results/{name}/{n}.png" for n in (number, number + 1)]
        text = f"Add ball {number}."
        return {"input_images": paths[:1], "output_images": paths[1:], "prompt": text}

    singles = [turn("wide", 0), turn("tiny", 0), turn("gone", 0)]
    pq.write_table(pa.Table.from_pylist(singles), root / "Parquet/add_part0.parquet")
    chat = [{"data": [turn("wide", number) for number in range(3)]}]
    pq.write_table(pa.Table.from_pylist(chat), root / "Parquet/content_memory_part0.parquet")
    return root


def make_recipe(root, workspace, **changes):
    tree = {
        "media": "pair",
        "dataset": "edits",
        "workspace": str(workspace),
        "sources": [{"name": "imgedit", "kind": "pairs", "format": "imgedit", "path": str(root)}],
        "decide": {"rules": [{"name": "unchanged", "keep": "changed_fraction > 0.001"}]},
        "documents": {"level": 128},
        "tokenize": {"operator": {"level": 128}},
        "pack": {"packing": {"tokens_per_pack": 8192}},
    }
    return build_recipe(tree | changes)


def documents(storage):
    """Return the segments of each document, or the type of its error."""
    with catalog.connect(storage) as con:
        rows = con.execute("SELECT segments, error.type FROM documents").fetchall()
    return sorted(
        error or "".join(s["text"] or f"[{s['role']}]" for s in segments)
        for segments, error in rows
    )


def edit(*numbers):
    return "".join(f"[condition]Add ball {number}.[target]" for number in numbers)


@pytest.mark.integration
def test_the_imgedit_layout_becomes_documents_a_report_and_packs(imgedit, tmp_path):
    recipe = make_recipe(imgedit, tmp_path)
    # The listing has the two tables and the tar.
    assert [len(files) for files in check(recipe).listings.values()] == [3]
    record = curate(recipe, run=materialize)
    storage = recipe.storage
    # `edit` builds the expected document for these turns. The source has a single edit, a
    # conversation of three turns, a tiny edit, and an edit with missing files.
    assert documents(storage) == sorted([edit(0), edit(0, 1, 2), "too_small_for_level"])
    with catalog.connect(storage) as con:
        assert con.execute("SELECT reason FROM results WHERE status = 'failed'").fetchall() == [
            ("load:missing",)
        ]

    # A thumbnail has the input and the output, each up to 160 pixels wide, with a gap of 6.
    write_report(recipe)
    page = Path(storage.path("report-edits.html")).read_text()
    # The regular expression finds the base64 data of each pair's thumbnail.
    thumbnails = re.findall(
        r'class="wide"[^<]*<div class="frame">\s*<img src="data:image/jpeg;base64,([^"]+)', page
    )
    widths = {Image.open(io.BytesIO(base64.b64decode(data))).width for data in thumbnails}
    # The images of the tiny edit are only 64 pixels wide.
    assert widths == {160 + 6 + 160, 64 + 6 + 64}

    # The pack has the single edit and the conversation of three turns.
    [phase] = token_phases(recipe, record)
    tokens = materialize(storage, phase)
    materialize(storage, stored_pack_table(recipe, tokens))
    [pack] = open_packs(storage.path(f"packs/{recipe.tokens_name}"))
    roles = [[getattr(segment, "role", "text") for segment in s] for s in pack.segments]
    turn = ["condition", "text", "target"]
    # The last text of each document is the end token.
    assert sorted(roles, key=len) == [[*turn, "text"], [*turn * 3, "text"]]
    # Reports must show the same when they read only a subset.
    check_as_large(recipe)


def test_a_rejected_turn_ends_the_document(imgedit, tmp_path):
    rules = [{"name": "second", "keep": "caption <> 'Add ball 1.'"}]
    recipe = make_recipe(imgedit, tmp_path, decide={"rules": rules})
    curate(recipe, run=materialize)
    # The conversation is split into turns 0 and 2. The other `edit(0)` is the single edit.
    assert documents(recipe.storage) == sorted([edit(0), edit(0), edit(2), "too_small_for_level"])


def test_a_source_without_kept_pairs_has_no_documents(imgedit, tmp_path):
    rules = [{"name": "none", "keep": "false"}]
    recipe = make_recipe(imgedit, tmp_path, decide={"rules": rules}, scores=[])
    curate(recipe, run=materialize)
    assert documents(recipe.storage) == []


def test_images_in_tars_cannot_be_sampled(imgedit, tmp_path):
    with pytest.raises(ConfigError, match="unpack the tars"):
        sample_sources(make_recipe(imgedit, tmp_path).sources, 20, 0)


def test_wrong_columns_stop_the_run(imgedit, tmp_path):
    columns = {"images": ["before", "after"], "instruction": "text"}
    source = {"name": "a", "kind": "pairs", "path": str(imgedit), "columns": columns}
    # The message lists the columns that the table really has.
    with pytest.raises(ConfigError, match="columns input_images, output_images, prompt"):
        check(make_recipe(imgedit, tmp_path, sources=[source]))


def test_the_endpoint_of_a_judge_is_checked_before_the_tars_are_read(imgedit, tmp_path):
    judge = {"use": "judge", "base_url": "http://127.0.0.1:9/v1", "model": "m", "wait_s": 0}
    scores = [{"name": "judge", "operators": [judge]}]
    with pytest.raises(ConfigError, match=r"http://127.0.0.1:9/v1 fails a test request"):
        check(make_recipe(imgedit, tmp_path, scores=scores, decide={}))
