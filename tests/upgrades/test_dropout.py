"""Scores that version 0.2.0 may have computed with dropout are computed again, and no others."""

import json
from pathlib import Path

import pytest

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.migrations.upgrade import upgrade_workspace
from nextscale.pipelines.engine.tasks import parallel_map
from tests.pipelines.projects import HASHES, command, save_image, save_recipe, select

# The variable stands for the dropout, which has changed the scores but not their fingerprint.
CODE = """
import os
import pyarrow.compute as pc
import nextscale

class Net(nextscale.ImageModel):
    columns = ("value",)

    def load(self, device):
        return (1, 2)

    def to_input(self, image):
        return image[0, 0, :1]

    def score(self, network, inputs):
        return inputs[:, 0] * 0 + float(os.environ["VALUE"])

def double(batch):
    return batch.append_column("doubled", pc.add(batch["value"], batch["value"]))
"""

pytestmark = pytest.mark.usefixtures("without_summaries")


def edit_all(pattern, **changes):
    for path in Path("workspace").glob(pattern):
        path.write_text(json.dumps(json.loads(path.read_text()) | changes))


@pytest.mark.parametrize(
    ("format_number", "release", "value"), [(8, "0.2.0", 2), (9, "0.2.0", 2), (9, "0.3.0", 1)]
)
def test_only_the_scores_of_that_version_are_computed_again(
    write_module, monkeypatch, format_number, release, value
):
    module = write_module(CODE)
    for number in range(3):
        save_image(f"pool/{number}.png", number, caption="Some colours.")
    double = {"use": f"{module}:double", "reads": ["value"], "columns": {"doubled": "float32"}}
    groups = [
        HASHES,
        {"name": "net", "operators": [{"use": f"{module}:Net", "model": "pool/0.png"}]},
        {"name": "derived", "operators": [double]},
    ]
    recipe = save_recipe("pool", scores=groups)
    monkeypatch.setenv("VALUE", "1")
    command("curate", recipe)
    edit_all("**/_table.json", format=format_number)
    edit_all("runs/*.json", versions={"nextscale": release})

    monkeypatch.setenv("VALUE", "2")
    state = "done    " if value == 1 else "outdated"
    assert f"{state} scores/pool/net" in command("status", recipe)
    upgrade_workspace(Storage("workspace"), parallel_map)
    assert f"{state} scores/pool/net" in command("status", recipe)
    assert select("SELECT DISTINCT value FROM scores") == [1]

    printed = command("curate", recipe)  # It names the tables that it computes.
    assert "scores/pool/hashes" not in printed
    assert ("scores/pool/net" in printed) == (value == 2)
    assert select("SELECT DISTINCT value, doubled FROM scores") == [(value, 2 * value)]
    assert "nothing to compute: all tables are up to date" in command("curate", recipe)
