"""`init` finds the layout of a dataset of which only some images were downloaded."""

import pytest

from tests.pipelines.projects import (
    command,
    save_image,
    save_rows,
    select,
)


@pytest.fixture(autouse=True)
def in_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_init_finds_the_rows_of_a_partial_download_in_any_shard():
    absent = [{"image": f"absent_{number}.png", "caption": "A man cooks."} for number in range(600)]
    for shard in range(6):
        present = [{"image": "cat.png", "caption": "A cat sleeps."}] if shard == 4 else []
        save_rows(f"data/tables/all-{shard}.jsonl", absent[shard * 10 :] + present)
    save_rows("data/tables/best.jsonl", absent * 2)
    save_image("data/images/cat.png", 0, side=256)
    command("init", "images", "data", "--offline", "-o", "data.yaml")
    command("curate", "data.yaml", "scores=[]", "decide.rules=[]", "duplicates=null")
    assert select("SELECT key, caption FROM samples", "workspace/data") == [
        ("images/cat.png", "A cat sleeps.")
    ]
