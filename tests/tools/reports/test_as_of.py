"""`nextscale sql --as-of` reads earlier versions of the tables."""

import time
from dataclasses import replace
from datetime import datetime

import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.tables.records import load_record, record_at
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.settings import Decide
from nextscale.tools.commands.cli import main
from nextscale.tools.reports.sql import parse_time


def test_a_query_sees_the_decisions_of_its_time(curated, curate_here, capsys):
    before_s = time.time()
    old_record = load_record(curated.storage, "decisions/mixed")

    # A new rule creates a second version.
    curate_here(replace(curated, decide=Decide(rules=(Rule(name="wide", keep="width > 480"),))))
    changed_s = time.time()
    assert record_at(curated.storage, "decisions/mixed", before_s) == old_record
    assert record_at(curated.storage, "decisions/mixed", changed_s) != old_record

    # SQL can read the same versions, also after the first rules are restored.
    curate_here(curated)
    query = "SELECT count(*) FROM results WHERE dataset = 'mixed' AND reason = 'wide'"
    for at_s, is_rejected in ((before_s, False), (changed_s, True), (None, False)):
        with catalog.connect(replace(curated.storage, as_of=at_s)) as con:
            assert bool(con.execute(query).fetchall()[0][0]) == is_rejected
    assert record_at(curated.storage, "decisions/mixed", before_s) == old_record

    # A time before the first version is an error, and so is a deleted version.
    sql_command = ["sql", "FROM decisions", "-w", curated.workspace, "--as-of"]
    assert main([*sql_command, "365d"]) == 2
    assert "--as-of 365d" in capsys.readouterr().err
    for name in curated.storage.names("decisions/mixed/_versions"):
        curated.storage.remove(f"decisions/mixed/_versions/{name}")
    assert main([*sql_command, datetime.fromtimestamp(changed_s).isoformat()]) == 2
    # The message continues with the date, whose year starts with 20.
    assert "decisions/mixed at 20" in capsys.readouterr().err


def test_durations_and_dates_are_parsed_and_other_texts_are_refused():
    # The second argument is the current time in seconds.
    assert parse_time("2d", 1e6) == 1e6 - 2 * 24 * 3600
    assert parse_time("12h", 1e6) == 1e6 - 12 * 3600
    assert parse_time("1970-01-02T00:00+00:00", 0.0) == 24 * 3600
    with pytest.raises(ConfigError, match=r"--as-of is 'yesterday': write 7d, 12h, or a time"):
        parse_time("yesterday", 0.0)
