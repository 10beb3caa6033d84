"""Read files of source code as texts."""

import json
from pathlib import Path
from typing import Any

import pyarrow as pa

from nextscale.pipelines.sources.read import read_bytes
from nextscale.pipelines.sources.records import Errors
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.texts.modality import Texts


class Programs(Texts):
    """Files of source code in folders and tars, which are curated as texts."""

    name = "program"
    plural = "programs"
    heading = "Source code"
    recipe = f"{__package__}.recipe:ProgramRecipe"
    starter = Path(__file__).with_name("starter.yaml")
    kinds = ("folder", "webdataset")
    suffixes = frozenset({"py", "c"})

    def read(self, source: Source, rows: pa.Table, errors: Errors) -> list[list[Any]]:
        """Read each file as the JSON object that the operators of texts expect."""
        files = read_bytes(source, rows, errors)
        return [[file and json.dumps({"text": file.decode()}).encode() for file in files]]
