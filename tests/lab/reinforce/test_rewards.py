"""Rewards from servers that work, fail, or are restarted, and from functions."""

import json
import math
import sys
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from types import ModuleType

import numpy as np
import pytest

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError, PluginError
from nextscale.infra.image.pixels import decode
from nextscale.lab.reinforce.recipe import RewardSource
from nextscale.lab.reinforce.reward_operators import RewardOperators
from nextscale.lab.reinforce.reward_server import create_server
from nextscale.lab.reinforce.rewards import RatedGroup, check_rewards, rate_images
from nextscale.tools.commands.cli import main
from tests.guides.stand_ins import running

IMAGES = [np.full((32, 32, 3), value, np.uint8) for value in (0, 250)]


class Unreliable(BaseHTTPRequestHandler):
    """A reward server whose kind of failure is selected by the prompt."""

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        prompt = body["prompts"][0]
        count = len(body["images"])
        answers = {
            "nan": json.dumps({"a": [math.nan] * count}),
            "null": json.dumps({"a": [1, None]}),
            "short": json.dumps({"a": [1] * (count + 1)}),
            "text": "busy",
        }
        if prompt == "slow":
            return  # without an answer, as if the connection was lost
        data = answers.get(prompt, json.dumps({"a": [0.5] * count, "b": [1] * count})).encode()
        self.send_response(500 if prompt == "error" else 200)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, format: str, *args: object) -> None:
        pass


def test_only_the_groups_of_failed_requests_lose_their_rewards() -> None:
    # Each prompt selects a response of the server `Unreliable`.
    prompts = ["good", "nan", "null", "short", "text", "error", "slow"]
    with running(ThreadingHTTPServer(("127.0.0.1", 0), Unreliable)) as url:
        source = RewardSource(base_url=url, weights={"a": 1.0}, max_retries=0, wait_s=0.1)
        assert check_rewards([source]) == {"a": 1.0}
        groups = [RatedGroup(IMAGES, prompt) for prompt in prompts]
        values = [list(group["a"]) for group in rate_images(source, groups)]
        assert values[0] == [0.5, 0.5]
        # For "null", the server rates only the first of the two images.
        assert values[2][0] == 1.0
        # All other failures lose the rewards of both images.
        assert np.isnan([values[1], *values[3:]]).all()
        assert np.isnan(values[2][1])

        # Unknown and duplicate reward names are rejected before the training.
        with pytest.raises(ConfigError, match="does not return c: choose from a, b"):
            check_rewards([RewardSource(base_url=url, weights={"c": 1.0})])
        with pytest.raises(ConfigError, match="two sources have `a`"):
            check_rewards([source, source])


def test_a_run_waits_for_a_server_that_is_restarted(monkeypatch: pytest.MonkeyPatch) -> None:
    # Find an address on which no server listens.
    stopped = ThreadingHTTPServer(("127.0.0.1", 0), Unreliable)
    address = stopped.server_address
    stopped.server_close()
    started_servers = []

    def restart(*_: object) -> float:
        server = ThreadingHTTPServer(address, Unreliable)  # type: ignore[arg-type]
        Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        started_servers.append(server)
        return 0.0

    # The server starts when the client first waits for it.
    monkeypatch.setattr("nextscale.operators.vlm.client._choose_delay_s", restart)
    source = RewardSource(
        base_url=f"http://127.0.0.1:{address[1]}", weights={"a": 1.0}, max_retries=0
    )
    [values] = rate_images(source, [RatedGroup(IMAGES, "good")])
    # The server rates each image with 0.5 for the prompt "good".
    assert values["a"].tolist() == [0.5, 0.5]
    [server] = started_servers
    server.shutdown()
    server.server_close()


def test_the_server_runs_operators() -> None:
    operators = build(RewardOperators, {"operators": ["clarity", "colour"]})
    with running(create_server(operators, "127.0.0.1", 0)) as url:
        source = RewardSource(base_url=url, weights={"clarity": 1.0, "grey_fraction": 1.0})
        check_rewards([source])
        noise = np.random.default_rng(0).integers(0, 255, (64, 64, 3), np.uint8)
        # Rate a black image, enlarged to 64 x 64 pixels, and coloured noise.
        [values] = rate_images(
            source, [RatedGroup([IMAGES[0].repeat(2, 0).repeat(2, 1), noise], "noise")]
        )
        assert values["clarity"][0] < values["clarity"][1]
        assert values["grey_fraction"][0] > values["grey_fraction"][1]

    # An operator is rejected if no other operator writes its input column.
    with pytest.raises(ConfigError, match="TextRendering reads ocr_text: add the operator"):
        build(RewardOperators, {"operators": ["text_rendering"]})


def test_the_server_compares_edits_with_their_input(photos: Path) -> None:
    cat, cup = (
        decode((photos / n).read_bytes(), 256).rgb[:256, :256]
        for n in ("chelsea.png", "coffee.png")
    )
    edited = cat.copy()
    edited[:128, :128] = (0, 0, 255)
    operators = build(RewardOperators, {"operators": ["clarity", "pair_changes"]})
    with running(create_server(operators, "127.0.0.1", 0)) as url:
        source = RewardSource(base_url=url, weights={"changed_fraction": -1.0})
        # The set contains False for prompts without input images, and True for prompts with them.
        with pytest.raises(ConfigError, match="set applies_to: with_inputs"):
            check_rewards([source], {False, True})
        source = replace(source, applies_to="with_inputs")
        with pytest.raises(ConfigError, match="none applies to the prompts without input images"):
            check_rewards([source], {False, True})
        check_rewards([source], {True})
        # The first group has no input images. The second has the inputs `cat` and `cup`.
        groups = [RatedGroup([cat], "A cat."), RatedGroup([cat, edited], "Paint it.", [cat, cup])]
        image_rewards, edit_rewards = rate_images(source, groups)
    assert image_rewards == {}
    # The edit paints one quarter of the first input image.
    assert edit_rewards["changed_fraction"] == pytest.approx([0, 0.25], abs=0.02)


def test_mistakes_are_reported_before_the_server_starts(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    # The operator's model does not exist.
    encoder = "{model: 'local-dir:missing'}"
    (tmp_path / "a.yaml").write_text(
        f"kind: rewards\noperators: [{{use: similarity, encoder: {encoder}}}]"
    )
    assert main(["model", "serve-rewards", str(tmp_path / "a.yaml")]) == 2
    assert "a.yaml: model 'missing' is not a folder" in capsys.readouterr().err

    # Another server already uses the port.
    (tmp_path / "b.yaml").write_text("kind: rewards\noperators: [clarity]")
    with ThreadingHTTPServer(("127.0.0.1", 0), Unreliable) as other:
        port = str(other.server_port)
        assert main(["model", "serve-rewards", str(tmp_path / "b.yaml"), "--port", port]) == 2
    assert f"cannot listen on 127.0.0.1:{port}: Address" in capsys.readouterr().err


def test_a_python_function_can_compute_rewards_and_its_errors_are_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    module = ModuleType("my_rewards")
    monkeypatch.setitem(sys.modules, "my_rewards", module)
    code = "def bright(images, prompts):\n    return {'bright': [i.mean() for i in images]}\n"
    exec(code + "def wrong(images, prompts):\n    return 1 / 0\n", module.__dict__)
    source = RewardSource(function="my_rewards:bright", weights={"bright": 1.0})
    assert check_rewards([source]) == {"bright": 1.0}
    # The two images are filled with the values 0 and 250.
    assert rate_images(source, [RatedGroup(IMAGES, "x")])[0]["bright"].tolist() == [0, 250]
    with pytest.raises(PluginError, match="my_rewards:wrong failed: ZeroDivisionError"):
        rate_images(
            RewardSource(function="my_rewards:wrong", weights={"x": 1.0}), [RatedGroup(IMAGES, "x")]
        )
    with pytest.raises(ConfigError, match="set either `base_url` or `function`"):
        RewardSource(weights={"x": 1.0})
