"""Other trainers can use packs without installing what our own trainer needs."""

import subprocess
import sys

import pytest


@pytest.mark.integration
@pytest.mark.parametrize(
    ("modules", "missing"),
    [
        ("packs reader positions scale_inputs", "torch"),
        ("tensors attention embedding heads rope", "safetensors deepspeed duckdb ray"),
    ],
)
def test_modules_are_imported_without_the_missing_packages(modules: str, missing: str) -> None:
    # Python refuses to import a package whose entry is None.
    lines = [f"import sys; sys.modules.update(dict.fromkeys({missing.split()}))"]
    lines += [f"import nextscale.packing.{module}" for module in modules.split()]
    result = subprocess.run(
        [sys.executable, "-c", "\n".join(lines)], capture_output=True, text=True
    )
    assert result.returncode == 0, result.stderr
