"""What recipes of all media have in common. Each media has its own recipe class in this folder.

dataset: photos
workspace: workspace/photos
sources: [{name: web, kind: webdataset, path: s3://bucket/web}]
decide: {rules: [{name: small, keep: "least(width, height) >= 256"}]}
"""

import os
from collections.abc import Iterable
from dataclasses import dataclass, field, fields, replace
from functools import cached_property
from types import ModuleType
from typing import Any, ClassVar, Literal, get_type_hints

import pyarrow as pa

from nextscale.infra.config import check_range, convert
from nextscale.infra.errors import ConfigError
from nextscale.infra.plugins import is_built_in, load, top_module
from nextscale.infra.recipe_paths import FilePath, PathOrName
from nextscale.infra.schema import SAMPLES
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.infra.sequence.schedules import Size
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.accounting import Prices
from nextscale.infra.tables.versions import KEEP_DAYS
from nextscale.operators.embeddings.inner_embeddings import InnerEmbeddings
from nextscale.operators.embeddings.stored_features import StoredFeatures
from nextscale.operators.image.blocklist import Blocklist
from nextscale.operators.image.image_embedding import ImageEmbedding
from nextscale.operators.image.level_image import MAX_CROPPED
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.models.thresholds import default_threshold
from nextscale.operators.operator import (
    FunctionOperator,
    NamedOperator,
    Operator,
    check_declaration,
    encoder_of,
    encoders_of,
    name_of,
    use_encoder,
)
from nextscale.operators.vlm.chat_completions import Endpoint
from nextscale.operators.vlm.generate_images import GenerateImages
from nextscale.operators.web.download_images import DownloadImages
from nextscale.packing.cost_model import check_cost_model
from nextscale.packing.slices import Slicing
from nextscale.packing.strategies import Packing
from nextscale.pipelines.decisions.columns import rule_columns, score_schema
from nextscale.pipelines.decisions.decide import Decide
from nextscale.pipelines.decisions.duplicates.find import Duplicates
from nextscale.pipelines.decisions.rules import Rule, check_expression
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.sources.source import Modality, Source, check_name, find_modality
from nextscale.tokenize_offline.extract_codes import ExtractCodes
from nextscale.tokenize_offline.protocol import NamedTokenizer, check_attributes
from nextscale.tokenize_offline.tokenizers.latent import in_workspace
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale


@dataclass(frozen=True, kw_only=True)
class ScoreGroup:
    """Operators whose scores form one table per source. A new group never recomputes the others."""

    name: str
    operators: tuple[NamedOperator, ...]
    gate: str | None = None  # SQL condition over earlier groups; other samples are not scored
    # Whether image operators score all images of a clip or pair. Default: only detectors do.
    all_images: bool | None = None
    pool: Pool = field(default_factory=Pool)

    def __post_init__(self) -> None:
        check_name("score group", self.name)
        if not self.operators:
            raise ConfigError(f"score group `{self.name}` has no operators: list at least one")
        # A program may also use the names and sections of YAML files.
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
    """Documents whose images are stored at the recipe's highest level."""

    level: int = 256  # the highest level that will be tokenized
    jpeg_quality: int = 95
    max_cropped: float = MAX_CROPPED  # reject an image if a larger share of it would be cut off
    pool: Pool = field(default_factory=Pool)

    def __post_init__(self) -> None:
        check_range(self, ("jpeg_quality",), 1, 100)
        check_range(self, ("max_cropped",), 0, 1)


@dataclass(frozen=True, kw_only=True)
class Tokenize:
    """Text ids and visual codes of the documents."""

    operator: ExtractCodes = field(default_factory=ExtractCodes)
    noise_variants: int = 1  # tables with different noise, used in turn by repeated documents
    pool: Pool = field(default_factory=lambda: Pool(unit_rows=64))

    def __post_init__(self) -> None:
        check_range(self, ("noise_variants",), 1)


@dataclass(frozen=True, kw_only=True)
class PackOptions:
    """How documents are packed, and for which model their cost is balanced."""

    packing: Packing = field(default_factory=Packing)
    # A preset, `trained` (the `train` section) or a calibration
    cost_model: PathOrName = "qwen2.5-7b"
    checkpointing: bool = True  # whether training computes activations twice
    drop_captions: float = 0.1  # share of generated and edited images without their prompt
    split_at_images: bool = False  # cut videos and web pages that exceed a pack

    def __post_init__(self) -> None:
        check_cost_model(self.cost_model)
        _ = self.slicing

    @property
    def slicing(self) -> Slicing:
        """Which segments of a document are packed."""
        return Slicing(
            drop_captions=self.drop_captions,
            split_at_images=self.split_at_images,
            seed=self.packing.seed,
        )


@dataclass(frozen=True, kw_only=True)
class Pack(PackOptions):
    """The packs of one dataset."""

    repeats: int = 1  # how often each document is packed, multiplied by what balancing decides
    # New documents are appended as new packs, so that a trainer can continue. `rebuild` mixes all
    # documents again.
    mode: Literal["append", "rebuild"] = "append"
    # What to do if appended packs contain documents that were since rejected, deleted or changed,
    # or too many repeats: `stop` the run, `remove` them from their packs, `rebuild` all packs, or
    # `keep` them.
    outdated: Literal["stop", "remove", "rebuild", "keep"] = "stop"

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range(self, ("repeats",), 1)


@dataclass(frozen=True, kw_only=True)
class Cluster:
    """How runs use a Ray cluster that they join."""

    wait_s: float = 600.0  # how long to wait for nodes on which a worker of each pool fits


@dataclass(frozen=True, kw_only=True)
class Downloads:
    """How images are downloaded whose names are URLs."""

    operator: DownloadImages = field(default_factory=DownloadImages)
    pool: Pool = field(default_factory=lambda: Pool(unit_rows=2048))  # a unit is one batch


@dataclass(frozen=True, kw_only=True)
class Generate:
    """How images are generated from the captions of a source without images."""

    operator: GenerateImages
    pool: Pool = field(default_factory=lambda: Pool(unit_rows=32))  # a unit is one batch


@dataclass(frozen=True, kw_only=True)
class Evaluate:
    """What ``nextscale model evaluate`` measures besides the held-out loss."""

    # Operators that rate an image with its prompt as `caption`, such as `similarity` and `judge`.
    # Default: `similarity` if the recipe has an encoder.
    operators: tuple[NamedOperator, ...] | None = None
    function: str = ""  # "module:name" of f(images, prompts) -> {name: a number for each image}
    encoder: ImageFeatures | None = None  # for distances; default: the recipe's, or a bundled one
    num_documents: int = 2_000  # maximum for the losses
    num_images: int = 200  # maximum number of held-out images, and of samples for their prompts
    num_training_images: int = 10_000  # maximum among which the nearest image is searched

    def __post_init__(self) -> None:
        check_range(self, ("num_documents", "num_images", "num_training_images"), 4)
        if self.function:
            load(self.function)  # raises ValueError


@dataclass(frozen=True, kw_only=True, repr=False)
class Recipe:
    """All phases of one dataset, from its sources to trained steps."""

    media: ClassVar[str]  # the name of its `Modality`
    inner_images: ClassVar[str] = "page_images"  # the column that `InnerEmbeddings` reads
    images_per_document: ClassVar[int] = 1  # a typical number, to size batches of documents
    # Of documents and tokens. With images of 100 kB, a file has about 200 MB.
    samples_per_part: ClassVar[int] = 2_048

    dataset: str  # its name, which is part of the names of its tables
    workspace: FilePath  # a folder or an s3:// prefix
    sources: tuple[Source, ...]
    downloads: Downloads | None = None  # for samples whose images are URLs
    blocklist: Blocklist | None = None  # images that must never be downloaded, stored or shown
    generate: Generate | None = None  # for tables of captions without images
    # For all operators that take an encoder and have none. Without it, they use bundled models.
    encoder: ImageFeatures | None = None
    scores: tuple[ScoreGroup, ...] = ()
    duplicates: Duplicates | None = None
    decide: Decide = field(default_factory=Decide)
    # Share of the images, videos and texts whose samples form validation packs. No sample with one
    # of their files, and no duplicate, is in the training packs, also not in those of mixtures.
    hold_out: float = 0.0
    # SQL expression over `key`, `source`, `caption` and `metadata`, such as metadata->>'video_id'.
    # Samples with equal values are held out together. Default: those of one file or video.
    hold_out_by: str | None = None
    # The visual tokenizer, to whose sizes the documents are cropped.
    tokenizer: NamedTokenizer = field(default_factory=Nextscale)
    tokenize: Tokenize | None = None
    pack: Pack | None = None
    cluster: Cluster = field(default_factory=Cluster)
    prices: Prices = field(default_factory=Prices)
    keep_versions_days: float = KEEP_DAYS  # how long replaced versions of tables are kept
    train: dict[str, Any] | None = None  # the fields of trainer.config.TrainConfig without `packs`
    evaluate: Evaluate = field(default_factory=Evaluate)

    def __post_init__(self) -> None:
        object.__setattr__(self, "workspace", os.fspath(self.workspace))  # it may be a Path
        self._convert_sections()
        check_name("dataset", self.dataset)
        if not self.sources:
            raise ConfigError("sources is empty: list at least one")
        check_unique("source", (source.name for source in self.sources))
        check_unique("score group", (group.name for group in self.scores))
        for source in self.sources:
            if source.media != self.media:
                raise ConfigError(
                    f"source `{source.name}` contains media `{source.media}`, the recipe is for "
                    f"`{self.media}`: set its `media`, or use one recipe per kind of media"
                )
        self._check_media_phase()
        self._use_encoder()
        self._use_tokenizer()
        for group in self.scores:
            self.score_operators(group)  # raises ConfigError if an operator does not suit the media
        if self.pack and self.pack.cost_model == "trained" and self.train is None:
            raise ConfigError("pack.cost_model is `trained`: add a `train` section")
        self._check_hold_out()
        self._check_noise_variants()
        self._check_level()

    def __repr__(self) -> str:
        """Return a summary. `dataclasses.asdict` returns all values."""
        lines = [f"{type(self).__name__} {self.dataset!r} in {self.workspace}"]
        lines += [f"  source {s.name}: {s.kind} {s.path}" for s in self.sources]
        lines += [f"  scores {g.name}: {', '.join(map(name_of, g.operators))}" for g in self.scores]
        for rule in self.decide.rules:
            lines.append(f"  rule {rule.name}: {rule.keep or f'top {rule.top} by {rule.by}'}")
        return "\n".join(line if len(line) <= 100 else f"{line[:99]}…" for line in lines)

    def _convert_sections(self) -> None:
        """Check the sections that a program has passed, which may also be those of YAML files."""
        if type(self) is Recipe:
            raise ConfigError("Recipe is a base class: use ImageRecipe, TextRecipe or another one")
        hints = get_type_hints(type(self), include_extras=True)
        for name in (section.name for section in fields(self)):
            value = getattr(self, name)
            if name == "sources":
                value = with_media(value, self.media)
            object.__setattr__(self, name, convert(value, hints[name], name))

    def _check_media_phase(self) -> None:
        """Prepare the sources for the workspace, and images that are written to it first."""
        changes: dict[str, Any] = {"workspace": self.storage.root}
        if self.generate is not None:
            if self.downloads is not None:
                raise ConfigError("a recipe cannot have both `downloads` and `generate`: use two")
            is_one_image = self.modality.image_names_in == "uri"
            if not is_one_image or any(source.kind != "parquet" for source in self.sources):
                raise ConfigError(
                    "`generate` needs sources of kind `parquet` with captions, which become images"
                )
            changes["image_column"] = ""
        elif self.downloads is not None and self.modality.image_names_in is None:
            raise ConfigError(f"`downloads` is not available for media `{self.media}`")
        sources = tuple(replace(source, **changes) for source in self.sources)
        object.__setattr__(self, "sources", sources)

    def _use_encoder(self) -> None:
        """Give operators the recipe's encoder, and settings the thresholds of their encoders."""

        def complete(operator: Operator) -> Operator:
            if isinstance(operator, InnerEmbeddings):
                model = operator.model or self.encoder
                return replace(operator, model=model, images=self.inner_images)
            return use_encoder(operator, self.encoder)

        scores = tuple(
            replace(group, operators=tuple(map(complete, group.operators))) for group in self.scores
        )
        object.__setattr__(self, "scores", scores)
        rules = with_threshold(self.decide.rules, self.model_of("caption_similarity"))
        object.__setattr__(self, "decide", replace(self.decide, rules=rules))
        if self.duplicates and (semantic := self.duplicates.semantic) and not semantic.threshold:
            setting = "duplicates.semantic.threshold"
            threshold = default_threshold(self.model_of("embedding"), "duplicate", setting)
            duplicates = replace(self.duplicates, semantic=replace(semantic, threshold=threshold))
            object.__setattr__(self, "duplicates", duplicates)

    def _use_tokenizer(self) -> None:
        """Give the recipe's tokenizer to the operator, and check that it has the levels."""
        object.__setattr__(self, "tokenizer", in_workspace(self.tokenizer, self.storage.root))
        check_attributes(self.tokenizer, ("schedules", "bitwise"))
        levels = {} if self.level is None else {"documents": self.level}
        if self.tokenize:
            if self.tokenizer == Nextscale() != self.tokenize.operator.tokenizer:
                raise ConfigError(
                    "`tokenize.operator.tokenizer` is set: move it to the top of the recipe, as "
                    "`tokenizer`, because it also determines the sizes of the documents"
                )
            operator = replace(self.tokenize.operator, tokenizer=self.tokenizer)
            object.__setattr__(self, "tokenize", replace(self.tokenize, operator=operator))
            levels["tokenize.operator"] = operator.level
            if operator.chat and not self.modality.is_image:
                raise ConfigError(
                    f"`chat` is for images and pairs, not for media `{self.media}`: remove it. "
                    "Chats and conversations are messages already"
                )
        for place, level in levels.items():
            try:
                self.tokenizer.schedules.at(level)
            except ConfigError as error:
                raise ConfigError(f"`{place}`: {error}") from None

    @property
    def image_sizes(self) -> tuple[Size, ...]:
        """The sizes of the documents' images for `LevelImage`; empty: those of the paper."""
        schedules = self.tokenizer.schedules
        return () if self.level is None or schedules is PAPER else schedules.sizes(self.level)

    def model_of(self, column: str) -> str:
        """Return the name of the model that computes a score; "" for a bundled one."""
        for operator in (operator for group in self.scores for operator in group.operators):
            if column in operator.writes.names:
                encoder = encoder_of(operator)
                if encoder is not None:
                    return encoder.model
                return "" if isinstance(operator, ImageEmbedding) else name_of(operator)
        return ""

    @property
    def modality(self) -> Modality:
        return find_modality(self.media)

    @property
    def media_columns(self) -> tuple[str, ...]:
        """What operators may read besides the columns of `samples`."""
        return tuple(self.modality.loaded.names)

    def require_modality(self, feature: str, *supported: str) -> None:
        """Raise ConfigError unless the recipe has one of the media that a feature supports."""
        if self.media not in supported:
            plurals = " or ".join(find_modality(name).plural for name in supported)
            raise ConfigError(f"{feature} needs a recipe of {plurals}, not of media `{self.media}`")

    def check_sampling(self) -> None:
        """Raise ConfigError if ``nextscale estimate`` cannot draw samples from the sources."""

    @cached_property
    def _root(self) -> str:
        # It is sent with the recipe to workers, which may have another current folder.
        return Storage(self.workspace).root

    @property
    def storage(self) -> Storage:
        return Storage(self._root)

    @property
    def media_phase(self) -> Downloads | Generate | None:
        """The phase that writes images to the workspace, if any."""
        return self.downloads or self.generate

    def _check_hold_out(self) -> None:
        check_range(self, ("hold_out",), 0, 0.5)
        if self.hold_out and not self.scores:
            raise ConfigError(
                f"hold_out is {self.hold_out}, but without scores, copies of held-out files cannot "
                "be found: add a score group, or remove `scores`"
            )
        if self.hold_out_by is not None:
            if not self.hold_out:
                raise ConfigError("hold_out_by is set, but hold_out is 0: raise hold_out")
            check_expression(self.hold_out_by, rule_columns(), "hold_out_by")

    def _check_noise_variants(self) -> None:
        """Raise ConfigError if several token tables would be equal or are never used."""
        if self.tokenize is None or self.tokenize.noise_variants == 1:
            return
        noise_variants, operator = self.tokenize.noise_variants, self.tokenize.operator
        rates = {name: getattr(operator, name) for name in self.noise_rates}
        if operator.tokenizer.bitwise and not operator.max_flipped:
            rates = {"max_flipped": 0.0}
        elif not operator.tokenizer.bitwise and operator.top_k == 1:
            rates = {"top_k": 0.0}
        if not any(rates.values()):
            unused = " and ".join(f"tokenize.operator.{name}" for name in rates) or "the media"
            raise ConfigError(
                f"tokenize.noise_variants is {noise_variants}, but {unused} adds no noise, so that "
                "all would be equal: set noise_variants to 1"
            )
        if self.pack and self.pack.repeats == 1 and self.decide.balance is None:
            raise ConfigError(
                f"tokenize.noise_variants is {noise_variants}, but every document is packed once: "
                f"set pack.repeats to {noise_variants}, or noise_variants to 1"
            )

    def _check_level(self) -> None:
        """Raise ConfigError if the tokens need larger images than the documents store."""
        if self.tokenize and self.level and self.tokenize.operator.level > self.level:
            raise ConfigError(
                f"tokenize.operator.level is {self.tokenize.operator.level}, but the documents "
                f"store images of level {self.level}: raise documents.level, or lower the other"
            )

    @property
    def noise_rates(self) -> tuple[str, ...]:
        """The fields of ``tokenize.operator`` that add noise to this recipe's documents."""
        return ("rate",)

    def score_operators(self, group: ScoreGroup) -> tuple[Operator, ...]:
        """All operators that run for a group, in order."""
        if not self.reads_stored(group):
            return self.media_operators(group)
        encoders = encoders_of(group.operators)
        return (*(StoredFeatures(encoder.column) for encoder in encoders), *group.operators)

    def media_operators(self, group: ScoreGroup) -> tuple[Operator, ...]:
        """The operators of a group that reads media, starting with the one that decodes."""
        raise NotImplementedError

    def reads_stored(self, group: ScoreGroup) -> bool:
        """Whether the columns of earlier groups are enough for a group, which opens no file."""
        earlier = self.scores[: self.scores.index(group)] if group in self.scores else ()
        known = {*SAMPLES.names, *group.columns.names}
        for other in earlier:
            known |= {*score_schema(self.media_operators(other)).names}
            if other.gate in (None, group.gate):
                known |= self.stored_features(other)
        return bool(earlier) and all({*op.reads} <= known for op in group.operators)

    def stored_features(self, group: ScoreGroup) -> set[str]:
        """The features of encoders that later groups can take from a group's `embedding`."""
        return set()  # the embedding of a clip, for example, is only that of its middle frame

    @property
    def caption_rules(self) -> tuple[Rule, ...]:
        """Rules for captioned samples."""
        return ()

    @property
    def endpoints(self) -> tuple[Any, ...]:
        """Operators that send requests to an endpoint."""
        operators = [operator for group in self.scores for operator in group.operators]
        judges = [operator for operator in operators if isinstance(operator, Endpoint)]
        return (*judges, *([self.generate.operator] if self.generate else []))

    @property
    def secrets(self) -> tuple[str, ...]:
        """Names of the environment variables that workers need: the keys of endpoints."""
        judges = [op for op in self.evaluate.operators or () if isinstance(op, Endpoint)]
        return tuple(point.api_key_env for point in (*self.endpoints, *judges) if point.api_key_env)

    @property
    def modules(self) -> tuple[ModuleType, ...]:
        """The modules of all custom code, which a cluster's workers need."""
        operators = [operator for group in self.scores for operator in group.operators]
        operators += self.evaluate.operators or ()
        names = [op.function for op in operators if isinstance(op, FunctionOperator)]
        names += filter(None, [self.evaluate.function])
        names += [source.kind for source in self.sources if source.is_custom]
        objects = [type(self.tokenizer), *map(type, operators), *map(load, names)]
        modules = {top_module(item): None for item in objects if not is_built_in(item)}
        return tuple(m for m in modules if m.__name__ != "__main__")  # Ray pickles its classes

    @property
    def level(self) -> int | None:
        """The highest level of the documents' images, None without images."""
        return None

    @property
    def tokens_name(self) -> str:
        """Name of the token table and the packs: the dataset and its level."""
        level = self.tokenize.operator.level if self.tokenize else self.level
        return f"{self.dataset}-{level or 256}"

    @property
    def validation_name(self) -> str:
        """Name of the packs of the held-out samples."""
        return f"{self.tokens_name}-validation"

    def pools(self, curate_only: bool = False) -> dict[str, Pool]:
        """The workers of every phase, by the place in the recipe."""
        pools = {f"scores.{group.name}": group.pool for group in self.scores}
        for section in fields(self):
            pool = getattr(getattr(self, section.name), "pool", None)
            if pool is not None and not (curate_only and section.name == "tokenize"):
                pools[section.name] = pool
        return pools


def with_threshold(rules: tuple[Rule, ...], model: str) -> tuple[Rule, ...]:
    """Return rules in which `$caption_threshold` is the model's value. Raises ConfigError."""
    name = "$caption_threshold"

    def fill(rule: Rule) -> Rule:
        if rule.keep is None or name not in rule.keep:
            return rule
        value = default_threshold(model, "caption", f"rule `{rule.name}`: {name}")
        return replace(rule, keep=rule.keep.replace(name, str(value)))

    return tuple(map(fill, rules))


def with_media(sources: object, media: str) -> object:
    """Return the plain values of a recipe's sources with the recipe's media as their default."""
    if not isinstance(sources, list | tuple):
        return sources
    return [{"media": media, **s} if isinstance(s, dict) else s for s in sources]


def check_unique(kind: str, names: Iterable[str]) -> None:
    """Raise ConfigError if a name appears twice."""
    seen: set[str] = set()
    for name in names:
        if name in seen:
            raise ConfigError(f"duplicate {kind} name `{name}`: rename one")
        seen.add(name)


def score_schemas(recipe: Recipe) -> list[pa.Schema]:
    """Return the columns that each score group stores: those that no earlier group has."""
    schemas: list[pa.Schema] = []
    for group in recipe.scores:
        schemas.append(score_schema(recipe.score_operators(group), schemas))
    return schemas
