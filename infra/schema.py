"""Schemas of the stored tables, and ids of samples, documents and vocabularies.

The schemas of scores are in the ``writes`` of the operators. They generate the documentation.
"""

import hashlib
from pathlib import Path

import pyarrow as pa

from nextscale.infra.errors import ConfigError


def column(name: str, type_: pa.DataType, unit: str, meaning: str) -> pa.Field:
    """Return an Arrow field with its unit and meaning as metadata, which is not stored."""
    return pa.field(name, type_, metadata={"unit": unit, "meaning": meaning})


def make_schema(*columns: pa.Field) -> pa.Schema:
    """Return the schema of a table with these columns."""
    return pa.schema(columns)


def unit_and_meaning(field: pa.Field) -> tuple[str, str]:
    """Return the metadata of a `column`. Both are "" if a custom operator does not declare them."""
    metadata = field.metadata or {}
    return metadata.get(b"unit", b"").decode(), metadata.get(b"meaning", b"").decode()


ERROR_TYPE = pa.struct([("stage", pa.string()), ("type", pa.string()), ("message", pa.string())])
ERROR = column("error", ERROR_TYPE, "", "why the row failed; null if it did not")

REPEATED_KEY = "repeated_key"
"""The type of error of a row whose value in the ``key_column`` belongs to another row."""

FORGOTTEN = "forgotten"
"""The type of error, and the reason, of a row that `nextscale forget` keeps out."""

REJECTIONS = (
    FORGOTTEN,
    "too_small_for_level",
    "too_elongated",
    "too_few_frames",
    "coordinates_cropped",
    "coordinates_unclear",
)
"""Types of errors that reject a row for its content; a retry would not change them."""

# A decoded image inside a phase: RGB, uint8, row-major. Not stored.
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

# A frame of a clip inside a phase, and a partner frame shortly after it. Not stored.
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
"""The decoded images that the document of a clip, pair or page may contain. Not stored."""

PREVIOUS = "previous"
"""The column with the outdated version of a row, or null, in phases that ask for it. Not stored."""

WORKSPACE = "workspace:"
"""Start of a sample's `uri` if its file is in the workspace, because it was downloaded."""

# An image of a pair. `column` is set if a row of a table contains it, and `offset` is that row.
PAIR_FILE = pa.struct(
    [("uri", pa.string()), ("offset", pa.int64()), ("length", pa.int64()), ("column", pa.string())]
)

SAMPLES = make_schema(
    column("sample_id", pa.string(), "", "blake2b-128 of (source, key, occurrence); unique"),
    column("source", pa.string(), "", "name of the source in the recipe"),
    column("key", pa.string(), "", "value of `key_column`, or else path, URL or hash of the media"),
    column("occurrence", pa.int64(), "", "separates rows with an equal key; null for the first"),
    column("table_row", pa.string(), "", "current place in a table: `file#row`, or `file#byte`"),
    column("content_hash", pa.string(), "", "hash of what indexing has read of the media"),
    column(
        "uri",
        pa.string(),
        "",
        "file with the media, relative to the source's root; "
        "`workspace:` and a path in the workspace for a downloaded image",
    ),
    column("offset", pa.int64(), "bytes", "start of the media in `uri`; for Parquet, the row"),
    column("length", pa.int64(), "bytes", "length of the media; null for a whole file or row"),
    column("start_s", pa.float64(), "s", "start of a clip in its video; null for 0"),
    column("end_s", pa.float64(), "s", "end of a clip, exclusive; null for the end"),
    column("files", pa.list_(PAIR_FILE), "", "images of a pair: the inputs, then the output"),
    column("group", pa.string(), "", "equal for pairs that are turns of one conversation"),
    column("turn", pa.int32(), "", "order of the pairs of a group"),
    column("media", pa.string(), "", "image, video, text, web, conversation or pair"),
    column("caption", pa.string(), "", "the given caption or instruction, if any"),
    column("metadata", pa.string(), "JSON", "all other metadata of the sample"),
    ERROR,
)

DECISIONS = make_schema(
    column("sample_id", pa.string(), "", "the sample"),
    column(
        "status",
        pa.string(),
        "",
        "kept (by this step; `results` has the final status), rejected or failed",
    ),
    column("reason", pa.string(), "", "first failing rule, `<rule>:missing`, or failed stage"),
    column("failed_rules", pa.list_(pa.string()), "", "all failing rules, in order"),
    column("topic", pa.string(), "", "topic, or what balancing uses instead"),
    column("repeats", pa.int32(), "count", "how often the sample is used; 0 unless kept"),
)

HELD_OUT = make_schema(
    column("sample_id", pa.string(), "", "a sample that is not in the training packs"),
    column("role", pa.string(), "", "validation, or related: to a validation sample"),
)

EVALUATIONS = make_schema(
    column("name", pa.string(), "", "measure, grouping and group; unique"),
    column("measure", pa.string(), "", "such as loss, mmd, or the name of a score"),
    column("grouping", pa.string(), "", "all, task, source, topic, scale or images"),
    column("group", pa.string(), "", "for images: generated, reconstructed or real"),
    column("value", pa.float64(), "", "the mean; losses are in nats"),
    column("low", pa.float64(), "", "start of the 95% interval; null for one observation"),
    column("high", pa.float64(), "", "end of the 95% interval"),
    column("count", pa.int64(), "count", "number of documents, prompts or images"),
)

TRAININGS = make_schema(
    column("name", pa.string(), "", "variant and seed; unique"),
    column("variant", pa.string(), "", "its name, or `random-<documents>` for a random subset"),
    column("seed", pa.int32(), "", "from 0"),
    column("changes", pa.string(), "JSON", "the variant's changes of the recipe"),
    column("num_documents", pa.int64(), "count", "different documents, without those of `mix`"),
    column("num_tokens", pa.int64(), "positions", "in its packs"),
    column("epochs", pa.float64(), "", "how often the packs repeat these documents"),
    column("model", pa.string(), "", "folder of the exported model; null if it diverged"),
    column("divergence", pa.string(), "", "what went wrong; null for a complete training"),
    column("measures", pa.map_(pa.string(), pa.float64()), "", "means over the held-out set"),
)

COMPARISONS = make_schema(
    column("name", pa.string(), "", "variant, reference and measure; unique"),
    column("variant", pa.string(), "", "its name"),
    column("reference", pa.string(), "", "the baseline, or a random subset of the same size"),
    column("measure", pa.string(), "", "such as image_loss, mmd, or the name of a score"),
    column("is_primary", pa.bool_(), "", "whether this is the experiment's `measure`"),
    column("verdict", pa.string(), "", "better, worse, undecided, or diverged: with any seed"),
    column("value", pa.float64(), "", "the variant's mean over the seeds"),
    column("difference", pa.float64(), "", "value minus the mean of the reference"),
    column("low", pa.float64(), "", "start of the interval; all of a measure together have 95%"),
    column("high", pa.float64(), "", "end of the interval"),
    column("seeds_needed", pa.int32(), "count", "if undecided; null for more than 1,000"),
)

DUPLICATES = make_schema(
    column("sample_id", pa.string(), "", "the sample"),
    column("group", pa.string(), "", "sample_id of the group's representative"),
    column("representative", pa.bool_(), "", "whether to keep this sample of its group"),
    column("group_size", pa.int64(), "count", "samples of the group, with its representative"),
    column("group_captions", pa.int64(), "count", "their different captions; none counts as one"),
)

# Documented in `operators.video.flow.motion_classes`.
_MOTION = """
short_s short_speed short_direction_variance short_camera_speed short_camera_fraction
short_object_speed short_object_fraction short_unlike short_contrast short_detail_fraction
across_s across_shift across_direction_variance across_camera_shift across_camera_fraction
across_object_shift across_object_fraction across_changed_fraction across_unlike across_contrast
across_colours across_points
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
    column("sample_id", pa.string(), "", "the clip"),
    column("num_candidates", pa.int32(), "count", "number of analysed frames"),
    column("num_kept", pa.int32(), "count", "number of kept frames"),
    ERROR,
    column(
        "candidates",
        pa.list_(CANDIDATE),
        "",
        "analysed frames, in time order: `class` is static, camera, object or cut; `evidence` "
        "is the reason, with its statistics; `rank` is the importance of frames that qualify; "
        "`flow` contains 8 x 8 vectors (x, y) in pixels per second; only kept frames have an "
        "`image`, encoded at the level's size",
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
    column("sample_id", pa.string(), "", "the sample"),
    column("text", pa.string(), "", "the caption"),
    column("style", pa.string(), "", "name of its style; null without styles"),
    column("engine", pa.string(), "", "given, none (no caption), or the engine of the model"),
    column("model", pa.string(), "", "name of the model; null for given captions"),
    column("prompt_hash", pa.string(), "", "hash of the request without image and values"),
    column("num_tokens", pa.int32(), "tokens", "length of the answer"),
    column("num_prompt_tokens", pa.int32(), "tokens", "length of the request with image"),
    column("latency_s", pa.float32(), "s", "duration of the original request"),
    column("checks", pa.list_(pa.string()), "", "failed checks of the text"),
    column(
        "variants",
        pa.list_(CAPTION_VARIANT),
        "",
        "all given captions and sampled styles, with texts or errors, and weights; null for one",
    ),
    ERROR,
)

CLUSTERS = make_schema(
    column("cluster", pa.string(), "", "numbers from the top level down, such as 3 or 3.12"),
    column("level", pa.int32(), "", "1 for the top level"),
    column("name", pa.string(), "", "distinctive words of its captions, if there are any"),
    column("num_fitted", pa.int64(), "count", "its images in the sample that it was fitted on"),
    column("centre", pa.list_(pa.float32()), "", "unit vector; null above the finest level"),
)

LABELS = make_schema(
    column("mark_id", pa.string(), "", "hash of the name and the sample; unique"),
    column("sample_id", pa.string(), "", "the sample"),
    column("name", pa.string(), "", "what was asked, such as watermark"),
    column("value", pa.bool_(), "", "the answer of a person in `nextscale explore`"),
)

FILTERS = make_schema(
    column("sample_id", pa.string(), "", "a sample that the filter was fitted on"),
    column("label", pa.bool_(), "", "its mark, or the value of `labels`"),
    column("copies", pa.int32(), "", "number that it shares with its copies, and so its fold"),
    column("score", pa.float32(), "0..1", "of a head that has seen neither it nor its copies"),
)

CHOICES = "choices"
"""The field of a text segment with all of its alternatives, or null if it has only one text."""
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
    ]
)

DOCUMENTS = make_schema(
    column("doc_id", pa.string(), "", "blake2b-128 of (dataset, task, sample ids); unique"),
    column("task", pa.string(), "", "t2i, i2t, edit, subject, interleaved, conversation or text"),
    column("source", pa.string(), "", "source of the document's first sample"),
    column("sample_ids", pa.list_(pa.string()), "", "samples of the document"),
    ERROR,  # before the images, so that one request reads all other columns
    column(
        "segments",
        pa.list_(DOCUMENT_SEGMENT),
        "",
        "ordered text and image segments; images encoded at the highest level's size; `role`: "
        "target or condition for an image, system, user or assistant for a message, otherwise "
        "null; `cropped`: share of the original image that was cropped away, null for text; "
        "`choices`: with several captions, all of them with their weights, and `text` is the first",
    ),
)

TOKEN_SEGMENT = pa.struct(
    [
        ("kind", pa.string()),
        ("role", pa.string()),
        ("loss", pa.bool_()),
        ("text_ids", pa.list_(pa.int32())),
        ("schedule", pa.string()),
        # Parquet's dictionary encoding makes uint64 as small as uint16.
        ("input_codes", pa.list_(pa.uint64())),
        ("target_codes", pa.list_(pa.uint64())),
        ("sampled", pa.list_(pa.int32())),
        ("flipped", pa.list_(pa.int32())),
        ("sample_id", pa.string()),
        (CHOICES, TOKEN_CHOICES),
    ]
)

TOKENS = make_schema(
    column("doc_id", pa.string(), "", "the document"),
    column("task", pa.string(), "", "as in documents"),
    column("source", pa.string(), "", "as in documents"),
    column("sample_ids", pa.list_(pa.string()), "", "as in documents"),
    column(
        "segments",
        pa.list_(TOKEN_SEGMENT),
        "",
        "text ids, or schedule (grids, as in `1x1 2x2 3x4`) with the codes of all scales; "
        "counts per scale: `sampled` tokens with a sampled input code, and the `flipped` ones "
        "among them, whose code changed; `choices`: with several captions, the ids and weight "
        "of each, and `text_ids` and the counts are those of the longest",
    ),
    column("num_tokens", pa.int32(), "positions", "T, length of the sequence"),
    column("num_loss", pa.int32(), "positions", "positions with a target"),
    column("num_pairs", pa.int64(), "pairs", "query-key pairs under the document's mask"),
    ERROR,
)


_TOKENIZER_FILES = ("tokenizer.json", "tokenizer_config.json", "vocab.json", "merges.txt")
QWEN_VOCABULARY_ID = "4d19c4f395cec0927b7ee290b6bed7e8"
"""The `vocabulary_id` of the bundled tokenizer, which all Qwen2.5 and Qwen2.5-VL models use."""


def digest(*parts: str) -> str:
    """Return the blake2b-128 hash of the parts and their lengths, as 32 hex characters."""
    h = hashlib.blake2b(digest_size=16)
    for part in parts:
        encoded = part.encode("utf-8", "surrogateescape")
        h.update(len(encoded).to_bytes(8, "little"))
        h.update(encoded)
    return h.hexdigest()


def sample_id(source: str, key: str, occurrence: int = 0) -> str:
    """Return the id of a sample. ``occurrence`` separates the rows of a source with one key."""
    return digest(source, key, str(occurrence)) if occurrence else digest(source, key)


TASKS = ("t2i", "i2t", "edit", "subject", "interleaved", "conversation", "text")
"""The tasks of documents."""


def doc_id(dataset: str, task: str, sample_ids: list[str]) -> str:
    """Return the id of a document, which only depends on its dataset, task and samples."""
    return digest(dataset, task, *sample_ids)


def vocabulary_id(source: str) -> str:
    """Return the id of a text tokenizer: a folder with its files, or an id of the Hugging Face Hub.

    Raises ConfigError for a folder without tokenizer files.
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


def uniform(id_: str, seed: int) -> float:
    """Return a number in [0, 1), the first 8 bytes of md5(seed || id) divided by 2^64.

    A row is sampled with probability p if ``uniform(id, seed) < p``; `uniform_sql` is equal.
    """
    value = hashlib.md5(f"{seed}{id_}".encode(), usedforsecurity=False).digest()[:8]
    return int.from_bytes(value, "big") / 2**64


def uniform_sql(id_column: str, seed: int) -> str:
    """Return the DuckDB expression of `uniform` for the column ``id_column``."""
    return f"(('0x' || substr(md5('{seed}' || {id_column}), 1, 16))::UBIGINT::DOUBLE / 2.0**64)"
