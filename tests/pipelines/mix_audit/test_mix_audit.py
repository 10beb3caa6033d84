"""An independent audit of the shards finds the recipe's fractions, and so does the packs' card."""

from dataclasses import replace
from pathlib import Path

import pytest

from nextscale.infra.store.storage import Storage
from nextscale.pipelines.summary.mix import load_mix, mix_warnings
from nextscale.tokenize_offline import text
from tests.chat_server import chat_server
from tests.pipelines.mix_audit import paper_mixtures, project
from tests.pipelines.mix_audit.shards import read_documents

# `webdataset` leaves its shards open.
pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore:unclosed file:ResourceWarning"),
]

NUM_IMAGES = 960


@pytest.fixture
def url(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    with chat_server(project.echo) as address:
        yield address


def check_stored_mix(table: str, prefix: str = "") -> None:
    """Compare the stored mix of the images with their shards."""
    documents = read_documents(Path("workspace", table), text.load().decode)
    images = documents[documents["modality"] == "images"]
    expected = {"dropped prompts": images["is_dropped"].dropna().mean()}
    for kind, column in {"task": "task", "topic": "topic", "caption style": "style"}.items():
        shares = images[column].value_counts(normalize=True)
        expected |= {f"{kind} {name}": share for name, share in shares.items()}
    for topic, rows in images.groupby("topic"):
        expected[f"task i2t in topic {topic}"] = (rows["task"] == "i2t").mean()

    storage = Storage("workspace")
    stored = {share.label.removeprefix(prefix): share for share in load_mix(storage, table)}
    assert {label: stored[label].packed for label in expected} == pytest.approx(expected)
    asked = {f"topic {name}": share for name, share in project.ASKED.shares["topic"].items()}
    asked |= {"task i2t": 0.1, "caption style short": 0.3, "dropped prompts": 0.1}
    asked |= {"self-correction noise": 0.6, "validation data": project.HOLD_OUT}
    assert {label: stored[label].asked for label in asked} == pytest.approx(asked, abs=1e-3)
    assert stored["self-correction noise"].packed == pytest.approx(0.6, abs=0.02)
    assert not list(mix_warnings(storage, table))


@pytest.mark.promise
def test_recipes_growth_and_mixtures_have_the_asked_mix(url) -> None:
    for name, faults in project.audit_recipes(NUM_IMAGES, url):
        assert not faults, name
        if name == "mixture":
            check_stored_mix("packs/all", prefix="images: ")
        else:
            check_stored_mix("packs/images-64")


@pytest.mark.nightly
@pytest.mark.usefixtures("ray_session")
def test_a_ray_dataset_has_the_asked_mix(url) -> None:
    assert not project.audit_ray_dataset(NUM_IMAGES, url)


@pytest.mark.promise
def test_all_mixtures_of_the_paper_are_balanced(url) -> None:
    photos = paper_mixtures.write_photos(url)
    for name, component in paper_mixtures.pack_mixtures():
        table = Path("workspace/packs", name)
        documents = read_documents(table, text.load().decode)
        expected = paper_mixtures.expect_topics(photos, component)
        if name != "alignment":
            assert documents["topic"].value_counts().to_dict() == expected, name
        asked = replace(project.ASKED, shares={"topic": dict.fromkeys(expected, 1 / len(expected))})
        assert not project.find_faults(str(table), asked, has_validation=False), name
        assert not list(mix_warnings(Storage("workspace"), f"packs/{name}"))

        # Each image is among the best of its own topic, whatever the scores of the others are.
        usable = photos[photos["side"] >= component["level"]]
        ranks = usable.groupby("topic")["aesthetic"].rank(ascending=False, pct=True)
        assert ranks[documents["number"].astype(int)].max() <= component.get("top", 1), name
