"""A plugin of pytest that prints the results of `make test-gpu` as a Markdown table."""

import os
from importlib.metadata import version

import torch

_MEASURED: dict[str, str] = {}


def report(text: str) -> None:
    """Add a measurement to the row of the test that is running."""
    _MEASURED[os.environ["PYTEST_CURRENT_TEST"].rpartition(" ")[0]] = text


def describe_machine() -> str:
    device = "A simulated GPU"
    if torch.cuda.is_available():
        gpu = torch.cuda.get_device_properties(0)
        device = f"{gpu.name} with {gpu.total_memory / 2**30:.0f} GiB, CUDA {torch.version.cuda}"
    packages = ("nextscale", "torch", "deepspeed", "transformers")
    return ", ".join([device, *(f"{name} {version(name)}" for name in packages)])


def pytest_terminal_summary(terminalreporter) -> None:
    terminalreporter.section("please paste this table into an issue")
    lines = [describe_machine(), "", "| test | result | measured |", "|---|---|---|"]
    for outcome in ("error", "failed", "passed"):
        for test in terminalreporter.stats.get(outcome, ()):
            name = test.nodeid.rpartition("::")[2].removeprefix("test_").replace("_", " ")
            crash = getattr(test.longrepr, "reprcrash", None)
            detail = crash.message if crash else _MEASURED.get(test.nodeid, "")
            cell = " ".join(detail.replace("|", "/").split())[:120]
            lines.append(f"| {name} | {outcome} | {cell} |")
    terminalreporter.line("\n".join(lines))
