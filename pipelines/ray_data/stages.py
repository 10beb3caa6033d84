"""The stages of the DAGs as functions from a Ray dataset to a Ray dataset.

They run the operators of recipes, and their keyword arguments are the keys of a recipe's sections.
A row that cannot be processed gets an ``error`` (stage, type, message), and later stages pass it
on. Other columns stay, unless a stage writes one of the same name. `filter_rows`, `resample` and
`write_packs` have their own files.

Arguments are checked at once. The first rows are checked when the dataset runs (see `row_checks`).
"""

import logging
import os
from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from nextscale.infra.config import convert
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import (
    CHOICES,
    DOCUMENTS,
    ROUTED_STYLE,
    SOURCE_TEXTS,
    hash_file,
    sample_id,
)
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import row_spec
from nextscale.infra.user_errors import explain_errors
from nextscale.operators.encoders import with_encoders
from nextscale.operators.image.blocklist import Blocklist
from nextscale.operators.image.transform import Transform
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.operator import Operator
from nextscale.operators.trial import TRIAL_ROWS
from nextscale.operators.video.clip_document import TASK, ClipDocument
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.judge import Judge
from nextscale.operators.vlm.request import RequestParameters
from nextscale.operators.vlm.transitions import TRANSITIONS, Transitions
from nextscale.pipelines.checks.columns import check_operators, require_lists
from nextscale.pipelines.checks.inputs import required_fields
from nextscale.pipelines.ray_data.bookkeeping import CodesId, DocumentIds, FailBadCaptions
from nextscale.pipelines.ray_data.forms import has_objects, known_schema, to_image_files
from nextscale.pipelines.ray_data.row_checks import check_captions, check_metadata
from nextscale.pipelines.ray_data.steps import (
    RAY_OPTIONS,
    Media,
    Step,
    map_step,
    results_of,
)
from nextscale.pipelines.ray_data.texts import read_final_texts, route_rows
from nextscale.pipelines.recipes.images import AUTO, ImageDocuments, ImageRecipe
from nextscale.pipelines.recipes.load import recipe_class
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.recipes.videos import Frames, VideoRecipe
from nextscale.pipelines.sources.source import check_name
from nextscale.pipelines.stages.build_documents.images import document_operator, document_tasks
from nextscale.pipelines.stages.inputs import DocumentTasks
from nextscale.pipelines.stages.recaption.images import caption_operator, prompt_scores
from nextscale.pipelines.stages.select_frames import frame_operators
from nextscale.tokenize_offline.extract_codes import ExtractCodes
from nextscale.tokenize_offline.tokenizers.latent import Latent
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale

if TYPE_CHECKING:
    from ray.data import Dataset

logger = logging.getLogger(__name__)


Operators = Sequence[Operator | str | Mapping[str, Any]]
"""Objects, names or sections, as in a recipe: ``["clarity", {"use": "topics", "floor": 0.2}]``."""
Transforms = Sequence[Transform | str | Mapping[str, Any]]
"""Functions that change images, as in a recipe's ``documents.transforms``."""
Settings = Mapping[str, Any] | None
"""A whole section of a recipe. Keyword arguments add to its keys."""
Workspace = str | os.PathLike[str] | None
"""A folder or bucket that stores the answers of models, such as the workspace of a recipe."""

DEFAULT_NAME = "data"
_WHOLE_VIDEO = {"start_s": None, "end_s": None}


def add_ids(dataset: "Dataset", key: str | None = None, source: str = DEFAULT_NAME) -> "Dataset":
    """Add the columns ``sample_id`` and ``source``. The id seeds all random choices for a row.

    A recipe gives the same id to the sample with this key, in a source of this name. A dataset that
    has its own unique strings in ``sample_id`` does not need this stage.

    Args:
        dataset: Any dataset.
        key: A column whose values are unique, such as names or the images themselves. The default
            is ``path``, or the shard and the key of a row from ``read_webdataset``.
        source: The name of the data's origin, which distinguishes equal keys.
    """
    convert(key, str | None, "key")
    check_name("source", convert(source, str, "source"))
    folder = os.getcwd()
    schema = known_schema(dataset)
    if schema is not None:
        _list_keys(pa.Table.from_batches([], schema), key, folder)

    def index_sources(batch: pa.Table) -> pa.Table:
        # A row without a key gets no id, and fails when its document is built.
        keys = _list_keys(batch, key, folder)
        ids = [None if value is None else sample_id(source, str(value)) for value in keys]
        columns = dict(zip(batch.column_names, batch.columns, strict=True))
        columns["sample_id"] = pa.array(ids, pa.string())
        columns["source"] = pa.repeat(source, len(batch))
        return pa.table(columns)

    # A batch size would make Ray merge small blocks, which leaves fewer tasks for later stages.
    return dataset.map_batches(index_sources, batch_format="pyarrow", batch_size=None)


def _list_keys(batch: pa.Table, key: str | None, folder: str) -> list[Any]:
    """Return a value that identifies each row. Raises ConfigError if the column is missing."""
    if key is None and {"__url__", "__key__"}.issubset(batch.column_names):
        rows = zip(batch["__url__"].to_pylist(), batch["__key__"].to_pylist(), strict=True)
        return [f"{shard}/{name}" for shard, name in rows]
    if (key or "path") not in batch.column_names:
        raise ConfigError(
            f"add_ids: the dataset has no column `{key or 'path'}`: set `key` to one of "
            f"{', '.join(batch.column_names)}"
        )
    values = batch[key or "path"]
    is_image = pa.types.is_struct(values.type) and "bytes" in values.type.names
    if not (is_image or has_objects(values.type)):
        return values.to_pylist()
    files = to_image_files(batch, key or "path", [None] * len(batch), folder).to_pylist()
    return [hash_file(file) if file else None for file in files]


def score_images(
    dataset: "Dataset",
    operators: Operators,
    column: str | None = None,
    batch_rows: int = 64,
    *,
    encoder: ImageFeatures | str | None = None,
    crop_bars: bool = False,
    blur_boxes: str | None = AUTO,
    transforms: Transforms = (),
    workspace: Workspace = None,
    **options: Any,
) -> "Dataset":
    """Add the scores of operators for a dataset's images, and properties such as ``width``.

    Each image is decoded once, equal encoders run once, and each process loads its models once.

    Args:
        dataset: A dataset with images, as files, as pixels or as Hugging Face's structs. Operators
            may read its other columns, such as ``caption``.
        operators: Operator objects, names or recipe sections (see `Operators`).
        column: The column with the images. By default, it is ``bytes`` or ``image``, or else any of
            ``jpg``, ``jpeg``, ``png`` and ``webp``.
        batch_rows: The number of rows that an operator receives at once.
        encoder: The operators' image encoder, such as "google/siglip2-base-patch16-224". Without
            it, they use small bundled models.
        crop_bars: Whether to remove the bars of letterboxed images. Later stages that decode the
            images then need this argument too.
        blur_boxes: The field with the boxes that a judge gets blurred, as in a recipe's section
            ``documents``. Pass the same value to `build_image_documents`.
        transforms: The functions that change the images for a judge, likewise.
        workspace: A folder that all nodes see, in which the answers of models are stored. A later
            run or a recipe with this workspace does not pay for them again.
        options: Keyword arguments for ``Dataset.map_batches``. With ``num_gpus``, the networks run
            in actors, and CPU tasks decode for them.

    Raises:
        ConfigError: If an operator is unknown or weights are missing. A missing column or a wrong
            type is only reported when the dataset runs, unless Ray knows its schema before.
    """
    sections = _score_sections(operators, encoder)
    sections["documents"] = {"blur_boxes": blur_boxes, "transforms": transforms}
    recipe = _build_recipe(ImageRecipe, **sections, probe={"crop_bars": crop_bars})
    step = _score_step(recipe, Media(column, "bytes", crop_bars), workspace)
    if any(isinstance(operator, Judge) for operator in step.operators):
        step = _with_metadata(step, recipe)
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
    step = _score_step(recipe, Media(column, "paths", crop_bars), workspace)
    step = replace(step, defaults=_WHOLE_VIDEO)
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
    recipe = _build_recipe(recipe_class("text"), **_score_sections(operators, None))
    step = _score_step(recipe, Media(column, "strings"), None)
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
    files in a size of the tokenizer. ``codes`` are the settings for `extract_codes`, and further
    keyword arguments are the keys of a recipe's section ``frames``, such as ``every_s=0.5``. The
    other arguments and the errors are the same as for `score_clips`.
    """
    settings, options = _split_options(Frames, settings, options)
    recipe = _build_recipe(
        VideoRecipe,
        clips={"probe": {"crop_bars": crop_bars}},
        frames=settings,
        **_codes_sections(codes, {}),
    )
    probe, selection = frame_operators(recipe)
    media = Media(column, "paths", crop_bars)
    step = Step("select_frames", (probe, selection), results_of([selection]), media, _WHOLE_VIDEO)
    return map_step(dataset, step, batch_rows, options)


def recaption_images(
    dataset: "Dataset",
    settings: Settings = None,
    column: str | None = None,
    batch_rows: int = 64,
    *,
    encoder: ImageFeatures | str | None = None,
    crop_bars: bool = False,
    blur_boxes: str | None = AUTO,
    transforms: Transforms = (),
    workspace: Workspace = None,
    **options: Any,
) -> "Dataset":
    """Let a vision-language model write the column ``text`` for each image (paper, 5.2).

    Further keyword arguments are the keys of a recipe's section ``captions.operator``, such as
    ``engine="openai", base_url=URL, model=NAME``. The given captions are in the first of the
    columns ``caption``, ``text``, ``txt`` and ``prompt``, and are cleaned as in a recipe.
    With an ``encoder``, each text is compared with its image. If a text fails a check, the row gets
    its given caption instead, or else the error ``bad_caption``.

    The other arguments are the same as for `score_images`. Raises ConfigError also if the server
    fails its trial. The job stops if the server is down for ``wait_s``, or if nearly all answers
    are unusable.
    """
    settings, options = _split_options(Caption, settings, options)
    sections: dict[str, Any] = _encoder_section(encoder) | {"captions": {"operator": settings}}
    sections["documents"] = {"blur_boxes": blur_boxes, "transforms": transforms}
    recipe = _build_recipe(ImageRecipe, **sections, probe={"crop_bars": crop_bars})
    storage = _open(workspace)
    caption = caption_operator(recipe)
    _require_engine(caption)
    _log_remarks(recipe)
    operators = (*with_encoders([caption]), FailBadCaptions())
    if caption.encoder:
        operators = (recipe.probe, *operators)
    # A model only needs the given caption if a prompt for all images quotes it.
    needs_caption = not caption.optional and all(
        "caption" in style.reads and "{caption|" not in style.prompt for style in caption.all_styles
    )
    step = Step(
        "recaption",
        operators,
        results_of([caption]),
        Media(column, "bytes", crop_bars) if caption.asks_model else None,
        defaults={} if needs_caption else {"caption": None},
        derive=partial(route_rows, caption),
        derived=(ROUTED_STYLE,) if ROUTED_STYLE in caption.reads else (),
        texts=prompt_scores(recipe),
        workspace=storage,
    )
    if caption.asks_model:
        step = _with_metadata(step, recipe)
    return map_step(dataset, step, batch_rows, options)


def recaption_clips(
    dataset: "Dataset",
    settings: Settings = None,
    batch_rows: int = 16,
    *,
    encoder: ImageFeatures | str | None = None,
    workspace: Workspace = None,
    **options: Any,
) -> "Dataset":
    """Write each clip's ``text``, and the ``transitions`` between its selected frames (paper, 5.4).

    Further keyword arguments are the keys of a recipe's section ``transitions.operator``. With
    ``engine="none"``, the clips only get their given caption, if they have one. The other arguments
    and the errors are the same as for `recaption_images`.
    """
    settings, options = _split_options(Transitions, settings, options)
    sections = {"transitions": {"operator": settings}, **_encoder_section(encoder)}
    recipe = _build_recipe(VideoRecipe, **sections)
    transitions = recipe.transitions.operator
    _require_engine(transitions)
    _log_remarks(recipe)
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
    column: str | None = None,
    batch_rows: int = 64,
    *,
    name: str = DEFAULT_NAME,
    crop_bars: bool = False,
    **options: Any,
) -> "Dataset":
    """Replace each image by the ``segments`` of a document: its ``text``, and the cropped image.

    Without `recaption_images`, the given captions are cleaned and checked here. ``codes`` are the
    settings for `extract_codes`, and further keyword arguments are the keys of a recipe's section
    ``documents``, such as ``inversion=0.1``. The dataset's ``name`` and the column ``sample_id``
    determine the ``doc_id``. The other arguments and the errors are as for `score_images`.
    """
    settings, options = _split_options(ImageDocuments, settings, options)
    if "store_pixels" in settings:
        raise ConfigError("`store_pixels` is for recipes, and rows keep their pixels: remove it")
    sections = _codes_sections(codes, settings)
    recipe = _build_recipe(ImageRecipe, name, **sections, probe={"crop_bars": crop_bars})
    document = document_operator(recipe, crop_bars=crop_bars)
    operators = (DocumentIds(document_tasks(recipe)), document)
    checks = []
    # If the caption is the whole text, the rows without one fail. Otherwise, it is only left out.
    if recipe.documents.has_other_text and not document.allow_no_text:
        for text_column in sorted({"caption", "text"}.intersection(document.text_columns)):
            checks.append(partial(check_captions, "build_documents", text_column))
    # A block may happen to start with a few bad rows, which must not stop the job.
    trial = partial(document.try_transforms, min_failed=TRIAL_ROWS)
    step = Step(
        "build_documents",
        operators,
        outputs=("source", "text", "engine", *results_of(operators)),
        media=Media(column, "bytes", crop_bars),
        defaults={"source": name, SOURCE_TEXTS: None},
        derive=partial(read_final_texts, caption_operator(recipe)),
        derived=("text", CHOICES),
        texts=tuple(set(document.text_columns) - set(document.transform_columns)),
        consumes_media=True,
        checks=tuple(checks),
        trial=trial if document.transforms else None,
    )
    return map_step(dataset, _with_metadata(step, recipe), batch_rows, options)


def build_clip_documents(
    dataset: "Dataset", batch_rows: int = 16, *, name: str = DEFAULT_NAME, **options: Any
) -> "Dataset":
    """Replace each clip's ``candidates`` by ``segments`` that interleave its frames and texts.

    The arguments and the errors are the same as for `build_image_documents`.
    """
    check_name("dataset", convert(name, str, "name"))
    operators = (DocumentIds(DocumentTasks(name, TASK)), ClipDocument())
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
        batch_rows: The number of documents per call. The default is 64, or enough to fill the
            batches of a GPU.
        options: As for `score_images`.

    Raises:
        ConfigError: As for `score_images`, and if the tokenizer needs a calibration.
    """
    operators = (codes, CodesId(identify_codes(codes)))
    if batch_rows is None:
        batch_rows = codes.gpu_images if options.get("num_gpus") else 64
    step = Step("extract_codes", operators, results_of(operators), types=DOCUMENTS)
    return map_step(dataset, step, batch_rows, options)


def identify_codes(codes: ExtractCodes) -> str:
    """Return a hash of the tokenizers and the noise. Raises ConfigError if they are unusable."""
    _build_recipe(ImageRecipe, **_codes_sections(codes, {}))
    tokenizer = codes.tokenizer
    if isinstance(tokenizer, Latent) and tokenizer.needs_calibration:
        raise ConfigError(
            f"the tokenizer {tokenizer.model} with {tokenizer.bits} bits needs a calibration: pack "
            "some images with a recipe, and set `calibration` to their codebook.safetensors"
        )
    with explain_errors():
        if codes.vocabulary:
            codes.load_vocabulary()
        return row_spec({"operators": (codes,)})


def _split_options(
    section: type, settings: Settings, options: Mapping[str, Any]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Divide keyword arguments into the keys of a recipe's section, and Ray's options."""
    for_ray = RAY_OPTIONS - {field.name for field in fields(section)}
    keys = {name: value for name, value in options.items() if name not in for_ray}
    return merge_settings(settings, keys), {name: options[name] for name in for_ray & {*options}}


def merge_settings(settings: Settings, keys: Mapping[str, Any]) -> dict[str, Any]:
    """Return a section with further keys. Raises ConfigError if ``settings`` is not a section."""
    return {**(convert(settings, dict[str, Any] | None, "settings") or {}), **keys}


def _score_step(recipe: Recipe, media: Media, workspace: Workspace) -> Step:
    """Return the step for a recipe's only score group. Raises ConfigError if it is invalid."""
    [group] = recipe.scores
    operators = recipe.media_operators(group)
    step = Step("score", operators, results_of(operators), media, workspace=_open(workspace))
    check_operators(recipe, step.inputs)
    for operator in group.operators:
        if isinstance(operator, Blocklist):
            require_lists(operator)
    if "caption" not in step.inputs:
        return step
    # A recipe accepts this too if a model writes the captions later.
    return replace(step, soft_check=partial(check_captions, "score", "caption"))


def _with_metadata(step: Step, recipe: ImageRecipe) -> Step:
    """Return a step that requires the fields that documents use, and finds the boxes to blur."""
    explicit_document = recipe.without_faces().documents.operator
    box_field = recipe.documents.operator.blur_boxes
    if required_fields(explicit_document):
        check = partial(check_metadata, step.name, explicit_document)
        step = replace(step, checks=(check, *step.checks))
    elif box_field:
        step = replace(step, defaults={**step.defaults, "metadata": None})
    return replace(step, box_field=box_field)


def _log_remarks(recipe: Recipe) -> None:
    for line in recipe.remarks:
        logger.warning(line)


def _codes_sections(codes: ExtractCodes, documents: Mapping[str, Any]) -> dict[str, Any]:
    """Return the sections of a recipe that tokenizes these ``documents`` with ``codes``."""
    if not isinstance(codes, ExtractCodes):
        raise ConfigError(f"`codes` is {codes!r}: pass a nextscale.ExtractCodes")
    return {
        "documents": {"level": codes.level, **documents},
        "tokenizer": codes.tokenizer,
        # A recipe only accepts the tokenizer at its top.
        "tokenize": {"operator": replace(codes, tokenizer=Nextscale())},
    }


def _require_engine(operator: RequestParameters) -> None:
    """Raise ConfigError if a model is named, but would not be asked."""
    if not operator.asks_model and (operator.base_url or operator.model):
        raise ConfigError(
            f'recaption: the engine `{operator.engine}` asks no model: add engine="openai"'
        )


def _open(workspace: Workspace) -> Storage | None:
    return None if workspace is None else open_workspace(workspace)


def open_workspace(workspace: str | os.PathLike[str]) -> Storage:
    """Return the storage of a folder or URL. Raises ConfigError for other values."""
    path = os.fspath(workspace) if isinstance(workspace, os.PathLike) else workspace
    return Storage(convert(path, str, "workspace"))


def _score_sections(operators: Operators, encoder: ImageFeatures | str | None) -> dict[str, Any]:
    """Return the sections of a recipe with one score group."""
    return {"scores": [{"name": "operators", "operators": operators}], **_encoder_section(encoder)}


def _encoder_section(encoder: ImageFeatures | str | None) -> dict[str, Any]:
    return {"encoder": {"model": encoder} if isinstance(encoder, str) else encoder}


def _build_recipe[R: Recipe](class_: type[R], dataset: str = DEFAULT_NAME, **sections: Any) -> R:
    """Return a recipe that validates sections and chooses their operators. It is never run."""
    source = {"name": DEFAULT_NAME, "kind": "folder", "path": "."}
    for name, section in sections.items():
        if isinstance(section, Mapping) and "pool" in section:
            raise ConfigError(f"`{name}.pool` is for recipes: pass Ray's options, such as num_gpus")
    return class_(dataset=dataset, workspace=".", sources=(source,), **sections)  # type: ignore[arg-type]
