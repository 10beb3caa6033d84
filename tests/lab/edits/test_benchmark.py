"""Editing benchmarks: pairs held out of the training data, and the scores of a model's results."""

import io
import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml
from PIL import Image

from nextscale.infra.errors import ConfigError
from nextscale.lab.edits.published import read_benchmark
from nextscale.lab.edits.score import summarize
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import curate
from nextscale.tools.commands import cli
from tests.chat_server import chat_server, completion


def encoded(colour: tuple[int, int, int]) -> bytes:
    file = io.BytesIO()
    Image.new("RGB", (40, 30), colour).save(file, "PNG")
    return file.getvalue()


@pytest.fixture
def recipe(tmp_path: Path, photos: Path) -> Path:
    """40 pairs with unique outputs; every input belongs to two pairs, or to one for `colour`.

    Two more pairs have the same photo as input, in two sizes.
    """
    (tmp_path / "data").mkdir()
    rows = [
        {
            "before": encoded((i if i % 4 else i // 2 % 2, 0, 9)),
            "after": encoded((i, 200, 0)),
            "text": f"Edit {i}.",
            "task": ["local/add", "local/remove", "style/colour", "style/light"][i % 4],
        }
        for i in range(40)
    ]
    with Image.open(photos / "coffee.png") as photo:
        for number, size in ((50, (600, 400)), (110, (300, 200))):  # kept, and held out
            file = io.BytesIO()
            photo.convert("RGB").resize(size).save(file, "JPEG")
            rows.append(rows[1] | {"before": file.getvalue(), "text": f"Edit {number}."})
    pq.write_table(pa.Table.from_pylist(rows), tmp_path / "data/0.parquet")
    columns = {"images": ["before", "after"], "instruction": "text"}
    source = {"name": "a", "kind": "pairs", "path": str(tmp_path / "data"), "columns": columns}
    tree = {
        "media": "pair",
        "dataset": "edits",
        "workspace": str(tmp_path / "workspace"),
        "sources": [source],
        "decide": {
            "rules": [{"name": "held_out", "keep": "caption NOT LIKE '%1_.' AND width > 0"}]
        },
    }
    (tmp_path / "recipe.yaml").write_text(yaml.safe_dump(tree))
    curate(build_recipe(tree), run=materialize)  # type: ignore[arg-type]
    return tmp_path / "recipe.yaml"


def test_a_rule_that_keeps_the_pairs_from_being_read_is_refused(
    recipe: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    recipe.write_text(recipe.read_text().replace(" AND width > 0", ""))
    assert (
        cli.main(
            ["edits", "benchmark", str(recipe), "--by", "source", "--output", str(tmp_path / "out")]
        )
        == 2
    )
    assert "add `AND width > 0`" in capsys.readouterr().err


def test_held_out_pairs_become_a_benchmark_whose_results_are_scored(
    recipe: Path,
    tmp_path: Path,
    endpoint: tuple[str, list[Any]],
    capsys: pytest.CaptureFixture[str],
) -> None:
    # Build a benchmark with two pairs of each task.
    folder = tmp_path / "benchmark"
    results = tmp_path / "results"
    command = [
        "edits",
        "benchmark",
        str(recipe),
        "--by",
        "metadata->>'task'",
        "--output",
        str(folder),
    ]
    assert cli.main([*command, "--samples", "2"]) == 0
    pairs = [json.loads(line) for line in (folder / "metadata.jsonl").read_text().splitlines()]
    # The inputs of `add` are also in kept pairs. The others have 2 or 3 pairs from 10 to 19.
    tasks = [pair["task"] for pair in pairs]
    assert tasks == [*["local/remove"] * 2, *["style/colour"] * 2, *["style/light"] * 2]
    assert "3 held-out" in capsys.readouterr().out
    for pair in pairs:
        # Extract N from "Edit N.". The recipe holds out the pairs from 10 to 19.
        number = int(pair["instruction"][5:-1])
        assert 10 <= number < 20
        # The fixture stores N in the red channel of the output image.
        assert (folder / pair["output_file_name"]).read_bytes() == encoded((number, 200, 0))
    # The command refuses to overwrite the folder.
    assert cli.main(command) == 2

    # Score an empty folder, and then results for all pairs but the last.
    url, answers = endpoint
    judge = tmp_path / "judge.yaml"
    judge.write_text(yaml.safe_dump({"base_url": url, "model": "m", "concurrency": 1}))
    results.mkdir()
    assert cli.main(["edits", "score", str(folder), str(results), str(judge)]) == 2
    assert "no result" in capsys.readouterr().err
    for pair in pairs[:-1]:
        shutil.copy(folder / pair["output_file_name"], results / f"{pair['key']}.png")
    scores = {"edit_followed": 5, "edit_preserved": 4, "edit_natural": 3}
    # The judge rates four of the five results and refuses the last.
    answers += [json.dumps({"reasons": "", **scores})] * 4 + ["I refuse"]
    assert cli.main(["edits", "score", str(folder), str(results), str(judge)]) == 0
    printed = capsys.readouterr().out
    assert "overall" in printed
    assert re.search(r"\b1 .*missing.* 1 .*rated", printed)


def test_all_tasks_have_equal_weight_in_the_mean_scores() -> None:
    rows = [("a/x", 1.0), ("a/x", 1.0), ("a/x", 1.0), ("a/y", 4.0), ("b/z", 5.0)]
    scored = [{"task": task, "scores": {"s": value}, "error": None} for task, value in rows]
    title, *table = summarize(scored, "en")
    assert title.split() == ["en", "s"]
    # Category a has the mean (1 + 4) / 2, and all tasks have the mean (1 + 4 + 5) / 3.
    assert {name: float(text) for name, text, *_ in map(str.split, table)} == {
        "a/x": 1.0,
        "a/y": 4.0,
        "a": 2.5,
        "b/z": 5.0,
        "b": 5.0,
        "overall": 3.33,
    }


@pytest.fixture
def score(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any) -> Iterator[Any]:
    """Score results for a benchmark: a judge gives each criterion the value in ``ratings``."""
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    ratings: dict[str, int] = {}
    requests: list[tuple[str, int]] = []

    def respond(request: Any) -> tuple[int, bytes]:
        schema = request["response_format"]["json_schema"]["schema"]
        content = request["messages"][-1]["content"]
        [text] = [part["text"] for part in content if part["type"] == "text"]
        requests.append((text, len(content) - 1))
        answer = {name: ratings.get(name) for name in schema["required"]} | {"reasons": "Because."}
        return 200, completion(json.dumps(answer))

    with chat_server(respond) as url:

        def run(results: list[str], **given: int) -> tuple[list[list[str]], list[tuple[str, int]]]:
            """Return the cells of the printed tables, and the text and images of each request."""
            ratings.update(given)
            for name in results:
                path = tmp_path / f"results/{name}.png"
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(encoded((0, 200, 0)))
            judge = tmp_path / "judge.yaml"
            judge.write_text(yaml.safe_dump({"base_url": url, "model": "m"}))
            folders = [str(tmp_path / name) for name in ("published", "results")]
            assert cli.main(["edits", "score", *folders, str(judge)]) == 0
            return [line.split() for line in capsys.readouterr().out.splitlines()], requests

        yield run


def test_gedit_bench_is_scored_by_its_published_rules(score: Any, tmp_path: Path) -> None:
    """The lower of two scores counts, and languages and the common subset have own tables."""
    rows = [
        {
            "task_type": task,
            "key": f"{number}",
            "instruction": f"Edit {number}.",
            "instruction_language": language,
            "input_image": {"bytes": encoded((9, 9, number)), "path": None},
            "Intersection_exist": number == 0,
        }
        for task, number in (("subject-add", 0), ("subject-add", 1), ("ps_human", 2))
        for language in ("en", "cn")
    ]
    table = pa.Table.from_pylist(rows)
    (tmp_path / "published").mkdir()
    file = str(tmp_path / "published/data-00000-of-00001.arrow")
    with pa.OSFile(file, "wb") as sink, pa.ipc.new_stream(sink, table.schema) as writer:
        writer.write_table(table)
    # Provide results for 4 of the 6 pairs, and one source image that is not a result.
    results = [f"fullset/subject-add/en/{number}" for number in (0, 1)]
    results += ["fullset/ps_human/en/2", "fullset/subject-add/cn/0", "fullset/ps_human/en/2_SRCIMG"]
    ratings = {"gedit_success": 9, "gedit_restraint": 4, "gedit_natural": 9, "gedit_clean": 10}
    lines, requests = score(results, **ratings)
    tables = [line for line in lines if "of" not in line]
    # Semantics is min(9, 4), quality is min(9, 10), and overall is their geometric mean.
    mean = ["4.00", "9.00", "6.00"]
    header = ["semantics", "quality", "overall"]
    interval = [text for value in mean for text in (value, "±", "0.00")]
    assert tables == [
        ["en", *header],
        ["ps_human", *mean, "(1", "pairs)"],
        ["subject-add", *interval, "(2", "pairs)"],
        ["overall", *mean, "(3", "pairs)"],
        ["en,", "intersection", *header],
        ["subject-add", *mean, "(1", "pairs)"],
        ["overall", *mean, "(1", "pairs)"],
        ["cn", *header],
        ["subject-add", *mean, "(1", "pairs)"],
        ["overall", *mean, "(1", "pairs)"],
        ["cn,", "intersection", *header],
        ["subject-add", *mean, "(1", "pairs)"],
        ["overall", *mean, "(1", "pairs)"],
        ["2", "results", "are", "missing,", "and", "0", "could", "not", "be", "rated"],
    ]
    # The judge sees either the instruction and both images, or a single image.
    assert {("Edit" in text, num_images) for text, num_images in requests} == {
        (True, 2),
        (False, 1),
    }


def test_imgedit_bench_is_scored_by_its_published_rules(score: Any, tmp_path: Path) -> None:
    """The basic suite has a question per type of edit, and the suite UGE has one for all."""
    folder = tmp_path / "published"
    (folder / "animal").mkdir(parents=True)
    (folder / "animal/1.jpg").write_bytes(encoded((9, 9, 9)))
    # Write the basic suite with three edits, and the judge's prompts for their types.
    edits = {
        str(number): {"id": "animal/1.jpg", "prompt": f"Edit {number}.", "edit_type": task}
        for number, task in enumerate(("alter", "alter", "style"))
    }
    (folder / "singleturn.json").write_text(json.dumps(edits))
    form = "Rate it.\n\nFormat:\n{}: A number from 1 to 5.\nDetail & Light: A number from 1 to 5.\n"
    prompts = {
        task: form.format(criterion) + "editing instruction is : <edit_prompt>."
        for task, criterion in (("adjust", "Prompt Compliance"), ("style", "Style Fidelity"))
    }
    (folder / "judge_prompt.json").write_text(json.dumps(prompts))
    lines, requests = score(["0", "1", "2"], prompt_compliance=2, style_fidelity=4, detail_light=5)
    scores = {line[0]: line[1] for line in lines if line[-1] == "pairs)"}
    # `alter` scores (2 + 5) / 2, `style` scores (4 + 5) / 2, and overall is their mean.
    assert scores == {"alter": "3.50", "style": "4.50", "overall": "4.00"}
    assert all("instruction is : Edit" in text and num_images == 2 for text, num_images in requests)

    # Turn the folder into the suite UGE.
    (folder / "singleturn.json").unlink()
    for edit in edits.values():
        del edit["edit_type"]
    (folder / "UGE_edit.json").write_text(json.dumps(edits))
    lines, _ = score([], imgedit_score=3)
    assert lines[-2][:2] == ["overall", "3.00"]


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({}, "does not contain a benchmark"),
        ({"UGE_edit.json": {"1": {"id": "1.jpg", "prompt": "Edit."}}}, "has no image .*1.jpg"),
        ({"UGE_edit.json": {"1": {"turn1": "Edit."}}}, "cannot read the benchmark: KeyError"),
        (
            {"singleturn.json": {"1": {"id": "UGE_edit.json", "prompt": "", "edit_type": "add"}}},
            "cannot read the benchmark: FileNotFoundError.*judge_prompt.json",
        ),
    ],
)
def test_incomplete_benchmarks_are_explained(
    files: dict[str, Any], message: str, tmp_path: Path
) -> None:
    for name, content in files.items():
        (tmp_path / name).write_text(json.dumps(content))
    if "singleturn.json" in files:
        (tmp_path / "UGE_edit.json").write_text("")
    with pytest.raises(ConfigError, match=message):
        read_benchmark(tmp_path, {"base_url": "http://localhost:1/v1", "model": "m"})
