"""Documents of an image and its text: text-to-image or image-to-text (paper, 5.1, 5.2, A.1)."""

import string
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.schema import CHOICES, uniform
from nextscale.infra.sequence.schedules import Size
from nextscale.operators.columns import DOCUMENT, append_documents, compute_rows
from nextscale.operators.image.blurred_boxes import read_boxes
from nextscale.operators.image.coordinates import Unit, move_coordinates
from nextscale.operators.image.level_image import MAX_CROPPED, LevelImage
from nextscale.operators.image.original_image import OriginalImage
from nextscale.operators.metadata_fields import parse_metadata, text_at

TASKS = ("t2i", "i2t")


@dataclass(frozen=True)
class ImageText:
    """Write one document per sample, for the ``task`` in its row.

    - ``t2i``: the text, then the image as target, both with loss. With ``reasoning``, it is between
      them, and the text has no loss (paper, 3.2.4).
    - ``i2t``: the image as condition, one of ``prompts`` (if there are any), then the text. Only
      the text has loss.

    If the row has ``choices`` for its ``text``, the templates are filled with each of them.

    The image is cropped by `operators.image.level_image`. A row fails with type
    ``too_small_for_level`` if its image would have to be enlarged, ``too_elongated`` if too much
    would be cropped away, ``bad_boxes`` if it is unclear what to blur, and ``no_text`` if its text
    is empty. With ``allow_no_text``, such a ``t2i`` document is the image alone, as if packing had
    dropped its prompt.

    Raises ValueError for an unknown level, a quality outside 1 to 100, a share outside 0 to 1, and
    templates whose fields are not column names.
    """

    writes: ClassVar[pa.Schema] = DOCUMENT
    version: ClassVar[int] = 5

    level: int = 256
    jpeg_quality: int = 95
    prompts: tuple[str, ...] = ()  # for i2t; one is sampled per document
    # Templates, which are concatenated. `{column}` inserts a column of the row, `{metadata.name}` a
    # field of its metadata, and `{{` a brace. A template is left out if a value is null or empty.
    text: tuple[str, ...] = ("{text}",)
    seed: int = 0  # of the choice among `prompts`
    max_cropped: float = MAX_CROPPED  # share of an image that may be cropped away
    reasoning: tuple[str, ...] = ()  # templates as in `text`
    allow_no_text: bool = False  # for t2i
    crop_bars: bool = False  # whether to use the column `crop` of `Probe`
    sizes: tuple[Size, ...] = ()  # to which images are cropped; see `LevelImage`
    coordinates: Unit = "auto"  # of boxes and points in the texts whose notation has no unit
    blur_boxes: str | None = None  # the field of the metadata whose boxes are blurred
    originals: bool = False  # for exports: whole images instead of those at the level

    def __post_init__(self) -> None:
        _ = self._cropper  # checks the parameters
        if not all(self.prompts):
            raise ConfigError("`prompts` contains an empty prompt: remove it")
        if not self.text_columns:
            raise ConfigError("`text` does not contain a column: use at least '{text}'")

    @property
    def text_columns(self) -> tuple[str, ...]:
        """The columns in the templates. Raises ValueError."""
        return tuple(dict.fromkeys(name.partition(".")[0] for name in self.text_fields))

    @property
    def text_fields(self) -> tuple[str, ...]:
        """The names in the braces of the templates. Raises ValueError."""
        return tuple(
            name for part in (*self.text, *self.reasoning) for name in template_fields(part)
        )

    @property
    def reads(self) -> tuple[str, ...]:
        return ("doc_id", "sample_id", "source", "task", *self._columns, "bytes", "error")

    @property
    def _columns(self) -> tuple[str, ...]:
        others = ("crop",) * self.crop_bars + ("metadata",) * bool(self.blur_boxes)
        return tuple(dict.fromkeys((*self.text_columns, *others)))

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch["error"].to_pylist()
        choices = {CHOICES} & {*batch.column_names}
        names = dict.fromkeys(("sample_id", "task", *self._columns, *choices))
        rows = zip(batch.select(list(names)).to_pylist(), batch["bytes"], strict=True)
        documents = compute_rows(errors, "documents", rows, lambda row: self._document(*row))
        return append_documents(batch, documents, errors)

    def _document(self, row: Mapping[str, Any], data: pa.Scalar) -> list[dict[str, Any]]:
        if row["task"] not in TASKS:
            raise AssertionError(f"task {row['task']!r} is not one of {', '.join(TASKS)}")
        sample = {"sample_id": row["sample_id"]}
        text = {"kind": "text", "text": _fill(self.text, row), "loss": True} | sample
        if not (text["text"] or (self.allow_no_text and row["task"] == "t2i")):
            raise DecodeError("no_text", f"{', '.join(self.text_columns)}: no text")
        text[CHOICES] = _fill_choices(self.text, row)
        boxes = read_boxes(row["metadata"], self.blur_boxes) if self.blur_boxes else None
        image = {
            "kind": "image",
            **self._cropper.of_file(data.as_py(), row.get("crop"), boxes),
        } | sample
        text = self._follow_crop(text, image)
        if row["task"] == "t2i":
            thoughts = _fill(self.reasoning, row)
            reasoning = text | {"text": thoughts, CHOICES: _fill_choices(self.reasoning, row)}
            texts = (
                [text | {"loss": False}, self._follow_crop(reasoning, image)]
                if thoughts
                else [text]
            )
            return [*(texts if text["text"] else ()), image | {"role": "target", "loss": True}]
        questions = []
        if self.prompts:
            # The bare id may already have decided the task.
            u = uniform(f"{row['sample_id']}:prompt", self.seed)
            prompt = self.prompts[int(u * len(self.prompts))]
            questions = [{"kind": "text", "text": prompt, "loss": False} | sample]
        return [image | {"role": "condition", "loss": False}, *questions, text]

    def _follow_crop(self, segment: dict[str, Any], image: dict[str, Any]) -> dict[str, Any]:
        """Return a text segment whose boxes and points refer to the cropped image."""
        for text in (segment, *(segment[CHOICES] or ())):
            [text["text"]] = move_coordinates([text["text"]], [image], self.coordinates)
        return segment

    @property
    def _cropper(self) -> LevelImage | OriginalImage:
        if self.originals:
            return OriginalImage()
        return LevelImage(self.level, self.jpeg_quality, self.max_cropped, self.sizes)


def _fill(templates: tuple[str, ...], row: Mapping[str, str | None]) -> str:
    """Return the concatenation of those templates for which the row has all values."""

    def value_of(name: str) -> str | None:
        column, *path = name.split(".")
        return text_at(parse_metadata(row[column]), path) if path else row[column]

    parts = []
    for template in templates:
        if all(map(value_of, template_fields(template))):
            for text, name, _, _ in string.Formatter().parse(template):
                parts += [text, value_of(name) or ""] if name else [text]
    return "".join(parts)


def _fill_choices(templates: tuple[str, ...], row: Mapping[str, Any]) -> list[Any] | None:
    """Return the text and weight for each caption of the row, or None if all texts are equal."""
    choices = [
        c | {"text": _fill(templates, {**row, "text": c["text"]})} for c in row.get(CHOICES) or ()
    ]
    return choices if len({choice["text"] for choice in choices}) > 1 else None


def template_fields(template: str) -> list[str]:
    """Return the columns of a template. Raises ValueError for fields that are not column names."""
    try:
        parsed = list(string.Formatter().parse(template))
    except ValueError as error:
        raise ValueError(f"text {template!r}: {error}") from None
    columns = []
    for _, name, format_spec, conversion in parsed:
        if name is None:
            continue
        if not (name.isidentifier() or name.startswith("metadata.")) or format_spec or conversion:
            raise ValueError(f"text {template!r}: {{{name}}} is not a column: use `{{column}}`")
        columns.append(name)
    return columns
