"""A list or an object that is stored as a text fails the checks of captions."""

import pytest

from tests.pipelines.projects import (
    command,
    save_image,
    save_recipe,
    select,
)


@pytest.fixture(autouse=True)
def in_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_a_list_that_is_stored_as_a_text_is_no_caption():
    texts = [
        '["A cat.", "A pet."]',
        "['A cat.']",
        '{"text": "A cat."}',
        "[Photo] A cat [2019]",
        "{cat}",
    ]
    for number, text in enumerate(texts):
        save_image(f"photos/{number}.png", number, caption=text)
    command("curate", save_recipe("photos", source={"caption_lines": "together"}))
    assert select("SELECT text FROM captions WHERE 'structured' IN checks") == sorted(texts[:3])
