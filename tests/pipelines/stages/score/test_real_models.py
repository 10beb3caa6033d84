"""`nextscale init` and `curate` with published SigLIP 2 and SmolVLM."""

import shutil

import pytest

from nextscale.infra.sql import catalog
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.tools.commands.cli import main
from tests.conftest import published

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("siglip2")]
TOPICS = {"astronaut.png": "human", "chelsea.png": "animal", "coffee.png": "food"}


@pytest.fixture
def curate(photos, tmp_path, monkeypatch):
    """Returns a function that curates the folder `photos`, and returns the database."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "photos").mkdir()

    def run(options, overrides):
        assert main(["init", "images", "photos", *options]) == 0
        cheap = ["scores.models.pool.workers=1", "encoder.batch_rows=1"]
        assert main(["curate", "images.yaml", *cheap, *overrides]) == 0
        return catalog.connect(load_recipe("images.yaml").storage)

    return run


@pytest.mark.usefixtures("keep_models")
def test_the_starter_finds_topics_and_a_wrong_caption_but_no_false_copies(curate, photos, tmp_path):
    # The captions are a correct one, a trigger word and a wrong one.
    captions = ["AN ASTRONAUT IN AN ORANGE SUIT", "ohwx", "A red bus in a street."]
    for name, caption in zip(TOPICS, captions, strict=True):
        shutil.copy(photos / name, "photos")
        (tmp_path / "photos" / name).with_suffix(".txt").write_text(caption)
    con = curate([], [])

    # Only the astronaut shows a human, and only its caption describes the image. The limit of 0.08
    # is above the starter's threshold of 0.05 for matching captions.
    sql = (
        "SELECT key, score_topic, topic_human > 0.6, caption_similarity > 0.08 "
        "FROM scores ORDER BY key"
    )
    assert con.sql(sql).fetchall() == [
        ("astronaut.png", "human", True, True),
        ("chelsea.png", "animal", False, False),
        ("coffee.png", "food", False, False),
    ]

    sql = "SELECT subtopic FROM scores WHERE score_topic != 'human' ORDER BY key"
    assert con.sql(sql).fetchall() == [("cat",), ("hot drink",)]

    # The trigger word is also dissimilar, but the rule exempts short captions.
    sql = "SELECT key FROM results WHERE list_contains(failed_rules, 'wrong_caption')"
    assert con.sql(sql).fetchall() == [("coffee.png",)]

    # Each of the three images is in its own group, so none is a duplicate.
    sql = "SELECT count(DISTINCT duplicate_group) FROM duplicates_cropped"
    assert con.sql(sql).fetchall() == [(3,)]


@pytest.mark.usefixtures("keep_models")
def test_general_captions_trigger_words_and_tags_are_not_wrong(curate, photos, tmp_path):
    captions = [
        "in the style of TOK, highly detailed",
        "no humans, animal focus, whiskers, green eyes, highres",
        "catalogue image, studio lighting",
    ]
    for name, caption in zip(TOPICS, captions, strict=True):
        shutil.copy(photos / name, "photos")
        (tmp_path / "photos" / name).with_suffix(".txt").write_text(caption)
    # All three images are kept, although a caption has a very low similarity.
    sql = "SELECT count(*), min(caption_similarity) < 0.05 FROM results WHERE status = 'kept'"
    # Similarities below 0.05 fail the starter's threshold for SigLIP 2.
    assert curate([], []).sql(sql).fetchall() == [(3, True)]


@pytest.mark.nightly
def test_a_local_model_captions_and_judges_images(curate, photos, smolvlm):
    for name in ("chelsea.png", "coffee.png"):
        shutil.copy(photos / name, "photos")
    # The rubric defines the column `kind`, its three possible answers, and the question.
    rubric = "kind (a bus | a cat | a cup): What does the image show?"
    judge = f"{{use: judge, engine: transformers, model: {smolvlm}, prompt: '{rubric}'}}"
    overrides = [f"scores.models.operators=[{judge}]", "decide.rules=[]", "captions.pool.workers=1"]
    overrides.append("duplicates=null")
    con = curate(["--captions"], overrides)
    assert con.sql("SELECT kind FROM scores ORDER BY key").fetchall() == [("a cat",), ("a cup",)]

    # Each caption names the subject of its image.
    sql = "SELECT lower(text) FROM captions JOIN samples USING (sample_id) ORDER BY key"
    [(cat_caption,), (cup_caption,)] = con.sql(sql).fetchall()
    assert "cat" in cat_caption
    assert "cup" in cup_caption
    assert con.sql("SELECT DISTINCT status FROM results").fetchall() == [("kept",)]

    # The run that wrote the captions has recorded a plausible CPU time.
    sql = "SELECT cpu_s, duration_s FROM runs WHERE \"table\" LIKE 'captions/%'"
    [(cpu_s, duration_s)] = con.sql(sql).fetchall()
    assert 0 < cpu_s < duration_s


@pytest.mark.nightly
def test_the_starter_drops_its_models_wrong_caption_of_a_real_clip(assets, tmp_path, monkeypatch):
    """The flower is red, and the model takes its leaves for "purple petals"."""
    # This provides the model that the starter uses for captions.
    published("HuggingFaceTB/SmolVLM2-500M-Video-Instruct")
    monkeypatch.chdir(tmp_path)
    assert main(["init", "videos", str(assets / "videos/flower_bloom.mp4")]) == 0

    def write_texts(*overrides):
        assert main(["curate", "videos.yaml", "decide.rules=[]", *overrides]) == 0
        with catalog.connect(load_recipe("videos.yaml").storage) as con:
            return con.sql("SELECT text, transitions FROM captions").fetchall()

    [(text, transitions)] = write_texts("transitions.operator.min_match=null")
    assert "flower" in text
    assert "purple petals" in text
    assert transitions == []
    assert write_texts() == [(None, [])]
