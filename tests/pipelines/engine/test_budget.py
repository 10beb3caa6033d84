"""A run stops at its budget, and its continuation only pays for the rest."""

import json
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import yaml

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.accounting import USED, USES, Account, Prices, charge_to
from nextscale.pipelines.commands.cli import main
from nextscale.pipelines.engine.budget import Allowance
from nextscale.pipelines.engine.pool import Pool, RunCosts
from tests.chat_server import chat_server, completion


@pytest.mark.usefixtures("ray_session")
def test_a_run_stops_at_its_budget(
    photos: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    requests, lock = [], threading.Lock()

    def respond(request: Any) -> tuple[int, bytes]:
        if request["max_tokens"] > 1:  # not the check before a run
            with lock:
                requests.append(json.dumps(request))
        return 200, completion("An image of a thing that is on a table.", 100, 900)

    def curate(*overrides: str) -> tuple[int, str]:
        status = main(["curate", str(tmp_path / "photos.yaml"), *overrides])
        return status, capsys.readouterr().err.splitlines()[-1]

    with chat_server(respond) as url:
        caption = {"engine": "openai", "base_url": url, "model": "m", "concurrency": 1}
        recipe = {
            "dataset": "photos",
            "workspace": str(tmp_path / "workspace"),
            "sources": [{"name": "p", "kind": "folder", "path": str(photos)}],
            "scores": [{"name": "heuristics", "operators": ["clarity"]}],
            "captions": {"operator": caption, "pool": {"unit_rows": 1, "batch_rows": 1}},
            "prices": {"million_tokens": 1000, "budget": 2.5},  # each caption costs 1
        }
        (tmp_path / "photos.yaml").write_text(yaml.safe_dump(recipe))
        USED["vlm_tokens"] += 100  # of an operator that the program has called before
        status, message = curate()
        assert status == 2
        assert "this run has cost 3.00 of 2.50 (captions/photos: 3.00)" in message
        assert "increase `prices.budget`" in message
        assert len(requests) == 3
        # A killed run may leave a temporary file.
        Storage(str(tmp_path / "workspace")).write("spent/photos/captions/x.json.tmp-1", b"")
        assert curate() == (status, message)  # an interrupted run does not get a new budget
        assert len(requests) == 3
        assert curate("prices.budget=50")[0] == 0
        assert len(requests) == len({*requests}) == 8  # no caption is paid for twice
    storage = Storage(str(tmp_path / "workspace"))
    assert not storage.names("spent")  # new data has the full budget
    records = [storage.read_json(f"runs/{name}") for name in storage.names("runs")]
    assert sum(record.get("cost", 0) for record in records) == pytest.approx(8)


def test_rounds_grow_until_the_budget_limits_them(tmp_path: Path) -> None:
    storage, costs, sizes = Storage(str(tmp_path)), RunCosts(), list[int]()
    costs.files = [(storage, "spent/d/scores/a/1.json")]
    phase: Any = SimpleNamespace(pool=Pool(), operators=())
    unit = dict.fromkeys(USES, 0.0) | {"reserved_cpu_s": 3600.0}  # costs 1
    with charge_to(Account("r", "d", Prices(cpu_hour=1, budget=100))):
        allowance = Allowance(storage, phase, costs)
        while sum(sizes) < 100:
            sizes.append(allowance.start_round(num_workers=2))
            for _ in range(sizes[-1]):
                costs.add_amounts(unit)
                allowance.add(unit)
        with pytest.raises(ConfigError, match="stopped at the budget"):
            allowance.start_round(num_workers=2)
    assert sizes == [2, 8, 40, 50]
