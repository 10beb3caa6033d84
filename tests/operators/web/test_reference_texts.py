"""Texts that quote a benchmark."""

import json

import pytest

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


def test_the_results_name_the_quoted_line(tmp_path):
    (tmp_path / "test.jsonl").write_text("\n".join(map(json.dumps, REFERENCES)) + "\n")
    (tmp_path / "texts.jsonl").write_text("\n".join(json.dumps({"text": text}) for text in TEXTS))
    recipe = nextscale.TextRecipe(
        dataset="texts",
        workspace=tmp_path / "workspace",
        sources=[{"name": "mine", "kind": "jsonl", "path": str(tmp_path / "texts.jsonl")}],
        scores=[{"name": "tests", "operators": [ReferenceTexts((f"{tmp_path}/test.jsonl",))]}],
        decide={"rules": [{"name": "quotes", "keep": "reference IS NULL"}]},
    )
    curate(recipe)
    expected = [(name, name and "quotes") for name in TEXTS.values()]
    assert query(recipe, "SELECT reference, reason FROM results ORDER BY key") == expected


@pytest.mark.parametrize(
    ("content", "fields", "message"),
    [
        (None, (), "is not a readable text file"),
        ('{"a": "short"}', (), "no reference has 5 words"),
        ('{"a": "b"}', ("question",), "line 1: KeyError"),
    ],
)
def test_unusable_references(tmp_path, content, fields, message):
    if content:
        (tmp_path / "test.jsonl").write_text(content)
    with pytest.raises(ConfigError, match=message):
        ReferenceTexts((f"{tmp_path}/test.jsonl",), fields).prepare()
