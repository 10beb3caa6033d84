"""The what-if page: its script counts as DuckDB does, and data cannot inject scripts."""

import json
import re
import shutil
import subprocess
from collections.abc import Callable
from dataclasses import replace
from html import unescape
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import quote

import pytest

from nextscale.infra.sql import catalog
from nextscale.pipelines.decisions.decide import Decide
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.snapshot import decided
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.reports import what_if_page
from nextscale.pipelines.reports.what_if import change_rules, count_outcome
from nextscale.pipelines.reports.what_if_page import page_data, write_what_if

CHROMIUM = shutil.which("chromium")
needs_browser = pytest.mark.skipif(CHROMIUM is None, reason="needs chromium")
FLAGS = (
    "--headless --no-sandbox --disable-gpu --disable-quic --no-first-run --disable-sync "
    "--disable-background-networking --disable-component-update --virtual-time-budget=5000"
).split()
EXTRA = (
    Rule(name="odd", keep="NOT (format = 'WEBP') AND nullif(width, 64) <= 5000 AND 0.1 < clarity"),
    Rule(name='it\'s <b>"100%"&</b>', top=0.7, by="width * height"),
    Rule(name="divided", keep="height = 150 OR 9 // (height - 150) < 2 AND 1 / (width - 200) < 5"),
)


class Dom(HTMLParser):
    """Counts of the steps and topics of a page, and its texts by id."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.steps: dict[str, int] = {}
        self.topics: dict[str, int] = {}
        self.texts: dict[str, str] = {}
        self.at = ""
        self.tags: list[tuple[str, dict[str, str | None]]] = []
        self.feed(text)
        self.close()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        found = dict(attrs)
        self.tags.append((tag, found))
        self.at = found.get("id") or ""
        for kind, into in (("data-step", self.steps), ("data-topic", self.topics)):
            name = found.get(kind)
            if name is not None:
                into[name] = int(found["data-count"] or "")

    def handle_endtag(self, tag: str) -> None:
        self.at = ""

    def handle_data(self, data: str) -> None:
        if self.at:
            self.texts[self.at] = self.texts.get(self.at, "") + data


def opened(page: str, place: str, folder: Path) -> Dom:
    assert CHROMIUM is not None
    command = [CHROMIUM, *FLAGS, f"--user-data-dir={folder}", "--dump-dom", f"file://{page}{place}"]
    done = subprocess.run(command, capture_output=True, timeout=120, check=True)
    return Dom(done.stdout.decode())


def expected(recipe: Recipe, changes: list[str]) -> tuple[dict[str, int], dict[str | None, int]]:
    """Steps (failures as one) and topics that pass all rules, by DuckDB."""
    made = decided(recipe.storage, recipe.dataset, recipe.sources)
    with catalog.connect(recipe.storage, views=False) as con:
        config = replace(change_rules(made.config, changes), balance=None)
        by_format = replace(config, balance=made.config.balance)
        topics = count_outcome(con, made, by_format).passed
        found = count_outcome(con, made, config)
    steps = dict(found.steps(config.rules))
    failures = [name for name in steps if name.startswith("failed ")]
    steps["failed"] = sum(steps.pop(name) for name in failures)
    steps["pass all rules"] = steps.pop("kept")
    return steps, {topic: n for topic, n in topics.items() if n}


@pytest.fixture
def extended(recipe: Recipe, curate_here: Callable[[Recipe], None]) -> Recipe:
    """Decided by rules of every kind."""
    rules = (*recipe.decide.rules, *EXTRA)
    recipe = replace(recipe, decide=replace(recipe.decide, rules=rules))
    curate_here(recipe)
    return recipe


@needs_browser
def test_the_browser_counts_what_duckdb_counts(extended: Recipe, tmp_path: Path) -> None:
    made = decided(extended.storage, extended.dataset, extended.sources)
    page = write_what_if(extended, made, str(tmp_path / "what_if.html"))
    name = EXTRA[1].name
    for place, changes in (
        ("", []),
        (
            "#best=0.35&small=200",
            ["small: least(width, height) >= 200", "best: top 0.35 by clarity"],
        ),
        (
            f"#blurred.1=0.8&blurred.3=1.4&odd.1=600&small=off&{quote(name)}=0.07",
            [
                "blurred: clarity > 0.8 AND aspect BETWEEN 0.2 AND 1.4",
                "odd: NOT (format = 'WEBP') AND nullif(width, 64) <= 600 AND 0.1 < clarity",
                "small:",
                f"{name}: top 0.07 by width * height",
            ],
        ),
        ("#best=7&blurred.2=x&nothing&%E0=1", []),  # nothing that could be set
    ):
        dom = opened(page, place, tmp_path / "profile")
        steps, topics = expected(extended, changes)
        shown = {k: n for k, n in dom.steps.items() if n or k in steps}
        # A rule out of force keeps its line, without rejections.
        assert {k: n for k, n in shown.items() if n} == {k: n for k, n in steps.items() if n}
        assert {k: n for k, n in dom.topics.items() if n} == topics
        assert dom.texts["kept"] == str(steps["pass all rules"])
        # The command on the page gives the same counts.
        taken = re.findall(r"--what-if '((?:[^']|'\\'')*)'", dom.texts["command"])
        assert expected(extended, [text.replace("'\\''", "'") for text in taken]) == (steps, topics)
        assert len(taken) == len(changes)


@needs_browser
def test_texts_of_the_data_do_not_run(extended: Recipe, tmp_path: Path) -> None:
    made = decided(extended.storage, extended.dataset, extended.sources)
    page = write_what_if(extended, made, str(tmp_path / "what_if.html"))
    dom = opened(page, "", tmp_path / "profile")
    assert "mixed" in Path(page).read_text(encoding="utf-8").partition("</title>")[0]
    assert "owned" not in dom.texts.get("title", "")
    assert [tag for tag, _ in dom.tags].count("script") == 2
    images = [found for tag, found in dom.tags if tag == "img"]
    assert images
    assert all((found["src"] or "").startswith("data:image/jpeg;base64,") for found in images)
    assert not any(name.startswith("on") for _, found in dom.tags for name in found)


def test_data_cannot_inject_scripts(extended: Recipe, tmp_path: Path) -> None:
    made = decided(extended.storage, extended.dataset, extended.sources)
    text = Path(write_what_if(extended, made, str(tmp_path / "p.html"))).read_text(encoding="utf-8")
    assert text.count("<script") == text.count("</script>") == 2
    assert "<!--" not in text
    assert "\u2028" not in text
    assert "onerror" not in text.partition('id="data"')[0]
    [data] = re.findall(r'<script type="application/json" id="data">(.*?)</script>', text)
    assert not set(data) & set("<>&'")
    assert any("alert(3)" in preview["credit"] for preview in json.loads(data)["previews"])
    policy = unescape(text.partition('Content-Security-Policy" content="')[2].partition('"')[0])
    assert re.fullmatch(r"default-src 'none'; .*; script-src 'sha256-[\w+/=]{44}'", policy)
    second = write_what_if(extended, made, str(tmp_path / "q.html"))
    assert Path(second).read_text(encoding="utf-8") == text


def test_large_datasets_are_sampled(curated: Recipe, monkeypatch: pytest.MonkeyPatch) -> None:
    made = decided(curated.storage, curated.dataset, curated.sources)
    whole = page_data(catalog.connect(curated.storage), curated, made)
    assert whole["num_rows"] == whole["total"]
    monkeypatch.setattr(what_if_page, "MAX_ROWS", 8)
    monkeypatch.setattr(what_if_page, "MAX_PREVIEWS", 3)
    some = page_data(catalog.connect(curated.storage), curated, made)
    assert some == page_data(catalog.connect(curated.storage), curated, made)
    assert 0 < some["num_rows"] < some["total"] == whole["total"]
    assert len(some["previews"]) == 3
    assert all(preview["row"] < some["num_rows"] for preview in some["previews"])
    monkeypatch.setattr(what_if_page, "MAX_CHARACTERS", 1)
    assert page_data(catalog.connect(curated.storage), curated, made)["previews"] == []


def test_without_rules(
    recipe: Recipe, curate_here: Callable[[Recipe], None], tmp_path: Path
) -> None:
    recipe = replace(recipe, decide=Decide())
    curate_here(recipe)
    made = decided(recipe.storage, recipe.dataset, recipe.sources)
    write_what_if(recipe, made, str(tmp_path / "what_if.html"))
    data = page_data(catalog.connect(recipe.storage), recipe, made)
    assert data["rules"] == data["columns"] == data["previews"] == []


def test_decimals_have_no_exponent() -> None:
    assert [what_if_page._decimal(v) for v in (256.0, 1e-7, 0.55)] == ["256", "0.0000001", "0.55"]
