"""The example tokenizer of the documentation, as a class that recipes can refer to."""

import runpy
from dataclasses import dataclass
from pathlib import Path

EXAMPLE = runpy.run_path(str(Path(__file__).parents[3] / "examples/own_tokenizer.py"))


@dataclass(frozen=True)
class Mosaic(EXAMPLE["Mosaic"]):
    """The example, in a module that pickle can import."""
