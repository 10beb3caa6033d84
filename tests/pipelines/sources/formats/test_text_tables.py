"""Text tables give the cells that their writer meant, or a row that names its problem."""

import csv
import io

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nextscale.infra import text
from nextscale.infra.text import read_lines
from nextscale.pipelines.sources.formats import text_tables
from nextscale.pipelines.sources.formats.csv import read_cells
from nextscale.pipelines.sources.table_options import TableOptions

HEADER = ["image", "caption", "source"]
ROWS = [["a.jpg", 'A sign: "Stop", in red', "café"], ["b.jpg", "Two dogs; asleep", "web"]]
PIECES = ["a", "é", "猫", " x", ",", ";", "|", "\t", '"', "\n", "\\", "'", "#"]


def read(data, name="t.csv", **options):
    data = data.encode() if isinstance(data, str) else data
    rows = read_cells(io.BytesIO(data), name, TableOptions(**options))
    return [row.problem or row.cells for row in rows if row.problem or any(row.cells)]


def write(rows, delimiter=",", **options):
    file = io.StringIO(newline="")
    csv.writer(file, delimiter=delimiter, **options).writerows(rows)
    return file.getvalue()


def write_as_spark(rows):
    def quote(cell):
        escaped = cell.replace("\\", "\\\\").replace('"', '\\"')
        return f'"{escaped}"' if set(cell) & set(',"\n\\') else cell

    return "".join(",".join(map(quote, row)) + "\n" for row in rows)


def tables(pieces):
    cells = st.lists(st.sampled_from(pieces), max_size=6).map(
        lambda parts: "".join(parts).lstrip(" ")
    )
    rows = st.lists(st.tuples(cells, cells), max_size=6)
    return rows.map(lambda rows: [[f"{n}.jpg", *row] for n, row in enumerate(rows)])


@given(
    tables(PIECES),
    st.sampled_from(",;\t|"),
    st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]),
    st.sampled_from(["utf-8", "utf-8-sig", "utf-16"]),
)
def test_rows_with_doubled_quotes_are_read_back(rows, delimiter, quoting, encoding):
    table = [HEADER, ROWS[0], *rows]
    assert read(write(table, delimiter, quoting=quoting).encode(encoding)) == table


@given(tables(PIECES))
def test_rows_with_sparks_escapes_are_read_back(rows):
    table = [HEADER, ROWS[0], *rows]
    assert read(write_as_spark(table)) == table


@given(tables([piece for piece in PIECES if piece not in "\t\n"]))
def test_rows_that_are_joined_by_tabs_are_read_back(rows):
    # The quotes in this caption show that the writer does not quote.
    table = [HEADER, *[ROWS[0]] * (1 + 2 * len(rows)), *rows]
    assert read("".join("\t".join(row) + "\n" for row in table), "t.tsv") == table


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("delimiter", ",;\t")
@pytest.mark.parametrize(
    ("start", "header_line"),
    [
        ("", 1),
        ("\n\n", 1),
        ("sep={0}\n", 1),
        ("My photos\n\n", 3),
        ("Photos 2024{0}{0}\n{0}{0}\n", 3),
        ("# by me, today\n", 2),
    ],
)
def test_a_title_empty_rows_and_line_ends_change_nothing(start, header_line, delimiter, end):
    table = write([HEADER, ROWS[0], ["", "", ""], [], ROWS[1]], delimiter, lineterminator="\n")
    content = (start.format(delimiter) + table).replace("\n", end)
    assert text_tables.guess_header_line(content.splitlines(keepends=True)) == header_line
    assert read(content, header_line=header_line) == [HEADER, *ROWS]


@pytest.mark.parametrize(
    "table",
    [
        [["", "text"], ["0", "One, two"], ["1", "Three"]],
        [["text", ""], ["One", "two"], ["Three", "four"]],
        [["Review"], ["Good; bad"], ["Up; down"]],
        [["# id", "text"], ["1", "One"], ["2", "Two"]],
    ],
)
def test_the_first_line_is_the_header_whatever_it_contains(table):
    assert read(write(table)) == table


@pytest.mark.parametrize("cell", ["def f():\n\treturn 1", "if x:\n\t\ty\n\tz", 'a\nb\t"c"'])
@pytest.mark.parametrize("step", [1, -1])
def test_a_quoted_cell_of_a_tsv_file_may_have_tabs_and_line_breaks(cell, step):
    table = [row[::step] for row in (["id", "text"], ["1", "Plain"], ["2", cell], ["3", cell])]
    assert read(write(table, "\t"), "t.tsv") == table


def test_a_backslash_before_a_closing_quote_is_text_in_a_regular_table():
    table = [["id", "text"], ["1", "First, C:\\"], ["2", "Second, \\\\server\\"]]
    assert read(write(table)) == table


def test_each_line_with_an_open_quote_is_parsed_at_most_twice(monkeypatch):
    lines = []
    read_line = text_tables._Parser.__next__
    monkeypatch.setattr(
        text_tables._Parser, "__next__", lambda self: lines.append(read_line(self)) or lines[-1]
    )
    rows = "".join(f'{number}","A text\n' for number in range(200))
    _, *problems, last = read(f"id,text\n{rows}200,Fine\n")
    assert [problem.split()[1] for problem in problems] == [str(line) for line in range(2, 202)]
    assert last == ["200", "Fine"]
    assert len(lines) <= 2 * 202


def test_a_single_column_keeps_its_header_and_its_separators():
    assert read("text\nYes; no\nMaybe; so\n") == [["text"], ["Yes; no"], ["Maybe; so"]]


@pytest.mark.parametrize("later", ["A boat", '"A boat, red"'])
def test_an_open_quote_only_fails_its_own_row(later):
    _, problem, *rows = read(f'image,caption\na.jpg,"Welcome\nb.jpg,A dog\nc.jpg,{later}\n')
    assert "line 2 has a quote" in problem
    assert rows == [["b.jpg", "A dog"], ["c.jpg", later.strip('"')]]


def test_a_later_quote_does_not_close_a_stray_one_in_a_tsv_file():
    table = [["image", "caption"], ["a.jpg", '"Welcome'], ["b.jpg", "A dog"], ["c.jpg", 'Size 5"']]
    content = "".join("\t".join(row) + "\n" for row in table)
    _, problem = read(content, "t.tsv")
    assert "add `quotes: double` or `quotes: none`" in problem
    assert read(content, "t.tsv", quotes="none") == table
    merged = ["a.jpg", "Welcome\nb.jpg\tA dog\nc.jpg\tSize 5"]
    assert read(content, "t.tsv", quotes="double") == [table[0], merged]


@pytest.mark.parametrize("name", ["my photos/{}.JPG", "{}.mp4", "https://example.com/{}"])
@pytest.mark.parametrize("step", [1, -1])
@pytest.mark.parametrize("between", ["A dog", "A dog, asleep"])
def test_two_stray_quotes_do_not_merge_the_rows_of_a_csv_file(name, step, between):
    captions = ['"Welcome', between, 'Size 5"', "A boat"]
    rows = [["file", "caption"], *([name.format(n), text] for n, text in enumerate(captions))]
    table = [row[::step] for row in rows]
    content = "".join(",".join(row) + "\n" for row in table)

    _, problem, last = read(content)
    assert problem.startswith("lines 2 to 4 are one row")
    assert last == table[-1]
    assert read(content, quotes="double") == list(csv.reader(io.StringIO(content)))
    if "," not in between:
        assert read(content, quotes="none") == table


@pytest.mark.parametrize(
    "text", ["A dog\nasleep, at noon", "A dog\nb.jpg", "See\nthis,b.jpg", "Files\nb.jpg,2\nEnd"]
)
def test_a_caption_of_several_lines_may_have_commas_and_names_of_files(text):
    table = [["file", "caption"], ["a.jpg", text], ["c.jpg", text]]
    assert read(write(table)) == table


@pytest.mark.parametrize("cell", ["x" * 900, '"' + "x" * 900 + '"', '"' + "a, b\n" * 200 + '"'])
def test_an_oversized_row_fails_alone(cell, monkeypatch):
    monkeypatch.setattr(text, "MAX_LINE_CHARS", 100)
    monkeypatch.setattr(text, "_CHUNK_BYTES", 16)
    monkeypatch.setattr(text_tables, "MAX_ROW_BYTES", 100)
    _, first, problem, last = read(f"id,text\n1,one\n2,{cell}\n3,three\n")
    assert (first, last) == (["1", "one"], ["3", "three"])
    assert "100 characters" in problem


@given(st.text("ab\r\né", max_size=30), st.integers(1, 5))
def test_lines_do_not_depend_on_the_size_of_the_reads(content, chunk_bytes):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(text, "_CHUNK_BYTES", chunk_bytes)
        assert list(read_lines(io.BytesIO(content.encode()))) == content.splitlines(keepends=True)
