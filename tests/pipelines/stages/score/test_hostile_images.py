"""More than 500 damaged and malicious image files: each has the expected result."""

import os
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pyarrow.parquet as pq
import pytest

from nextscale.infra.cluster import ALLOCATOR
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import load_record
from tests.hostile_images import (
    DAMAGED,
    OK,
    Corpus,
    write_corpus,
)

pytestmark = pytest.mark.integration

TIME_LIMIT_S = 300
# PyTorch and Ray need 0.7 GB. The rest is an image of MAX_PIXELS as stored, as RGB and reduced.
# The allocator (infra/cluster.py) does not release memory.
MEMORY_LIMIT_MIB = 2_000
SCORE_FILES = """
import sys
from dataclasses import replace
from nextscale.infra.networks.memory import peak_memory_bytes
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.recipes.images import ImageRecipe, default_scores
from nextscale.pipelines.sources.index import index_phase
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.source import Source
from tests.pipelines.scoring import score_source

source = Source(name="web", kind="folder", path=sys.argv[1])
group = replace(default_scores()[0], pool=Pool(unit_rows=64, batch_rows=16))
recipe = ImageRecipe(dataset="hostile", workspace=sys.argv[2], sources=(source,), scores=(group,))
samples = materialize(recipe.storage, index_phase(recipe.storage, source, list_source(source)))
score_source(recipe, source, samples, materialize)
print(peak_memory_bytes() >> 20)
"""


class Scored(NamedTuple):
    """The results of scoring the corpus."""

    outcomes: dict[str, str]  # Each file has `OK`, or the type of its error.
    special_files: set[str]  # These links, pipes and devices need not have an outcome.
    peak_memory_mib: int


@pytest.fixture(scope="module")
def corpus(photos: Path, tmp_path_factory: pytest.TempPathFactory) -> Corpus:
    return write_corpus(photos, tmp_path_factory.mktemp("hostile") / "images")


@pytest.fixture(scope="module")
def scored(corpus: Corpus, tmp_path_factory: pytest.TempPathFactory) -> Scored:
    """Index and score all files in a new process, whose peak memory is then known."""
    special_files = _write_special_files(corpus.folder)
    storage = Storage(str(tmp_path_factory.mktemp("hostile") / "workspace"))
    process = subprocess.run(
        [sys.executable, "-W", "error", "-c", SCORE_FILES, str(corpus.folder), storage.root],
        env=os.environ | ALLOCATOR,
        capture_output=True,
        text=True,
        cwd=Path(__file__).parents[4],
        timeout=TIME_LIMIT_S,
    )
    assert process.returncode == 0, process.stderr

    samples = load_record(storage, "samples/web")
    scores = load_record(storage, "scores/web/heuristics")
    outcomes = _outcomes(storage, samples.path(0), scores.path(0))
    return Scored(outcomes, special_files, int(process.stdout))


def test_every_file_has_the_expected_result(corpus: Corpus, scored: Scored) -> None:
    assert len(corpus.expected) >= 500
    outcomes = scored.outcomes

    # Every file has an outcome, and it is one of those that the corpus allows for this file.
    assert outcomes.keys() - scored.special_files == corpus.expected.keys()
    mismatches = {
        name: (outcomes[name], sorted(expected))
        for name, expected in corpus.expected.items()
        if outcomes[name] not in expected
    }
    assert not mismatches

    # The corpus causes every kind of outcome at least once.
    assert {OK, "empty", *DAMAGED} <= set(outcomes.values())


def _write_special_files(folder: Path) -> set[str]:
    """Write links, a pipe and a device, which must be ignored or fail without blocking."""
    odd = folder / "odd"
    odd.mkdir()
    (odd / "folder.jpg").mkdir()
    os.mkfifo(odd / "pipe.jpg")
    (odd / "endless.jpg").symlink_to("/dev/zero")
    (odd / "nowhere.jpg").symlink_to("nothing.jpg")
    (odd / "loop.jpg").symlink_to("loop.jpg")
    return {f"odd/{name}" for name in os.listdir(odd)}


def _outcomes(storage: Storage, samples: str, scores: str) -> dict[str, str]:
    keys = dict(
        zip(
            *(pq.read_table(storage.path(samples))[c].to_pylist() for c in ("sample_id", "key")),
            strict=True,
        )
    )
    table = pq.read_table(storage.path(scores), columns=["sample_id", "error"]).to_pylist()
    assert len(table) == len(keys)
    return {keys[row["sample_id"]]: row["error"]["type"] if row["error"] else OK for row in table}


def test_no_hostile_file_takes_more_memory_than_the_limit(scored: Scored) -> None:
    assert scored.peak_memory_mib < MEMORY_LIMIT_MIB
