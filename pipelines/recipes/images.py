"""Recipes of images: each image and its text become a text-to-image or a captioning document."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, Literal

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.operators.image.aesthetics import Aesthetics
from nextscale.operators.image.borders import Borders
from nextscale.operators.image.clarity import Clarity
from nextscale.operators.image.colour import Colour
from nextscale.operators.image.coordinates import Unit
from nextscale.operators.image.image_document import ImageText
from nextscale.operators.image.image_embedding import ImageEmbedding
from nextscale.operators.image.perceptual_hash import PerceptualHash
from nextscale.operators.image.probe import Probe
from nextscale.operators.image.similarity import CaptionSimilarity
from nextscale.operators.image.topics import Topics
from nextscale.operators.operator import Operator, encoder_of, use_encoder, with_encoders
from nextscale.operators.vlm.caption import Caption
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.recipes.recipe import LevelDocuments, Recipe, ScoreGroup, with_threshold


def default_scores() -> tuple[ScoreGroup, ...]:
    heuristics = (PerceptualHash(), Clarity(), Borders(), Colour())
    return (
        ScoreGroup(name="heuristics", operators=heuristics),
        ScoreGroup(name="models", operators=(Aesthetics(), Topics())),
    )


@dataclass(frozen=True, kw_only=True)
class Vllm:
    """Resources of vLLM engines in the cluster. The model and its settings are in `Caption`."""

    engines: int = 1  # copies of the model
    batch_rows: int = 32  # requests per batch
    batches: int = 8  # batches in an engine at the same time
    cpu_workers: int = 1  # processes of each of the three stages before the engine
    accelerator_type: str | None = None  # Ray's name of the GPU

    def __post_init__(self) -> None:
        check_range(self, ("engines", "batch_rows", "batches", "cpu_workers"), 1)


@dataclass(frozen=True, kw_only=True)
class Captions:
    """Where captions come from: the source, an endpoint, or vLLM in the cluster."""

    operator: Caption = field(default_factory=Caption)
    similarity: CaptionSimilarity | None = None  # scores the new text as `text_similarity`
    rules: tuple[Rule, ...] = ()  # for captioned samples, over all scores and caption columns
    vllm: Vllm = field(default_factory=Vllm)
    pool: Pool = field(default_factory=Pool)


@dataclass(frozen=True, kw_only=True)
class ImageDocuments(LevelDocuments):
    """Documents of one image and its text (see `operators.image.image_document`)."""

    task: Literal["t2i", "i2t"] = "t2i"
    inversion: float = 0.0  # share of t2i documents that become i2t; the paper uses 0.1 (6.7)
    inversion_seed: int = 0
    prompts: tuple[str, ...] = ()  # questions of i2t documents
    text: tuple[str, ...] = ("{text}",)  # templates over columns, or `{metadata.name}`
    reasoning: tuple[str, ...] = ()  # templates of a text between the prompt and the image
    # Whether a t2i document without text is the image alone, instead of an error. A given caption
    # that fails a check then counts as missing.
    allow_no_text: bool = False
    coordinates: Unit = "auto"  # of boxes and points in the texts, which follow the crop
    # A field of the metadata, such as `face_bboxes`, with boxes [x0, y0, x1, y1] from 0 to 1 or in
    # pixels. They are blurred in documents and exports.
    blur_boxes: str | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range(self, ("inversion",), 0, 1)
        if self.inversion and self.task != "t2i":
            raise ConfigError(f"inversion is {self.inversion}, but applies to task t2i only")
        _ = self.operator

    @property
    def operator(self) -> ImageText:
        """The operator without its level and sizes, which depend on the recipe's tokenizer."""
        return ImageText(
            jpeg_quality=self.jpeg_quality,
            prompts=self.prompts,
            text=self.text,
            max_cropped=self.max_cropped,
            reasoning=self.reasoning,
            allow_no_text=self.allow_no_text,
            coordinates=self.coordinates,
            blur_boxes=self.blur_boxes,
        )

    @property
    def has_other_text(self) -> bool:
        """Whether the text can come from another column than the caption."""
        return {*self.operator.text_columns} != {"text"}

    @property
    def tasks(self) -> str:
        """Identifies which documents exist, because their ids contain the task."""
        inverted = f", inverted with rate {self.inversion} and seed {self.inversion_seed}"
        return self.task + (inverted if self.inversion else "")


@dataclass(frozen=True, kw_only=True, repr=False)
class ImageRecipe(Recipe):
    """A recipe whose sources contain images."""

    media: ClassVar[str] = "image"

    probe: Probe = field(default_factory=Probe)  # how images are decoded for scores
    scores: tuple[ScoreGroup, ...] = field(default_factory=default_scores)
    captions: Captions = field(default_factory=Captions)
    documents: ImageDocuments = field(default_factory=ImageDocuments)

    def _use_encoder(self) -> None:
        super()._use_encoder()
        similarity = use_encoder(self.captions.similarity, self.encoder)
        model = self.model_of("caption_similarity")
        if similarity is not None and (encoder := encoder_of(similarity)):
            model = encoder.model
        rules = with_threshold(self.captions.rules, model)
        captions = replace(self.captions, similarity=similarity, rules=rules)
        object.__setattr__(self, "captions", captions)

    @property
    def level(self) -> int:
        return self.documents.level

    @property
    def noise_rates(self) -> tuple[str, ...]:
        # Images are the targets of t2i documents and the conditions of i2t documents.
        documents = self.documents
        targets = documents.task == "t2i" and documents.inversion < 1
        conditions = documents.task == "i2t" or documents.inversion > 0
        return ("rate",) * targets + ("condition_rate",) * conditions

    @property
    def caption_rules(self) -> tuple[Rule, ...]:
        return self.captions.rules

    @property
    def endpoints(self) -> tuple[Any, ...]:
        return (*super().endpoints, self.captions.operator)

    def stored_features(self, group: ScoreGroup) -> set[str]:
        embedders = (op for op in group.operators if isinstance(op, ImageEmbedding))
        return {op.encoder.column for op in embedders if op.encoder}

    def media_operators(self, group: ScoreGroup) -> tuple[Operator, ...]:
        return image_operators(self.probe, group.operators)


def image_operators(probe: Probe, operators: Sequence[Operator]) -> tuple[Operator, ...]:
    """Return the operators, preceded by the probe that decodes images and by their encoders."""
    # Pixels are not stored, so every group decodes them, but not larger than it needs them.
    side = probe.short_side
    needed = max(getattr(operator, "enough_pixels", side) for operator in operators)
    needed = side if probe.crop_bars else needed  # all groups must find the same bars
    return (replace(probe, short_side=min(side, needed)), *with_encoders(operators))
