"""The codes of an earlier format are still reused for new captions."""

import json
from pathlib import Path
from unittest import mock

import pyarrow as pa
import pytest

from nextscale.examples.own_tokenizer import MosaicNetwork
from tests.pipelines.projects import command, save_image, save_recipe, select

MOSAIC = {"tokenizer": "nextscale.examples.own_tokenizer:Mosaic", "tokenize": {}}

pytestmark = pytest.mark.usefixtures("without_summaries")


def return_to_format_10():
    for path in Path("workspace/tokens").rglob("*.rows"):
        digests = pa.ipc.open_stream(path.read_bytes()).read_all().drop_columns("_images")
        with pa.ipc.new_stream(path, digests.schema) as stream:
            stream.write_table(digests)
    record = Path("workspace/samples/pool/_table.json")
    record.write_text(json.dumps(json.loads(record.read_text()) | {"format": 10}))


def test_an_upgrade_gives_stored_codes_their_keys(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for number in range(3):
        save_image(f"pool/{number}.png", number, caption="Colours")
    command("run", save_recipe("pool", **MOSAIC))
    [num_tokens] = select("SELECT sum(num_tokens) FROM tokens")
    return_to_format_10()

    Path("pool/1.txt").write_text("Soft and blurred colours")
    monkeypatch.setattr(MosaicNetwork, "encode", mock.Mock(side_effect=AssertionError))
    command("run", "pool.yaml")
    assert select("SELECT sum(num_tokens) FROM tokens") > [num_tokens]
