"""A run records its cost, and pays for each row once."""

import json
import signal
import threading
from pathlib import Path
from typing import Any

import pytest
import yaml

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.accounting import USED
from nextscale.tools.commands.cli import main
from tests.chat_server import chat_server, completion

NUM_PHOTOS = 8


def test_the_recorded_cost_includes_an_interrupted_attempt(photos: Path, tmp_path: Path) -> None:
    requests = []
    has_stopped = threading.Event()

    def respond(request: Any) -> tuple[int, bytes]:
        if len(requests) == 3 and not has_stopped.is_set():
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
            has_stopped.wait()
            return 503, b""
        requests.append(json.dumps(request))
        # At the recipe's price, these 1,000 tokens cost 1.
        return 200, completion("An image of a thing that is on a table.", 100, 900)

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
        # 130 is the conventional exit status after Ctrl-C.
        assert main(["curate", str(path)]) == 130
        has_stopped.set()
        assert main(["curate", str(path)]) == 0

    assert len(requests) == len(set(requests)) == NUM_PHOTOS
    storage = Storage(str(tmp_path / "workspace"))
    records = [storage.read_json(f"runs/{name}") for name in storage.names("runs")]
    assert sum(record.get("cost", 0) for record in records) == pytest.approx(NUM_PHOTOS)
