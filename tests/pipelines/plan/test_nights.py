"""Ordinary nights never stop, and in random ones the plan and the comparison are true."""

import random
import re
from collections import Counter
from pathlib import Path
from unittest import mock

import pytest

from nextscale.examples.own_tokenizer import MosaicNetwork
from nextscale.pipelines.plan import guard
from tests.answers import CountingServer
from tests.pipelines.projects import command, save_image, save_recipe, save_rows, select

MOSAIC = {"tokenizer": "nextscale.examples.own_tokenizer:Mosaic", "tokenize": {}}
PACK = {"outdated": "remove"}
DECIDE = {
    "rules": [
        {"name": "word", "keep": "caption IS DISTINCT FROM 'Spam'"},
        {"name": "best", "top": 0.7, "by": "file_bytes"},
    ]
}

pytestmark = pytest.mark.usefixtures("without_summaries")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.nightly
@pytest.mark.parametrize("removed", ["oldest", "random"])
def test_thirty_nights_that_gain_and_lose_two_percent_need_no_consent(removed):
    rng = random.Random(0)
    best = {"name": "best", "top": 0.7, "by": "(key::INTEGER * 7919) % 101"}
    decide = {"rules": [best], "balance": {"by": "least(right(key, 1), '5')", "cap": 20}}
    sections = {"media": "text", "decide": decide, "tokenize": {}, "pack": PACK}
    recipe = save_recipe("notes", "jsonl", {"key_column": "id"}, **sections)
    numbers = list(range(200))
    for night in range(31):
        save_rows("notes/0.jsonl", [{"id": number, "text": f"Note {number}"} for number in numbers])
        command("pack", recipe)
        for _ in range(4):
            numbers.pop(0 if removed == "oldest" else rng.randrange(len(numbers)))
        numbers += range(200 + 4 * night, 204 + 4 * night)


def change_files(rng, night):
    """Add, delete, replace and recaption images. Some have no caption, and some are spam."""
    for index, path in enumerate(sorted(Path("pool").glob("*.png"))):
        caption = path.with_suffix(".txt")
        [change] = rng.choices(["none", "delete", "replace", "caption"], [7, 1, 1, 2])
        if change == "delete":
            path.unlink()
            caption.unlink(missing_ok=True)
        elif change == "replace":
            save_image(path, [night, index, 1])
        elif change == "caption":
            caption.write_text(rng.choice(["Spam", f"Colours of night {night}"]))
    for index in range(rng.choice([0, 2, 8]) if night else 24):
        save_image(
            f"pool/{night}-{index}.png", [night, index, 0], caption=rng.choice([None, "Hues"])
        )


def read_state():
    rows = select("SELECT key, status = 'kept', failed_rules, caption FROM results")
    return {
        key: {
            "is_kept": is_kept,
            "is_outranked": not is_kept and "word" not in rules,
            "caption": caption,
            # The rule for captions comes before the scores, so nothing reads these files.
            "bytes": None if "word" in rules else Path("pool", key).read_bytes(),
        }
        for key, is_kept, rules, caption in rows
    }


def compare_by_hand(old, new):
    """Return the count of each fate, and the number of kept samples that are lost."""
    counts = Counter(added=len(new.keys() - old.keys()), deleted=len(old.keys() - new.keys()))
    left = []
    for key in old.keys() & new.keys():
        before, after = old[key], new[key]
        if before["is_kept"] and not after["is_kept"]:
            left.append(after)
        elif after["is_kept"] and not before["is_kept"]:
            counts["newly kept"] += 1
        elif before["bytes"] and after["bytes"] and before["bytes"] != after["bytes"]:
            counts["replaced"] += 1
        elif after["is_kept"] and before["caption"] != after["caption"]:
            counts["recaptioned"] += 1

    arrivals = [new[key] for key in new.keys() - old.keys()]
    counts["displaced"] = min(
        sum(row["is_outranked"] for row in left),
        sum(row["is_kept"] for row in arrivals) + counts["newly kept"],
        sum(row["is_kept"] or row["is_outranked"] for row in arrivals),
    )
    counts["newly rejected"] = len(left) - counts["displaced"]
    num_deleted = sum(old[key]["is_kept"] for key in old.keys() - new.keys())
    return +counts, num_deleted + counts["newly rejected"]


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(4))
def test_random_nights_do_what_their_plan_says_and_since_agrees_with_the_results(seed, monkeypatch):
    rng = random.Random(seed)
    planned = {}

    def remember(changes, *, yes):
        planned.update({item.name: item for item in changes if "before it" not in item.cause})

    monkeypatch.setattr(guard, "approve", remember)
    encode = mock.create_autospec(MosaicNetwork.encode, side_effect=MosaicNetwork.encode)
    monkeypatch.setattr(MosaicNetwork, "encode", encode)
    with CountingServer().serving() as server:
        old = {}
        for night in range(4):
            change_files(rng, night)
            captions = server.captions(prompt=rng.choice(["Name it.", "Show it."]), keep_given=True)
            decide = DECIDE | {"balance": {"by": "source", "cap": 12}}
            recipe = save_recipe("pool", captions=captions, decide=decide, pack=PACK, **MOSAIC)
            planned.clear()
            server.paid.clear()
            encode.reset_mock()
            with mock.patch("nextscale.pipelines.run.approve"):
                command("curate", recipe, "max_lost=0")
            num_requests = getattr(planned.get("captions/pool"), "num_requests", 0)
            num_lost = getattr(planned.get("dataset pool"), "num_lost", 0)
            announced = re.findall(r"(\d+) images? to encode", command("status", recipe))
            command("pack", recipe, "max_lost=1", "--yes", f"--tag=v{night}")
            assert sum(map(int, announced)) == encode.call_count

            new = read_state()
            if night:
                assert num_requests == len(server.paid)
                line = command("stats", recipe, "--since", f"v{night - 1}").splitlines()[1]
                counts = Counter({fate: int(n) for n, fate in re.findall(r"(\d+) ([a-z ]+)", line)})
                assert (+counts, num_lost) == compare_by_hand(old, new)
            old = new
