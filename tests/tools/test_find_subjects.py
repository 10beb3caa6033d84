"""Images that occur together become candidates, and the judge's instructions become documents."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest
from PIL import Image, ImageOps

from nextscale.infra.sql import catalog
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.run import check, curate
from nextscale.pipelines.run import curate as curate_web
from nextscale.tools.commands.cli import main


def write_pages(folder: Path, photos: Path) -> None:
    """Two pages: one shows a subject three times and another image, the other has a duplicate."""
    cat, cup = (Image.open(photos / name).convert("RGB") for name in ("chelsea.png", "coffee.png"))
    width, height = cat.size
    series = {
        "wide": cat,
        "face": cat.crop((0, 0, width * 2 // 3, height)),
        "warm": ImageOps.colorize(
            cat.crop((width // 4, 0, width, height)).convert("L"), "#200", "#fec"
        ),
        "cup": cup,
    }
    for page, images in (("cats", series), ("cups", {"cup": cup, "copy": cup.resize((560, 374))})):
        (folder / page).mkdir(parents=True)
        for name, image in images.items():
            image.save(folder / page / f"{name}.png")


@pytest.mark.nightly
def test_images_of_one_subject_become_documents_with_the_judges_instruction(
    photos: Path,
    tmp_path: Path,
    curate_here: Callable[..., TableRecord],
    endpoint: tuple[str, list[Any]],
    capsys: pytest.CaptureFixture[str],
) -> None:
    write_pages(tmp_path / "pages", photos)
    recipe = tmp_path / "pages.yaml"
    source = {"name": "site", "kind": "folder", "path": str(tmp_path / "pages")}
    tree = {
        "dataset": "pages",
        "workspace": str(tmp_path / "workspace"),
        "sources": [source],
        "scores": [{"name": "models", "operators": ["image_embedding"]}],
    }
    recipe.write_text(json.dumps(tree))
    curate_here(load_recipe(str(recipe)))

    # Find candidates within each folder. The first similarity range is too narrow for any.
    candidates = tmp_path / "found"
    grouping = ["--by", "regexp_extract(key, '^[^/]+')"]
    arguments = ["edits", "find-subjects", str(recipe), *grouping, "--output", str(candidates)]
    assert main([*arguments, "--similarity", "0.94", "0.95"]) == 2
    assert "similarity" in capsys.readouterr().err
    assert main([*arguments, "--similarity", "0.5", "0.95", "--outputs", "9"]) == 0
    rows = pq.read_table(candidates).to_pylist()
    # Only the three cat images form candidates: one is the output, and one or two are inputs.
    assert {len(row["inputs"]) for row in rows} == {1, 2}
    assert all(key.startswith("cats/") and "cup" not in key for row in rows for key in row["keys"])
    for row in rows:
        *_, output = row["keys"]
        assert row["output"] == (tmp_path / "pages" / output).read_bytes()

    # Judge the candidates. The instructions of the second model replace the earlier ones.
    url, answers = endpoint
    judge = "{use: judge, prompt: judge_same_subject.txt, images: [input_bytes, image]"
    for model, text in (("first", "Show the cat's face."), ("second", "Draw the cat.")):
        changes = [
            f"workspace={tmp_path / 'workspace'}",
            f"sources.found.path={candidates}",
            f"scores.judge.operators=[{judge}, model: {model}, base_url: '{url}'}}]",
            "documents.level=256",
            "decide.rules=[{name: other_subject, keep: same_subject = 1}]",
            "tokenize.operator.level=256",
        ]
        verdict = {"reasons": "A cat.", "same_subject": 1, "subject_instruction": text}
        answers[:] = [json.dumps(verdict)]
        subjects: Any = load_recipe("subjects", changes)
        check(subjects)
        curate(subjects, materialize)
        with catalog.connect(subjects.storage) as con:
            documents = con.execute(
                "SELECT task, segments FROM documents WHERE dataset = 'subjects'"
            ).fetchall()
        assert len(documents) == len(rows)
        for task, segments in documents:
            assert task == "subject"
            # A document has the input images, then the instruction, and then the target image.
            assert [s["text"] or s["role"] for s in segments][-2:] == [text, "target"]
            assert {s["role"] for s in segments[:-2]} == {"condition"}


def test_candidates_are_found_among_the_images_of_one_document(
    photos: Path,
    tmp_path: Path,
    capsys: Any,
) -> None:
    """Documents of web pages and of clips have the same table."""
    write_pages(tmp_path / "pages", photos)
    names = ["cats/wide.png", "cats/face.png", "cats/cup.png"]
    pages = [
        {"texts": ["Our cat.", None, None, None], "images": [None, *names]},
        {"texts": ["A cup.", None], "images": [None, "cups/cup.png"]},
    ]
    (tmp_path / "pages/pages.jsonl").write_text("\n".join(map(json.dumps, pages)))
    tree = {
        "media": "web",
        "dataset": "pages",
        "workspace": str(tmp_path / "workspace"),
        "sources": [{"name": "pages", "kind": "jsonl", "path": str(tmp_path / "pages")}],
    }
    recipe = tmp_path / "pages.yaml"
    candidates = tmp_path / "found"
    recipe.write_text(json.dumps(tree))
    arguments = [
        "edits",
        "find-subjects",
        str(recipe),
        "--output",
        str(candidates),
        "--similarity",
        "0.5",
        "0.95",
    ]

    # The command needs curated documents, and it refuses `--by` for them.
    assert main(arguments) == 2
    assert "nextscale curate" in capsys.readouterr().err
    web_recipe: Any = load_recipe(str(recipe))
    curate_web(web_recipe, run=materialize)
    assert main([*arguments, "--by", "key"]) == 2
    assert main(arguments) == 0

    # The key of an image is "<document id>/<segment number>".
    with catalog.connect(web_recipe.storage) as con:
        documents = con.execute("SELECT doc_id, segments FROM documents").fetchall()
    images = {
        f"{id_}/{n}": s["image"] for id_, segments in documents for n, s in enumerate(segments)
    }
    rows = pq.read_table(candidates).to_pylist()
    # Each of the two cat images is the output of one candidate.
    assert len(rows) == 2
    for row in rows:
        # Segments 1 and 2 show the cat, and segment 3 shows the cup.
        assert {key.partition("/")[2] for key in row["keys"]} == {"1", "2"}
        assert [*row["inputs"], row["output"]] == [images[key] for key in row["keys"]]
