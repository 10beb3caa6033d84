"""The stages of the DAGs as functions from a Ray dataset to a Ray dataset.

They run the operators of recipes, and their ``settings`` are sections of recipes. A row that cannot
be processed gets an ``error`` (stage, type, message), and later stages pass it on. Other columns
stay, unless a stage writes one of the same name. `resample` and `write_packs` have their own files.
"""

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import DOCUMENTS, SOURCE_TEXTS, sample_id
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.answer_files import has_former_answers
from nextscale.infra.tables.records import row_spec
from nextscale.infra.user_errors import explain_errors
from nextscale.operators.image.probe import Probe
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.operator import Operator, with_encoders
from nextscale.operators.text.text_probe import TextProbe
from nextscale.operators.video.clip_document import TASK, ClipDocument
from nextscale.operators.vlm.transitions import TRANSITIONS
from nextscale.pipelines.ray_data.bookkeeping import CodesId, DocumentIds, FailBadCaptions
from nextscale.pipelines.ray_data.steps import (
    Media,
    Step,
    known_schema,
    map_step,
    require_columns,
    results_of,
)
from nextscale.pipelines.recipes.images import ImageRecipe
from nextscale.pipelines.recipes.recipe import Recipe, ScoreGroup
from nextscale.pipelines.recipes.videos import VideoRecipe
from nextscale.pipelines.stages.select_frames import frame_operators
from nextscale.tokenize_offline.extract_codes import ExtractCodes
from nextscale.tokenize_offline.tokenizers.latent import Latent

if TYPE_CHECKING:
    from ray.data import Dataset

R = TypeVar("R", bound=Recipe)

Operators = Sequence[Operator | str | Mapping[str, Any]]
"""Objects, names or sections, as in a recipe: ``["clarity", {"use": "topics", "floor": 0.2}]``."""
Settings = Mapping[str, Any] | None
"""The keys and values of a section of a recipe."""
Workspace = str | os.PathLike[str] | None
"""A folder or bucket that stores the answers of models, such as the workspace of a recipe."""

DEFAULT_NAME = "data"
_WHOLE_VIDEO = {"start_s": None, "end_s": None}


def add_ids(dataset: "Dataset", key: str = "path", source: str = DEFAULT_NAME) -> "Dataset":
    """Add the columns ``sample_id`` and ``source``. The id seeds all random choices for a row.

    A recipe gives the same id to the sample with this key, in a source of this name. A dataset that
    has its own unique strings in ``sample_id`` does not need this stage.

    Args:
        dataset: Any dataset.
        key: A column whose values are unique, such as the paths of files.
        source: The name of the data's origin, which distinguishes equal keys.
    """
    schema = known_schema(dataset)
    if schema is not None:
        require_columns("add_ids", schema, [key])

    def index_sources(batch: pa.Table) -> pa.Table:
        require_columns("add_ids", batch.schema, [key])
        # A row without a key gets no id, and fails when its document is built.
        keys = batch[key].to_pylist()
        ids = [None if value is None else sample_id(source, str(value)) for value in keys]
        columns = dict(zip(batch.column_names, batch.columns, strict=True))
        columns["sample_id"] = pa.array(ids, pa.string())
        columns["source"] = pa.repeat(source, len(batch))
        return pa.table(columns)

    # A batch size would make Ray merge small blocks, which leaves fewer tasks for later stages.
    return dataset.map_batches(index_sources, batch_format="pyarrow", batch_size=None)


def score_images(
    dataset: "Dataset",
    operators: Operators,
    column: str = "bytes",
    batch_rows: int = 64,
    *,
    encoder: ImageFeatures | str | None = None,
    crop_bars: bool = False,
    workspace: Workspace = None,
    **options: Any,
) -> "Dataset":
    """Add the scores of operators for a dataset's images, and properties such as ``width``.

    Each image is decoded once, equal encoders run once, and each process loads its models once.

    Args:
        dataset: A dataset with encoded image files, such as the result of
            ``ray.data.read_binary_files``. Operators may read its other columns, such as
            ``caption``.
        operators: Operator objects, names or recipe sections (see `Operators`).
        column: The column that contains the image files.
        batch_rows: The number of rows that an operator receives at once.
        encoder: The operators' image encoder, such as "google/siglip2-base-patch16-224". Without
            it, they use small bundled models.
        crop_bars: Whether to remove the bars of letterboxed images. Later stages that decode the
            images then need this argument too.
        workspace: A folder that all nodes see, in which the answers of models are stored. A later
            run or a recipe with this workspace does not pay for them again.
        options: Keyword arguments for ``Dataset.map_batches``. With ``num_gpus``, the networks run
            in actors, and CPU tasks decode for them.

    Raises:
        ConfigError: If an operator is unknown or weights are missing. A missing column or a wrong
            type is only reported when the dataset runs, unless Ray knows its schema before.
    """
    sections = _score_sections(operators, encoder)
    recipe = _build_recipe(ImageRecipe, **sections, probe={"crop_bars": crop_bars})
    steps = recipe.media_operators(recipe.scores[0])
    step = Step(
        "score",
        steps,
        results_of(steps),
        Media(column, "bytes", crop_bars),
        workspace=_open(workspace),
    )
    return map_step(dataset, step, batch_rows, options)


def score_clips(
    dataset: "Dataset",
    operators: Operators,
    column: str = "path",
    batch_rows: int = 8,
    *,
    encoder: ImageFeatures | str | None = None,
    crop_bars: bool = False,
    workspace: Workspace = None,
    **options: Any,
) -> "Dataset":
    """Add the scores of operators for a dataset's clips, and properties such as ``duration_s``.

    ``column`` contains the paths or URLs of videos, of which only the needed frames are read. The
    optional columns ``start_s`` and ``end_s`` select a span in seconds. Operators for images run on
    four frames. The other arguments and the errors are the same as for `score_images`.
    """
    sections = _score_sections(operators, encoder)
    recipe = _build_recipe(VideoRecipe, **sections, clips={"probe": {"crop_bars": crop_bars}})
    steps = recipe.media_operators(recipe.scores[0])
    media = Media(column, "paths", crop_bars)
    step = Step("score", steps, results_of(steps), media, _WHOLE_VIDEO, workspace=_open(workspace))
    return map_step(dataset, step, batch_rows, options)


def score_texts(
    dataset: "Dataset",
    operators: Operators,
    column: str = "text",
    batch_rows: int = 256,
    **options: Any,
) -> "Dataset":
    """Add quality measures and the scores of operators for a dataset's texts.

    ``column`` must contain strings. The other arguments and the errors are the same as for
    `score_images`.
    """
    group = ScoreGroup(name="scores", operators=operators)  # type: ignore[arg-type]
    steps = (TextProbe(), *group.operators)
    step = Step("score", steps, results_of(steps), Media(column, "strings"))
    return map_step(dataset, step, batch_rows, options)


def select_frames(
    dataset: "Dataset",
    codes: ExtractCodes,
    settings: Settings = None,
    column: str = "path",
    batch_rows: int = 4,
    *,
    crop_bars: bool = False,
    **options: Any,
) -> "Dataset":
    """Select the frames of each clip by RAFT's optical flow (paper, 5.4).

    The new column ``candidates`` has the motion of all candidate frames, and the kept ones as JPEG
    files in a size of the tokenizer. ``codes`` are the settings for `extract_codes`, and
    ``settings`` is the section ``frames`` of a recipe. The other arguments and the errors are the
    same as for `score_clips`.
    """
    recipe = _build_recipe(
        VideoRecipe,
        clips={"probe": {"crop_bars": crop_bars}},
        frames=settings or {},
        documents={"level": codes.level},
        tokenizer=codes.tokenizer,
    )
    probe, selection = frame_operators(recipe)
    media = Media(column, "paths", crop_bars)
    step = Step("select_frames", (probe, selection), results_of([selection]), media, _WHOLE_VIDEO)
    return map_step(dataset, step, batch_rows, options)


def recaption_images(
    dataset: "Dataset",
    settings: Settings,
    column: str = "bytes",
    batch_rows: int = 64,
    *,
    encoder: ImageFeatures | str | None = None,
    crop_bars: bool = False,
    workspace: Workspace = None,
    **options: Any,
) -> "Dataset":
    """Let a vision-language model write the column ``text`` for each image (paper, 5.2).

    ``settings`` is the section ``captions.operator`` of a recipe, such as ``{"engine": "openai",
    "base_url": URL, "model": NAME}``. Prompts and the engine `given` read the column ``caption``.
    With an ``encoder``, each text is compared with its image. If a text fails a check, the row gets
    its given caption instead, or else the error ``bad_caption``.

    The other arguments are the same as for `score_images`. Raises ConfigError also if the server
    fails its trial. The job stops if the server is down for ``wait_s``, or if nearly all answers
    are unusable.
    """
    sections = {"captions": {"operator": settings or {}}, **_encoder_section(encoder)}
    caption = _build_recipe(ImageRecipe, **sections).captions.operator
    probe = Probe(crop_bars=crop_bars)
    media = Media(column, "bytes", crop_bars) if caption.asks_model else None
    storage = _open(workspace)
    draws_by_file = storage is None or not has_former_answers(storage)
    caption = replace(caption, probe=probe, draws_by_file=draws_by_file)
    operators = (*with_encoders([caption]), FailBadCaptions())
    if caption.encoder:
        operators = (probe, *operators)
    # A model only needs the given caption if its prompt quotes it.
    quoted = {name for style in caption.all_styles for name in style.reads}
    defaults = {} if "caption" in quoted else {"caption": None}
    step = Step("recaption", operators, results_of([caption]), media, defaults, workspace=storage)
    return map_step(dataset, step, batch_rows, options)


def recaption_clips(
    dataset: "Dataset",
    settings: Settings,
    batch_rows: int = 16,
    *,
    encoder: ImageFeatures | str | None = None,
    workspace: Workspace = None,
    **options: Any,
) -> "Dataset":
    """Write each clip's ``text``, and the ``transitions`` between its selected frames (paper, 5.4).

    ``settings`` is the section ``transitions.operator`` of a recipe. With ``{"engine": "none"}``,
    the clips only get the text of their optional column ``caption``. The other arguments and the
    errors are the same as for `recaption_images`.
    """
    sections = {"transitions": {"operator": settings or {}}, **_encoder_section(encoder)}
    transitions = _build_recipe(VideoRecipe, **sections).transitions.operator
    defaults = {"start_s": None}
    if transitions.engine != "given":
        defaults["caption"] = None
    operators = (transitions, FailBadCaptions())
    step = Step(
        "recaption", operators, results_of(operators), defaults=defaults, workspace=_open(workspace)
    )
    return map_step(dataset, step, batch_rows, options)


def build_image_documents(
    dataset: "Dataset",
    codes: ExtractCodes,
    settings: Settings = None,
    column: str = "bytes",
    batch_rows: int = 64,
    *,
    name: str = DEFAULT_NAME,
    crop_bars: bool = False,
    **options: Any,
) -> "Dataset":
    """Replace each image by the ``segments`` of a document: its ``text``, and the cropped image.

    ``codes`` are the settings for `extract_codes`, and ``settings`` is the section ``documents`` of
    a recipe. The dataset's ``name`` and the column ``sample_id`` determine the ``doc_id``. The
    other arguments and the errors are the same as for `score_images`.
    """
    documents = {"level": codes.level, **(settings or {})}
    recipe = _build_recipe(ImageRecipe, documents=documents, tokenizer=codes.tokenizer)
    section = recipe.documents
    if section.inversion and section.allow_no_text:
        raise ConfigError("build_documents: only recipes combine `inversion` with `allow_no_text`")
    sizes = recipe.image_sizes
    document = replace(section.operator, crop_bars=crop_bars, level=section.level, sizes=sizes)
    operators = (
        DocumentIds(name, section.task, section.inversion, section.inversion_seed),
        document,
    )
    step = Step(
        "build_documents",
        operators,
        outputs=("source", *results_of(operators)),
        media=Media(column, "bytes", crop_bars),
        defaults={"source": name, SOURCE_TEXTS: None}
        | ({"text": None} if section.allow_no_text else {}),
        consumed=(column,),
        types=pa.schema((text, pa.string()) for text in document.text_columns),
    )
    return map_step(dataset, step, batch_rows, options)


def build_clip_documents(
    dataset: "Dataset", batch_rows: int = 16, *, name: str = DEFAULT_NAME, **options: Any
) -> "Dataset":
    """Replace each clip's ``candidates`` by ``segments`` that interleave its frames and texts.

    The arguments and the errors are the same as for `build_image_documents`.
    """
    operators = (DocumentIds(name, TASK), ClipDocument())
    step = Step(
        "build_documents",
        operators,
        outputs=("source", *results_of(operators)),
        defaults={"source": name},
        consumed=("candidates",),
        types=pa.schema([TRANSITIONS]),
    )
    return map_step(dataset, step, batch_rows, options)


def extract_codes(
    dataset: "Dataset", codes: ExtractCodes, batch_rows: int | None = None, **options: Any
) -> "Dataset":
    """Convert the ``segments`` of documents to text tokens and multi-scale codes (paper, 4).

    Each image gets target codes, and input codes with the noise of self-correction.

    Args:
        dataset: The result of `build_image_documents` or `build_clip_documents`.
        codes: The tokenizer, the level and the noise, such as ``ExtractCodes(tokenizer="latent")``.
        batch_rows: The number of documents per call. The default is 16, or enough to fill the
            batches of a GPU.
        options: As for `score_images`.

    Raises:
        ConfigError: As for `score_images`, and if the tokenizer needs a calibration.
    """
    operators = (codes, CodesId(identify_codes(codes)))
    batch_rows = batch_rows or (codes.gpu_images if options.get("num_gpus") else 16)
    step = Step("extract_codes", operators, results_of(operators), types=DOCUMENTS)
    return map_step(dataset, step, batch_rows, options)


def identify_codes(codes: ExtractCodes) -> str:
    """Return a hash of the tokenizers and the noise. Raises ConfigError if they are unusable."""
    tokenizer = codes.tokenizer
    if isinstance(tokenizer, Latent) and tokenizer.needs_calibration:
        raise ConfigError(
            f"the tokenizer {tokenizer.model} with {tokenizer.bits} bits needs a calibration: pack "
            "some images with a recipe, and set `calibration` to their codebook.safetensors"
        )
    with explain_errors():
        return row_spec({"operators": (codes,)})


def _open(workspace: Workspace) -> Storage | None:
    return None if workspace is None else Storage(os.fspath(workspace))


def _score_sections(operators: Operators, encoder: ImageFeatures | str | None) -> dict[str, Any]:
    """Return the sections of a recipe with one score group."""
    return {"scores": [{"name": "scores", "operators": operators}], **_encoder_section(encoder)}


def _encoder_section(encoder: ImageFeatures | str | None) -> dict[str, Any]:
    return {"encoder": {"model": encoder} if isinstance(encoder, str) else encoder}


def _build_recipe(class_: type[R], **sections: Any) -> R:
    """Return a recipe that validates sections and chooses their operators. It is never run."""
    source = {"name": DEFAULT_NAME, "kind": "folder", "path": "."}
    for name, section in sections.items():
        if isinstance(section, Mapping) and "pool" in section:
            raise ConfigError(f"`{name}.pool` is for recipes: pass Ray's options, such as num_gpus")
    return class_(dataset=DEFAULT_NAME, workspace=".", sources=(source,), **sections)  # type: ignore[arg-type]
