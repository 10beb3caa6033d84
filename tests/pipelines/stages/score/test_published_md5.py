"""A rule compares the `md5` of a file with the published one."""

import hashlib
from pathlib import Path

import pytest

from tests.pipelines.projects import (
    command,
    save_image,
    save_recipe,
    save_rows,
    select,
)

KEPT = "SELECT key FROM results WHERE status = 'kept'"


@pytest.fixture(autouse=True)
def in_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_a_download_is_checked_against_its_published_md5():
    for name in "ab":
        save_image(f"photos/{name}.png", ord(name), caption="A pattern of colours.")
    md5 = hashlib.md5(Path("photos/a.png").read_bytes()).hexdigest()
    save_rows("photos/metadata.jsonl", [{"file_name": f"{name}.png", "md5": md5} for name in "ab"])
    rules = [{"name": "changed", "keep": "md5 = (metadata->>'md5')"}]
    scores = [{"name": "hashes", "operators": ["md5"]}]
    command("curate", save_recipe("photos", scores=scores, decide={"rules": rules}))
    assert select(KEPT) == ["a.png"]
