"""From the losses in the report, over overrides, to a run that resumes without these samples."""

import random
import re
from pathlib import Path

import pytest
import yaml

from nextscale.infra.sql import catalog
from nextscale.infra.training.log import read_log
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.tools.commands.cli import main
from nextscale.tools.reports import training_losses
from nextscale.tools.reports.report import write_report
from tests.pipelines.train.conftest import MODEL

GUIDE = Path(__file__).parents[3] / "docs/guides/trace-training.md"
WORDS = "the quick brown fox jumps over a lazy dog and runs into its green forest".split()


@pytest.mark.integration
def test_shuffled_texts_are_found_dropped_and_skipped(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    # The dataset has 21 copies of one sentence, and 3 texts with its words in random order.
    sources = {"clean": [WORDS] * 21}
    sources["shuffled"] = [random.Random(seed).sample(WORDS, len(WORDS)) for seed in range(3)]
    for name, texts in sources.items():
        lines = (f'{{"text": "{" ".join(words)} {n}"}}\n' for n, words in enumerate(texts))
        Path(f"{name}.jsonl").write_text("".join(lines))
    Path("overrides.csv").touch()
    train = {"steps": 30, "epochs": 30, "learning_rate": 0.01, "checkpoint_every": 20}
    settings = {
        "media": "text",
        "dataset": "texts",
        "workspace": "workspace",
        "sources": [{"name": name, "kind": "jsonl", "path": f"{name}.jsonl"} for name in sources],
        "overrides": "overrides.csv",
        "decide": {"balance": {"by": "upper(source)", "cap": 100}},
        "tokenize": {},
        "pack": {"packing": {"tokens_per_pack": 128}},
        "train": train | {"model": MODEL, "restrict_text_vocabulary": True},
    }
    Path("texts.yaml").write_text(yaml.safe_dump(settings))
    assert main(["run", "texts.yaml"]) == 0
    recipe = load_recipe("texts.yaml")

    def query(sql):
        with catalog.connect(recipe.storage) as con:
            return con.sql(sql).fetchall()

    def summarize():
        [section] = training_losses.training_sections(recipe.storage, "texts", list)
        return section

    # The shuffled texts have the highest loss, which equals their mean loss in the log.
    section = summarize()
    # A group starts with its name, its number of documents and its mean loss.
    assert [group[:2] for group in section.topics] == [("SHUFFLED", 3), ("CLEAN", 21)]
    log = read_log(recipe.storage.path(f"{section.run}/log.jsonl"))
    shuffled_steps = [
        entry["sources"]["shuffled"] for entry in log if "shuffled" in entry["sources"]
    ]
    total_loss = sum(step["loss"] * step["num_targets"] for step in shuffled_steps)
    mean_loss = total_loss / sum(step["num_targets"] for step in shuffled_steps)
    assert section.sources[0][:3] == ("shuffled", 3, pytest.approx(mean_loss))

    # The queries of the guide agree with the log and the report.
    queries = re.findall(r"(?s)```sql\n(.*?)```", GUIDE.read_text())
    spikes, samples, ranking, wrong_captions = map(query, queries)
    assert not wrong_captions  # These documents have no images.
    # Column 1 is the step (counted from 1) with the largest rise of the loss.
    assert "shuffled" in log[spikes[0][1] - 1]["sources"]
    # The guide's query lists the samples of step 7.
    assert {row[1] for row in samples} == set(log[6]["sources"])
    # In the ranking, column 2 is the sample id and column 4 is its relative loss.
    assert section.previews[:3] == [(row[2], f"{row[4]:.2f}") for row in ranking[:3]]

    # The three worst samples are dropped. The run then resumes from step 20 and skips 21 to 23.
    page = Path(write_report(recipe)).read_text().partition('id="training"')[2]
    assert " ".join(sources["shuffled"][0]) in page
    # The report suggests lines of the form "SAMPLE_ID,drop".
    Path("overrides.csv").write_text("\n".join(re.findall(r"\w+,drop", page)[:3]))
    assert main(["pack", "texts.yaml", "pack.outdated=remove"]) == 0
    assert main(["train", "texts.yaml", "train.rewind_to=20", "train.skip_steps=[21-23]"]) == 0
    resumed_log = read_log(recipe.storage.path(f"{section.run}/log.jsonl"))
    assert resumed_log[:20] == log[:20]
    assert {source for entry in resumed_log[20:] for source in entry["sources"]} == {"clean"}
    steps = query("SELECT DISTINCT step FROM training_documents WHERE step > 20 ORDER BY step")
    assert steps == [(step,) for step in range(24, 31)]
    assert main(["explain", ranking[0][2], "-w", "texts.yaml"]) == 0  # It is dropped by now.
    assert f"run {section.run}" in capsys.readouterr().out

    # Each step reads one pack, so the last 5 packs are those of steps 26 to 30.
    monkeypatch.setattr(training_losses, "MAX_PACKS", 5)
    assert summarize().first_step == 26
