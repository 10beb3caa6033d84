"""`nextscale workspace diff` compares two versions of the decisions and captions."""

import csv
import time
from dataclasses import replace
from datetime import datetime

import pytest
from PIL import Image

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.tables import records
from nextscale.infra.tables.records import load_record, record_at
from nextscale.pipelines.commands.cli import main
from nextscale.pipelines.decisions.decide import Decide
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.reports.diff import diff
from nextscale.pipelines.reports.sql import parse_time


def test_changed_decisions_are_counted_and_shown(curated, curate_here, capsys):
    before_s = time.time()
    old_record = load_record(curated.storage, "decisions/mixed")
    # Before any change, every table reports 0 changed rows.
    assert not [line for line in diff(curated.storage, before_s) if not line.endswith("0 changed")]

    # A new rule creates a second version, which the diff compares with the first.
    curate_here(replace(curated, decide=Decide(rules=(Rule(name="wide", keep="width > 480"),))))
    changed_s = time.time()
    assert record_at(curated.storage, "decisions/mixed", before_s) == old_record
    assert record_at(curated.storage, "decisions/mixed", changed_s) != old_record
    lines = list(diff(curated.storage, before_s))
    [summary_line] = [line for line in lines if line.startswith("decisions/mixed: ")]
    assert summary_line.startswith("decisions/mixed: 0 added, 0 removed, ")
    assert not summary_line.endswith(" 0 changed")
    assert "  changed  below_level.webp: kept -> rejected wide" in lines

    # Before the table existed, its first version counts.
    lines = list(diff(curated.storage, before_s - 365 * 24 * 3600))
    assert "decisions/mixed: created since, compared with its oldest stored version" in lines
    assert summary_line in lines

    # SQL can read the same versions, also after the first rules are restored.
    curate_here(curated)
    query = "SELECT count(*) FROM results WHERE dataset = 'mixed' AND reason = 'wide'"
    for at_s, is_rejected in ((before_s, False), (changed_s, True), (None, False)):
        with catalog.connect(curated.storage, at_s=at_s) as con:
            assert bool(con.execute(query).fetchall()[0][0]) == is_rejected
    assert record_at(curated.storage, "decisions/mixed", before_s) == old_record

    # A time before the first version is an error, and so is a deleted version.
    sql_command = ["sql", "FROM decisions", "-w", curated.workspace, "--as-of"]
    assert main([*sql_command, "365d"]) == 2
    assert "--as-of 365d: no table of the query existed then" in capsys.readouterr().err
    for name in curated.storage.names("decisions/mixed/_versions"):
        curated.storage.remove(f"decisions/mixed/_versions/{name}")
    assert main([*sql_command, datetime.fromtimestamp(changed_s).isoformat()]) == 2
    # The message continues with the date, whose year starts with 20.
    assert "the version of decisions/mixed at 20" in capsys.readouterr().err
    diff_command = ["workspace", "diff", "-w", curated.workspace, "--since"]
    assert main([*diff_command, datetime.fromtimestamp(changed_s).isoformat()]) == 2
    assert "the version of decisions/mixed at 20" in capsys.readouterr().err

    # All tables were created in the last year.
    assert main([*diff_command, "365d"]) == 0
    assert "decisions/mixed: created since\n" in capsys.readouterr().out


def test_all_changed_rows_are_written(recipe, curate_here, tmp_path):
    folder = tmp_path / "images"
    folder.mkdir()
    for number in range(9):
        Image.new("RGB", (20 + number, 20)).save(folder / f"{number}.png")
        (folder / f"{number}.txt").write_text("black")
    source = replace(recipe.sources[0], path=str(folder))
    recipe = replace(recipe, sources=(source,), decide=Decide())
    curate_here(recipe)

    # After this time, one file is renamed and a rule is added.
    since = datetime.now().isoformat()
    (folder / "8.png").rename(folder / "9.png")
    curate_here(replace(recipe, decide=Decide(rules=(Rule(name="wide", keep="width > 26"),))))

    command = ["workspace", "diff", "-w", recipe.workspace, "--since", since, "-o"]
    # The format .txt is not supported, so the exit status is 2.
    assert main([*command, str(tmp_path / "changes.txt")]) == 2
    assert main([*command, str(tmp_path / "changes.csv")]) == 0
    with (tmp_path / "changes.csv").open() as file:
        rows = [row for row in csv.DictReader(file) if row["table"] == "decisions/mixed"]
    # The images 0 to 6 are 20 to 26 pixels wide, so the new rule rejects them.
    assert [(row["key"], row["change"], row["old"], row["new"]) for row in rows] == [
        *((f"{number}.png", "changed", "kept", "rejected wide") for number in range(7)),
        ("8.png", "removed", "kept", ""),
        ("9.png", "added", "", "kept"),
    ]


def test_the_first_version_is_found_on_a_slow_store(curated, curate_here, monkeypatch):
    """A run is logged before its table replaces the old version, which takes time on S3."""
    save_record = records.save_record

    def save_slowly(storage, record):
        time.sleep(0.02)
        save_record(storage, record)

    curated.storage.remove("decisions/mixed/_versions")
    monkeypatch.setattr(records, "save_record", save_slowly)
    curate_here(replace(curated, decide=Decide(rules=(Rule(name="slow", keep="width > 480"),))))
    lines = list(diff(curated.storage, since_s=0))
    curate_here(curated)  # Other tests share the workspace.
    assert "  changed  below_level.webp: kept -> rejected slow" in lines


def test_durations_and_dates_are_parsed_and_invalid_arguments_are_reported(capsys, tmp_path):
    # The second argument is the current time in seconds.
    assert parse_time("2d", 1e6) == 1e6 - 2 * 24 * 3600
    assert parse_time("12h", 1e6) == 1e6 - 12 * 3600
    assert parse_time("1970-01-02T00:00+00:00", 0.0) == 24 * 3600
    with pytest.raises(ConfigError, match=r"--since is 'yesterday': write 7d, 12h, or a time"):
        parse_time("yesterday", 0.0)

    # This workspace does not exist.
    assert main(["workspace", "diff", "-w", str(tmp_path / "nothing")]) == 2
