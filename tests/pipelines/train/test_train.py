"""Packs with other codes or text ids than those of the recipe's tokenizer are rejected."""

from dataclasses import replace
from pathlib import Path

import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.pipelines.recipes.images import ImageRecipe
from nextscale.pipelines.recipes.sections import Tokenize
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.train.train import train_packs
from nextscale.tokenize_offline.extract_codes import ExtractCodes


@pytest.mark.parametrize(
    ("name", "other"), [("tokenizer_id", "0" * 32), ("text_vocab_size", 32_000), ("level", 512)]
)
def test_packs_of_another_tokenizer_are_rejected(tmp_path: Path, name: str, other: object) -> None:
    operator = ExtractCodes(device="cpu")
    recipe = ImageRecipe(
        dataset="mixed",
        workspace=str(tmp_path),
        sources=(Source(name="some", kind="folder", path=str(tmp_path)),),
        tokenize=Tokenize(operator=operator),
        train={"steps": 1},
    )
    part = Part("v-1/index.parquet", 10)
    # The packs differ from the recipe's tokenizer in one value.
    metadata = operator.metadata | {name: other}
    packs = TableRecord("packs/mixed-256", "f", "r", "pack", (part,), metadata)
    with pytest.raises(ConfigError, match=f"packs/mixed-256 has {name} {other}, the recipe's"):
        train_packs(recipe, packs)
    # With the right metadata, the next check fails: the packs do not exist.
    with pytest.raises(ConfigError, match="does not contain packs"):
        train_packs(recipe, replace(packs, metadata=operator.metadata))
