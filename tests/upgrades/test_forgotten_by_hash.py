"""A sample that format 10 has called forgotten by its perceptual hash becomes an uncertain copy."""

import json
from pathlib import Path
from unittest.mock import patch

import pytest

from nextscale.infra.tables import forgotten
from tests.lookalikes import draw_meme, draw_pattern, save
from tests.pipelines.projects import command, save_recipe, select


@pytest.mark.usefixtures("without_summaries")
def test_the_upgrade_holds_such_samples_and_scores_no_other(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save("pool/0.png", draw_meme(0))
    save("pool/photo.png", draw_pattern(1))
    Path("overrides.csv").touch()
    recipe = save_recipe("pool", overrides="overrides.csv")
    command("curate", recipe)
    command("forget", recipe, "--where", "key = '0.png'")
    save("pool/1.png", draw_meme(1))
    with patch.object(forgotten, "hold_error", return_value=forgotten.ERROR):
        command("curate", recipe)

    # Format 10 has only listed the hash of an image.
    [path] = Path("workspace/forgotten").iterdir()
    content = json.loads(path.read_text())
    path.unlink()
    content["images"] = [text.split()[0] for text in content["images"]]
    path.with_stem("earlier").write_text(json.dumps(content))
    record = Path("workspace/samples/pool/_table.json")
    record.write_text(json.dumps(json.loads(record.read_text()) | {"format": 10}))
    reason = "SELECT coalesce(reason, status) FROM results WHERE key = '1.png'"
    assert select(reason) == ["forgotten"]

    with patch("nextscale.operators.image.probe.Probe._open", side_effect=AssertionError):
        command("curate", recipe)
    assert select(reason) == ["uncertain_copy"]
    Path("overrides.csv").write_text("1.png,keep\n")
    command("curate", recipe)
    assert select("SELECT key FROM results WHERE status = 'kept'") == ["1.png", "photo.png"]
