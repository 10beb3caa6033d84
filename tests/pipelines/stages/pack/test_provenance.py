"""The cards of packs count what the packs contain, and identify no sample."""

import json
import shutil
from collections import Counter
from pathlib import Path

import pytest
import yaml

from nextscale.packing.packs import open_packs
from nextscale.pipelines.stages.pack.write_packs import PackTable
from nextscale.tools.commands.cli import main

PACKS = Path("ws/packs/news-256")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(PackTable, "_write_codebook", lambda *_: None)


def write_dataset(name, licences, rule="num_words > 1"):
    Path(name).mkdir(exist_ok=True)
    rows = [
        json.dumps({"id": f"story-{i}", "text": f"Story {i} of the {name}.", "License": licence})
        for i, licence in enumerate(licences)
    ]
    Path(name, "a.jsonl").write_text("\n".join(rows))
    recipe = {
        "media": "text",
        "dataset": name,
        "workspace": "ws",
        "sources": [{"name": name, "kind": "jsonl", "path": name, "key_column": "id"}],
        "decide": {"rules": [{"name": "mine", "keep": rule}]},
        "tokenize": {},
        "pack": {"mode": "append", "outdated": "remove"},
    }
    Path(f"{name}.yaml").write_text(yaml.safe_dump(recipe))


def read_licences(folder):
    section = (folder / "README.md").read_text().split("## Licences")[1].split("##")[0]
    rows = [line.strip("| ").split(" | ") for line in section.splitlines() if line[:2] == "| "]
    return {licence: int(count) for _, licence, count in rows[1:]}


def test_the_card_counts_appended_samples_and_identifies_none(tmp_path):
    licences = ["CC0", "CC0", "CC BY-NC 4.0", "By Jane Doe", None]
    write_dataset("news", licences)
    assert main(["pack", "news.yaml"]) == 0
    # "By Jane Doe" is counted as other terms, and None as not stated.
    first_counts = {"CC0": 2, "CC BY-NC 4.0": 1, "other terms": 1, "not stated": 1}
    assert read_licences(PACKS) == first_counts

    # Two samples are appended, one is rejected and one is forgotten. The counts only grow.
    link = "creativecommons.org/licenses/by/2.0/"
    licences += ["CC0", f"https://me:secret@{link}?sig=secret"]
    write_dataset("news", licences, "key <> 'story-2'")
    assert main(["pack", "news.yaml"]) == 0
    Path("ids.txt").write_text("story-3")
    assert main(["forget", "news.yaml", "--ids", "ids.txt", "--yes"]) == 0
    assert read_licences(PACKS) == first_counts | {"CC0": 3, f"https://{link}": 1}

    # A copy of the packs has the provenance of both runs, even without the workspace.
    copy = shutil.copytree(PACKS, tmp_path / "copy")
    shutil.rmtree("ws")
    first, second = open_packs(copy).read_provenance()
    assert first["recipe"] == "news.yaml"
    assert first["sources"] == [{"source": "news", "kind": "jsonl", "location": "news"}]
    assert first["tables"][0]["content_hash"] != second["tables"][0]["content_hash"]
    assert read_licences(copy / first["version"]) == first_counts
    assert f"| `num_words > 1` | {first['version']} |" in (copy / "README.md").read_text()

    # No card contains a person's name, a credential, a sample's key or a local path.
    for path in (*copy.rglob("README.md"), *copy.rglob("provenance.json")):
        for private in ("Jane", "secret", "story-", str(tmp_path)):
            assert private not in path.read_text()


def test_a_mixture_counts_only_its_packed_samples():
    write_dataset("news", ["CC0"] * 30)
    # The last argument is the dataset's rule, whose default is `num_words > 1`.
    write_dataset("books", ["MIT"] * 4, "num_words > 2")
    assert main(["pack", "books.yaml"]) == 0
    components = [
        {"name": "news", "recipe": "news.yaml", "share": 1, "where": "num_words < 9"},
        {"name": "books", "tokens": "books-256", "share": 1, "max_epochs": 2},
    ]
    mixture = {"kind": "mixture", "name": "both", "workspace": "ws", "components": components}
    Path("both.yaml").write_text(yaml.safe_dump(mixture))
    assert main(["pack", "both.yaml"]) == 0

    folder = Path("ws/packs/both")
    sources = {row.doc_id: row.source for pack in open_packs(folder) for row in pack.records}
    counts = Counter(sources.values())
    # The 4 books limit the mixture, so only some of the 30 news are packed.
    assert counts["news"] < 30
    assert read_licences(folder) == {"CC0": counts["news"], "MIT": 4}

    # The card also lists the rules of both datasets, and the condition of the component.
    for text in ("## Mixture", "both.yaml", "num_words > 1", "num_words > 2", "num_words < 9"):
        assert text in (folder / "README.md").read_text()
