"""The base class of dataset recipes.

A recipe is a frozen dataclass whose fields are the keys of a YAML file:

    dataset: photos
    workspace: workspace/photos
    sources: [{name: web, kind: webdataset, path: s3://bucket/web}]
    decide: {rules: [{name: small, keep: "least(width, height) >= 256"}]}

`sections` has the shared sections, `derived` fills in settings from others, and `validation` checks
that they agree. Each modality has a subclass, with its own sections and default scores. If a sample
has several images, the subclass also names an operator that decodes them into ``all_images``, on
which `FrameScores` runs any image operator. Other code asks ``recipe.modality`` and never compares
its name. A feature for particular modalities lists them in a call of `Recipe.require_modality`.
"""

import os
from dataclasses import dataclass, field, fields, replace
from functools import cached_property
from types import ModuleType
from typing import Any, ClassVar, Literal, Self

import pyarrow as pa

from nextscale.infra.config import check_range, convert, derived, field_types
from nextscale.infra.errors import ConfigError, prefix_errors
from nextscale.infra.failures import NEARLY_ALL
from nextscale.infra.plugins import is_built_in, load, top_module
from nextscale.infra.recipe_paths import FilePath
from nextscale.infra.schema import SAMPLES
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.infra.sequence.schedules import Size
from nextscale.infra.sql.scope import Scope
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.accounting import Prices
from nextscale.infra.tables.names import VALIDATION_SUFFIX, Tables
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.infra.tables.versions import KEEP_DAYS
from nextscale.operators.embeddings.inner_references import InnerReferences
from nextscale.operators.embeddings.reference_images import ReferenceImages
from nextscale.operators.embeddings.stored_features import StoredFeatures
from nextscale.operators.encoders import encoders_of, with_encoders
from nextscale.operators.image.blocklist import Blocklist
from nextscale.operators.image.image_embedding import ImageEmbedding
from nextscale.operators.image.perceptual_hash import PerceptualHash
from nextscale.operators.image.probe import Probe
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.models.thresholds import default_threshold
from nextscale.operators.operator import (
    Code,
    Operator,
    code_of,
    name_of,
)
from nextscale.operators.vlm.endpoint import Endpoint
from nextscale.operators.vlm.request import RequestParameters
from nextscale.operators.web.reference_texts import ReferenceTexts
from nextscale.pipelines.decisions.columns import score_schema
from nextscale.pipelines.decisions.duplicates.find import Duplicates
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.settings import Decide, Usability
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.recipes.derived import (
    with_embedding_thresholds,
    with_encoder,
    with_given_embeddings,
    with_level,
    with_media,
    with_reference_rule,
    with_threshold,
)
from nextscale.pipelines.recipes.sections import (
    Cluster,
    Downloads,
    Evaluate,
    Generate,
    Pack,
    ScoreGroup,
    Tokenize,
)
from nextscale.pipelines.recipes.training import ADD_TRAINING
from nextscale.pipelines.recipes.validation import (
    check_hold_out,
    check_level,
    check_noise_variants,
    check_unique,
)
from nextscale.pipelines.sources.benchmarks import BenchmarkImages, BenchmarkTexts
from nextscale.pipelines.sources.listing import Listings
from nextscale.pipelines.sources.source import Modality, Source, check_name, find_modality
from nextscale.tokenize_offline.protocol import NamedTokenizer, VisualTokenizer, check_attributes
from nextscale.tokenize_offline.tokenizers.latent import Latent, in_workspace
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale

_MAX_REPR_WIDTH = 100
MAX_LOST = 0.25  # A night rarely loses this fraction of a dataset.


DEFAULT_TOKENIZER: VisualTokenizer = Latent()


class _Unnamed(Nextscale):
    """Stands for the tokenizer of a recipe that names none, until its modality is known."""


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
    # Settings for training on this dataset: all keys of a `decoder_training` recipe except `packs`.
    train: dict[str, Any] | None = None
    # What `nextscale model evaluate` measures besides the held-out loss.
    evaluate: Evaluate = field(default_factory=Evaluate)

    as_of: str | None = derived(None)  # The tag in `RECIPE@TAG`.
    names_tokenizer: bool = derived(True)  # Whether the recipe names its `tokenizer`.
    # The level that the recipe states, if a mixture packs another level.
    own_level: int | None = derived(None)
    is_compared: bool = derived(False)  # Whether a mixture's split or `exclude` needs its copies.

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
        sources = with_given_embeddings(self.sources, self.listed_operators)
        object.__setattr__(self, "sources", sources)
        decide = with_reference_rule(self.decide, self.sources, self.duplicates)
        object.__setattr__(self, "decide", decide)
        self._use_encoder()
        self._use_tokenizer()

        for group in self.scores:
            self.score_operators(group)  # This raises if an operator does not suit the modality.
        if self.pack and self.pack.cost_model == "trained" and self.train is None:
            raise ConfigError("pack.cost_model is `trained`: add a `train` section")
        check_range(self, ("hold_out",), 0, 0.5)
        check_hold_out(self.hold_out, self.hold_out_by, has_scores=bool(self.scores))
        check_noise_variants(self.tokenize, self.pack, self.decide, self.noise_rates)
        check_level(self.tokenize, self.level)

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

    def _use_encoder(self) -> None:
        """Pass the recipe's encoder to the operators, and fill in model-specific thresholds."""
        has_captions = self.modality.has_captions
        scores = tuple(
            with_encoder(group, self.encoder, self.inner_images, has_captions=has_captions)
            for group in self.scores
        )
        object.__setattr__(self, "scores", scores)

        rules = with_threshold(self.decide.rules, self.model_of("caption_similarity"))
        object.__setattr__(self, "decide", replace(self.decide, rules=rules))

        if self.duplicates is not None:
            duplicates = with_embedding_thresholds(self.duplicates, self.model_of("embedding"))
            object.__setattr__(self, "duplicates", duplicates)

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
            advice = ADD_TRAINING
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
