"""Each row of the table in docs/guides/lifecycle.md states the work that its change causes."""

import json
import re
from collections import Counter
from pathlib import Path

import pytest

import nextscale
from nextscale.operators.image.perceptual_hash import PerceptualHash
from nextscale.tokenize_offline import codes
from tests.answers import CountingServer
from tests.pipelines.mix_audit.project import PAPER
from tests.pipelines.projects import command, save_image, save_recipe, select

pytestmark = pytest.mark.integration

GUIDE = (Path(__file__).parents[3] / "docs/guides/lifecycle.md").read_text(encoding="utf-8")
TABLE = re.search(r"(?m)^\| you \|.*\n.*\n((?:\|.*\n)+)", GUIDE)[1]
ROWS = [[cell.strip() for cell in line.split("|")[1:-1]] for line in TABLE.splitlines()]
# The rule rejects the map, and the paper's resampling keeps two images of each other subject.
SUBJECTS = ["food"] * 2 + ["cars"] * 2 + ["people"] * 7 + ["maps"] + ["food", "cars", "people"]
NUM_IMAGES = {"none": 0, "the moved": 2, "the new": 3}
NUM_SEEN = 12
NUM_KEPT = 6
KEPT = "SELECT key FROM results WHERE status = 'kept'"
PACKS = "workspace/packs/photos-64"


@pytest.fixture
def server(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with CountingServer().serving() as counting_server:
        yield counting_server


@pytest.fixture
def work(monkeypatch):
    """The number of images that were scored, and of those that were encoded."""
    counts = Counter()
    score = PerceptualHash.__call__
    encode = codes.encode_features

    def count_scores(operator, batch):
        counts["scores"] += len(batch)
        return score(operator, batch)

    def count_codes(network, images, *arguments):
        counts["codes"] += len(images)
        return encode(network, images, *arguments)

    monkeypatch.setattr(PerceptualHash, "__call__", count_scores)
    monkeypatch.setattr(codes, "encode_features", count_codes)
    return counts


def write_images(numbers):
    for number in numbers:
        save_image(f"photos/{number}.png", number, side=64 if 4 <= number < 8 else 128)
        Path(f"photos/{number}.json").write_text(json.dumps({"subject": SUBJECTS[number]}))


def make_change(change, monkeypatch):
    """Change the files or the code as the table's first cell says, or return the overrides."""
    person = select(f"{KEPT} AND topic = 'people'")[0]
    match change:
        case "add files":
            write_images([12, 13, 14])
        case "delete files":
            Path("photos", person).unlink()
        case "move or rename files":
            Path("photos/january").mkdir()
            for suffix in (".png", ".json"):
                Path("photos", person).with_suffix(suffix).rename(f"photos/january/0{suffix}")
                Path(f"photos/1{suffix}").rename(f"photos/one{suffix}")
        case "make a rule stricter":
            return [f"decide.rules.late.keep=key NOT IN ('11.png', '{person}') OR width = 0"]
        case "make a rule looser":
            return ["decide.rules.late.keep=width > 0"]
        case "use another captioner":
            return ["captions.operator.model=other"]
        case "raise the resolution":
            return ["documents.level=128"]
        case "upgrade to a version with a changed score":
            monkeypatch.setattr(PerceptualHash, "version", PerceptualHash.version + 1)
        case "free space":
            command("workspace", "compact", "photos.yaml")
            command("workspace", "gc", "photos.yaml", "--days", "0")
        case _:
            pytest.fail(f"the guide's row `{change}` has no test")
    return []


def read_documents(folder):
    """Return the ids of the documents of each pack."""
    packs = nextscale.open_packs(folder)
    return [[each.doc_id for each in packs[number].documents] for number in range(len(packs))]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("change", "scores", "captions", "encoded", "packs"), ROWS, ids=[row[0] for row in ROWS]
)
def test_a_change_causes_the_work_in_the_table(
    server, work, monkeypatch, change, scores, captions, encoded, packs
):
    write_images(range(NUM_SEEN))
    # The rule reads `width`, so that the rejected image is scored too.
    rules = [{"name": "late", "keep": "key != '11.png' OR width = 0"}]
    balance = PAPER["decide"]["balance"] | {"by": "metadata ->> 'subject'"}
    sections = {name: PAPER[name] for name in ("tokenize", "pack")}
    sections["decide"] = {"rules": rules, "balance": balance}
    sections["documents"] = PAPER["documents"] | {"level": 64}
    recipe = save_recipe("photos", captions=server.captions(), **sections)
    command("pack", recipe)
    assert (work, server.take_count()) == ({"scores": NUM_SEEN, "codes": NUM_KEPT}, NUM_KEPT)
    work.clear()
    earlier = read_documents(PACKS)
    kept = set(select(KEPT))

    overrides = make_change(change, monkeypatch)
    if change == "use another captioner":
        overrides = [*overrides, "--yes"]
    output = command("pack", recipe, *overrides, status=2 if packs == "outdated" else 0)
    if packs == "outdated":  # The refused run has done the work, but shows none of it.
        assert set(select(KEPT)) == kept
        command("curate", recipe, *overrides)
    expected = NUM_IMAGES | {"the newly kept": len(set(select(KEPT)) - kept)}
    assert work["scores"] == expected.get(scores, NUM_SEEN)
    assert server.take_count() == expected.get(captions, NUM_KEPT)
    assert work["codes"] == expected.get(encoded, NUM_KEPT)
    assert captions == "none" or expected.get(captions, NUM_KEPT)

    current = read_documents(PACKS)
    assert current[: len(earlier)] == earlier
    assert (len(current) > len(earlier)) == (packs == "appended")
    assert ("Set pack.outdated" in output) == (packs == "outdated")
    assert Path("workspace/packs/photos-128").exists() == (packs == "separate")
