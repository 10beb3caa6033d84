"""``nextscale reinforce`` from an exported model to an exported model, and its page."""

import sys
from pathlib import Path
from types import ModuleType

import pyarrow as pa
import pytest
import yaml

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import DOCUMENTS
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import Part, TableRecord, save_record
from nextscale.pipelines.cli import main
from nextscale.pipelines.reinforce.reinforce import read_prompts
from nextscale.trainer.export import read_model_metadata


@pytest.fixture
def recipe(model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    module = ModuleType("my_rewards")
    code = "def red(images, prompts):\n    return {'red': [i[..., 0].mean() for i in images]}\n"
    exec(code, module.__dict__)
    monkeypatch.setitem(sys.modules, "my_rewards", module)
    (tmp_path / "prompts.txt").write_text("A <b>fox</b>\n\nA cat\n")
    settings = {
        "model": str(model),
        "prompts": str(tmp_path / "prompts.txt"),
        "rewards": [{"function": "my_rewards:red", "weights": {"red": 0.1}}],
        "output": str(tmp_path / "run"),
        "steps": 2,
        "level": 64,
        "trained_scales": 2,
        "group_size": 2,
        "micro_batches": 1,
        "zero_stage": 0,
        "num_threads": 1,
    }
    (tmp_path / "recipe.yaml").write_text(yaml.safe_dump(settings))
    return tmp_path / "recipe.yaml"


def test_a_run_exports_a_model_and_writes_a_page(
    recipe: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["reinforce", str(recipe)]) == 0
    run = recipe.parent / "run"
    assert f"{run}/model-00000002, {run}/rewards.html" in capsys.readouterr().err
    assert read_model_metadata(run / "model-00000002").step == 2
    page = (run / "rewards.html").read_text()
    assert page.count("<img src=") == 2 * 2 * 8  # prompts, before and after
    assert "A &lt;b&gt;fox&lt;/b&gt;" in page
    assert "weighted sum of the rewards" in page


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("prompts=missing.txt", "prompts missing.txt is neither a text file nor a table"),
        ("rewards=[]", "rewards is empty"),
        ("rewards=[{function: 'my_rewards:blue', weights: {b: 1}}]", "does not define `blue`"),
        ("rewards=[{base_url: 'http://127.0.0.1:9', weights: {b: 1}}]", "cannot connect"),
        ("aspect=wide", "aspect is 'wide'"),
        ("level=300", "level is 300: choose 64, 128"),
        ("trained_scales=5", "trained_scales is 5: the images have 1 to 4 scales"),
        ("model=missing", "missing/config.json is not readable"),
    ],
)
def test_mistakes_are_reported_before_the_first_step(
    recipe: Path, capsys: pytest.CaptureFixture[str], override: str, message: str
) -> None:
    assert main(["reinforce", str(recipe), override]) == 2
    error = capsys.readouterr().err
    assert message in error
    assert error.count("\n") == 1
    assert not (recipe.parent / "run").exists()


def test_prompts_of_documents(tmp_path: Path) -> None:
    def segment(kind: str, text: str | None = None, role: str | None = None) -> dict[str, object]:
        return {"kind": kind, "text": text, "role": role}

    image = segment("image", role="target")
    documents = [
        [segment("text", "A fox."), image],
        [segment("image", role="condition"), segment("text", "What is it?")],
        [segment("text", "One"), segment("text", " cat."), image, segment("text", "More")],
        [image],
        None,
    ]
    rows = [{"doc_id": str(i), "segments": segments} for i, segments in enumerate(documents)]
    storage = Storage(str(tmp_path))
    storage.write_part(
        "documents/demo/v/0.parquet", pa.Table.from_pylist(rows, DOCUMENTS), DOCUMENTS, "doc_id"
    )
    record = TableRecord("documents/demo", "", "", "doc_id", (Part("v/0.parquet", len(rows)),))
    save_record(storage, record)
    assert read_prompts(f"{tmp_path}/documents/demo") == ["A fox.", "One cat."]
    (tmp_path / "empty.txt").write_text("\n \n")
    with pytest.raises(ConfigError, match="does not contain any"):
        read_prompts(f"{tmp_path}/empty.txt")
