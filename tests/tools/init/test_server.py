"""`nextscale init --server` turns on captions, transitions and the judge."""

from pathlib import Path

import pytest

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.pipelines.summary.rejections import loss_lines
from nextscale.tests.chat_server import MODEL, chat_server, completion
from nextscale.tools.init import init
from tests.tools.init.starter_data import save_photo, write_edit, write_event

pytestmark = pytest.mark.usefixtures("data_folder")


TEXT = "A face moves to the right."


@pytest.fixture
def url():
    with chat_server(lambda _: (200, completion(TEXT))) as url:
        yield url


@pytest.fixture(autouse=True)
def no_models(monkeypatch):
    monkeypatch.setattr(init, "check", lambda *_, **__: None)  # It would load the models.


def create(media, **options):
    path, notes = init.create_recipe(media, "data", offline=True, **options)
    return nextscale.load_recipe(path), "\n".join(notes)


@pytest.mark.parametrize("has_server", [True, False])
def test_only_a_server_writes_a_text_before_each_frame(url, photos, curate_here, has_server):
    write_event(photos, Path("data/event.mp4"))
    recipe, notes = create("videos", server=url if has_server else None)
    curate_here(recipe)
    query = "SELECT [s.kind FOR s IN segments] FROM documents"
    [(kinds,)] = nextscale.connect(recipe).sql(query).fetchall()
    num_frames = kinds.count("image")
    assert num_frames >= 3
    assert kinds == (["text", "image"] if has_server else ["image"]) * num_frames

    # Only `init` recommends a server, and the runs of its recipe do not repeat it.
    assert ("use --server" in notes) != has_server
    assert not any("between" in line for line in loss_lines(recipe))


def test_a_recipe_that_expects_texts_between_frames_without_a_model_gets_a_remark():
    Path("data/a.mp4").write_bytes(b"x")
    _, notes = create("videos")
    assert "no texts between their frames" in notes
    recipe = nextscale.load_recipe("videos.yaml", {"transitions.operator.between_frames": True})
    assert any("no texts between its frames" in remark for remark in recipe.remarks)


def test_the_server_captions_images(url, photo):
    save_photo("cup", photo)
    recipe, notes = create("images", server=f"{url}/")
    caption = recipe.captions.operator
    assert (caption.base_url, caption.model, caption.keep_given) == (url, MODEL, True)
    assert MODEL in notes


def test_the_server_judges_edits(url, photos):
    write_edit(photos, Path("data"))
    recipe, _ = create("pairs", server=url)
    [judge] = recipe.scores[-1].operators
    assert (judge.base_url, judge.model) == (url, MODEL)
    assert "bad_edit" in [rule.name for rule in recipe.decide.rules]


def test_the_model_of_a_server_is_not_looked_up_on_the_hub():
    assert init.pin_models('    model: "lab/seer"\n') == '    model: "lab/seer"\n'


def test_mistakes_are_reported_before_a_recipe_is_written(url):
    mistakes = [
        ("videos", {"server": url.removesuffix("/v1")}, "ends in /v1"),
        ("videos", {"server": "http://127.0.0.1:9/v1"}, "start the server"),
        ("videos", {"server": "http://me:secret@host/v1"}, "^--server is not an address like"),
        ("videos", {"server": "http://host:99999/v1"}, "^--server is not an address like"),
        ("videos", {"server": url, "captions": False}, "remove an option"),
        ("texts", {"server": url}, "--server is for"),
    ]
    for media, options, message in mistakes:
        with pytest.raises(ConfigError, match=message):
            init.create_recipe(media, "data", **options)
    assert not list(Path().glob("*.yaml"))
