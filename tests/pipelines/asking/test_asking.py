"""The requests of whole runs: outages, early stops, resuming, and answers that are paid once."""

import gc
import itertools
import json
import logging
import random
import re
import subprocess
import sys
import threading
from collections import Counter

import numpy as np
import pytest
import ray
import yaml
from PIL import Image

import nextscale
from nextscale.infra.errors import ConfigError, FailedRowsError, ServerUnavailableError
from nextscale.operators.vlm import trial
from nextscale.pipelines.asking import ask_worker
from nextscale.pipelines.recipes.built_in import PAPER_IMAGES
from nextscale.pipelines.stages.context import Run
from nextscale.pipelines.stages.index_sources.index_sources import index_sources
from nextscale.pipelines.stages.score.score import score
from nextscale.tools.commands.cli import main
from tests.answers import read_answers
from tests.chat_server import answer_trial, chat_server, completion, width_of_image
from tests.clusters.servers import wait_until
from tests.simulated_server import SimulatedServer
from tests.tiers import nightly_except

WIDTH = 64  # Image number n is n pixels wider, which identifies it in a request.


def write_images(folder, numbers):
    (folder / "images").mkdir(exist_ok=True)
    for number in numbers:
        pixels = np.random.default_rng(number).integers(0, 256, (4, 4, 3), np.uint8)
        image = Image.fromarray(pixels).resize((WIDTH + number, 64))
        image.save(folder / f"images/{number}.png", compress_level=0)
        (folder / f"images/{number}.txt").write_text(f"Our picture {number}")


def write_recipe(folder, url, num_images, part_rows=10, sections=None, **settings):
    folder.mkdir(exist_ok=True)
    write_images(folder, range(num_images))
    recipe = {
        "dataset": "d",
        "workspace": "workspace",
        "sources": [{"name": "s", "kind": "folder", "path": "images", "part_rows": part_rows}],
        "scores": [],
        "captions": {
            "operator": {"engine": "openai", "base_url": url, "model": "m", **settings},
            "rules": [{"name": "bad_caption", "keep": "len(checks) = 0"}],
        },
        "documents": {"level": 64},
    }
    (folder / "recipe.yaml").write_text(json.dumps(recipe | (sections or {})))
    return str(folder / "recipe.yaml")


def number_in(request):
    return width_of_image(request) - WIDTH


def truncated(text):
    return json.dumps(
        {"choices": [{"message": {"content": text}, "finish_reason": "length"}]}
    ).encode()


class Model:
    """Describes each image by its number, and counts its answers."""

    def __init__(self):
        self.answered = Counter()
        self.override = lambda number, request: None

    def __call__(self, request):
        if trial_answer := answer_trial(request):
            return 200, trial_answer
        number = number_in(request)
        self.answered[number] += 1
        return self.override(number, request) or (200, completion(describe(number)))


def describe(number):
    return f"Coloured patches with the number {number}."


def texts_of(recipe):
    rows = nextscale.open(recipe).sql(
        "SELECT key, text FROM captions JOIN samples USING (sample_id)"
    )
    return {int(key.removesuffix(".png")): text for key, text in rows.itertuples(index=False)}


def all_described(num_images):
    return {number: describe(number) for number in range(num_images)}


@pytest.fixture
def model():
    return Model()


@pytest.fixture
def server(model):
    with SimulatedServer(model).serving() as server:
        yield server


@pytest.fixture
def without_pauses():
    """Collecting a large process may take so long that an answered request times out."""
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("without_pauses")
@pytest.mark.parametrize("seed", [0, *nightly_except(range(1, 20), 1, 2, 3, 4)])
@pytest.mark.promise
def test_random_faults_give_the_tables_of_an_undisturbed_run(
    tmp_path, model, server, seed, monkeypatch
):
    monkeypatch.setattr(trial, "DELAYS_S", (0.05,) * 20)
    rng = random.Random(seed)
    faults = ("restart", "hang", "429", "503", None)
    server.draw_fault = lambda _: rng.choices(faults, (4, 2, 6, 6, 82))[0]
    server.draw_latency_s = lambda: rng.expovariate(100)
    server.restart_s = 0.1
    answers = []

    def record(number, request):
        if number == 7:
            return 400, b"too odd"
        answers.append((number, server.counts["resets"]))
        return None

    model.override = record
    recipe = write_recipe(tmp_path, server.url, 60, part_rows=20, timeout_s=2.0)
    nextscale.open(recipe).curate()

    sql = "SELECT key, status, reason, caption FROM results"
    rows = {key: rest for key, *rest in nextscale.open(recipe).sql(sql).fillna("").to_numpy()}
    assert rows.pop("7.png")[:2] == ["failed", "caption:http_400"]
    assert rows == {f"{n}.png": ["kept", "", describe(n)] for n in range(60) if n != 7}
    assert sum(server.counts[fault] for fault in faults[:-1]) >= 3
    # An answer is only repeated if a restart has broken its connection while it was sent.
    assert len(answers) == len(set(answers))


def test_a_long_outage_stops_the_run_which_then_resumes(tmp_path, model, caplog, monkeypatch):
    monkeypatch.setattr("nextscale.operators.vlm.client.NOTICE_S", 0.1)
    is_down = threading.Event()
    model.override = lambda number, request: is_down.set() if model.answered.total() == 8 else None

    def respond(request):
        return (502, b"Bad Gateway") if is_down.is_set() else model(request)

    with chat_server(respond, hides_trials=False) as url:
        recipe = write_recipe(tmp_path, url, 20, wait_s=0.5, concurrency=1)
        with pytest.raises(ServerUnavailableError, match=r" 0\.5 s.*HTTP 502"):
            nextscale.open(recipe).curate()
        assert f"{url} (HTTP 502: Bad Gateway)" in caplog.text
        is_down.clear()
        nextscale.open(recipe).curate()
    assert texts_of(recipe) == all_described(20)
    assert set(model.answered.values()) == {1}


def test_a_slow_answer_delays_no_other_batch_or_part(tmp_path, model):
    def wait_for_all_others(number, request):
        if model.answered.total() == 5:
            wait_until(lambda: len(model.answered) == 90, timeout_s=60)

    model.override = wait_for_all_others
    with chat_server(model) as url:
        recipe = write_recipe(tmp_path, url, 90, part_rows=30)
        nextscale.open(recipe, {"captions.pool": {"batch_rows": 4, "unit_rows": 8}}).curate()
    assert texts_of(recipe) == all_described(90)
    assert set(model.answered.values()) == {1}
    assert not list(tmp_path.glob("workspace/captions/d/_units/asked/**/*.pq"))


def test_a_second_server_takes_over_from_one_that_dies(tmp_path, model, server):
    other_model = Model()
    with SimulatedServer(other_model, restart_s=1e6).serving() as other:
        other.draw_fault = lambda _: "restart" if other_model.answered.total() >= 3 else None
        server.draw_latency_s = other.draw_latency_s = lambda: 0.02
        recipe = write_recipe(tmp_path, [server.url, other.url], 30, wait_s=20)
        nextscale.open(recipe).curate()
    assert other.counts["restart"]
    assert texts_of(recipe) == all_described(30)


def test_unusable_answers_stop_the_run_and_are_requested_again(tmp_path, model, server):
    def fail_later(number, request):
        return (200, truncated("Let me think about")) if model.answered.total() > 20 else None

    model.override = fail_later
    recipe = write_recipe(tmp_path, server.url, 200, part_rows=50)
    with pytest.raises(FailedRowsError, match=r"`truncated`.*'Let me think about'"):
        nextscale.open(recipe).curate()
    assert model.answered.total() < 170

    model.override = lambda number, request: None
    model.answered.clear()
    nextscale.open(recipe).curate()
    assert texts_of(recipe) == all_described(200)
    assert model.answered.total() == 180


@pytest.mark.nightly
def test_texts_that_fit_no_image_stop_the_run_at_the_hundredth(tmp_path, model, server, siglip2):
    model.override = lambda number, request: (200, completion(f"A cat chases {number} mice."))
    recipe = write_recipe(tmp_path, server.url, 150, 50, {"encoder": {"model": siglip2}})
    with pytest.raises(FailedRowsError, match=r"`mismatch`.*'A cat chases"):
        nextscale.open(recipe).curate()
    assert model.answered.total() < 100
    assert not read_answers(tmp_path / "workspace")


def test_a_higher_limit_only_repeats_truncated_answers(tmp_path, model, server, caplog):
    def cut_three(number, request):
        return (
            (200, truncated("Coloured patches"))
            if number < 3 and request["max_tokens"] < 900
            else None
        )

    model.override = cut_three
    recipe = write_recipe(tmp_path, server.url, 101, part_rows=101)
    nextscale.open(recipe).curate()
    # The three images keep their given captions, and the summary and SQL show why.
    assert texts_of(recipe)[2] == "Our picture 2"
    assert re.search(r"`truncated`.* 3 keep", caplog.text)
    sql = "SELECT variants[1].checks[1] AS name FROM captions WHERE engine = 'given'"
    assert list(nextscale.open(recipe).sql(sql)["name"]) == ["truncated"] * 3

    # More than 100 answers would need a confirmation if they were paid again.
    model.answered.clear()
    nextscale.open(recipe, {"captions.operator.max_tokens": 900}).curate()
    assert model.answered == {0: 1, 1: 1, 2: 1}
    assert texts_of(recipe) == all_described(101)
    with pytest.raises(ConfigError, match=" 101 answers"):
        nextscale.open(recipe, {"captions.operator.max_tokens": 5}).curate()


def test_a_retry_finds_bad_answers_in_a_part_that_has_changed(tmp_path, model, server):
    model.override = lambda number, _: (200, completion("**" + "!" * 30)) if number == 2 else None
    recipe = write_recipe(tmp_path, server.url, 5)
    nextscale.open(recipe).curate()

    model.override = lambda number, request: None
    model.answered.clear()
    (tmp_path / "images/4.png").unlink()
    write_images(tmp_path, [5])
    assert main(["workspace", "retry", recipe]) == 0
    assert model.answered == {2: 1, 5: 1}
    assert texts_of(recipe) == {number: describe(number) for number in (0, 1, 2, 3, 5)}


def test_questions_that_have_failed_before_never_stop_a_run(tmp_path, model, server):
    model.override = lambda number, _: (200, truncated("Patches")) if number % 2 else None
    recipe = write_recipe(tmp_path, server.url, 110, part_rows=110)
    nextscale.open(recipe).curate()
    assert main(["workspace", "retry", recipe]) == 0
    nextscale.open(recipe, {"captions.operator.max_tokens": 900}).curate()
    assert model.answered == {number: 3 if number % 2 else 1 for number in range(110)}


def test_any_run_finishes_a_retry_that_an_outage_has_stopped(tmp_path, model, server):
    model.override = lambda number, _: (200, truncated("Patches")) if number == 2 else None
    recipe = write_recipe(tmp_path, server.url, 4, wait_s=0.1)
    nextscale.open(recipe).curate()
    server.draw_fault = lambda _: "503"
    assert main(["workspace", "retry", recipe]) != 0

    server.draw_fault = lambda _: None
    model.override = lambda number, request: None
    model.answered.clear()
    nextscale.open(recipe).curate()
    assert model.answered == {2: 1}
    assert texts_of(recipe) == all_described(4)
    assert len(nextscale.open(recipe).sql("FROM documents")) == 4


def test_an_answer_that_the_server_has_broken_off_is_not_used(tmp_path, model, server):
    def break_off(number, request):
        reason = (b"abort", b"content_filter")[number]
        return 200, truncated("Coloured patches that lie on the").replace(b"length", reason)

    model.override = break_off
    dataset = nextscale.open(write_recipe(tmp_path, server.url, 2))
    dataset.curate()
    rows = dataset.sql("SELECT reason, caption FROM results ORDER BY key").fillna("")
    assert rows["reason"].tolist() == ["caption:disconnected", ""]
    assert rows["caption"][1] == "Our picture 1"


def test_a_resumed_run_does_not_decode_finished_spans(tmp_path, model, server, monkeypatch):
    recipe = write_recipe(tmp_path, server.url, 30)
    model.override = lambda number, request: (400, b"too odd") if number == 3 else None
    with monkeypatch.context() as patch:
        patch.setattr("nextscale.operators.vlm.caption.Caption.__call__", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            nextscale.open(recipe).curate()

    monkeypatch.setattr(ask_worker.AskWorker, "ask", None)
    nextscale.open(recipe).curate()
    assert set(model.answered.values()) == {1}
    assert list(
        nextscale.open(recipe).sql("SELECT key FROM results WHERE status = 'failed'").key
    ) == ["3.png"]


def test_a_failed_request_of_the_second_judge_in_a_group_is_sent_once(tmp_path, model, server):
    def refuse_second_judge(number, request):
        if "Bright?" in json.dumps(request):
            return 400, b"too odd"
        return 200, completion(json.dumps({"reasons": "None.", "size": 3}))

    model.override = refuse_second_judge
    judge = {"use": "judge", "base_url": server.url, "model": "m"}
    judges = [
        judge | {"reasons": "size_reasons", "prompt": "size (1 to 5): Big?"},
        judge | {"reasons": "light_reasons", "prompt": "light (1 to 5): Bright?"},
    ]
    sections = {"scores": [{"name": "judges", "operators": judges}]}
    run = Run(nextscale.load_recipe(write_recipe(tmp_path, server.url, 1, sections=sections)))
    [scores] = score(run, index_sources(run)).groups["s"]
    assert scores.num_failed == 1
    # The server has received one request from each judge.
    assert model.answered == {0: 2}


@pytest.mark.integration
def test_a_killed_run_keeps_the_answers_that_it_has_saved(tmp_path, model, server):
    server.draw_fault = lambda _: "hang" if model.answered.total() >= 12 else None
    recipe = write_recipe(tmp_path, server.url, 30, part_rows=30, concurrency=1)
    with subprocess.Popen([sys.executable, "-m", "nextscale", "curate", recipe]) as run:
        wait_until(lambda: server.counts["hang"])
        wait_until(lambda: list(tmp_path.glob("workspace/answers/*.parquet")))
        run.kill()

    server.draw_fault = lambda _: None
    assert main(["curate", recipe]) == 0
    assert texts_of(recipe) == all_described(30)
    assert set(model.answered.values()) == {1}


@pytest.mark.integration
@pytest.mark.usefixtures("ray_session")
def test_actors_ask_for_a_judge_and_for_captions_through_a_restart(tmp_path, model, server, caplog):
    def judge_too(number, request):
        rating = json.dumps({"reasons": "None.", "size": 1 + number % 5})
        return (200, completion(rating)) if "response_format" in request else None

    model.override = judge_too
    counter = itertools.count()
    server.draw_fault = lambda request: (
        "restart" if not answer_trial(request) and next(counter) == 30 else None
    )
    judge = {"use": "judge", "base_url": server.url, "model": "m", "prompt": "size (1 to 5): Big?"}
    scores = {"scores": [{"name": "judge", "operators": ["colour", judge]}]}
    recipe = write_recipe(tmp_path, server.url, 20, sections=scores)
    with caplog.at_level(logging.INFO, "nextscale"):
        nextscale.open(recipe, {"captions.pool.workers": 2}).curate()
    assert texts_of(recipe) == all_described(20)
    assert nextscale.open(recipe).sql("SELECT sum(size) AS n FROM scores").n[0] == 60
    assert server.counts["restart"] == 1
    assert "20 answers" in caplog.text


@pytest.mark.integration
@pytest.mark.usefixtures("ray_session")
def test_the_requests_of_a_ray_dataset_flow_across_its_blocks(tmp_path, model):
    def wait_for_all_others(number, request):
        if model.answered.total() == 5:
            wait_until(lambda: len(model.answered) == 300, timeout_s=120)
        return (200, truncated("Coloured patches")) if number == 9 else None

    model.override = wait_for_all_others
    write_images(tmp_path, range(300))
    files = [(tmp_path / f"images/{number}.png").read_bytes() for number in range(300)]
    items = [{"n": n, "bytes": file, "caption": f"Our picture {n}"} for n, file in enumerate(files)]
    with chat_server(model) as url:
        rows = ray.data.from_items(items, override_num_blocks=1)
        rows = nextscale.recaption_images(rows, {"engine": "openai", "base_url": url, "model": "m"})
        rows = rows.take_all()
    assert {row["n"]: row["text"] for row in rows} == all_described(300) | {9: "Our picture 9"}
    assert set(model.answered.values()) == {1}
    assert "_answers" not in rows[0]


@pytest.mark.integration
def test_an_address_that_another_node_cannot_reach_stops_the_run_before_any_work(
    tmp_path, server, second_node, monkeypatch
):
    # Both nodes are on this machine, so the server vanishes after the driver's trial instead.
    server.restart_s = 1e6
    requests = []

    def vanish_at_repeat(request):  # The other node repeats the first request of the trial.
        requests.append(request)
        return "restart" if requests.count(requests[0]) > 1 else None

    server.draw_fault = vanish_at_repeat
    recipe = write_recipe(tmp_path, server.url.replace("127.0.0.1", "localhost"), 2, wait_s=1)
    with pytest.raises(ConfigError, match=r"node .*localhost.* itself"):
        nextscale.open(recipe).curate()
    assert not (tmp_path / "workspace/samples").exists()


def test_all_built_in_recipes_ask_one_address_for_one_model():
    def find_servers(value):
        if isinstance(value, dict) and "base_url" in value:
            yield value["base_url"], value["model"]
        if isinstance(value, dict | list):
            for item in value.values() if isinstance(value, dict) else value:
                yield from find_servers(item)

    files = [path for path in PAPER_IMAGES.parent.rglob("*.yaml") if path.stem != "reinforce"]
    servers = [
        server for path in files for server in find_servers(yaml.safe_load(path.read_text()))
    ]
    assert len(servers) >= 6
    # One server writes and judges all texts, and another one edits images.
    addresses, models = zip(*servers, strict=True)
    assert len(set(servers)) == len(set(addresses)) == len(set(models)) == 2
