"""Texts that quote a benchmark."""

import json
import re

import pytest
from PIL import Image

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.operators.web.reference_texts import ReferenceTexts
from nextscale.pipelines.run import curate
from tests.scenes import query

LONG = "A farmer has twelve sheep and sells three of them on Monday. How many sheep are left?"
REFERENCES = [
    {"question": LONG, "answer": "nine"},
    {"question": "What is the capital of Peru?", "choices": ["Lima", "the city of Cusco"]},
    {"question": "光合作用发生在细胞的哪个部分"},
]
TEXTS = {
    f"Our forum: {LONG.upper().replace('.', ' --')} Thanks!": "test.jsonl:1",
    "He has twelve sheep and sells three of them on Monday. How many sheep?": "test.jsonl:1",
    "He has twelve sheep and sells three of them on Monday, or nine.": None,
    "Quiz. What is the\ncapital of Peru": "test.jsonl:2",
    "What is the capital of Chile? Not Lima, nor the city of Cusco.": None,
    "问题是光合作用发生在细胞的哪个部分呢": "test.jsonl:3",
}


INSTRUCTION = (
    "Solve the following problem step by step, and write your final answer in the last line after "
    "the word Answer. What is the"
)


def find(folder, references, texts, **settings):
    """Return the reference of each text, after a run."""
    for name, rows in ("test", references), ("texts", [{"text": text} for text in texts]):
        (folder / f"{name}.jsonl").write_text("\n".join(map(json.dumps, rows)) + "\n")
    operator = ReferenceTexts((f"{folder}/test.jsonl",), **settings)
    recipe = nextscale.TextRecipe(
        dataset="texts",
        workspace=folder / "workspace",
        sources=[{"name": "mine", "kind": "jsonl", "path": str(folder / "texts.jsonl")}],
        scores=[{"name": "tests", "operators": [operator]}],
        decide={"rules": [{"name": "quotes", "keep": "reference IS NULL"}]},
    )
    curate(recipe)
    rows = query(recipe, "SELECT reference, reason FROM results ORDER BY len(table_row), table_row")
    assert all(reason == (name and "quotes") for name, reason in rows)
    return [name for name, _ in rows]


def problem(number, num_words=20):
    return " ".join(f"w{number}x{i}" for i in range(num_words))


def test_the_results_name_the_quoted_line(tmp_path):
    """`TEXTS` maps each text to the line of `REFERENCES` that it quotes, or to None."""
    assert find(tmp_path, REFERENCES, TEXTS) == [*TEXTS.values()]

    # With only the Chinese reference, only the last text matches, and now in line 1.
    assert find(tmp_path, REFERENCES[2:], TEXTS) == [None] * 5 + ["test.jsonl:1"]


@pytest.mark.parametrize(("num_with", "num_without"), [(2, 0), (3, 3), (12, 200)])
@pytest.mark.parametrize("is_field", [False, True])
def test_a_shared_instruction_is_not_a_copy(tmp_path, num_with, num_without, is_field):
    # `problem(number, num_words)` has words that no other number has, 20 by default.
    problems = [problem(0), problem(1, 6), *map(problem, range(2, num_with))]

    # `num_with` rows have the instruction, in a field of its own or before the problem.
    rows = [
        {"a": INSTRUCTION, "b": p} if is_field else {"a": f"{INSTRUCTION} {p}"} for p in problems
    ]

    # `num_without` rows lack the instruction, and the first row is repeated 20 times.
    rows += [{"a": problem(100 + i)} for i in range(num_without)] + [rows[0] | {"id": "again"}] * 20

    # Each text maps to the line that it quotes, or to None.
    texts = {
        f"{INSTRUCTION} {problem(999)}": None,
        f"{INSTRUCTION} {problem(0, 3)} {problem(999)}": None,  # It starts like a reference.
        f"{INSTRUCTION} {problems[0]}": "test.jsonl:1",
        problems[0]: "test.jsonl:1",
        f"{INSTRUCTION} {problems[1]}": "test.jsonl:2",
        f"Quiz: {problems[1]}": "test.jsonl:2",
    }
    assert find(tmp_path, rows, texts) == [*texts.values()]


def test_shared_passages_and_problems_of_a_template_are_found(tmp_path):
    # Two passages of 80 words are shared by 15 questions each. Twenty sums share a template.
    rows = [{"passage": problem(i // 15, 80), "question": problem(9 + i, 6)} for i in range(30)]
    rows += [{"question": f"What is the sum of 12 and {i} in base ten?"} for i in range(20)]

    # The texts are the start of the second passage, a listed sum, and a sum that is not listed.
    texts = [problem(1, 30), *(f"What is the sum of 12 and {i} in base ten?" for i in (0, 77))]
    # The second passage first appears in line 16, and the sums start in line 31.
    assert find(tmp_path, rows, texts) == ["test.jsonl:16", "test.jsonl:31", None]


@pytest.mark.parametrize(
    ("fields", "message"),
    [((), "no reference has 5 words"), (("b",), "has no field `b`: set `fields` to some of a")],
)
def test_unusable_references_are_refused(tmp_path, fields, message):
    with pytest.raises(ConfigError, match=re.escape(message)):
        find(tmp_path, [{"a": "short"}], ["A text."], fields=fields)


def test_all_captions_of_an_image_are_compared(tmp_path):
    (tmp_path / "test.txt").write_text(LONG)
    folder = tmp_path / "photos"
    folder.mkdir()

    # Each line is a caption, and only the second caption of image "a" quotes the benchmark.
    for name, lines in {"a": ["Some sheep.", LONG], "b": ["Some sheep.", "A meadow."]}.items():
        Image.new("RGB", (64, 64), "green").save(folder / f"{name}.png")
        (folder / f"{name}.txt").write_text("\n".join(lines))
    operator = ReferenceTexts((f"{tmp_path}/test.txt",), of="caption")
    recipe = nextscale.ImageRecipe(
        dataset="photos",
        workspace=tmp_path / "workspace",
        sources=[
            {"name": "mine", "kind": "folder", "path": str(folder), "caption_lines": "separate"}
        ],
        scores=[{"name": "tests", "operators": [operator]}],
        documents={"level": 64},
    )
    curate(recipe)
    assert query(recipe, "SELECT reference FROM results ORDER BY table_row") == [
        ("test.txt:1",),
        (None,),
    ]
