"""The base class of dataset recipes, and the sections that all modalities share.

A recipe is a frozen dataclass whose fields are the keys of a YAML file:

    dataset: photos
    workspace: workspace/photos
    sources: [{name: web, kind: webdataset, path: s3://bucket/web}]
    decide: {rules: [{name: small, keep: "least(width, height) >= 256"}]}

Each modality has a subclass in this folder, with its own sections and default scores. If a sample
has several images, the subclass also names an operator that decodes them into ``all_images``, on
which `FrameScores` runs any image operator. Other code asks ``recipe.modality`` and never compares
its name. A feature for particular modalities lists them in a call of `Recipe.require_modality`.
"""

import os
from collections.abc import Iterable
from dataclasses import dataclass, field, fields, replace
from functools import cached_property
from types import ModuleType
from typing import Any, ClassVar, Literal, Self

import pyarrow as pa

from nextscale.infra.config import check_range, convert, field_types
from nextscale.infra.errors import ConfigError, prefix_errors
from nextscale.infra.failures import NEARLY_ALL
from nextscale.infra.plugins import is_built_in, load, top_module
from nextscale.infra.recipe_paths import FilePath, PathOrName
from nextscale.infra.schema import SAMPLES
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.infra.sequence.schedules import Size
from nextscale.infra.sql.queries import literal
from nextscale.infra.sql.scope import Scope
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.accounting import Prices
from nextscale.infra.tables.names import VALIDATION_SUFFIX, Tables
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.infra.tables.versions import KEEP_DAYS
from nextscale.operators.embeddings.inner_embeddings import InnerEmbeddings
from nextscale.operators.embeddings.inner_references import InnerReferences
from nextscale.operators.embeddings.reference_images import ReferenceImages
from nextscale.operators.embeddings.stored_features import StoredFeatures
from nextscale.operators.encoders import encoders_of, use_encoder, with_encoders
from nextscale.operators.image.blocklist import Blocklist
from nextscale.operators.image.image_embedding import ImageEmbedding
from nextscale.operators.image.level_image import MAX_CROPPED
from nextscale.operators.image.perceptual_hash import PerceptualHash
from nextscale.operators.image.probe import Probe
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.models.thresholds import default_threshold
from nextscale.operators.operator import (
    Code,
    NamedOperator,
    Operator,
    check_declaration,
    code_of,
    name_of,
)
from nextscale.operators.vlm.endpoint import Endpoint
from nextscale.operators.vlm.generate_images import GenerateImages
from nextscale.operators.vlm.request import RequestParameters
from nextscale.operators.web.download_images import DownloadImages
from nextscale.operators.web.reference_texts import ReferenceTexts
from nextscale.packing.cost_model import check_cost_model
from nextscale.packing.slices import Slicing
from nextscale.packing.strategies import Packing
from nextscale.pipelines.decisions.columns import rule_columns, score_schema
from nextscale.pipelines.decisions.decide import Decide, Usability
from nextscale.pipelines.decisions.duplicates.find import Duplicates
from nextscale.pipelines.decisions.rules import REFERENCE_RULE, Rule, check_expression
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.sources.benchmarks import BenchmarkImages, BenchmarkTexts
from nextscale.pipelines.sources.listing import Listings
from nextscale.pipelines.sources.source import Modality, Source, check_name, find_modality
from nextscale.tokenize_offline.extract_codes import ExtractCodes
from nextscale.tokenize_offline.protocol import NamedTokenizer, VisualTokenizer, check_attributes
from nextscale.tokenize_offline.tokenizers.latent import Latent, in_workspace
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale

_MAX_REPR_WIDTH = 100
MAX_LOST = 0.25  # A night rarely loses this fraction of a dataset.

CONTENTS_GROUP = "contents"  # This table hashes the samples if the first score group cannot.

DEFAULT_TOKENIZER: VisualTokenizer = Latent()


class _Unnamed(Nextscale):
    """Stands for the tokenizer of a recipe that names none, until its modality is known."""


@dataclass(frozen=True, kw_only=True)
class ScoreGroup:
    """Operators whose scores form one table per source. A new group never recomputes the others."""

    name: str  # Name of the score group, which is part of the names of its tables.
    operators: tuple[NamedOperator, ...]  # The operators that compute the scores.
    # SQL condition over the scores of earlier groups. Only the samples that pass it are scored.
    # `rules` means the first rules of `decide`, as far as they need only these scores.
    gate: str | None = None
    # Whether image operators score all images of a clip or pair. By default, only detectors (such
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


@dataclass(frozen=True, kw_only=True, repr=False)
class Recipe:
    """All phases of one dataset, from its sources to trained steps."""

    media: ClassVar[str]  # The name of the recipe's `Modality`.
    dag: ClassVar[str]  # The import path of the function that runs its stages.
    inner_images: ClassVar[str] = "page_images"  # The column that `InnerEmbeddings` reads.
    images_per_document: ClassVar[int] = 1  # A typical number, which sizes batches of documents.
    # The size of a part of documents or tokens. With images of 100 kB, a file has about 200 MB.
    samples_per_part: ClassVar[int] = 2_048

    dataset: str  # Name of the dataset, which is part of the names of its tables.
    workspace: FilePath  # Folder or URL (s3://, gs://, az://) to which all tables are written.
    sources: tuple[Source, ...]  # The folders, buckets or tables with the raw data.
    downloads: Downloads | None = None  # Downloads the images that sources refer to by URL.
    # Lists of images that must never be downloaded, stored or shown.
    blocklist: Blocklist | None = None
    generate: Generate | None = None  # Generates images for tables that only contain captions.
    # The default image encoder, such as SigLIP 2, for all operators that do not name their own.
    # Without it, they use small bundled models.
    encoder: ImageFeatures | None = None
    # Groups of operators that score the samples. Each group writes one table per source.
    scores: tuple[ScoreGroup, ...] = ()
    # Deduplication settings. Duplicates are flagged in columns, by which rules can reject them.
    duplicates: Duplicates | None = None
    decide: Decide = field(default_factory=Decide)  # The rules and resampling that select samples.
    # A CSV file with the lines `KEY,keep`, `KEY,drop` or `KEY,keep,CAPTION`, which outrank all
    # rules. A sample id can replace the key. `KEY#CAPTION` names one of several rows with a key.
    overrides: FilePath | None = None
    # Fraction of the images, videos and texts that is held out for validation packs. Their
    # duplicates, and all samples that use the same files, are excluded from the training packs of
    # this dataset and of mixtures.
    hold_out: float = 0.0
    # The split key: an SQL expression over `key`, `source`, `caption` and `metadata`, such as
    # metadata->>'video_id'. Samples with equal values are held out together. By default, the
    # samples of one file or video stay together.
    hold_out_by: str | None = None
    # The visual tokenizer, by default `latent`. The documents' images are cropped to its sizes.
    tokenizer: NamedTokenizer = field(default_factory=_Unnamed)
    # Set automatically to whether the recipe names its `tokenizer`.
    names_tokenizer: bool = True
    # Set automatically by a mixture that packs another level: the level that the recipe states.
    own_level: int | None = None
    tokenize: Tokenize | None = None  # How documents are converted to text ids and visual codes.
    pack: Pack | None = None  # How tokenized documents are packed into training sequences.
    # A run stops before it loses a larger fraction of the samples of the dataset, its packs or an
    # export. Takedowns and blocklists do not count.
    max_lost: float = MAX_LOST
    # A run stops if a larger fraction of a table's new rows fails. They are then not stored.
    max_failed: float = NEARLY_ALL
    cluster: Cluster = field(default_factory=Cluster)  # How runs use a Ray cluster that they join.
    prices: Prices = field(default_factory=Prices)  # Prices of resources, for the cost of a run.
    # Number of days for which a replaced version of a table is kept before it is deleted.
    keep_versions_days: float = KEEP_DAYS
    as_of: str | None = None  # Set automatically to the tag in `RECIPE@TAG`.
    # Settings for training on this dataset: all keys of a `decoder_training` recipe except `packs`.
    train: dict[str, Any] | None = None
    # What `nextscale model evaluate` measures besides the held-out loss.
    evaluate: Evaluate = field(default_factory=Evaluate)

    def __post_init__(self) -> None:
        """Validate the recipe, and fill in the settings that follow from others."""
        object.__setattr__(self, "workspace", os.fspath(self.workspace))  # It may be a Path.
        self._convert_sections()
        check_name("dataset", self.dataset)
        check_range(self, ("max_lost", "max_failed"), 0, 1)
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

        self._configure_media_phase()
        self._check_num_frames()
        self._use_given_embeddings()
        self._reject_references()
        self._use_encoder()
        self._use_tokenizer()

        for group in self.scores:
            self.score_operators(group)  # This raises if an operator does not suit the modality.
        if self.pack and self.pack.cost_model == "trained" and self.train is None:
            raise ConfigError("pack.cost_model is `trained`: add a `train` section")
        self._check_hold_out()
        self._check_noise_variants()
        self._check_level()

    def __repr__(self) -> str:
        """Return a summary. `dataclasses.asdict` returns all values."""
        lines = [f"{type(self).__name__} {self.dataset!r} in {self.workspace}"]
        for source in self.sources:
            lines.append(f"  source {source.name}: {source.kind} {source.path}")
        for group in self.scores:
            operator_names = ", ".join(name_of(operator) for operator in group.operators)
            lines.append(f"  scores {group.name}: {operator_names}")
        for rule in self.decide.rules:
            lines.append(f"  rule {rule.name}: {rule.text}")
        return "\n".join(
            line if len(line) <= _MAX_REPR_WIDTH else f"{line[: _MAX_REPR_WIDTH - 1]}…"
            for line in lines
        )

    def _convert_sections(self) -> None:
        """Convert each field to its declared type, because callers may pass dicts as in YAML."""
        if type(self) is Recipe:
            raise ConfigError("Recipe is a base class: use ImageRecipe, TextRecipe or another one")
        hints = field_types(type(self))
        for section in fields(self):
            name = section.name
            value = getattr(self, name)
            if name == "sources":
                value = with_media(value, self.media)
            if name == "tokenize":
                value = with_level(value, getattr(self, "documents", None))
            object.__setattr__(self, name, convert(value, hints[name], name))

    def _configure_media_phase(self) -> None:
        """Validate `downloads` and `generate`, and pass the workspace's path to every source."""
        self._check_generate()
        if self.downloads is not None and self.modality.image_names_in is None:
            raise ConfigError(f"`downloads` is not available for media `{self.media}`")

        changes: dict[str, Any] = {"workspace": self.storage.root}
        if self.generate is not None and self.modality.image_names_in == "uri":
            changes["image_column"] = ""  # The sources only provide captions.
        sources = tuple(replace(source, **changes) for source in self.sources)
        object.__setattr__(self, "sources", sources)

    def _check_num_frames(self) -> None:
        """Raise ConfigError if a score group has a setting that only applies to clips."""
        for group in self.scores:
            if group.num_frames:
                raise ConfigError(f"scores.{group.name}.num_frames is for videos: remove it")

    def _check_generate(self) -> None:
        """Raise ConfigError if `generate` does not fit the sources."""
        if self.generate is None:
            return
        if self.downloads is not None:
            raise ConfigError("a recipe cannot have both `downloads` and `generate`: use two")
        # Only a sample that is a single image names that image in the column `uri`.
        is_one_image = self.modality.image_names_in == "uri"
        if not is_one_image or any(source.kind != "parquet" for source in self.sources):
            raise ConfigError(
                "`generate` needs sources of kind `parquet` with captions, which become images"
            )

    def _use_given_embeddings(self) -> None:
        """Tell the sources which published embeddings to keep, because they drop all others."""
        operators = [operator for group in self.scores for operator in group.operators]
        names = tuple(
            operator.given
            for operator in operators
            if isinstance(operator, ImageEmbedding) and operator.given
        )
        for operator in operators if names else ():
            if isinstance(operator, ReferenceImages) and "embedding" in operator.by:
                raise ConfigError(
                    f"reference images do not have the given `{names[0]}`: set `by: [file, hash]`"
                )
        sources = tuple(replace(source, vector_columns=names) for source in self.sources)
        object.__setattr__(self, "sources", sources)

    def _reject_references(self) -> None:
        """Add a first rule that rejects the samples of all sources with ``reference``."""
        rules = tuple(rule for rule in self.decide.rules if rule.name != REFERENCE_RULE)
        names = [literal(source.name) for source in self.sources if source.reference]
        if names and (self.duplicates is None or len(names) == len(self.sources)):
            raise ConfigError(
                f"source {names[0]} is a `reference`: add `duplicates` and a source with new data"
            )
        if names:
            rules = (Rule(name=REFERENCE_RULE, keep=f"source NOT IN ({', '.join(names)})"), *rules)
        object.__setattr__(self, "decide", replace(self.decide, rules=rules))

    def _use_encoder(self) -> None:
        """Pass the recipe's encoder to the operators, and fill in model-specific thresholds."""

        def with_recipe_settings(operator: Operator) -> Operator:
            if isinstance(operator, InnerEmbeddings):
                model = operator.model or self.encoder
                return replace(operator, model=model, images=self.inner_images)
            if isinstance(operator, ReferenceTexts) and self.modality.has_captions:
                return replace(operator, of="caption")  # Such samples have no other text.
            if isinstance(operator, RequestParameters):
                return operator.with_recipe_encoder(self.encoder)
            return use_encoder(operator, self.encoder)

        groups = []
        for group in self.scores:
            operators = tuple(with_recipe_settings(operator) for operator in group.operators)
            groups.append(replace(group, operators=operators))
        object.__setattr__(self, "scores", tuple(groups))

        rules = with_threshold(self.decide.rules, self.model_of("caption_similarity"))
        object.__setattr__(self, "decide", replace(self.decide, rules=rules))

        if self.duplicates is None:
            return
        searches: dict[str, Any] = {}
        for kind, search in self.duplicates.embedding_kinds.items():
            if not search.threshold:
                name = "candidate" if kind == "cropped" else "duplicate"
                setting = f"duplicates.{kind}.threshold"
                threshold = default_threshold(self.model_of("embedding"), name, setting)
                searches[kind] = replace(search, threshold=threshold)
        object.__setattr__(self, "duplicates", replace(self.duplicates, **searches))

    def _use_tokenizer(self) -> None:
        """Pass the tokenizer to `tokenize.operator`, and check that it supports the resolutions."""
        if isinstance(self.tokenizer, _Unnamed):
            # Texts need no autoencoder, and their packs only record the size of a codebook.
            tokenizer = DEFAULT_TOKENIZER if self.has_images else Nextscale()
            object.__setattr__(self, "tokenizer", tokenizer)
            object.__setattr__(self, "names_tokenizer", False)
        object.__setattr__(self, "tokenizer", in_workspace(self.tokenizer, self.storage.root))
        check_attributes(self.tokenizer, ("schedules", "bitwise"))

        level_by_section = {} if self.level is None else {"documents": self.level}
        if self.tokenize:
            # A copy of a recipe has already passed its tokenizer on.
            if self.tokenize.operator.tokenizer not in (Nextscale(), self.tokenizer):
                raise ConfigError(
                    "`tokenize.operator.tokenizer` is set: remove it, and only set `tokenizer` at "
                    "the top of the recipe, which also determines the sizes of the documents"
                )
            operator = replace(self.tokenize.operator, tokenizer=self.tokenizer)
            object.__setattr__(self, "tokenize", replace(self.tokenize, operator=operator))
            level_by_section["tokenize.operator"] = operator.level
            if operator.chat and not self.modality.is_image:
                raise ConfigError(
                    f"`chat` is for images and pairs, not for media `{self.media}`: remove it. "
                    "Chats and conversations are messages already"
                )

        for section, level in level_by_section.items():
            with prefix_errors(f"`{section}`"):
                self.tokenizer.schedules.at(level)  # This raises for an unsupported resolution.

    @property
    def image_sizes(self) -> tuple[Size, ...]:
        """The sizes to which documents crop their images. Empty means the sizes of the paper."""
        schedules = self.tokenizer.schedules
        if self.level is None or schedules is PAPER:
            return ()
        return schedules.sizes(self.level)

    @property
    def listed_operators(self) -> list[Operator]:
        """The operators of all score groups as the recipe lists them, without decoding steps."""
        operators: list[Operator] = []
        for group in self.scores:
            operators.extend(group.operators)
        return operators

    def model_of(self, column: str) -> str:
        """Return the name of the encoder, or else the operator, that computes a score column.

        The name is empty for the bundled embedding model, and if no operator writes the column.
        """
        for operator in self.listed_operators:
            if column in operator.writes.names:
                encoder = operator.encoder
                if encoder is not None:
                    return encoder.model
                if isinstance(operator, ImageEmbedding):
                    return operator.given and f"the given {operator.given}"
                return name_of(operator)
        return ""

    @property
    def modality(self) -> Modality:
        return find_modality(self.media)

    @property
    def media_columns(self) -> tuple[str, ...]:
        """The columns with loaded content, which operators may read in addition to `samples`."""
        return tuple(self.modality.loaded.names)

    def require_modality(self, feature: str, *supported: str) -> None:
        """Raise ConfigError, naming ``feature``, unless the recipe has a supported modality."""
        if self.media not in supported:
            plurals = " or ".join(find_modality(name).plural for name in supported)
            raise ConfigError(f"{feature} needs a recipe of {plurals}, not of media `{self.media}`")

    def require_section(self, section: Literal["tokenize", "pack", "train"]) -> None:
        """Raise ConfigError, with a section that works, if the recipe does not have ``section``."""
        if getattr(self, section) is not None:
            return
        advice = f"add `{section}: {{}}`"
        if section == "train":
            advice = (
                "uncomment it at the end of a recipe from `nextscale init`, "
                "or add `train: {steps: 1000, epochs: 100}`"
            )
        raise ConfigError(
            f"the recipe of `{self.dataset}` does not have a `{section}` section: {advice}"
        )

    def check_score_columns(self, columns: pa.Schema) -> None:
        """Raise ConfigError if a section names a column that the scores lack."""

    def check_first_samples(self, listings: Listings) -> None:
        """Raise ConfigError if the first samples of a source do not suit the recipe."""

    def check_sampling(self) -> None:
        """Raise ConfigError if ``nextscale estimate`` cannot draw samples from the sources."""

    @cached_property
    def _root(self) -> str:
        """The workspace's absolute path, cached for workers that have another current folder."""
        return Storage(self.workspace).root

    @property
    def storage(self) -> Storage:
        return Storage(self._root, self.as_of)

    @property
    def scope(self) -> Scope:
        """The tables of the workspace that a query on this recipe sees."""
        return Scope([self.dataset], [source.name for source in self.sources])

    def media_phase(self, source: Source) -> Downloads | Generate | None:
        """Return the phase that writes a source's images to the workspace, if there is one."""
        return self.downloads or self.generate

    def index_kind(self, source: Source) -> Tables:
        """Return the kind of table that lists a source. Links are not samples yet."""
        return Tables.LINKS if self.media_phase(source) else Tables.SAMPLES

    def _check_hold_out(self) -> None:
        """Raise ConfigError if the settings of the validation split are invalid."""
        check_range(self, ("hold_out",), 0, 0.5)
        if self.hold_out and not self.scores:
            raise ConfigError(
                f"hold_out is {self.hold_out}, but without scores, duplicates of held-out files "
                "cannot be found: add a score group, or remove `scores`"
            )
        if self.hold_out_by is not None:
            if not self.hold_out:
                raise ConfigError("hold_out_by is set, but hold_out is 0: raise hold_out")
            check_expression(self.hold_out_by, rule_columns(), "hold_out_by")

    def _check_noise_variants(self) -> None:
        """Raise ConfigError if the noise variants (token tables) would be equal or unused."""
        if self.tokenize is None or self.tokenize.noise_variants == 1:
            return

        noise_variants = self.tokenize.noise_variants
        operator = self.tokenize.operator
        rates = {name: getattr(operator, name) for name in self.noise_rates}
        # Each kind of tokenizer has one setting that turns off the noise, whatever the rates are.
        # It then replaces the rates as a rate of 0, so that the error below names it as the cause.
        if operator.tokenizer.bitwise and not operator.max_flipped:
            rates = {"max_flipped": 0.0}
        elif not operator.tokenizer.bitwise and operator.top_k == 1:
            rates = {"top_k": 0.0}
        if not any(rates.values()):
            cause = " and ".join(f"tokenize.operator.{name}" for name in rates) or "the media"
            raise ConfigError(
                f"tokenize.noise_variants is {noise_variants}, but {cause} adds no noise, so that "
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
                f"store images of resolution {self.level}: raise documents.level, or lower the "
                "other"
            )

    @property
    def noise_rates(self) -> tuple[str, ...]:
        """The fields of ``tokenize.operator`` that add noise to this recipe's documents."""
        return ("rate",)

    def score_operators(self, group: ScoreGroup) -> tuple[Operator, ...]:
        """Return all operators that run for a group, with the steps that provide their inputs."""
        if not self.reads_stored(group):
            return tuple(map(self._load_references, self.media_operators(group)))
        # The group opens no media, so it reads stored embeddings instead of running its encoders.
        encoders = encoders_of(group.operators)
        feature_readers = [StoredFeatures(encoder.column) for encoder in encoders]
        return (*feature_readers, *map(self._load_references, group.operators))

    def _load_references(self, operator: Operator) -> Operator:
        """Let an operator for decontamination read its benchmarks. Others stay as they are."""
        if not isinstance(operator, ReferenceTexts):
            return operator
        references = BenchmarkTexts(operator.paths, operator.fields, operator.min_words)
        return replace(operator, references=references)

    def media_operators(self, group: ScoreGroup) -> tuple[Operator, ...]:
        """Return a group's operators with the steps that decode the samples for this modality."""
        raise NotImplementedError

    def _compare_all_images(self, operator: ReferenceImages, images: str, probe: Probe) -> Operator:
        """Adapt decontamination to samples with several ``images`` (see `InnerReferences`).

        If the recipe has an embedding operator, the comparison with the references uses it, too.
        """
        embedders = [
            listed for listed in self.listed_operators if isinstance(listed, ImageEmbedding)
        ]
        embedding = embedders[0] if embedders else ImageEmbedding()
        scorers: dict[str, Operator] = {"hash": PerceptualHash(), "embedding": embedding}
        needed = [scorer for method, scorer in scorers.items() if method in operator.by]
        steps = with_encoders(needed)
        return InnerReferences(self._load_images(operator, (probe, *steps)), images, probe, steps)

    def _load_images(
        self, operator: ReferenceImages, scorers: tuple[Operator, ...]
    ) -> ReferenceImages:
        """Give the operator its references, which ``scorers`` hash and embed like the samples."""
        threshold = operator.threshold
        if threshold is None and "embedding" in operator.by:
            model = self.model_of("embedding")
            threshold = float(
                default_threshold(model, "duplicate", "reference_images: `threshold`")
            )
        columns = tuple(name for name in operator.reads if name != "error")
        references = BenchmarkImages(operator.paths, scorers, columns)
        return replace(operator, references=references, threshold=threshold)

    def reads_stored(self, group: ScoreGroup) -> bool:
        """Return whether a group needs only stored columns, so that it opens no media files."""
        earlier_groups = self.scores[: self.scores.index(group)] if group in self.scores else ()
        available = {*SAMPLES.names, *group.columns.names}
        for earlier in earlier_groups:
            available.update(score_schema(self.media_operators(earlier)).names)
            # A gate is an SQL filter on the samples to score. Stored embeddings are only sure to
            # cover this group's samples if the earlier group has no gate, or the same gate.
            if earlier.gate in (None, group.gate):
                available |= self.stored_features(earlier)

        has_all_inputs = all(available.issuperset(operator.reads) for operator in group.operators)
        if not earlier_groups or not has_all_inputs:
            return False
        # Stored hashes and embeddings describe only one of a sample's images.
        operators = self.media_operators(group)
        return not any(isinstance(operator, InnerReferences) for operator in operators)

    def without_faces(self) -> Self:
        """Return the recipe for samples without boxes of faces, whose tables then ignore them."""
        return self

    def earlier_scores(self, group: ScoreGroup) -> tuple[str, ...]:
        """Return the scores of earlier groups that a group needs beside its media."""
        return ()

    def stored_features(self, group: ScoreGroup) -> set[str]:
        """Return the encoder features that later groups can read from this group's embeddings."""
        # By default there are none. A clip's embedding, for example, only covers its middle frame.
        return set()

    @property
    def remarks(self) -> tuple[str, ...]:
        """Lines for the summary of a run about what the recipe's documents lack."""
        models = [model for model in self.endpoints if isinstance(model, RequestParameters)]
        if not any(model.compares_texts and model.caption_encoder is None for model in models):
            return ()
        return (
            f"the generated texts of {self.dataset} are not compared with their images: "
            "set `caption_encoder`",
        )

    @property
    def caption_rules(self) -> tuple[Rule, ...]:
        """The rules that filter samples after captioning."""
        return ()

    @property
    def caption_preferences(self) -> tuple[Rule, ...]:
        """The conditions that a duplicate should meet, because it may otherwise get no text."""
        return ()

    @property
    def endpoints(self) -> tuple[Any, ...]:
        """Operators that send requests to an endpoint."""
        endpoints: list[Any] = [
            operator for operator in self.listed_operators if isinstance(operator, Endpoint)
        ]
        if self.generate:
            endpoints.append(self.generate.operator)
        return tuple(endpoints)

    @property
    def secrets(self) -> tuple[str, ...]:
        """The names of the environment variables with API keys, which workers need."""
        endpoints = list(self.endpoints)
        for operator in self.evaluate.operators or ():
            if isinstance(operator, Endpoint):
                endpoints.append(operator)
        return tuple(endpoint.api_key_env for endpoint in endpoints if endpoint.api_key_env)

    @property
    def code(self) -> list[Code]:
        """The classes and functions that the recipe names."""
        operators = [*self.listed_operators, *(self.evaluate.operators or ())]
        functions = [load(self.evaluate.function)] if self.evaluate.function else []
        return [type(self.tokenizer), *code_of(operators), *functions]

    @property
    def modules(self) -> tuple[ModuleType, ...]:
        """The modules of all custom code, which a cluster's workers need."""
        modules = dict.fromkeys(top_module(item) for item in self.code if not is_built_in(item))
        # Ray pickles the classes of the main script by itself.
        return tuple(module for module in modules if module.__name__ != "__main__")

    @property
    def level(self) -> int | None:
        """The highest resolution of the documents' images, such as 256. None without images."""
        return None

    @property
    def usability(self) -> Usability:
        """What the scores show about the documents that a sample can become."""
        return Usability()

    def usability_by_size(self, max_cropped: float, counted: str = "true") -> Usability:
        """Return `usability` for samples that have one size, which only the scores show."""
        level = self.own_level or self.level or 0
        return Usability(counted, max_cropped if self.scores else None, level)

    @property
    def has_selection(self) -> bool:
        """Whether the recipe's packs resample for themselves (see `filter_and_resample`)."""
        return self.pack is not None and self.decide.balance is not None

    @property
    def has_images(self) -> bool:
        """Whether the documents can contain images, which is false only for text datasets."""
        return self.level is not None

    @property
    def tokens_name(self) -> str:
        """Name of the token table and the packs: the dataset and its level."""
        level = self.tokenize.operator.level if self.tokenize else self.level
        return f"{self.dataset}-{level or 256}"

    @property
    def packs_table(self) -> str:
        """The table of the training packs."""
        return Tables.PACKS.of(self.tokens_name)

    @property
    def validation_name(self) -> str:
        """Name of the packs of the held-out samples."""
        return self.tokens_name + VALIDATION_SUFFIX

    def needs_validation(self, packs: TableRecord | None) -> bool:
        """Return whether a training run on these packs also reads the validation packs."""
        return bool(self.hold_out) and not (packs and self._holds_out_nothing(packs))

    def _holds_out_nothing(self, packs: TableRecord) -> bool:
        """Return whether `hold_out` was applied to the current packs, but selected no document."""
        if self.train and "packs" in self.train:  # Earlier packs have their own validation packs.
            return False
        held_out = load_record(self.storage, Tables.HELD_OUT.of(self.dataset))
        # `curate` also computes the split, and the packs may then still be those from before it.
        if held_out is None or packs.inputs.get(held_out.table) != held_out.settings:
            return False
        return load_record(self.storage, Tables.PACKS.of(self.validation_name)) is None

    def pools(self, curate_only: bool = False) -> dict[str, Pool]:
        """Return each worker pool by its section's name. ``curate_only`` omits `tokenize`."""
        pools = {f"scores.{group.name}": group.pool for group in self.scores}
        for section in fields(self):
            pool = getattr(getattr(self, section.name), "pool", None)
            if pool is not None and not (curate_only and section.name == "tokenize"):
                pools[section.name] = pool
        return pools


def with_threshold(rules: tuple[Rule, ...], model: str) -> tuple[Rule, ...]:
    """Replace `$caption_threshold` in the rules by the caption similarity threshold of a model.

    Raises ConfigError if a rule uses the placeholder, but no threshold is known for the model.
    """
    placeholder = "$caption_threshold"

    def fill(rule: Rule) -> Rule:
        if rule.keep is None or placeholder not in rule.keep:
            return rule
        value = default_threshold(model, "caption", f"rule `{rule.name}`: {placeholder}")
        return replace(rule, keep=rule.keep.replace(placeholder, str(value)))

    return tuple(fill(rule) for rule in rules)


def with_media(sources: object, media: str) -> object:
    """Add the recipe's ``media`` to each source that is a dict and does not set its own."""
    if not isinstance(sources, list | tuple):
        return sources
    return [
        {"media": media, **source} if isinstance(source, dict) else source for source in sources
    ]


def with_level(tokenize: object, documents: object) -> object:
    """Give the section ``tokenize`` the level of ``documents``, unless it sets its own.

    Only a ``tokenize`` that is still a dict can lack a level.
    """
    level = getattr(documents, "level", None)
    if isinstance(documents, dict):
        level = documents.get("level")
    if not isinstance(level, int) or not isinstance(tokenize, dict):
        return tokenize
    operator = tokenize.get("operator", {})
    if not isinstance(operator, dict):
        return tokenize
    return tokenize | {"operator": {"level": level, **operator}}


def check_unique(kind: str, names: Iterable[str]) -> None:
    """Raise ConfigError if a name appears twice."""
    seen: set[str] = set()
    for name in names:
        if name in seen:
            raise ConfigError(f"duplicate {kind} name `{name}`: rename one")
        seen.add(name)


def score_schemas(recipe: Recipe) -> list[pa.Schema]:
    """Return the schema of each score group, without the columns that earlier groups store."""
    schemas: list[pa.Schema] = []
    for group in recipe.scores:
        schemas.append(score_schema(recipe.score_operators(group), schemas))
    return schemas
