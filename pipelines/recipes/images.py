"""Recipes of images: each image and its text become a text-to-image or a captioning document."""

import copy
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, Literal, Self, TypeGuard

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.operators.embeddings.reference_images import ReferenceImages
from nextscale.operators.encoders import use_encoder, with_encoders
from nextscale.operators.image.aesthetics import Aesthetics
from nextscale.operators.image.blurred_boxes import FACES
from nextscale.operators.image.borders import Borders
from nextscale.operators.image.clarity import Clarity
from nextscale.operators.image.colour import Colour
from nextscale.operators.image.coordinates import Unit
from nextscale.operators.image.image_document import ImageText
from nextscale.operators.image.image_embedding import ImageEmbedding
from nextscale.operators.image.perceptual_hash import PerceptualHash
from nextscale.operators.image.probe import Probe
from nextscale.operators.image.similarity import CaptionSimilarity
from nextscale.operators.image.source_text_similarity import SourceTextSimilarity
from nextscale.operators.image.topics import Topics
from nextscale.operators.image.transform import Transform
from nextscale.operators.operator import Code, Operator
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.changed_images import ImageChanges
from nextscale.operators.vlm.judge import Judge
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.settings import Usability
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.recipes.derived import with_threshold
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.recipes.sections import LevelDocuments, ScoreGroup
from nextscale.pipelines.recipes.validation import check_pixel_level, check_unknown_unit
from nextscale.pipelines.sources.first_samples import read_first_texts
from nextscale.pipelines.sources.listing import Listings

AUTO = "auto"
USELESS_CAPTION_RULE = "useless_caption"
# An image without a caption passes that rule, because it may be kept without text.
_HAS_NO_CAPTION = "trim(coalesce(caption, '')) = ''"


def default_scores() -> tuple[ScoreGroup, ...]:
    """Return the score groups of an image recipe without a `scores` section."""
    heuristics = (PerceptualHash(), Clarity(), Borders(), Colour())
    return (
        ScoreGroup(name="heuristics", operators=heuristics),
        ScoreGroup(name="models", operators=(Aesthetics(), Topics())),
    )


@dataclass(frozen=True, kw_only=True)
class Captions:
    """Where captions come from: the source, an endpoint, or vLLM in the cluster."""

    operator: Caption = field(default_factory=Caption)  # The captioning engine, model and prompt.
    # An SQL condition over the scores that a given caption must meet, such as `caption_similarity >
    # 0.1`. A model rewrites the other captions, and only those. With the engine `given`, their
    # samples are rejected as `useless_caption` instead, unless the recipe has a rule of this name.
    keep_given_if: str | None = None
    # Scores how well the new caption matches its image, in the column `text_similarity`.
    similarity: CaptionSimilarity | None = None
    # Rules that filter samples after captioning. They may use all scores and caption columns.
    rules: tuple[Rule, ...] = ()
    pool: Pool = field(default_factory=Pool)  # The workers that compute the captions.


@dataclass(frozen=True, kw_only=True)
class ImageDocuments(LevelDocuments):
    """Documents of one image and its text (see `operators.image.image_document`)."""

    # `t2i` trains generating the image from the text, and `i2t` trains describing the image.
    task: Literal["t2i", "i2t"] = "t2i"
    # Fraction of the text-to-image documents that become image-to-text documents instead. The paper
    # uses 0.1 (section 6.7).
    inversion: float = 0.0
    inversion_seed: int = 0  # Random seed that selects the documents for `inversion`.
    prompts: tuple[str, ...] = ()  # Questions that precede the text in image-to-text documents.
    # Templates for a document's text. `{column}` inserts a column, and `{metadata.name}` inserts a
    # field of the metadata.
    text: tuple[str, ...] = ("{text}",)
    reasoning: tuple[str, ...] = ()  # Templates for a reasoning text between prompt and image.
    # Whether a text-to-image sample without text becomes a document with only the image, instead of
    # failing. A caption from the source that fails a check then counts as missing.
    allow_no_text: bool = False
    # Unit of the box and point coordinates in the texts. They are adjusted to the image's crop.
    coordinates: Unit = "auto"
    # A field of the metadata with boxes [x0, y0, x1, y1], from 0 to 1 or in pixels. They are
    # blurred for captioners, judges, documents and exports. `auto` is `face_bboxes`, which samples
    # may lack. With null, nothing is blurred.
    blur_boxes: str | None = AUTO
    # Your functions that change each image for captioners, judges, documents and exports, as
    # `module:function` or as a section with `use`.
    transforms: tuple[Transform | str, ...] = ()
    # Whether each document stores its image, for a source that is slow or will be deleted. By
    # default, it refers to the source's file where it can, which needs a tenth of the space.
    store_pixels: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range(self, ("inversion",), 0, 1)
        if self.inversion and self.task != "t2i":
            raise ConfigError(f"inversion is {self.inversion}, but applies to task t2i only")
        _ = self.operator  # Building the operator validates its parameters.

    @property
    def operator(self) -> ImageText:
        """The operator that builds documents. Callers still have to set its level and sizes."""
        return ImageText(
            jpeg_quality=self.jpeg_quality,
            prompts=self.prompts,
            text=self.text,
            max_cropped=self.max_cropped,
            reasoning=self.reasoning,
            allow_no_text=self.allow_no_text,
            coordinates=self.coordinates,
            blur_boxes=FACES if self.blur_boxes == AUTO else self.blur_boxes,
            transforms=tuple(
                Transform(item) if isinstance(item, str) else item for item in self.transforms
            ),
        )

    @property
    def must_store_pixels(self) -> bool:
        """Whether the documents cannot refer to the files of their sources."""
        return self.store_pixels or self.operator.changes_pixels

    @property
    def has_other_text(self) -> bool:
        """Whether the text can come from another column than the caption."""
        return set(self.operator.text_columns) != {"text"}


@dataclass(frozen=True, kw_only=True, repr=False)
class ImageRecipe(Recipe):
    """A recipe whose sources contain images."""

    media: ClassVar[str] = "image"
    dag: ClassVar[str] = "nextscale.pipelines.images:build"

    probe: Probe = field(default_factory=Probe)  # How images are decoded for scoring.
    scores: tuple[ScoreGroup, ...] = field(default_factory=default_scores)
    # Where captions come from: the source, a local model, an endpoint, or vLLM in the cluster.
    captions: Captions = field(default_factory=Captions)
    # How each kept image and its text become a training document.
    documents: ImageDocuments = field(default_factory=ImageDocuments)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.documents.coordinates == "pixels":
            check_pixel_level(self.tokenize, self.level)
        self._reject_useless_captions()

    def check_first_samples(self, listings: Listings) -> None:
        if self.documents.coordinates != "auto":
            return
        fields = self.documents.operator.text_fields
        for source in self.sources:
            texts = read_first_texts(source, listings[source.name], fields)
            check_unknown_unit(self.tokenize, self.level, source.name, texts)

    def _reject_useless_captions(self) -> None:
        """Add `captions.keep_given_if` as the last rule, unless a model can replace captions.

        As a rule, it also decides which copy of an image stays, and it applies before balancing.
        """
        # A copy of a recipe already has the rule, possibly for another condition.
        rules = tuple(rule for rule in self.decide.rules if not _is_added(rule))
        condition = self.captions.keep_given_if
        has_own_rule = any(rule.name == USELESS_CAPTION_RULE for rule in rules)
        if condition and self.captions.operator.engine == "given" and not has_own_rule:
            rules += (Rule(name=USELESS_CAPTION_RULE, keep=f"{_HAS_NO_CAPTION} OR {condition}"),)
        object.__setattr__(self, "decide", replace(self.decide, rules=rules))

    def _use_encoder(self) -> None:
        """Also apply the recipe's encoder and its threshold to the `captions` section."""
        super()._use_encoder()
        similarity = use_encoder(self.captions.similarity, self.encoder)
        # The threshold depends on the model that scores the new captions, or else on the model that
        # scores the source's captions.
        model = self.model_of("caption_similarity")
        encoder = similarity.encoder if similarity is not None else None
        if encoder:
            model = encoder.model
        rules = with_threshold(self.captions.rules, model)
        operator = self.captions.operator.with_recipe_encoder(self.encoder)
        captions = replace(self.captions, operator=operator, similarity=similarity, rules=rules)
        if captions.keep_given_if:
            rule = Rule(name=USELESS_CAPTION_RULE, keep=captions.keep_given_if)
            [rule] = with_threshold((rule,), self.model_of("caption_similarity"))
            captions = replace(captions, keep_given_if=rule.keep)
        object.__setattr__(self, "captions", captions)

    @property
    def image_changes(self) -> ImageChanges | None:
        """What a model must see changed. A transform that reads the caption can only follow it."""
        document = self.documents.operator
        transforms = tuple(item for item in document.transforms if "text" not in item.reads)
        if not document.blur_boxes and not transforms:
            return None
        return ImageChanges(document.blur_boxes, transforms, self.probe)

    def without_faces(self) -> Self:
        if self.documents.blur_boxes != AUTO:
            return self
        recipe = copy.copy(self)  # `replace` would validate all sections again.
        object.__setattr__(recipe, "documents", replace(self.documents, blur_boxes=None))
        return recipe

    @property
    def usability(self) -> Usability:
        needed = () if self.captions.operator.asks_model else self.caption_preferences
        has_caption = " AND ".join(rule.expression for rule in needed)
        return self.usability_by_size(self.documents.max_cropped, has_caption or "true")

    @property
    def caption_preferences(self) -> tuple[Rule, ...]:
        section = self.documents
        if section.has_other_text or section.allow_no_text:
            return ()
        # A captioner may refuse an image, which then needs its given caption.
        return (Rule(name="no_caption", keep=f"NOT {_HAS_NO_CAPTION}"),)

    @property
    def code(self) -> list[Code]:
        return [*super().code, *self.documents.operator.code]

    @property
    def level(self) -> int:
        return self.documents.level

    @property
    def noise_rates(self) -> tuple[str, ...]:
        # "rate" applies to target images (t2i), and "condition_rate" to input images (i2t).
        # `inversion` is the fraction of t2i documents that become i2t documents.
        documents = self.documents
        names = []
        if documents.task == "t2i" and documents.inversion < 1:
            names.append("rate")
        if documents.task == "i2t" or documents.inversion > 0:
            names.append("condition_rate")
        return tuple(names)

    @property
    def caption_rules(self) -> tuple[Rule, ...]:
        return self.captions.rules

    @property
    def endpoints(self) -> tuple[Any, ...]:
        return (*super().endpoints, self.captions.operator)

    def earlier_scores(self, group: ScoreGroup) -> tuple[str, ...]:
        """Return the scores that transforms read, if the group has a judge."""
        changes = self.image_changes
        if changes is None or not any(map(_sees_image, group.operators)):
            return ()
        earlier = self.scores[: self.scores.index(group)]
        names = {name for item in earlier for name in item.columns.names}
        return tuple(name for name in changes.columns if name in names)

    def stored_features(self, group: ScoreGroup) -> set[str]:
        """Return the encoder features that later groups can read from this group's embeddings."""
        embedders = (
            operator for operator in group.operators if isinstance(operator, ImageEmbedding)
        )
        return {operator.encoder.column for operator in embedders if operator.encoder}

    def score_operators(self, group: ScoreGroup) -> tuple[Operator, ...]:
        """Also score the further captions of an image, if the group scores its first one."""
        operators: list[Operator] = []
        for operator in super().score_operators(group):
            operators.append(operator)
            if isinstance(operator, CaptionSimilarity) and operator.of == "caption":
                operators.append(SourceTextSimilarity(operator))
        return tuple(operators)

    def _load_references(self, operator: Operator) -> Operator:
        if not isinstance(operator, ReferenceImages):
            return super()._load_references(operator)
        compared = set(operator.reads)
        writers = [item for item in self.listed_operators if compared & {*item.writes.names}]
        # The probe decodes the images. It is enough if no other operator writes a compared column.
        scorers = image_operators(self.probe, writers) if writers else (self.probe,)
        return self._load_images(operator, scorers)

    def media_operators(self, group: ScoreGroup) -> tuple[Operator, ...]:
        operators = [
            replace(operator, changes=self.image_changes) if _sees_image(operator) else operator
            for operator in group.operators
        ]
        return image_operators(self.probe, operators)


def _sees_image(operator: Operator) -> TypeGuard[Judge]:
    return isinstance(operator, Judge) and "image" in operator.images


def _is_added(rule: Rule) -> bool:
    """Return whether a rule comes from `Captions.keep_given_if`."""
    return rule.name == USELESS_CAPTION_RULE and rule.expression.startswith(_HAS_NO_CAPTION)


def image_operators(probe: Probe, operators: Sequence[Operator]) -> tuple[Operator, ...]:
    """Return the operators, preceded by the probe that decodes images and by their encoders."""
    # A score group gets the images at the smallest size that suits its operators.
    needed_side = max(operator.enough_pixels or probe.short_side for operator in operators)
    if probe.crop_bars:
        needed_side = probe.short_side  # All groups must detect the same letterbox bars.
    decoder = replace(probe, short_side=min(probe.short_side, needed_side))
    return (decoder, *with_encoders(operators))
