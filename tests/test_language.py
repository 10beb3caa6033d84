"""Phrases that the product's names, messages, comments and documents must not contain."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
FOLDERS = ("infra", "operators", "packing", "pipelines", "tokenize_offline", "trainer")
SUFFIXES = {".py", ".md", ".yaml", ".html", ".js", ".txt"}
GENERATED = {ROOT / "infra/tables.md"}  # from strings that are checked themselves
CAPTIONS = (
    "pipelines/demo/",
    "pipelines/recipes/built_in/demo.yaml",
)  # everyday English, and the names of sources

REPLACEMENTS = {
    r"(is|are|was|were) no (?!longer|more)": "is not a",
    "told": "reported, contains",
    "stands( for)?": "is, means",
    "dear(est)?": "expensive",
    "anew|again and again": "again, repeatedly",
    "gone on|goes on": "resumed, continues",
    "to be had": "available",
    "so (many|much)": "the given number",
    "pictures?": "image",
    "photographs?": "image",
    "films?": "video",
    "mend(ed|s)?": "repair",
}


def find_phrases(text: str, phrases: str) -> list[int]:
    """Return the lines with any of the phrases, which may continue in the next line."""
    pattern = phrases.replace(" ", r"[\s#]+")
    matches = re.finditer(rf"(?<![A-Za-z])(?:{pattern})(?![A-Za-z_])", text, re.IGNORECASE)
    return [text.count("\n", 0, match.start()) + 1 for match in matches]


@pytest.mark.parametrize("folder", FOLDERS)
def test_language(folder: str) -> None:
    files = [path for path in sorted((ROOT / folder).rglob("*")) if path.suffix in SUFFIXES]
    assert files
    problems = []
    for path in files:
        name = path.relative_to(ROOT).as_posix()
        text = path.read_text(encoding="utf-8")
        for phrases, replacement in REPLACEMENTS.items():
            if path in GENERATED or name.startswith(CAPTIONS):
                continue
            for line in find_phrases(text, phrases):
                problems.append(f"{name}, line {line}: replace `{phrases}` by `{replacement}`")
    assert not problems, "\n".join(problems)


def test_phrases_are_found() -> None:
    text = "# There are no\n    # rows, and row_told is set.\nIt is no longer used.\n"
    assert find_phrases(text, r"(is|are) no (?!longer)") == [1]
    assert find_phrases(text, "told") == [2]
