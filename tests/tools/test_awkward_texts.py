"""Names and captions stay text in the terminal, in commands, in pages, in cards and in CSV."""

import csv
import io
import json
import re
import shlex
from html.parser import HTMLParser
from pathlib import Path

import duckdb
import pytest
from markdown_it import MarkdownIt

from nextscale.tools.reports.sql import write_rows
from tests.pipelines.projects import command, save_image, save_recipe, save_rows, select

TEXTS = [
    "a'$(echo HELLO)'",
    "\x1b[2J\x1b]0;title\x07",
    "two\nFAKE lines",
    "=1+1",
    "-flag",
    "'@quoted",
    "<blink>![pixel](pixel.png)|[link](away)",
    "gnp.\u202eexe",
]
MOSAIC = {"tokenizer": "nextscale.examples.own_tokenizer:Mosaic", "tokenize": {}, "pack": {}}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_source(texts, **sections):
    rows = []
    for number, text in enumerate(texts):
        save_image(f"pool/{number}.png", number)
        fields = {"id": text, "caption": f"{text} is a caption.", "license": text}
        rows.append({"image": f"{number}.png"} | fields)
    save_rows("pool/rows.jsonl", rows)
    return save_recipe("pool", "jsonl", {"key_column": "id"}, **sections)


def list_elements(page):
    elements = []
    parser = HTMLParser()
    parser.handle_starttag = lambda tag, attributes: elements.append((tag, dict(attributes)))
    parser.feed(page)
    return elements


def check_terminal(output):
    assert not re.search("[\x1b\x07\u202e]|^FAKE", output, re.MULTILINE), output


def check_page(page):
    for tag, attributes in list_elements(page):
        assert tag != "blink"
        assert attributes.get("src") != "pixel.png"
        assert attributes.get("href") != "away"


def test_all_outputs_show_the_texts_as_texts():
    recipe = write_source(TEXTS, **MOSAIC, captions={"operator": {"engine": "given"}})
    check_terminal(command("pack", recipe))
    check_terminal(command("stats", recipe))
    for sample_id in select("SELECT sample_id FROM results"):
        check_terminal(command("explain", recipe, sample_id))
    check_terminal(command("explain", recipe, "\x1b[2J absent", status=2))
    query = "SELECT key, metadata ->> 'license' AS \"<blink>\", '-1.5' AS number FROM results"
    check_terminal(command("sql", recipe, query))

    command("report", recipe, "-o", "report.html")
    check_page(Path("report.html").read_text())
    command("export", recipe, "-o", "export")
    command("sql", recipe, query, "-o", "rows.md")
    for card in Path().rglob("*.md"):
        check_terminal(card.read_text())
        check_page(MarkdownIt().enable("table").render(card.read_text()))

    command("sql", recipe, query, "-o", "rows.csv")
    with open("rows.csv", newline="") as file:
        rows = list(csv.reader(file))[1:]
    escaped = {"=1+1": "'=1+1", "-flag": "'-flag", "'@quoted": "''@quoted"}
    expected = [escaped.get(text, text) for text in TEXTS]
    assert sorted(rows) == sorted([text, text, "-1.5"] for text in expected)
    joined = "SELECT count(*) AS count FROM saved JOIN results USING (key)"
    command("sql", recipe, joined, "--table", "saved=rows.csv", "-o", "count.csv")
    assert Path("count.csv").read_text().split()[-1] == str(len(TEXTS))
    command("sql", recipe, query, "--format", "json", "-o", "rows.jsonl")
    keys = [json.loads(line)["key"] for line in Path("rows.jsonl").read_text().splitlines()]
    assert sorted(keys) == sorted(TEXTS)


def test_csv_in_a_terminal_has_no_control_characters():
    terminal = io.BytesIO()
    terminal.isatty = lambda: True
    write_rows(duckdb.sql("SELECT unnest(?) AS text", params=[TEXTS]), terminal, "csv")
    assert '"\ufffd[2J\ufffd]0;title\ufffd"' in terminal.getvalue().decode()
    assert "gnp.\ufffdexe" in terminal.getvalue().decode()


def test_names_of_columns_have_no_control_characters_in_a_terminal():
    terminal = io.BytesIO()
    terminal.isatty = lambda: True
    for format_ in ("csv", "json", "markdown"):
        write_rows(duckdb.sql('SELECT 1 AS "\x1b[2J\u202e"'), terminal, format_)
    check_terminal(terminal.getvalue().decode())


def test_topics_are_text_in_stats_and_in_the_header_of_a_csv():
    recipe = write_source(TEXTS, decide={"balance": {"by": "metadata ->> 'license'"}})
    check_terminal(command("curate", recipe))
    for options in ((), ("--full",), ("--what-if", "width > 1")):
        check_terminal(command("stats", recipe, *options))

    command("sql", recipe, "PIVOT (SELECT source, topic FROM results) ON topic", "-o", "pivot.csv")
    with open("pivot.csv", newline="") as file:
        header = next(csv.reader(file))
    assert {"'=1+1", "'-flag", "''@quoted"} < set(header)
    assert not [name for name in header if name.startswith(("=", "-"))]
    query = """SELECT "=1+1" + "'@quoted" AS total FROM saved"""
    command("sql", recipe, query, "--table", "saved=pivot.csv", "-o", "total.csv")
    assert Path("total.csv").read_text().split()[-1] == "2"


def test_a_pipe_gets_one_table_with_all_rows():
    recipe = write_source(["plain"])
    command("curate", recipe)
    output = command("sql", recipe, "FROM range(15) UNION ALL FROM range(15, 21)")
    assert output.count("┌") == 1
    output = command("sql", recipe, "SELECT 'row ' || range FROM range(25_000)")
    assert re.findall(r"row (\d+)", output) == [str(number) for number in range(25_000)]


def test_the_report_shows_no_caption_that_the_dataset_has_discarded():
    save_image("pool/0.png", 0, caption="<img src=x> a cup <b>bold</b>")
    save_image("pool/1.png", 1, caption="Random colours.")
    recipe = save_recipe("pool", documents={"level": 64, "allow_no_text": True})
    command("curate", recipe)
    command("report", recipe, "-o", "report.html")
    page = Path("report.html").read_text()
    assert "(no caption: it fails `markup`)" in page
    assert "a cup" not in page
    assert "Random colours." in page


def test_the_keys_of_a_query_name_their_samples_again():
    recipe = write_source(["=1+1", "-flag", "'@quoted", "plain"])
    command("curate", recipe)
    query = "SELECT key AS sample, 'drop' AS decision FROM results WHERE key[1] IN ('=', '''')"
    command("sql", recipe, query, "-o", "overrides.csv")
    command("sql", recipe, "SELECT key FROM results WHERE key = '-flag'", "-o", "ids.csv")

    command("curate", recipe, "overrides=overrides.csv")
    command("forget", recipe, "--ids", "ids.csv", "--yes")
    assert select("SELECT key FROM results WHERE status = 'kept'") == ["plain"]


@pytest.mark.parametrize("text", [*TEXTS[:5], "workspace=x"])
def test_the_printed_command_explains_the_sample(text):
    save_image(f"pool/{text}.png", 0, caption="Random colours.")
    recipe = save_recipe("pool", decide={"rules": [{"name": "none", "keep": "width > 1000"}]})
    output = command("curate", recipe, "--allow-empty")
    check_terminal(output)
    [words] = re.findall(r"`nextscale (explain .*)` shows", output)
    assert "rejected (none)" in command(*shlex.split(words))
