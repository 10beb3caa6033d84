"""What `pack`, `stats`, `estimate`, `status` and `train` do with a mixture."""

import json
import re
from pathlib import Path
from unittest.mock import Mock

import pytest

from nextscale.infra.sql import catalog
from nextscale.pipelines.stages.pack.write_packs import PackTable
from nextscale.pipelines.train import train
from tests.pipelines.projects import command, save_recipe, save_rows, select
from tests.pipelines.saved_projects import build_project, restore_project

FIRST_TEN = {"rules": [{"name": "first", "keep": "(metadata->>'n')::INT < 10"}]}


def save_texts(name, num_texts):
    """Write texts of 8 tokens each. The metadata `n` is a text's number."""
    rows = [{"text": f"{n:03d} is a {name}.", "n": n} for n in range(num_texts)]
    save_rows(f"{name}/rows.jsonl", rows)


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    """A packed mixture of two datasets, each of which keeps 10 texts."""
    with build_project(tmp_path_factory) as folder, pytest.MonkeyPatch.context() as patch:
        patch.setattr(PackTable, "_write_codebook", lambda *_: None)
        components = []
        for name, num_texts in (("book", 30), ("page", 24)):
            save_texts(name, num_texts)
            recipe = save_recipe(name, "jsonl", media="text", decide=FIRST_TEN)
            components.append({"name": f"{name}s", "recipe": recipe, "share": 1})
        mixture = {"kind": "mixture", "name": "both", "workspace": "workspace"}
        mixture |= {"components": components, "packing": {"tokens_per_pack": 40}}
        Path("both.yaml").write_text(json.dumps(mixture))
        command("pack", "both.yaml")
    return folder


@pytest.fixture(autouse=True)
def folder(project, monkeypatch):
    monkeypatch.setattr(PackTable, "_write_codebook", lambda *_: None)
    restore_project(project, monkeypatch)


def list_progress(printed):
    """Return the headings of a run, and the tables below them."""
    return re.findall(r"(?m)^(?:[a-z_]+$|  [a-z]+/\S+)", printed)


def test_a_run_prints_only_the_tables_that_change(monkeypatch):
    make_views = Mock(wraps=catalog.make_views)
    monkeypatch.setattr(catalog, "make_views", make_views)
    printed = command("pack", "both.yaml")
    assert list_progress(printed) == []
    assert printed.count("up to date") == printed.count("nothing to compute") == 1
    assert "20 of 30 samples of book rejected: first\n  example: rows.jsonl#" in printed
    # The views read all datasets, so a call for each dataset would take quadratic time.
    assert make_views.call_count == 1

    printed = command("pack", "both.yaml", "packing.seed=3")
    assert list_progress(printed) == ["pack", "  packs/both"]
    assert "up to date" not in printed

    printed = command("curate", "page.yaml", "decide.rules.first.keep=(metadata->>'n')::INT < 11")
    assert list_progress(printed) == [
        "score",  # The rule has kept the new text from being scored.
        "  scores/page/heuristics",
        "filter_and_resample",
        "  decisions/page",
        "build_documents",
        "  documents/page",
    ]


def test_stats_shows_the_packs_and_each_dataset():
    printed = command("stats", "both.yaml")
    assert re.search(r"books +80 +50.00% +50.00%.*\npages +80 +50.00% +50.00%", printed)
    [num_packs] = select("SELECT count(*) FROM packs")
    assert f"\n{num_packs} packs in packs/both\n" in printed
    for recipe in ("book.yaml", "page.yaml"):
        own = command("stats", recipe, "--full").partition("Next:")[0]
        assert own in command("stats", "both.yaml", "--full")

    assert "has no packs yet" in command("stats", "both.yaml", "name=other")
    assert "both.yaml is a mixture" in command("stats", "both.yaml", "--what-if", "a:", status=2)


def test_the_estimate_has_each_dataset_and_their_sum():
    printed = command("estimate", "both.yaml")
    assert re.findall(r"(?m)^(decisions/\w+) +(\d+) +(\d+)", printed) == [
        ("decisions/book", "30", "10"),
        ("decisions/page", "24", "10"),
    ]
    sizes_kb = [float(size) for size in re.findall(r"(?m)^total .*?([\d.]+) kB", printed)]
    [total_kb] = re.findall(r"storage: ([\d.]+) kB", printed)
    assert len(sizes_kb) == 2
    assert float(total_kb) == pytest.approx(sum(sizes_kb), abs=1)


def test_train_reads_the_section_and_the_packs_of_the_mixture(monkeypatch):
    trainer = Mock()
    monkeypatch.setattr(train, "_train", trainer)
    assert "both.yaml does not have a `train` section" in command("train", "both.yaml", status=2)
    assert "stepz" in command("pack", "both.yaml", "train={stepz: 3}", status=2)
    assert re.search("missing +train/both", command("status", "both.yaml", "train={steps: 3}"))

    command("train", "both.yaml", "train={steps: 3, text_prompts: [A book]}")
    config, _, operator = trainer.call_args.args
    workspace = Path("workspace").resolve()
    assert (config.steps, config.packs) == (3, f"{workspace}/packs/both")
    assert Path(config.output).parent == workspace / "train/both"
    assert not config.validation_packs
    assert (
        operator.vocabulary_id
        == json.loads(Path("workspace/packs/both/_table.json").read_text())["metadata"][
            "vocabulary_id"
        ]
    )
