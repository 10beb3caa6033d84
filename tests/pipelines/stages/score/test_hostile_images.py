"""More than 500 damaged and malicious image files: each has the expected result."""

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from nextscale.infra.cluster import ALLOCATOR
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.recipes.images import ImageRecipe, default_scores
from nextscale.pipelines.sources.index import index_phase, list_source
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.score.score import score_source
from tests.hostile_images import (
    DAMAGED,
    OK,
    Corpus,
    write_corpus,
)

TIME_LIMIT_S = 300
# PyTorch and Ray need 0.7 GB. The rest is an image of MAX_PIXELS as stored, as RGB and reduced.
# The allocator (infra/cluster.py) does not release memory.
MEMORY_LIMIT_MIB = 2_000


@pytest.fixture(scope="module")
def corpus(photos: Path, tmp_path_factory: pytest.TempPathFactory) -> Corpus:
    return write_corpus(photos, tmp_path_factory.mktemp("hostile") / "images")


@pytest.fixture(scope="module")
def recipe(corpus: Corpus, tmp_path_factory: pytest.TempPathFactory) -> ImageRecipe:
    pool = Pool(unit_rows=64, batch_rows=16)
    return ImageRecipe(
        dataset="hostile",
        workspace=str(tmp_path_factory.mktemp("hostile") / "workspace"),
        sources=(Source(name="web", kind="folder", path=str(corpus.folder)),),
        scores=(replace(default_scores()[0], pool=pool),),
    )


@pytest.mark.integration
@pytest.mark.timeout(TIME_LIMIT_S, func_only=True)
def test_every_file_has_the_expected_result(corpus: Corpus, recipe: ImageRecipe) -> None:
    assert len(corpus.expected) >= 500
    special_files = _write_special_files(corpus.folder)

    # Index and score all files.
    [source] = recipe.sources
    phase = index_phase(recipe.storage, source, list_source(source))
    samples = materialize(recipe.storage, phase)
    [scores] = score_source(recipe, source, samples, materialize)
    outcomes = _outcomes(recipe.storage, samples.path(0), scores.path(0))

    # Every file has an outcome, and it is one of those that the corpus allows for this file.
    assert outcomes.keys() - special_files == corpus.expected.keys()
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


@pytest.mark.integration
def test_no_hostile_file_takes_more_memory_than_the_limit(corpus: Corpus) -> None:
    # The script `_ALONE` scores each file in a new process, and prints its peak memory in MiB.
    process = subprocess.run(
        [sys.executable, "-c", _ALONE, str(corpus.folder)],
        env=os.environ | ALLOCATOR,
        capture_output=True,
        text=True,
        cwd=Path(__file__).parents[4],
    )
    assert process.returncode == 0, process.stderr
    assert int(process.stdout) < MEMORY_LIMIT_MIB


_ALONE = """
import sys
from pathlib import Path
import pyarrow as pa
from nextscale.infra.networks.memory import peak_memory_bytes
from nextscale.infra.schema import ERROR_TYPE
from nextscale.pipelines.recipes.images import ImageRecipe, default_scores
from nextscale.pipelines.sources.source import Source
source = Source(name="s", kind="folder", path=sys.argv[1])
recipe = ImageRecipe(dataset="d", workspace=sys.argv[1] + "/w", sources=(source,))
operators = recipe.score_operators(default_scores()[0])
for path in sorted(Path(sys.argv[1]).rglob("*")):
    if path.is_file() and not path.is_symlink():
        data = pa.array([path.read_bytes()], pa.large_binary())
        batch = pa.table({"bytes": data, "error": pa.nulls(1, ERROR_TYPE)})
        for operator in operators:
            batch = operator(batch)
print(peak_memory_bytes() >> 20)
"""
