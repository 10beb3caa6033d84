"""A run records its cost, and pays for each row once."""

import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.accounting import USED
from nextscale.pipelines.engine.pool import RunCosts
from nextscale.pipelines.tools.commands.cli import main
from tests.chat_server import chat_server, completion

NUM_PHOTOS = 8


def test_the_recorded_cost_includes_an_interrupted_attempt(
    photos: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests = []
    add_unit = RunCosts.add

    def respond(request: Any) -> tuple[int, bytes]:
        if request["max_tokens"] > 1:  # The check before a run asks for a single token.
            requests.append(json.dumps(request))
        # At the recipe's price, these 1,000 tokens cost 1.
        return 200, completion("An image of a thing that is on a table.", 100, 900)

    def interrupt_at_third_caption(costs: RunCosts, *arguments: Any) -> None:
        add_unit(costs, *arguments)
        if len(requests) == 3:
            raise KeyboardInterrupt

    with chat_server(respond) as url:
        caption = {"engine": "openai", "base_url": url, "model": "m", "concurrency": 1}
        recipe = {
            "dataset": "photos",
            "workspace": str(tmp_path / "workspace"),
            "sources": [{"name": "p", "kind": "folder", "path": str(photos)}],
            "scores": [{"name": "heuristics", "operators": ["clarity"]}],
            "captions": {"operator": caption, "pool": {"unit_rows": 1, "batch_rows": 1}},
            "prices": {"million_tokens": 1000},
        }
        path = tmp_path / "photos.yaml"
        path.write_text(yaml.safe_dump(recipe))
        USED["vlm_tokens"] += 100  # Earlier calls of the program must not be charged.
        with monkeypatch.context() as patch:
            patch.setattr(RunCosts, "add", interrupt_at_third_caption)
            # 130 is the conventional exit status after Ctrl-C.
            assert main(["curate", str(path)]) == 130
        assert main(["curate", str(path)]) == 0

    assert len(requests) == len(set(requests)) == NUM_PHOTOS
    storage = Storage(str(tmp_path / "workspace"))
    records = [storage.read_json(f"runs/{name}") for name in storage.names("runs")]
    assert sum(record.get("cost", 0) for record in records) == pytest.approx(NUM_PHOTOS)
