"""The stages on a Ray dataset share the stored answers of a workspace."""

import re
from pathlib import Path

import pyarrow as pa
import pytest
import ray

import nextscale
from nextscale.infra.errors import ServerUnavailableError
from nextscale.operators.vlm.client import HOW_TO_CONTINUE
from nextscale.pipelines.ray_data.steps import worker_errors
from tests.answers import CountingServer, draw_png, read_answers, write_tar
from tests.pipelines.projects import command, save_recipe
from tests.pipelines.ray_data.chains import LocalDataset

ROWS = pa.table({"path": [f"{n}.png" for n in range(16)], "bytes": list(map(draw_png, range(16)))})


@pytest.fixture
def server(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with CountingServer().serving() as counting_server:
        yield counting_server


def recaption(server, rows, **arguments):
    settings = server.captions(concurrency=1)["operator"]
    return nextscale.recaption_images(nextscale.add_ids(rows), settings, **arguments)


@pytest.mark.usefixtures("ray_session")
def test_an_interrupted_script_continues(server):
    def run():
        dataset = recaption(server, ray.data.from_arrow(ROWS), workspace="workspace")
        with worker_errors(dataset):
            return dataset.take_all()

    server.max_answers = 12
    with pytest.raises(ServerUnavailableError, match=re.escape(HOW_TO_CONTINUE)):
        run()
    server.max_answers = None
    assert len({row["text"] for row in run()}) == 16
    assert server.take_count() == 16


def test_a_script_without_a_workspace_does_not_promise_to_continue(server):
    server.max_answers = 3
    with pytest.raises(ServerUnavailableError, match="are lost: pass `workspace`"):
        recaption(server, LocalDataset(ROWS))


def test_a_script_and_a_recipe_share_answers_and_takedowns(server):
    recaption(server, LocalDataset(ROWS[:4]), workspace=Path("workspace"))
    write_tar("crawl/0.tar", range(2, 6))
    command("curate", save_recipe("crawl", "webdataset", captions=server.captions()))
    assert server.take_count() == 6

    command("forget", "crawl.yaml", "--where", "key LIKE '%00003'", "--verify")
    rows = recaption(server, LocalDataset(ROWS[:6]), workspace="workspace").rows.to_pylist()
    assert [row["error"] and row["error"]["type"] for row in rows].index("forgotten") == 3
    assert server.take_count() == 0
    assert len(read_answers("workspace")) == 5
