"""The sections that the recipes of all modalities share."""

from dataclasses import dataclass, field
from typing import Literal

import pyarrow as pa

from nextscale.infra.config import check_range, convert
from nextscale.infra.errors import ConfigError
from nextscale.infra.plugins import load
from nextscale.infra.recipe_paths import PathOrName
from nextscale.operators.image.level_image import MAX_CROPPED
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.operator import (
    NamedOperator,
    check_declaration,
)
from nextscale.operators.vlm.generate_images import GenerateImages
from nextscale.operators.web.download_images import DownloadImages
from nextscale.packing.cost_model import check_cost_model
from nextscale.packing.slices import Slicing
from nextscale.packing.strategies import Packing
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.sources.source import check_name
from nextscale.tokenize_offline.extract_codes import ExtractCodes

CONTENTS_GROUP = "contents"  # This table hashes the samples if the first score group cannot.


@dataclass(frozen=True, kw_only=True)
class ScoreGroup:
    """Operators whose scores form one table per source. A new group never recomputes the others."""

    name: str  # Name of the score group, which is part of the names of its tables.
    operators: tuple[NamedOperator, ...]  # The operators that compute the scores.
    # SQL condition over the scores of earlier groups. Only the samples that pass it are scored.
    # `rules` means the first rules of `decide`, as far as they need only these scores.
    gate: str | None = None
    # Whether image operators score all images of a clip or edit. By default, only detectors (such
    # as NSFW classifiers) do.
    all_images: bool | None = None
    # For clips, the number of evenly spaced frames that this group decodes, instead of
    # `clips.probe.num_frames`. Detectors then score only these frames too.
    num_frames: int | None = None
    pool: Pool = field(default_factory=Pool)  # The workers that compute this group's scores.

    def __post_init__(self) -> None:
        check_name("score group", self.name)
        check_range(self, ("num_frames",), 1)
        if self.num_frames and self.all_images:
            raise ConfigError("num_frames and all_images exclude each other: remove one")
        if self.name == CONTENTS_GROUP:
            raise ConfigError(f"score group `{self.name}` has the name of a view: rename it")
        if not self.operators:
            raise ConfigError(f"score group `{self.name}` has no operators: list at least one")
        # Python callers may also give operators as names or dicts, as in a YAML file.
        operators = convert(self.operators, tuple[NamedOperator, ...], "operators")
        object.__setattr__(self, "operators", operators)
        for operator in self.operators:
            check_declaration(operator)

    @property
    def columns(self) -> pa.Schema:
        """The columns that the operators write."""
        return pa.schema([column for operator in self.operators for column in operator.writes])


@dataclass(frozen=True, kw_only=True)
class LevelDocuments:
    """Documents whose images are stored at the recipe's highest resolution."""

    # Resolution at which images are stored, such as 256, 512 or 1024. They are also tokenized at
    # this resolution, unless `tokenize.operator.level` is lower.
    level: int = 256
    jpeg_quality: int = 95  # JPEG quality of the stored images, from 1 to 100.
    # An image is not packed if cropping it to a supported aspect ratio removes a larger fraction.
    max_cropped: float = MAX_CROPPED
    pool: Pool = field(default_factory=Pool)  # The workers that build the documents.

    def __post_init__(self) -> None:
        check_range(self, ("jpeg_quality",), 1, 100)
        check_range(self, ("max_cropped",), 0, 1)


@dataclass(frozen=True, kw_only=True)
class Tokenize:
    """How documents are converted to text ids and visual codes."""

    # Tokenization settings, such as the image resolution and the self-correction noise.
    operator: ExtractCodes = field(default_factory=ExtractCodes)
    # Number of token tables with different self-correction noise. The repeats of a document use
    # them in turn.
    noise_variants: int = 1
    # The workers that tokenize the documents.
    pool: Pool = field(default_factory=Pool)

    def __post_init__(self) -> None:
        check_range(self, ("noise_variants",), 1)


@dataclass(frozen=True, kw_only=True)
class PackOptions:
    """How documents are packed, and for which model their cost is balanced."""

    packing: Packing = field(default_factory=Packing)  # The pack size and the packing strategy.
    # The model whose compute cost is balanced across packs: the name of a preset, `trained` for the
    # model in the `train` section, or the path of a calibration file.
    cost_model: PathOrName = "qwen2.5-7b"
    # Whether the cost model assumes activation checkpointing, which computes activations twice.
    checkpointing: bool = True
    # Fraction of the generated and edited images that are packed without their prompt, for
    # classifier-free guidance.
    drop_captions: float = 0.1
    # Whether to split videos and web pages between their images if they do not fit into one pack.
    split_at_images: bool = False

    def __post_init__(self) -> None:
        check_cost_model(self.cost_model)
        _ = self.slicing  # Building the settings validates them.

    @property
    def slicing(self) -> Slicing:
        """The settings that decide which segments of a document are packed."""
        return Slicing(
            drop_captions=self.drop_captions,
            split_at_images=self.split_at_images,
            seed=self.packing.seed,
        )


@dataclass(frozen=True, kw_only=True)
class Pack(PackOptions):
    """The packs of one dataset."""

    # Number of times each document is packed. It is multiplied by the repeats from balancing.
    repeats: int = 1
    # With `append`, new documents form additional packs, so that a trainer can continue. With
    # `rebuild`, all documents are shuffled and packed again.
    mode: Literal["append", "rebuild"] = "append"
    # What to do if appended packs contain documents that were since rejected, deleted or changed,
    # or too many repeats: `stop` the run, `remove` them from their packs, `rebuild` all packs, or
    # `keep` them. With `stop`, documents stay if growth or a takedown has only changed the quotas.
    outdated: Literal["stop", "remove", "rebuild", "keep"] = "stop"

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range(self, ("repeats",), 1)


@dataclass(frozen=True, kw_only=True)
class Cluster:
    """How runs use a Ray cluster that they join."""

    # Seconds to wait until the cluster has nodes that can run a worker of each pool.
    wait_s: float = 600.0


@dataclass(frozen=True, kw_only=True)
class Downloads:
    """How images are downloaded if a source refers to them by URL."""

    operator: DownloadImages = field(default_factory=DownloadImages)  # The download settings.
    # The workers that download images. They process `unit_rows` rows as a single batch.
    pool: Pool = field(default_factory=lambda: Pool(unit_rows=2048))


@dataclass(frozen=True, kw_only=True)
class Generate:
    """How images are generated from the captions of a source without images."""

    operator: GenerateImages  # The endpoint and the settings for generating images.
    # The workers that request images. They process `unit_rows` rows as a single batch.
    pool: Pool = field(default_factory=lambda: Pool(unit_rows=32))


@dataclass(frozen=True, kw_only=True)
class Evaluate:
    """What ``nextscale model evaluate`` measures besides the held-out loss."""

    # Operators that rate each generated image, such as `similarity` and `judge`. They receive its
    # prompt as `caption`. The default is `similarity` if the recipe has an encoder.
    operators: tuple[NamedOperator, ...] | None = None
    # Import path (`module:name`) of a custom metric. The function receives images and prompts, and
    # returns a dict that maps each metric's name to one number per image.
    function: str = ""
    # The image encoder whose features measure distances between images. The default is the recipe's
    # encoder, or else a bundled model.
    encoder: ImageFeatures | None = None
    num_documents: int = 2_000  # Maximum number of documents on which the losses are computed.
    # Maximum number of held-out images, and of the images that are generated from their prompts.
    num_images: int = 200
    # Maximum number of training images that are searched for a generated image's nearest neighbour.
    num_training_images: int = 10_000

    def __post_init__(self) -> None:
        check_range(self, ("num_documents", "num_images", "num_training_images"), 4)
        if self.function:
            load(self.function)  # This raises ValueError if the import path is wrong.
