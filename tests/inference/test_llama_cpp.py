"""Captions, transitions and judges from the real server of llama.cpp."""

from collections.abc import Iterator

import pytest

import nextscale
from nextscale.infra import config
from nextscale.tests.inference.serving import serve_llama_cpp, write_recipe
from nextscale.tests.tools.init.starter_data import write_edit, write_event

pytestmark = pytest.mark.nightly

# The model describes the test images of a server's trial until it reaches its limit of tokens.
MAX_TOKENS = 100


@pytest.fixture(scope="module")
def base_url(smolvlm: str) -> Iterator[str]:
    with serve_llama_cpp(smolvlm) as url:
        yield url


def test_llama_cpp_writes_captions_and_answers_both_kinds_of_judges(
    base_url, smolvlm, photos, tmp_path
):
    model = {"engine": "openai", "model": smolvlm, "base_url": base_url}
    judge = model | {"use": "judge", "max_tokens": 120}
    # One judge answers in JSON, and the other chooses by the probabilities of tokens.
    with_schema = judge | {"prompt": "animal (1 to 5): Does it show an animal?", "reasons": "why"}
    with_logprobs = judge | {"prompt": "kind (cat | cup): What is this?", "logprobs": True}
    scores = [
        {"name": "rating", "operators": [with_schema]},
        {"name": "choice", "operators": [with_logprobs]},
    ]
    captions = {"operator": model | {"max_tokens": 40}}
    dataset = nextscale.open(write_recipe(tmp_path, photos, scores=scores, captions=captions))
    dataset.curate()

    rows = dataset.df().sort_values("location").to_dict("records")
    # `write_recipe` has created a source with the two photos cat.png and cup.png.
    for subject, row in zip(("cat", "cup"), rows, strict=True):
        assert subject in row["caption"]
        assert row["kind"] == subject
        assert 1 <= row["animal"] <= 5  # This small model follows the schema, but rates badly.


def test_the_video_starter_gets_an_answer_for_each_frame(base_url, smolvlm, photos, tmp_path):
    (tmp_path / "videos").mkdir()
    write_event(photos, tmp_path / "videos/event.mp4")
    output = tmp_path / "videos.yaml"
    nextscale.init("videos", tmp_path / "videos", output, server=base_url)
    # The server has one thread, and answers one request at a time.
    changes = {"transitions.operator.concurrency": 1, "transitions.operator.max_tokens": MAX_TOKENS}
    dataset = nextscale.open(output, changes)
    dataset.curate()

    [clip] = dataset.sql("SELECT * FROM captions JOIN frames USING (sample_id)").to_dict("records")
    # This small model may repeat the prompt. Such an answer is only among the `variants`.
    [[num_answers]] = dataset.sql(
        "SELECT list_count([t.text FOR t IN transitions]) + coalesce(len(variants), 0) "
        "FROM captions"
    ).to_numpy()
    assert num_answers >= clip["num_kept"] - 1 >= 2


def test_the_pair_starter_follows_the_ratings_of_the_judge(base_url, siglip2, photos, tmp_path):
    (tmp_path / "edits").mkdir()
    write_edit(photos, tmp_path / "edits")
    output = tmp_path / "pairs.yaml"
    nextscale.init("pairs", tmp_path / "edits", output, server=base_url)
    [judge] = config.read(output)["scores"][-1]["operators"]
    changes = {"scores.judge.operators": [judge | {"max_tokens": MAX_TOKENS}]}
    dataset = nextscale.open(output, changes)
    dataset.curate()

    [edit] = dataset.df().to_dict("records")
    assert edit["edit_direction"] > 0.04
    # This small model rates badly, so either decision may follow.
    rating = min(edit["edit_followed"], edit["edit_preserved"])
    assert 1 <= rating <= 5
    assert (edit["status"] == "kept") == (rating >= 4)
