"""Charts of a training run from its log."""

import json
from pathlib import Path

import pytest

from nextscale.infra.errors import ConfigError
from nextscale.pipelines.phases.train.page import training_charts, write_train_page


def write_log(folder: Path, steps: list[dict[str, object]]) -> str:
    path = folder / "log.jsonl"
    path.write_text("".join(json.dumps(step) + "\n" for step in steps))
    return str(path)


def share(loss: float, num_targets: int = 10) -> dict[str, float]:
    return {"num_targets": num_targets, "loss": loss, "accuracy": 0.5}


def step(number: int, **more: object) -> dict[str, object]:
    values = {"step": number, "loss": 5.0 / number, "text_loss": None, "scale_losses": [1.0, None]}
    return values | {"tokens_per_s": 100.0, "gradient_norm": 1.0, "mfu": None} | more


def test_charts_have_a_line_per_value_in_the_log(tmp_path: Path) -> None:
    tasks = [{"t2i": share(4.0), "text": share(3.0)}, {"t2i": share(2.0)}, {"text": share(1.0)}]
    steps = [step(n + 1, tasks=task, sources={"web": share(1.0)}) for n, task in enumerate(tasks)]
    charts = training_charts(write_log(tmp_path, steps))
    assert charts is not None
    assert charts.steps == 3
    assert [line.name for line in charts.losses.lines] == ["all"]
    assert charts.scales is not None
    assert [line.name for line in charts.scales.lines] == ["scale 1"]
    assert charts.tasks is not None
    ends = {line.name: (line.first, line.last) for line in charts.tasks.lines}
    assert ends == {"t2i": ("4", "2"), "text": ("3", "1")}
    assert charts.sources is None  # with a single source, the curve equals the loss
    assert charts.mfu is None
    assert charts.speed is not None


def test_only_the_sources_with_the_most_targets_are_drawn(tmp_path: Path) -> None:
    sources = {f"s{n:02d}": share(1.0, num_targets=n + 1) for n in range(30)}
    charts = training_charts(write_log(tmp_path, [step(n, sources=sources) for n in (1, 2)]))
    assert charts is not None
    assert charts.sources is not None
    assert [line.name for line in charts.sources.lines] == [f"s{n:02d}" for n in range(29, 17, -1)]


def test_a_log_without_a_second_step_gives_no_page(tmp_path: Path) -> None:
    log = write_log(tmp_path, [step(1)])
    assert write_train_page(log, str(tmp_path / "page.html")) is None
    with open(log, "a", encoding="utf-8") as file:
        file.write('{"step": 2, "los')  # half written
    assert write_train_page(log, str(tmp_path / "page.html")) is None
    assert not (tmp_path / "page.html").exists()


def test_names_in_the_log_are_escaped(tmp_path: Path) -> None:
    sources = {"<script>alert(1)</script>": share(1.0), "web": share(2.0)}
    log = write_log(tmp_path, [step(n, sources=sources) for n in (1, 2)])
    path = write_train_page(log, str(tmp_path / "page.html"))
    assert path is not None
    page = Path(path).read_text()
    assert "<script>" not in page
    assert "&lt;script&gt;alert(1)" in page


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("{", "line 2: not a training step"),
        ("[1]", "line 2: not a training step"),
        ('{"loss": 1}', "line 2: not a training step"),
    ],
)
def test_other_files_are_rejected(tmp_path: Path, line: str, message: str) -> None:
    log = write_log(tmp_path, [step(1)])
    with open(log, "a", encoding="utf-8") as file:
        file.write(line + "\n")
    with pytest.raises(ConfigError, match=message):
        training_charts(log)
    with pytest.raises(ConfigError, match="does not exist"):
        training_charts(str(tmp_path / "none.jsonl"))
