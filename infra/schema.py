"""The schemas of the stored tables, and the ids of samples, documents and vocabularies.

Operators declare the schemas of their scores in ``writes``. The reference documentation is
generated from all these schemas, with `tables.decision_schemas` and `tables.model_schemas`.
"""

import hashlib
from pathlib import Path
from typing import NamedTuple

import pyarrow as pa

from nextscale.infra.errors import ConfigError


def column(name: str, type_: pa.DataType, unit: str, meaning: str) -> pa.Field:
    """Return an Arrow field with documentation as metadata. Parquet files omit this metadata.

    Args:
        name: The name of the column.
        type_: The Arrow type.
        unit: The unit or range of the values, such as "pixels" or "0..1", or "".
        meaning: The description that users see.
    """
    return pa.field(name, type_, metadata={"unit": unit, "meaning": meaning})


def make_schema(*columns: pa.Field) -> pa.Schema:
    """Return the schema of a table with these columns."""
    return pa.schema(columns)


def unit_and_meaning(field: pa.Field) -> tuple[str, str]:
    """Return the metadata of a `column`. Both are "" if a custom operator does not declare them."""
    metadata = field.metadata or {}
    return metadata.get(b"unit", b"").decode(), metadata.get(b"meaning", b"").decode()


ERROR_TYPE = pa.struct([("stage", pa.string()), ("type", pa.string()), ("message", pa.string())])
ERROR = column("error", ERROR_TYPE, "", "Why the row failed, or null if it succeeded.")

REPEATED_KEY = "repeated_key"
"""The error type of a row whose value in the ``key_column`` is already used by another row."""

FORGOTTEN = "forgotten"
"""The error type and rejection reason of a row that a takedown (`nextscale forget`) excludes."""

UNCERTAIN_COPY = "uncertain_copy"
"""The reason for holding a sample that may be a copy of a removed, dropped or validation image."""

NO_CLIP = "no_clip"
"""The error type of a video that consists only of short shots and transitions."""

OTHER_SPLIT = "other_split"
"""The error type of a sample that its source assigns to a validation or test split."""
NOT_IN_SUBSET = "not_in_subset"
"""The error type and rejection reason of a sample that a ``subset`` of its source leaves out."""

PACK_LIMITS = (
    "too_small_for_level",
    "too_elongated",
    "too_few_frames",
    "coordinates_cropped",
    "coordinates_unclear",
)
"""Types of errors that only cost a sample its document. It is kept and exported, but not packed."""

COORDINATES_LOST = "coordinates_lost"
"""The error type of boxes or points that cannot follow a crop that exports also have."""

OVERRIDE = "override"
"""A person's decision: its column in `AMENDMENTS`, its label, its reason and a caption's engine."""
CORRECTED = "corrected_caption"
"""The column of `AMENDMENTS` with a caption that is final, so that no operator replaces it."""
ANSWERS_COLUMN = "_answers"
"""An optional input column of operators, with the answers of a server by their keys, as JSON."""
FILE_HASH = "_file_hash"
"""An optional input column with the hash of a file that was not read, as its answers are known."""
SHOWN_PART = "shown_part"
"""An optional input column that names the part of a file which is left after decoding, or ""."""
IDENTIFYING = ("content_hash", "sha256", "input_sha256", "crop", SHOWN_PART, FILE_HASH)
"""The optional columns by which operators find stored answers (see `operators.vlm.shown`)."""
ROUTED_STYLE = "routed_style"
"""An input column of captions, with the name of the first style whose `when` an image meets."""

LEFT_OUT = (NOT_IN_SUBSET, OTHER_SPLIT)
"""Types of errors that hide an intact sample of a source."""
REJECTIONS = (FORGOTTEN, UNCERTAIN_COPY, *LEFT_OUT, NO_CLIP, COORDINATES_LOST, *PACK_LIMITS)
"""Types of errors that reject a row for its content; a retry would not change them."""

# A decoded image (RGB, uint8, row-major). It is passed between operators, and never stored.
IMAGE_TYPE = pa.struct([("height", pa.int32()), ("width", pa.int32()), ("rgb", pa.large_binary())])

FILE_TYPE = pa.struct(
    [
        ("root", pa.string()),
        ("uri", pa.string()),
        ("offset", pa.int64()),
        ("length", pa.int64()),
        ("start_s", pa.float64()),
        ("end_s", pa.float64()),
        ("stream", pa.int32()),
    ]
)
"""The seconds [start_s, end_s) of a video (see `infra.video.file.VideoFile`). Not stored."""

# A frame of a clip, and a partner frame shortly after it to measure motion. It is never stored.
FRAME_TYPE = pa.struct(
    [
        ("timestamp_s", pa.float64()),
        ("image", IMAGE_TYPE),
        ("partner_s", pa.float64()),
        ("partner", IMAGE_TYPE),
        ("error", ERROR_TYPE),
    ]
)

ALL_IMAGES = pa.field("all_images", pa.list_(FRAME_TYPE))
"""The decoded images that the document of a clip, edit or page may contain. Not stored."""

PREVIOUS = "previous"
"""The column with the outdated version of a row, or null, in phases that ask for it. Not stored."""

WORKSPACE = "workspace:"
"""The prefix of a sample's `uri` if its file was downloaded into the workspace."""

# The location of one image of a pair. For an image inside a table, `column` is its column and
# `offset` is its row.
IMAGE_LOCATION = pa.struct(
    [("uri", pa.string()), ("offset", pa.int64()), ("length", pa.int64()), ("column", pa.string())]
)

SOURCE_TEXTS = "source_texts"
"""The column of `SAMPLES` with all captions that a sample's source and its joined tables have."""
SOURCE_TEXT = pa.struct(
    [
        ("text", pa.string()),
        ("origin", pa.string()),  # It is "given" or "joined".
        ("weight", pa.float64()),
        ("metadata", pa.string()),  # The fields of a further row, if the text comes from one.
    ]
)
SOURCE_TEXT_SCORES = "source_text_scores"
"""The score column with the similarities of all `SOURCE_TEXTS`, by which rules judge each one."""

SAMPLES = make_schema(
    column(
        "sample_id",
        pa.string(),
        "",
        "Unique id: the blake2b-128 hash of source, key and occurrence.",
    ),
    column("source", pa.string(), "", "The name of the source in the recipe."),
    column(
        "key",
        pa.string(),
        "",
        "Identifies the sample in its source: the value of `key_column`, or else the path, "
        "URL or hash of the media.",
    ),
    column(
        "occurrence",
        pa.int64(),
        "",
        "Distinguishes rows that have the same key. Null for the first row.",
    ),
    column(
        "table_row",
        pa.string(),
        "",
        "The current position in a source table, as `file#row` or `file#byte`.",
    ),
    column(
        "content_hash",
        pa.string(),
        "",
        "A hash of the content, if indexing has read it. For a clip, it covers the whole video.",
    ),
    column(
        "uri",
        pa.string(),
        "",
        "The file with the media, relative to the source's root. For a downloaded image, "
        "`workspace:` followed by a path in the workspace.",
    ),
    column(
        "offset",
        pa.int64(),
        "bytes",
        "Where the media starts in `uri`. For Parquet, the row number.",
    ),
    column("length", pa.int64(), "bytes", "The length of the media. Null for a whole file or row."),
    column("start_s", pa.float64(), "s", "Where a clip starts in its video. Null means 0."),
    column(
        "end_s",
        pa.float64(),
        "s",
        "Where a clip ends (exclusive). Null means the end of the video.",
    ),
    column(
        "files", pa.list_(IMAGE_LOCATION), "", "The images of an edit: the inputs, then the output."
    ),
    column("group", pa.string(), "", "Edits with the same group are turns of one conversation."),
    column("turn", pa.int32(), "", "The position of an edit within its group."),
    column(
        "media", pa.string(), "", "The modality: image, video, text, web, conversation or pair."
    ),
    column("caption", pa.string(), "", "The caption or instruction from the source, if any."),
    column("metadata", pa.string(), "JSON", "All other metadata of the sample."),
    column(
        SOURCE_TEXTS,
        pa.list_(SOURCE_TEXT),
        "",
        "All given and joined captions. Those with the weight 0 are not trained on. Null if there "
        "is at most one given caption. The view `texts` is easier to query.",
    ),
    ERROR,
)

AMENDMENTS = make_schema(
    column(OVERRIDE, pa.string(), "", "`keep` or `drop`, if a person has decided."),
    column(CORRECTED, pa.string(), "", "A person's caption, which is then also the `caption`."),
    column("replaced_caption", pa.string(), "", "The caption that this correction has replaced."),
)
"""The further columns of `SAMPLES` in a dataset with overrides."""


class Content(NamedTuple):
    """A file, a text or a whole sample, or the seconds [start_s, end_s) of a video."""

    content_hash: str
    start_s: float | None = None  # None means the start of the video.
    end_s: float | None = None  # None means the end of the video.


PATH_HASH_PREFIX = "path-"
"""Marks the hash of a path or URL, which a sample has in place of that of its unread content."""

CONTENT_HASHES = column(
    "content_hashes",
    pa.list_(
        pa.struct({"content_hash": pa.string(), "start_s": pa.float64(), "end_s": pa.float64()})
    ),
    "",
    "The hash of the whole sample, and then of each file if it has several (see `contents`).",
)
"""A list of `Content` in the first table of scores, which every source has."""

IMAGE_HASHES = "image_hashes"
"""The score group, and its column, with the hashes of all images of a sample in any modality."""
IMAGE_THUMBNAILS = "image_thumbnails"
"""The column with a tiny thumbnail for each entry of `IMAGE_HASHES`."""

SIGNATURES = (
    IMAGE_THUMBNAILS,
    "embedding",
    "embeddings",
    "tiny_thumbnail",
    "smooth_thumbnail",
    "frame_changes",
    "pair_thumbnails",
    "minhash",
)
"""The large columns of score groups, by which similar samples are found."""

CONTENTS = make_schema(
    column("source", pa.string(), "", "The name of the source in the recipe."),
    column("sample_id", pa.string(), "", "The id of the sample."),
    column(
        "content_hash",
        pa.string(),
        "",
        "The SHA-256 of an image file or of a text, or a hash of a video or of a whole sample.",
    ),
    SAMPLES.field("start_s"),
    SAMPLES.field("end_s"),
    column("is_whole", pa.bool_(), "", "False for one image of an edit, page or conversation."),
)


TEXTS = make_schema(
    column("sample_id", pa.string(), "", "The id of the sample."),
    column("text", pa.string(), "", "A caption, an instruction or a transition of the sample."),
    column("origin", pa.string(), "", "given, joined, generated or corrected."),
)

# `operators.video.flow.motion_statistics` documents these columns.
_MOTION = """
short_s short_speed short_direction_variance short_camera_speed short_camera_fraction
short_object_speed short_object_fraction short_prominence short_unlike short_contrast
short_detail_fraction across_s across_shift across_direction_variance across_camera_shift
across_camera_fraction across_object_shift across_object_fraction across_changed_fraction
across_unlike across_contrast across_colours across_points
"""

CANDIDATE = pa.struct(
    [
        ("timestamp_s", pa.float64()),
        ("class", pa.string()),
        ("evidence", pa.string()),
        *((name, pa.float32()) for name in _MOTION.split()),
        ("kept", pa.bool_()),
        ("rank", pa.int32()),
        ("flow", pa.list_(pa.float32())),
        ("width", pa.int32()),
        ("height", pa.int32()),
        ("cropped", pa.float32()),
        ("image", pa.large_binary()),
    ]
)

FRAMES = make_schema(
    column("sample_id", pa.string(), "", "The id of the clip."),
    column("num_candidates", pa.int32(), "count", "The number of analysed frames."),
    column("num_kept", pa.int32(), "count", "The number of kept frames."),
    ERROR,
    column(
        "candidates",
        pa.list_(CANDIDATE),
        "",
        "The analysed frames, in time order. `class` is static, camera, object or cut. "
        "`evidence` starts with the reason why the frame is kept or dropped, and then explains "
        "its class. `rank` orders the qualifying frames by importance. `flow` "
        "contains 8 x 8 vectors (x, y) in pixels per second. Only kept frames have an "
        "`image`, which is encoded at the resolution's size.",
    ),
)

CAPTION_VARIANT = pa.struct(
    [
        ("style", pa.string()),
        ("text", pa.string()),
        ("num_tokens", pa.int32()),
        ("num_prompt_tokens", pa.int32()),
        ("latency_s", pa.float32()),
        ("checks", pa.list_(pa.string())),
        ("error", ERROR_TYPE),
        ("weight", pa.float64()),
    ]
)

CAPTIONS = make_schema(
    column("sample_id", pa.string(), "", "The id of the sample."),
    column("text", pa.string(), "", "The caption."),
    column("style", pa.string(), "", "The name of the caption's style. Null without styles."),
    column(
        "engine",
        pa.string(),
        "",
        "Where the caption comes from: given, override, none (no caption), or the model's engine.",
    ),
    column("model", pa.string(), "", "The name of the captioning model. Null for given captions."),
    column(
        "prompt_hash",
        pa.string(),
        "",
        "A hash of the request, without the sample's image and values.",
    ),
    column("num_tokens", pa.int32(), "tokens", "The length of the model's answer."),
    column(
        "num_prompt_tokens", pa.int32(), "tokens", "The length of the request, including the image."
    ),
    column("latency_s", pa.float32(), "s", "The duration of the original request."),
    column("checks", pa.list_(pa.string()), "", "The checks that the caption fails."),
    column(
        "unchecked",
        pa.string(),
        "",
        "Why a generated text is kept although no check could compare it with its image: "
        "`language`, or `ocr` if the OCR cannot read a transcribed page. Otherwise null.",
    ),
    column(
        "variants",
        pa.list_(CAPTION_VARIANT),
        "",
        "All given captions and sampled styles, each with its text or error and its weight. "
        "Null if there is only one caption.",
    ),
    ERROR,
)


LABELS = make_schema(
    column(
        "label_id", pa.string(), "", "Unique id of the label: a hash of its name and the sample."
    ),
    column("sample_id", pa.string(), "", "The id of the sample."),
    column("name", pa.string(), "", "The property that was labelled, such as watermark."),
    column("value", pa.bool_(), "", "The answer that a person gave in `nextscale explore`."),
    column("caption", pa.string(), "", "The corrected caption, only for the label `override`."),
)

CHOICES = "choices"
"""The field of a text segment with all of its alternatives, or null if it has only one text."""
SOURCE_FILE = "source_file"
"""The field of an image segment that says how to compute its pixels, if they are not stored."""
SOURCE_FILE_TYPE = pa.struct(
    [
        # These four locate the file, as in the table `samples`.
        ("source", pa.string()),
        ("uri", pa.string()),
        ("offset", pa.int64()),
        ("length", pa.int64()),
        ("orientation", pa.int8()),  # The EXIF orientation from the sample's metadata, or 1.
        # These three are the scores of the same names.
        ("sha256", pa.string()),
        ("height", pa.int32()),
        ("width", pa.int32()),
        # These three are the arguments of `LevelImage`.
        ("crop", pa.string()),
        ("level", pa.int32()),
        ("jpeg_quality", pa.int8()),
    ]
)
OPTIONAL_INPUTS = (CHOICES, CORRECTED, SOURCE_FILE)
"""The columns that operators use if they exist. A null in them is the same as no column."""
TEXT_CHOICES = pa.list_(pa.struct([("text", pa.string()), ("weight", pa.float64())]))
TOKEN_CHOICES = pa.list_(pa.struct([("text_ids", pa.list_(pa.int32())), ("weight", pa.float64())]))

DOCUMENT_SEGMENT = pa.struct(
    [
        ("kind", pa.string()),
        ("text", pa.string()),
        ("image", pa.large_binary()),
        ("width", pa.int32()),
        ("height", pa.int32()),
        ("cropped", pa.float32()),
        ("role", pa.string()),
        ("loss", pa.bool_()),
        ("sample_id", pa.string()),
        (CHOICES, TEXT_CHOICES),
        (SOURCE_FILE, SOURCE_FILE_TYPE),
    ]
)

DOCUMENTS = make_schema(
    column(
        "doc_id",
        pa.string(),
        "",
        "Unique id: the blake2b-128 hash of dataset, task and sample ids.",
    ),
    column(
        "task",
        pa.string(),
        "",
        "The training task: t2i, i2t, edit, subject, interleaved, conversation or text.",
    ),
    column("source", pa.string(), "", "The source of the document's first sample."),
    column("sample_ids", pa.list_(pa.string()), "", "The ids of the document's samples."),
    ERROR,  # It precedes the images, so that one request can read all columns without images.
    column(
        "segments",
        pa.list_(DOCUMENT_SEGMENT),
        "",
        "The text and image segments, in order. An image has the highest resolution's size. It is "
        "either a JPEG in `image`, or this JPEG is computed from its `source_file`. "
        "`role` is target or condition for an image, system, user or assistant for a "
        "message, and otherwise null. `cropped` is the fraction of the original image that "
        "was cropped away, and null for text. With several captions, `choices` contains all "
        "of them with their weights, and `text` is the first.",
    ),
)

TOKEN_SEGMENT = pa.struct(
    [
        ("kind", pa.string()),
        ("role", pa.string()),
        ("loss", pa.bool_()),
        ("text_ids", pa.list_(pa.int32())),
        ("schedule", pa.string()),
        # The inputs mostly equal the targets, so their differences compress well.
        ("input_xor", pa.list_(pa.uint64())),
        ("target_codes", pa.list_(pa.uint64())),
        ("sampled", pa.list_(pa.int32())),
        ("flipped", pa.list_(pa.int32())),
        ("sample_id", pa.string()),
        (CHOICES, TOKEN_CHOICES),
    ]
)

FEATURES = make_schema(
    column("doc_id", pa.string(), "", "The id of the document."),
    column("sample_ids", pa.list_(pa.string()), "", "The ids of the document's samples."),
    column(
        "image_features",
        pa.list_(pa.struct([("schedule", pa.string()), ("values", pa.large_binary())])),
        "",
        "The output of the tokenizer's encoder for each image. `values` has float32 numbers "
        "[channels, height, width] for the last grid of `schedule`.",
    ),
    ERROR,
)

TOKENS = make_schema(
    column("doc_id", pa.string(), "", "The id of the document."),
    column("task", pa.string(), "", "The training task of the document."),
    column("source", pa.string(), "", "The source of the document's first sample."),
    column("sample_ids", pa.list_(pa.string()), "", "The ids of the document's samples."),
    column(
        "segments",
        pa.list_(TOKEN_SEGMENT),
        "",
        "The tokenized segments. A text has `text_ids`. An image has a `schedule` (its grids, "
        "as in `1x1 2x2 3x4`) and the `target_codes` of all scales. An input code is the XOR of "
        "its target and `input_xor`. For each scale, `sampled` counts "
        "the tokens whose input code was sampled, and `flipped` counts how many of these "
        "codes changed. With several captions, `choices` contains the ids and weight of each, "
        "while `text_ids` and the document's counts refer to the longest caption.",
    ),
    column("num_tokens", pa.int32(), "tokens", "The length T of the document's sequence."),
    column(
        "num_loss",
        pa.int32(),
        "tokens",
        "The number of tokens that have a prediction target.",
    ),
    column(
        "num_pairs",
        pa.int64(),
        "pairs",
        "The number of query-key pairs that the document's attention mask allows.",
    ),
    ERROR,
)


_TOKENIZER_FILES = ("tokenizer.json", "tokenizer_config.json", "vocab.json", "merges.txt")
QWEN_VOCABULARY_ID = "4d19c4f395cec0927b7ee290b6bed7e8"
"""The `vocabulary_id` of the bundled tokenizer, which all Qwen2.5 and Qwen2.5-VL models use."""


def digest(*parts: str) -> str:
    """Return the blake2b-128 hash of the parts and their lengths, as 32 hex characters."""
    hasher = hashlib.blake2b(digest_size=16)
    for part in parts:
        encoded = part.encode("utf-8", "surrogateescape")
        hasher.update(len(encoded).to_bytes(8, "little"))
        hasher.update(encoded)
    return hasher.hexdigest()


def hash_file(data: bytes) -> str:
    """Return the content hash of an image file, which is the same in all modalities."""
    return hashlib.sha256(data).hexdigest()


def sample_id(source: str, key: str, occurrence: int = 0) -> str:
    """Return the id of a sample. ``occurrence`` distinguishes rows that have the same key."""
    return digest(source, key, str(occurrence)) if occurrence else digest(source, key)


TASKS = ("t2i", "i2t", "edit", "subject", "interleaved", "conversation", "text")
"""The tasks of documents."""


def doc_id(dataset: str, task: str, sample_ids: list[str]) -> str:
    """Return the id of a document, which only depends on its dataset, task and samples."""
    return digest(dataset, task, *sample_ids)


def vocabulary_id(source: str) -> str:
    """Return a hash that identifies a text tokenizer.

    ``source`` is a folder with the tokenizer's files, or a model id on the Hugging Face Hub. Raises
    ConfigError for a folder without tokenizer files.
    """
    folder = Path(source)
    if not folder.is_dir():
        return digest("text", "hub", source)

    files = [folder / name for name in _TOKENIZER_FILES if (folder / name).is_file()]
    if not files:
        names = ", ".join(_TOKENIZER_FILES)
        raise ConfigError(f"folder {source} does not contain a text tokenizer: expected {names}")
    hashes = [hashlib.sha256(file.read_bytes()).hexdigest() for file in files]
    return digest("text", "folder", *hashes)
