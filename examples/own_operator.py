"""Score images with an operator of your own, and use its column in a rule.

python examples/own_operator.py my/photos workspace/bright
"""

import sys
from dataclasses import dataclass
from typing import ClassVar

import pyarrow as pa

import nextscale


@dataclass(frozen=True)
class Brightness(nextscale.Operator):
    """Write ``brightness``, the mean of all pixels from 0 to 1."""

    reads: ClassVar[tuple[str, ...]] = ("image", "error")
    writes: ClassVar[pa.Schema] = pa.schema([("brightness", pa.float32())])
    version: ClassVar[int] = 1  # increase it when the results change

    def __call__(self, batch: pa.Table) -> pa.Table:
        images = nextscale.images_of(batch)  # arrays [height, width, 3]; None for failed rows
        means = [None if image is None else image.mean() / 255 for image in images]
        return batch.append_column("brightness", pa.array(means, pa.float32()))


folder, workspace = sys.argv[1:]
recipe = nextscale.ImageRecipe(
    dataset="bright",
    workspace=workspace,
    sources=(nextscale.Source(name="mine", kind="folder", path=folder),),
    scores=(nextscale.ScoreGroup(name="light", operators=(Brightness(),)),),
    decide=nextscale.Decide(rules=(nextscale.Rule(name="dark", keep="brightness > 0.3"),)),
)
dataset = nextscale.open(recipe)
print(dataset.curate())
print(dataset.df(order_by="brightness", limit=3)[["key", "brightness"]])
