"""`stats` and `explain` fit on a screen, and `--full` has what they leave out."""

import json
import re
from pathlib import Path

import pytest

from nextscale.tools.reports.screen import Block, fit_blocks
from tests.pipelines.projects import command, save_image, save_recipe, select

SCREEN_LINES = 50
NUM_RULES = 30


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A dataset with many sources, rules and topics, of which each rule rejects something."""
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("screen"))
        for number in range(64):
            save_image(f"pool/{number % 2}/{number}.png", number, 64 + number, "Random colours.")
        sources = [{"name": f"source{n}", "kind": "folder", "path": f"pool/{n}"} for n in range(2)]
        rules = [{"name": f"r{n}", "keep": f"width <> {64 + n}"} for n in range(NUM_RULES)]
        rules.append({"name": "wide", "keep": "width < 125 AND clarity > 0"})
        scores = [{"name": "all", "operators": ["colour", "defects", "detail", "clarity"]}]
        decide = {"rules": rules, "balance": {"by": "key"}}
        command("curate", save_recipe("pool", sources=sources, scores=scores, decide=decide))
        return Path.cwd()


def test_stats_name_the_largest_losses_and_still_add_up(folder, monkeypatch):
    monkeypatch.chdir(folder)
    output = command("stats", "pool.yaml")
    assert len(output.splitlines()) < SCREEN_LINES

    # Each loss has its total, a percentage, and the count of each source.
    losses = re.findall(r"(?m)^(?:rejected|lost) .*? (\d+) +\S+% +(\d+) +(\d+)$", output)
    expected = select("SELECT count(*) FROM results WHERE status = 'rejected' GROUP BY source")
    total, *by_source = (sum(map(int, column)) for column in zip(*losses, strict=True))
    assert (total, sorted(by_source)) == (sum(expected), expected)
    assert re.search(r"(?m)^rejected wide +3 ", output)
    assert re.search(r"(?m)^score .*\nwidth .*\nclarity ", output)  # The rules read these scores.

    full = command("stats", "pool.yaml", "--full")
    assert len(re.findall(r"(?m)^rejected ", full)) == NUM_RULES + 1
    assert len(re.findall(r"(?m)^\d+\.png ", full)) == 64 - total


def test_stats_of_a_mixture_have_a_line_for_each_dataset(folder, monkeypatch):
    monkeypatch.chdir(folder)
    components = [{"name": "images", "recipe": "pool.yaml", "share": 1}]
    mixture = {"kind": "mixture", "name": "all", "workspace": "workspace", "components": components}
    Path("all.yaml").write_text(json.dumps(mixture))
    [num_kept] = select("SELECT count(*) FROM results WHERE status = 'kept'")
    assert re.search(rf"(?m)^pool +64 +{num_kept} .*3 rejected wide", command("stats", "all.yaml"))


def test_explain_has_the_scores_and_the_reason_on_a_screen(folder, monkeypatch):
    monkeypatch.chdir(folder)
    short, full = (command("explain", "pool.yaml", "63.png", *more) for more in ((), ("--full",)))
    assert len(short.splitlines()) < len(full.splitlines()) / 2
    assert "wide (width < 125 AND clarity > 0)" in short
    for name, value in re.findall(r"(?m)^  (\w+) +(\d+\.\d+)$", full):
        assert f"{name}={value}" in short


@pytest.mark.parametrize("max_lines", range(9, 35, 5))
def test_the_longest_blocks_are_cut_and_count_their_hidden_lines(max_lines):
    first, second = [f"a{n}" for n in range(20)], [f"b{n}" for n in range(10)]
    blocks = [Block(["x", "y"]), Block(first, min_lines=2), Block(second, 2, last_lines=["end"])]
    lines = list(fit_blocks(blocks, max_lines))
    assert len(lines) == min(max_lines, 33)
    assert (lines[:4], lines[-1]) == (["x", "y", "a0", "a1"], "end")
    hidden = [int(count) for count in re.findall(r"and (\d+) more lines", "\n".join(lines))]
    assert len(lines) - len(hidden) + sum(hidden) == 33
