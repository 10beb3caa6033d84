"""`init videos --paper` on a table like that of Koala-36M decodes as little as possible."""

import csv
from collections import Counter
from pathlib import Path

import pytest

import nextscale
from nextscale.operators.video.clip_probe import ClipProbe
from nextscale.pipelines.stages.context import Run
from nextscale.pipelines.stages.filter_and_resample import filter_and_resample
from nextscale.pipelines.stages.index_sources.index_sources import index_sources
from nextscale.pipelines.stages.score.score import score
from nextscale.tools.commands.cli import main
from tests.chat_server import chat_server, completion
from tests.pipelines.conftest import this_process
from tests.scenes import query
from tests.tools.init.starter_data import write_pan

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("data_folder")]

# The clarity, aesthetics and motion of the clip that starts at each second.
SCORES = {
    0: (0.9, 4.8, 30),
    2: (0.9, 4.8, 4),
    4: (0.7, 4.8, 30),
    6: (0.9, 4.3, 30),
    8: ("", "", ""),
    10: ("", "", ""),
}


@pytest.mark.nightly
def test_given_scores_apply_before_decoding_and_ours_judge_the_other_rows(
    photo,
    siglip2,
    monkeypatch,
    capsys,
):
    write_pan("long", photo, 0, 12)
    with open("data/clips.csv", "w", newline="") as file:
        table = csv.writer(file)
        table.writerow(["videoID", "timestamp", "clarity_score", "aesthetic_score", "motion_score"])
        table.writerows(["long", [start, start + 2], *scores] for start, scores in SCORES.items())
    with chat_server(lambda _: (200, completion("A cup of coffee on a table."))) as url:
        assert main(["init", "videos", "data", "--paper", "--server", url]) == 0
    assert "motion_score > 4" in capsys.readouterr().out

    decodes = Counter()
    open_clip = ClipProbe._open

    def count(probe, location):
        decodes[location["start_s"] or 0] += 1
        return open_clip(probe, location)

    def decide(*changes):
        """Return the reason for the clip at each second, and which clips were decoded."""
        decodes.clear()
        recipe = nextscale.load_recipe("videos.yaml", [*without_copies, *changes])
        run = Run(recipe)
        with this_process():
            filter_and_resample(run, score(run, index_sources(run)))
        sql = "SELECT coalesce(start_s, 0), reason FROM results JOIN samples USING (sample_id)"
        return dict(query(recipe, sql)), dict(decodes)

    monkeypatch.setattr(ClipProbe, "_open", count)
    assert "shots:" not in Path("videos.yaml").read_text()
    without_copies = ["hold_out=0", "decide.balance=null", "decide.rules.duplicate.keep='true'"]
    reasons, decoded = decide()
    assert decoded == {0: 1, 8: 1, 10: 1}
    assert [reasons[start] for start in (0, 2, 4, 6)] == [None, "slow", "unclear", "ugly"]
    assert {reasons[8], reasons[10]} == {None, "clarity"}

    reasons, decoded = decide("decide.rules.slow.keep='true'")
    assert (reasons[2], decoded) == (None, {2: 1})
