"""`workspace retry --type bad_answer` only asks again for the answers that fail a check."""

import pytest

from tests.chat_server import chat_server, completion
from tests.pipelines.projects import (
    command,
    save_image,
    save_recipe,
    select,
)


@pytest.fixture(autouse=True)
def in_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_a_retry_asks_only_for_the_answers_that_fail_a_check(monkeypatch):
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    good, bad = "A sharp photograph shows its subject in soft daylight.", "!" * 200
    answers = [good, bad, good, bad]
    for number in range(4):
        save_image(f"photos/{number}.png", number)
    with chat_server(lambda _: (200, completion(answers.pop()))) as url:
        operator = {"engine": "openai", "base_url": url, "model": "m"}
        rules = [{"name": "bad_caption", "keep": "len(checks) = 0"}]
        recipe = save_recipe("photos", captions={"operator": operator, "rules": rules})
        command("curate", recipe)
        # The server is still broken during the first retry, and half repaired during the second.
        for next_answers, num_kept in (([bad, bad], 2), ([good, bad], 3), ([good], 4), ([], 4)):
            answers += next_answers
            output = command("workspace", "retry", recipe, "--type", "bad_answer")
            assert not answers, output
            assert select("SELECT segments[1].text FROM documents") == [good] * num_kept
    assert select("SELECT count(*) FROM captions WHERE error IS NOT NULL") == [0]
