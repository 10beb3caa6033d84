"""Rows of a query in all formats."""

import csv
import json

import pyarrow.parquet as pq
import pytest

from nextscale.tools.commands.cli import main

QUERY = "SELECT 1 AS number, 'a|b, \"c\"\nd' AS text, [1, 2] AS list, {'x': NULL} AS struct"


@pytest.fixture
def sql(tmp_path, capfdbinary):
    def run(*arguments):
        assert main(["sql", QUERY, "--workspace", str(tmp_path), *arguments]) == 0
        return capfdbinary.readouterr().out

    return run


def test_rows_are_written_as_text_json_markdown_csv_and_parquet(sql, tmp_path):
    """The fixture `sql` runs `QUERY`, whose text contains characters that need escaping."""
    assert "number" in sql().decode()
    row = {"number": 1, "text": 'a|b, "c"\nd', "list": [1, 2], "struct": {"x": None}}
    assert [json.loads(line) for line in sql("--format", "json").splitlines()] == [row]

    assert sql("--format", "markdown").decode().splitlines() == [
        "| number | text | list | struct |",
        "|---|---|---|---|",
        "| 1 | a\\|b, \"c\" d | [1, 2] | {'x': NULL} |",
    ]

    # With -o, the file's suffix selects the format.
    sql("-o", str(tmp_path / "rows.csv"))
    with open(tmp_path / "rows.csv", newline="") as file:
        assert list(csv.reader(file)) == [
            ["number", "text", "list", "struct"],
            ["1", row["text"], "[1, 2]", "{'x': NULL}"],
        ]
    # Numbers are not quoted.
    assert (tmp_path / "rows.csv").read_text().splitlines()[1].startswith("1,")

    sql("-o", str(tmp_path / "rows.parquet"))
    assert pq.read_table(tmp_path / "rows.parquet").to_pylist() == [row]


def test_a_query_can_read_a_file_only_through_the_option_table(tmp_path, capsys):
    (tmp_path / "ratings.csv").write_text("file,rating\na.jpg,5\nb.jpg,2\n")
    (tmp_path / "workspace").mkdir()
    command = ["sql", "SELECT avg(rating) AS mean FROM ratings", "-w", str(tmp_path / "workspace")]
    assert main([*command, "--format", "csv", "--table", f"{tmp_path}/ratings.csv"]) == 0
    assert capsys.readouterr().out == '"mean"\n3.5\n'

    # The file of the table does not exist.
    assert main([*command, "--table", f"ratings={tmp_path}/none.csv"]) == 2
    assert "none.csv: [Errno 2] No such file" in capsys.readouterr().err

    # A query that names the file directly is refused, with a hint to use --table.
    assert main(["sql", f"FROM '{tmp_path}/ratings.csv'", "-w", str(tmp_path / "workspace")]) == 2
    assert "--table FILE" in capsys.readouterr().err


def test_an_unknown_output_format_and_a_missing_folder_are_reported(tmp_path, capsys):
    for name, message in (("rows.xls", "set --format"), ("no/rows.csv", "No such file")):
        command = ["sql", "SELECT 1", "-w", str(tmp_path), "-o", str(tmp_path / name)]
        assert main(command) == 2
        assert message in capsys.readouterr().err


def test_a_query_of_a_missing_table_says_where_it_has_looked(tmp_path, capsys):
    assert main(["sql", "FROM results", "-w", str(tmp_path)]) == 2
    assert f"the workspace {tmp_path} has no table `results`" in capsys.readouterr().err


@pytest.mark.parametrize("condition", ['status = "kept"', "status=kept", 'status IN ("kept")'])
def test_a_text_without_single_quotes_gets_them_as_advice(tmp_path, capsys, condition):
    query = f"FROM (SELECT 'kept' AS status) WHERE {condition}"
    assert main(["sql", query, "-w", str(tmp_path)]) == 2
    assert "use single quotes, 'kept'" in capsys.readouterr().err
