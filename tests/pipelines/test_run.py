"""Pools are checked before any work, and files may change during it."""

import io
import json
import shutil
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest
from PIL import Image

from nextscale.infra import cluster
from nextscale.infra.errors import ConfigError
from nextscale.operators.vlm.caption import Caption
from nextscale.pipelines import run
from nextscale.pipelines.curate import flow
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.recipes.images import Captions, ImageDocuments, Vllm
from nextscale.pipelines.run import curate, require_pools
from nextscale.pipelines.sources.index import list_sources


@pytest.mark.usefixtures("without_ray")
def test_files_that_change_during_a_run_are_read_again(tmp_path, photos, monkeypatch):
    source = tmp_path / "source"
    source.mkdir()
    (source / "a.txt").write_text("The latest image.")
    recipe = {
        "dataset": "d",
        "workspace": str(tmp_path / "workspace"),
        "sources": [{"name": "s", "kind": "folder", "path": str(source)}],
        "scores": [{"name": "clarity", "operators": ["clarity"]}],
        "tokenize": {},
        "pack": {},
    }
    (tmp_path / "recipe.yaml").write_text(json.dumps(recipe))
    replacements = iter(["coffee.png", "chelsea.png"])
    tokenized = []

    def curate_and_replace(*arguments):
        documents = curate(*arguments)
        shutil.copy(photos / next(replacements), source / "a.png")
        return documents

    shutil.copy(photos / "astronaut.png", source / "a.png")
    monkeypatch.setattr(cluster, "session", lambda *_: nullcontext())
    monkeypatch.setattr(cluster, "wait_for_workers", lambda *_: 1)
    monkeypatch.setattr(run, "curate", curate_and_replace)
    monkeypatch.setattr(run, "token_phases", lambda _, record: tokenized.append(record) or [])
    # A recipe without `train` ends with its packs.
    monkeypatch.setattr(run, "pack_table", lambda _: SimpleNamespace(table="packs/d"))
    monkeypatch.setattr(
        run, "materialize", lambda s, t: t if t.table == "packs/d" else materialize(s, t)
    )
    storage = run.run(str(tmp_path / "recipe.yaml"), last="train", strict=False).storage
    [document] = storage.read_table(tokenized[0].path(0)).to_pylist()
    assert Image.open(io.BytesIO(document["segments"][1]["image"])).width > 256  # not the square


@pytest.mark.usefixtures("ray_session")
def test_pools_and_vllm_are_checked_before_the_work(curated, monkeypatch):
    wide = {"tensor_parallel_size": 4}
    caption = Caption(engine="vllm", model="m", engine_kwargs=wide)
    require_pools(curated, {})
    recipe = replace(curated, captions=Captions(operator=caption, vllm=Vllm(engines=2)))
    listings = list_sources(recipe.sources)
    with pytest.raises(ConfigError, match="needs 2 workers with 0 CPUs and 4 GPUs, but only 0 fit"):
        require_pools(recipe, listings)
    # Existing captions do not need an engine.
    monkeypatch.setattr(flow, "needs_captions", lambda curate: False)
    require_pools(recipe, listings)
    wide_pool = ImageDocuments(pool=Pool(num_cpus=90))
    with pytest.raises(ConfigError, match=r"documents\.pool needs 1 worker with 90 CPUs"):
        require_pools(replace(curated, documents=wide_pool), {})
