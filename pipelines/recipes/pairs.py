"""Recipes of pairs: input images, an instruction and the output image become a document."""

from dataclasses import dataclass, field
from typing import ClassVar, Literal

from nextscale.operators.image.coordinates import Unit
from nextscale.operators.image.frame_scores import FrameScores, needs_all_images, with_decoder
from nextscale.operators.image.perceptual_hash import PerceptualHash
from nextscale.operators.operator import Operator
from nextscale.operators.pairs.decoded_pair import DecodedPair
from nextscale.operators.pairs.edit_types import EditTypes
from nextscale.operators.pairs.pair_changes import PairChanges
from nextscale.operators.pairs.pair_probe import PairProbe
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.recipes.recipe import LevelDocuments, Recipe, ScoreGroup


def pair_pool() -> Pool:
    """The images of a pair are often large PNG files."""
    return Pool(unit_rows=128, batch_rows=16)


def default_scores() -> tuple[ScoreGroup, ...]:
    operators = (PerceptualHash(), PairChanges(), EditTypes())
    return (ScoreGroup(name="heuristics", operators=operators, pool=pair_pool()),)


@dataclass(frozen=True, kw_only=True)
class PairDocuments(LevelDocuments):
    """Documents of pairs. All images are stored at the same level."""

    task: Literal["edit", "subject"] = "edit"  # subject: a new image of the subject in the inputs
    instruction: str = ""  # a column of `scores` with the instructions; "": those of the source
    coordinates: Unit = "auto"  # of boxes and points in the instructions, which follow the crop
    pool: Pool = field(default_factory=pair_pool)


@dataclass(frozen=True, kw_only=True, repr=False)
class PairRecipe(Recipe):
    """A recipe whose sources contain pairs of images with an instruction."""

    media: ClassVar[str] = "pair"
    images_per_document: ClassVar[int] = 2
    samples_per_part: ClassVar[int] = 1_024

    probe: PairProbe = field(default_factory=PairProbe)  # how images are decoded for scores
    scores: tuple[ScoreGroup, ...] = field(default_factory=default_scores)
    documents: PairDocuments = field(default_factory=PairDocuments)

    @property
    def level(self) -> int:
        return self.documents.level

    @property
    def noise_rates(self) -> tuple[str, ...]:
        return ("rate", "condition_rate")

    def media_operators(self, group: ScoreGroup) -> tuple[Operator, ...]:
        """Image operators score the output, unless they need all images."""
        operators = [
            FrameScores(op, all_images=True) if needs_all_images(op, group.all_images) else op
            for op in group.operators
        ]
        decoder = DecodedPair(self.probe.probe.short_side)
        return (self.probe, *with_decoder(decoder, operators))
