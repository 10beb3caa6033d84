"""A part that is written again with equal rows keeps the version that its bytes once gave it."""

import json
from pathlib import Path
from unittest.mock import patch

import pytest

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import load_record
from nextscale.operators.image.perceptual_hash import PerceptualHash
from tests.pipelines.projects import command
from tests.upgrades import earlier_workspace as earlier

pytestmark = pytest.mark.usefixtures("facts", "without_summaries")


def load_tables(*kinds):
    paths = (path for kind in kinds for path in Path("workspace", kind).rglob("_table.json"))
    tables = (str(path.parent.relative_to("workspace")) for path in paths if "photos" in str(path))
    return {table: load_record(Storage("workspace"), table) for table in tables}


@pytest.mark.parametrize("format_number", [10])
def test_equal_scores_and_decisions_keep_their_versions(server):
    command("pack", "photos.yaml")
    before = load_tables("scores", "decisions", "documents", "tokens")
    assert not any(part.version.endswith("r") for part in before["decisions/photos"].parts)
    shards = earlier.read_shards()

    with patch.object(PerceptualHash, "version", 1000):
        command("pack", "photos.yaml", "--yes")
    after = load_tables("scores", "decisions", "documents", "tokens")
    changed = [name for name in before if after[name].fingerprint != before[name].fingerprint]
    assert any(name.startswith("scores/") for name in changed)
    for name, record in before.items():
        assert after[name].version == record.version, name
    assert earlier.read_shards() == shards

    rule = {"name": "all", "keep": "width > 100000"}
    command(
        "curate", "photos.yaml", f"decide.rules={json.dumps([rule])}", "--allow-empty", "max_lost=1"
    )
    assert (
        load_tables("decisions")["decisions/photos"].version != before["decisions/photos"].version
    )
