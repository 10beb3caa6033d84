"""Compare the column names that views share with the list in the reference of tables."""

import re
from collections import defaultdict

import duckdb

from docs.tools.tables_doc import OPERATORS, TABLES, TEXT, needs_parameters

# These views have the columns of another view by construction.
COPIES = re.compile(r"videos|links|unjoined|archives|token_noise_variants|scores_\w+")


def list_scores() -> set[str]:
    """Return the columns of the built-in operators that do not fill a table of their own."""
    tables = [{field.name for field in schema} for *_, schema in TABLES]
    scores = set()
    for operator in map(OPERATORS.find, OPERATORS.names()):
        if needs_parameters(operator):
            continue
        names = set(operator().writes.names)
        writes_captions = "engine" in names
        if not writes_captions and not any(names <= columns for columns in tables):
            scores |= names
    return scores


def assert_shared_columns_are_documented(con: duckdb.DuckDBPyConnection) -> None:
    """Fail if several views have a name that the reference does not define with this type."""
    section = TEXT.partition("## Shared columns")[2].partition("<!--")[0]
    documented = {}
    for names, type_ in re.findall(r"^\| ([\w, ]+) \| (\S+) \|", section, re.MULTILINE):
        documented |= dict.fromkeys(names.split(", "), type_.upper())

    scores = list_scores()
    views_by_name = defaultdict(set, {name: {"scores"} for name in scores})
    columns = "SELECT table_name, column_name, data_type FROM duckdb_columns() WHERE NOT internal"
    for view, name, type_ in con.sql(columns).fetchall():
        is_joined_score = view == "results" and name in scores
        if name in documented:
            assert type_.partition("(")[0] == documented[name], f"{view}.{name} is {type_}"
        elif not COPIES.fullmatch(view) and not is_joined_score:
            views_by_name[name].add("duplicates" if view.startswith("duplicates_") else view)

    shared = {name: views for name, views in views_by_name.items() if len(views) > 1}
    assert not shared, f"rename these columns, or define them in tables.md: {shared}"
