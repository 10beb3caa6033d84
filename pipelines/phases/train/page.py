"""Charts of a training run from its log, for the report and for a page next to the log."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from nextscale.infra.training.log import read_log
from nextscale.pipelines.pages import html
from nextscale.pipelines.pages.charts import LineChart, line_chart
from nextscale.pipelines.pages.templates import TEMPLATES

MAX_LINES = 12  # of a chart by task or source: those with the most targets
MAX_CHECKPOINTS = 12  # whose images the page shows
SAMPLES = "samples"  # folder next to the log, see `checkpoint_samples`

Step = dict[str, Any]
Value = Callable[[Step], float | None]


class TrainingCharts(NamedTuple):
    """Charts of one run. A chart is None if the log has no values for it."""

    log: str
    steps: int
    losses: LineChart
    scales: LineChart | None
    tasks: LineChart | None
    sources: LineChart | None
    speed: LineChart | None
    mfu: LineChart | None
    gradients: LineChart | None


def training_charts(log: str) -> TrainingCharts | None:
    """Return the charts of a training log, or None before its second step. Raises ConfigError."""
    steps = read_log(log)

    def chart(names: dict[str, str]) -> LineChart | None:
        return line_chart((name, _points(steps, _get(key))) for name, key in names.items())

    for step in steps:
        step["validation_loss"] = (step.get("validation") or {}).get("loss")
    names = {"all": "loss", "text": "text_loss", "vision": "vision_loss"}
    losses = chart(names | {"validation": "validation_loss"})
    if losses is None:
        return None
    return TrainingCharts(
        log=log,
        steps=len(steps),
        losses=losses,
        scales=_by_scale(steps),
        tasks=_by_name(steps, "tasks"),
        sources=_by_name(steps, "sources"),
        speed=chart({"tokens/s": "tokens_per_s"}),
        mfu=chart({"MFU": "mfu"}),
        gradients=chart({"norm before clipping": "gradient_norm"}),
    )


def write_train_page(log: str, path: str) -> str | None:
    """Write a page with the charts of a log, and return its path. Return None without charts."""
    charts = training_charts(log)
    if charts is None:
        return None
    files = sorted(Path(log).parent.glob(f"{SAMPLES}/step-*.json"))
    shown = files[:: -(-len(files) // MAX_CHECKPOINTS) or 1][:-1] + files[-1:]
    samples = [json.loads(file.read_text(encoding="utf-8")) for file in shown]
    return html.write_page(path, html.render(TEMPLATES, "train.html", of=charts, samples=samples))


def _get(key: str) -> Value:
    return lambda step: step.get(key)


def _by_scale(steps: list[Step]) -> LineChart | None:
    num_scales = max(len(step.get("scale_losses") or ()) for step in steps)

    def loss(scale: int) -> Value:
        return lambda step: dict(enumerate(step.get("scale_losses") or ())).get(scale)

    return line_chart((f"scale {s + 1}", _points(steps, loss(s))) for s in range(num_scales))


def _by_name(steps: list[Step], key: str) -> LineChart | None:
    """Return a chart with a line per task or source, or None if there is only one."""
    targets: dict[str, int] = {}
    for step in steps:
        for name, share in (step.get(key) or {}).items():
            targets[name] = targets.get(name, 0) + share["num_targets"]
    if len(targets) < 2:
        return None
    names = sorted(targets, key=lambda name: (-targets[name], name))[:MAX_LINES]

    def loss(name: str) -> Value:
        return lambda step: ((step.get(key) or {}).get(name) or {}).get("loss")

    return line_chart((name, _points(steps, loss(name))) for name in names)


def _points(steps: list[Step], value: Value) -> list[tuple[float, float]]:
    points = ((float(step["step"]), value(step)) for step in steps)
    return [(x, float(y)) for x, y in points if y is not None]
