"""Several machines without a Ray cluster divide a run, and write the same bytes as one machine."""

import json
import subprocess
import sys

import pytest
import ray

from nextscale.infra.config import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.leases import is_held, list_leases
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.cli import main
from nextscale.pipelines.engine import shares
from nextscale.pipelines.engine.shares import RunShare, parse_share
from nextscale.pipelines.engine.status import state_of
from nextscale.pipelines.engine.table import hold_table
from nextscale.pipelines.recipes.load import load_recipe

OTHER_MACHINE = """
import sys
from nextscale.pipelines.cli import main
from nextscale.pipelines.engine import shares
shares.POLL_S = shares.REPORT_EVERY_S = 0.1
sys.exit(main())
"""


def versions_of(storage):
    return {r.table: [part.version for part in r.parts] for r in catalog.records(storage)}


@pytest.mark.slow
def test_two_machines_divide_a_run(photos, tmp_path, curate_here, ray_session, capsys, monkeypatch):
    """The other machine is a process with its own workers. A third one never starts."""

    def recipe(name):
        tree = {
            "dataset": "photos",
            "workspace": str(tmp_path / name),
            "sources": [{"name": "a", "kind": "folder", "path": str(photos), "part_rows": 3}],
            "scores": [{"name": "heuristics", "operators": ["clarity"]}],
            "decide": {"rules": [{"name": "best", "top": 0.7, "by": "clarity"}]},
        }
        path = tmp_path / f"{name}.yaml"
        path.write_text(json.dumps(tree))  # JSON is YAML
        return str(path)

    arguments = ["curate", recipe("shared"), "--share"]
    command = [sys.executable, "-c", OTHER_MACHINE, *arguments, "2/3", "--ray"]
    address = ray.get_runtime_context().gcs_address
    other = subprocess.Popen([*command, address], stderr=subprocess.PIPE, text=True)
    monkeypatch.setattr(shares, "POLL_S", 0.1)
    monkeypatch.setattr(shares, "REPORT_EVERY_S", 0.1)
    try:
        assert main([*arguments, "1/3"]) == 0
        outputs = [capsys.readouterr().err, other.communicate(timeout=240)[1]]
    finally:
        other.kill()
    assert other.returncode == 0, outputs
    curate_here(load_recipe(recipe("alone")))
    shared = Storage(str(tmp_path / "shared"))
    assert versions_of(shared) == versions_of(Storage(str(tmp_path / "alone")))
    assert len(versions_of(shared)["scores/a/heuristics"]) > 2
    # Each machine has computed some of the rows.
    assert all("scores/a/heuristics" in output for output in outputs)


def test_shares_are_disjoint_and_complete():
    parts = range(20)
    owners = [[share for share in (1, 2, 3) if RunShare(share, 3).has(part)] for part in parts]
    assert all(len(owner) == 1 for owner in owners)
    assert parse_share("3/32") == RunShare(3, 32)
    for text in ("0/3", "4/3", "3", "a/b", "1/0", "-1/3"):
        with pytest.raises(ConfigError, match="--share"):
            parse_share(text)


def test_each_share_holds_a_lease(tmp_path):
    """So that `forget` and `gc` do not change a table that several machines compute."""
    storage, table = Storage(str(tmp_path)), TableRecord("scores/a/b", "", "spec", "id", ())
    with hold_table(storage, table, "1/2"), hold_table(storage, table, "2/2"):
        assert is_held(storage, table.table)
        assert len(list_leases(storage)) == 2
        assert state_of(storage, table, None).reason == "a run is computing it"
    assert not is_held(storage, table.table)


def test_wait_until(monkeypatch, capsys):
    monkeypatch.setattr(shares, "POLL_S", 0.001)
    monkeypatch.setattr(shares, "REPORT_EVERY_S", 0.0)
    values, calls = [None, None, "found"], []
    assert shares.wait_until("waiting", lambda: values.pop(0), lambda: calls.append(1)) == "found"
    assert capsys.readouterr().err == "  waiting\n" * 2
    assert calls == [1, 1]
