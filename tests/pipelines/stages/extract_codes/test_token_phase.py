"""The units of a table of tokens, and when it asks whether it needs a GPU."""

from unittest import mock

import pytest

from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine import sizing
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.stages.extract_codes.token_tables import token_phases


def token_phase(folder, **pool):
    source = {"name": "s", "kind": "folder", "path": str(folder)}
    tree = {"dataset": "d", "workspace": str(folder / "workspace"), "sources": [source]}
    recipe = build_recipe(tree | {"tokenizer": "nextscale", "tokenize": {"pool": pool}})
    [phase] = token_phases(recipe, TableRecord("documents/d", "", "", "doc_id", parts=()))
    return phase


@pytest.mark.parametrize(
    ("num_gpus", "pool", "unit_rows"),
    [
        (1.0, {"gpu_batch_rows": 600}, 300),
        (1.0, {"gpu_batch_rows": 8, "batch_rows": 16}, 16),
        (1.0, {"unit_rows": 9}, 9),
        (0.0, {"gpu_batch_rows": 600}, 256),
    ],
)
def test_two_units_fill_the_batch_of_a_gpu(tmp_path, monkeypatch, num_gpus, pool, unit_rows):
    monkeypatch.setattr(sizing, "has_local_gpus", lambda: False)
    monkeypatch.setattr(sizing, "default_gpus", lambda: num_gpus)
    sized = token_phase(tmp_path, **pool).size_pool(is_needed=False)
    assert sized.pool.unit_rows == unit_rows


def test_without_known_codes_no_task_looks_for_them(tmp_path):
    map_parts = mock.Mock()
    assert token_phase(tmp_path).needs_network([0, 1], map_parts)
    assert not map_parts.called
