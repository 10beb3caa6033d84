"""Situations that data teams have reported for other tools, from the commands to the results."""

import hashlib
import json
import random
from pathlib import Path

import pytest

from tests.chat_server import chat_server, completion
from tests.pipelines.projects import (
    COPY_RULE,
    HASHES,
    command,
    save_image,
    save_recipe,
    save_rows,
    select,
)
from tests.pipelines.sources.source_files import IMAGE_A, IMAGE_B, IMAGE_C, jsonl, parquet

KEPT = "SELECT key FROM results WHERE status = 'kept'"


@pytest.fixture(autouse=True)
def in_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_a_reference_rejects_its_copies_even_if_they_are_better():
    save_image("old/small.png", 1, side=48)
    save_image("old/other.png", 2)
    for name, seed in (("copy", 1), ("fresh", 3)):
        save_image(f"new/{name}.png", seed, side=128, caption="A pattern of colours.")
    sources = [{"name": name, "kind": "folder", "path": name} for name in ("new", "old")]
    sources[1]["reference"] = True
    rules = [{"name": "small", "keep": "width >= 64"}, COPY_RULE]
    scores = [{"name": "first", "operators": ["clarity"]}, HASHES]
    command(
        "curate",
        save_recipe("new", sources=sources, scores=scores, duplicates={}, decide={"rules": rules}),
    )
    assert select("SELECT key, reason FROM results WHERE status = 'rejected'") == [
        ("copy.png", "copy"),
        ("other.png", "reference_source"),
        ("small.png", "reference_source"),
    ]
    assert select(KEPT) == ["fresh.png"]


def test_a_rule_on_the_source_does_not_outrank_a_preference_for_another():
    words = random.Random(0).choices(range(10**6), k=300)
    texts = [" ".join(map(str, words[start : start + 100])) for start in (0, 100, 200)]
    save_rows("old/0.jsonl", [{"id": "a", "text": texts[0]}, {"id": "b", "text": texts[1]}])
    save_rows("new/0.jsonl", [{"id": "same", "text": texts[0]}, {"id": "fresh", "text": texts[2]}])
    sources = [
        {"name": name, "kind": "jsonl", "path": name, "key_column": "id"} for name in ("old", "new")
    ]
    rules = [
        {"name": "copy", "keep": "NOT exact_duplicate"},
        {"name": "old", "keep": "source = 'new'"},
    ]
    duplicates = {"prefer": ["(source = 'old')::INT"]}
    command(
        "curate",
        save_recipe(
            "new", media="text", sources=sources, duplicates=duplicates, decide={"rules": rules}
        ),
    )
    assert select(KEPT) == ["fresh"]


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


@pytest.mark.parametrize("kind", ["parquet", "jsonl"])
def test_a_list_of_instructions_is_a_session_and_keeps_its_other_wordings(kind):
    steps = [["Make it darker", "Darken it"], ["Make it brighter", "Brighten it"]]
    files = {"a.png": IMAGE_A, "b.png": IMAGE_B, "c.png": IMAGE_C}
    images = list(files.values() if kind == "parquet" else files)
    rows = [
        {"image_list": images, "instruction_list": steps},
        {"image_list": images[::-1], "instruction_list": [["Combine both"]]},
        {"image_list": images[:2], "instruction_list": [["Too"], ["many"]]},
    ]
    Path("edits").mkdir()
    for name, data in (
        files | {f"0.{kind}": (parquet if kind == "parquet" else jsonl)(*rows)}
    ).items():
        Path("edits", name).write_bytes(data)
    command("curate", save_recipe("edits", kind, {"format": "echo4o"}, media="pair"))

    sha = {name: hashlib.sha256(data).hexdigest() for name, data in files.items()}
    assert select("SELECT caption, input_hashes, sha256 FROM results WHERE status <> 'failed'") == [
        ("Combine both", [sha["c.png"], sha["b.png"]], sha["a.png"]),
        ("Make it brighter", [sha["b.png"]], sha["c.png"]),
        ("Make it darker", [sha["a.png"]], sha["b.png"]),
    ]
    assert select("SELECT failed_type FROM results WHERE status = 'failed'") == ["no_pair"] * 2
    [metadata] = select("SELECT metadata FROM samples WHERE caption = 'Make it darker'")
    assert json.loads(metadata)["instruction_list"] == steps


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


def test_a_download_is_checked_against_its_published_md5():
    for name in "ab":
        save_image(f"photos/{name}.png", ord(name), caption="A pattern of colours.")
    md5 = hashlib.md5(Path("photos/a.png").read_bytes()).hexdigest()
    save_rows("photos/metadata.jsonl", [{"file_name": f"{name}.png", "md5": md5} for name in "ab"])
    rules = [{"name": "changed", "keep": "md5 = (metadata->>'md5')"}]
    scores = [{"name": "hashes", "operators": ["md5"]}]
    command("curate", save_recipe("photos", scores=scores, decide={"rules": rules}))
    assert select(KEPT) == ["a.png"]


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
