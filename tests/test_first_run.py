"""One small run from files to packs and a training step, which `make test` always includes."""

import json
import math
import shutil
from pathlib import Path

import pytest

import nextscale
from nextscale.tools.commands.cli import main

RECIPE = """
dataset: first
workspace: workspace
sources: [{name: mine, kind: folder, path: photos}]
scores: [{name: heuristics, operators: [perceptual_hash, clarity]}]
duplicates: {}
decide: {rules: [{name: copy, keep: "NOT exact_duplicate"}]}
documents: {level: 64}
tokenize: {operator: {level: 64}}
pack: {packing: {tokens_per_pack: 1024}}
train:
  steps: 1
  num_threads: 1
  restrict_text_vocabulary: true
  model:
    {hidden_size: 32, intermediate_size: 32, num_layers: 1, num_heads: 2, num_kv_heads: 1,
     head_dim: 16}
"""


@pytest.mark.smoke
def test_files_become_packs_and_a_training_step(
    photos: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("photos").mkdir()
    for name in ("chelsea.png", "chelsea.txt", "rocket.jpg", "rocket.txt"):
        shutil.copy(photos / name, "photos")
    shutil.copy(photos / "rocket.jpg", "photos/same.jpg")
    shutil.copy(photos / "rocket.txt", "photos/same.txt")
    Path("photos/damaged.jpg").write_bytes(b"This is not an image.")
    Path("first.yaml").write_text(RECIPE)

    assert main(["run", "first.yaml", "--num-cpus", "1"]) == 0

    with nextscale.connect("workspace") as con:
        statuses = con.sql("SELECT status, count(*) FROM results GROUP BY ALL").fetchall()
        kept = con.sql("SELECT sample_id FROM results WHERE status = 'kept' ORDER BY 1").fetchall()
        trained = con.sql("SELECT DISTINCT sample_id FROM training_samples ORDER BY 1").fetchall()
    assert dict(statuses) == {"kept": 2, "rejected": 1, "failed": 1}
    assert trained == kept

    [log] = tmp_path.rglob("log.jsonl")
    [step] = map(json.loads, log.read_text().splitlines())
    assert 0 < step["loss"] < math.inf
