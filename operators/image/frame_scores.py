"""Run image operators on samples with several images: clips, pairs, pages and conversations."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, ClassVar

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import ALL_IMAGES, ERROR_TYPE, IMAGE_TYPE, column, unit_and_meaning
from nextscale.operators.columns import append_rows, given_numbers
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.operator import (
    Operator,
    apply,
    encoder_of,
    is_custom,
    name_of,
    needs_device,
    with_encoders,
)

_SKIPPED = {
    "stage": "frames",
    "type": "not_needed",
    "message": "the sample failed or has a given score",
}
_EXTREMES = {"min": "lowest", "max": "highest"}


@dataclass(frozen=True)
class FrameEncoder:
    """Write the image features of each image of a sample, a list of vectors.

    It runs once, before all `FrameScores` whose operators use the same encoder.
    """

    version: ClassVar[int] = 1
    needs_device: ClassVar[bool] = True

    encoder: ImageFeatures
    images: str = "frames"  # the column with the images

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.images, "error")

    @property
    def memory_gb(self) -> float:
        return self.encoder.memory_gb

    @property
    def column(self) -> str:
        """Name of the column, whose prefix marks it as not stored."""
        return f"features:{self.images}:{self.encoder.column.removeprefix('features:')}"

    @property
    def writes(self) -> pa.Schema:
        (vector,) = self.encoder.writes
        meaning = f"for each frame: {unit_and_meaning(vector)[1]}"
        return pa.schema([column(self.column, pa.list_(vector.type), "", meaning)])

    def __call__(self, batch: pa.Table) -> pa.Table:
        flat, rows = _flattened(batch, self.images, [False] * len(batch))
        vectors = self.encoder(flat)[self.encoder.column].combine_chunks()
        counts = Counter(rows)
        ends = accumulate((counts[row] for row in range(len(batch))), initial=0)
        lists = pa.ListArray.from_arrays(pa.array(ends, pa.int32()), vectors)
        return batch.append_column(self.writes.field(0), lists)


@dataclass(frozen=True)
class FrameScores:
    """Write the columns of an image operator for clips with ``frames``, or for ``all_images``.

    Numbers are averaged over the frames. For a text with a score (such as a topic and the first
    number), the text with the highest sum of scores is chosen, and the score is averaged over the
    frames with this text. Other values (hashes, counts, embeddings) are those of the middle frame.
    Frames that could not be decoded are ignored; clips without any frame get null.

    With ``all_images``, each number NAME also has the columns NAME_min and NAME_max. They are null
    if an image has no score, so that no image passes a rule unchecked. For a detector, NAME is the
    highest score too, or 0 without images, and other values are those of the image with this score.

    Raises ValueError for an operator that reads more than an image, and for ``given`` with an
    operator that does not write exactly one number.
    """

    version: ClassVar[int] = 1

    operator: Operator
    given: str | None = None  # key in `metadata`; its number is used instead of a computed score
    all_images: bool = False  # whether to read this column instead of `frames`

    def __post_init__(self) -> None:
        name = name_of(self.operator)
        if unknown := _other_reads(self.operator):
            raise ConfigError(
                f"{name} reads `{unknown[0]}`: choose an operator that reads only images"
            )
        if self.given == "":
            raise ConfigError("`given` is empty: set a key of the metadata, or remove it")
        if self.given and [pa.types.is_floating(f.type) for f in self.operator.writes] != [True]:
            written = ", ".join(self.operator.writes.names)
            raise ConfigError(f"{name} writes {written}: `given` can only replace a single number")

    @property
    def encoder(self) -> FrameEncoder | None:
        """The image encoder that the operator needs, to run before this operator."""
        encoder = encoder_of(self.operator)
        return None if encoder is None else FrameEncoder(encoder, self._images)

    @property
    def needs_device(self) -> bool | None:
        return needs_device(self.operator)

    @property
    def memory_gb(self) -> float:
        return getattr(self.operator, "memory_gb", 0.0)

    @property
    def _images(self) -> str:
        return ALL_IMAGES.name if self.all_images else "frames"

    @property
    def _takes_highest(self) -> bool:
        return self.all_images and _is_detector(self.operator)

    @property
    def reads(self) -> tuple[str, ...]:
        needed = (self._images, *((self.encoder.column,) if self.encoder else ()))
        return (*needed, *(("metadata",) if self.given else ()), "error")

    @property
    def writes(self) -> pa.Schema:
        fields = []
        for field in self.operator.writes:
            unit, meaning = unit_and_meaning(field)
            scopes = {
                field.name: "over all images" if self.all_images else "over the clip's frames"
            }
            if self.all_images and _is_number(field):
                scopes |= {
                    f"{field.name}_{end}": f"{word} of all images"
                    for end, word in _EXTREMES.items()
                }
                if self._takes_highest:
                    scopes[field.name] = "highest of all images"
            for name, scope in scopes.items():
                fields.append(
                    column(name, field.type, unit, f"{meaning}; {scope}" if meaning else scope)
                )
        return pa.schema(fields)

    def __call__(self, batch: pa.Table) -> pa.Table:
        given = given_numbers(batch, self.given) if self.given else [None] * len(batch)
        flat, rows = _flattened(batch, self._images, [number is not None for number in given])
        if self.encoder is not None:
            features = pa.chunked_array(
                [chunk.flatten() for chunk in batch[self.encoder.column].chunks],
                self.encoder.writes.field(0).type.value_type,
            )
            flat = flat.append_column(self.encoder.encoder.column, features)
        scored = apply(self.operator, flat)
        values = {name: scored[name].to_pylist() for name in self.operator.writes.names}
        frames: dict[int, list[int]] = defaultdict(list)
        for i in pc.indices_nonzero(flat["error"].is_null().combine_chunks()).to_pylist():
            frames[rows[i]].append(i)
        samples: list[dict[str, Any] | None] = []
        with_images = set(rows)
        for row, number in enumerate(given):
            if number is not None:
                samples.append(dict.fromkeys(self.writes.names, number))
            elif batch["error"][row].is_valid or (row in with_images and not frames[row]):
                samples.append(None)
            else:
                extremes = self._extremes(values, frames[row]) if self.all_images else {}
                samples.append(self._aggregate(values, frames[row]) | extremes)
        return append_rows(batch, self.writes, samples)

    def _extremes(self, values: Mapping[str, list[Any]], frames: Sequence[int]) -> dict[str, Any]:
        """Return the lowest and highest numbers of a sample, and the values of a detector."""
        numbers = list(filter(_is_number, self.operator.writes))
        combined: dict[str, Any] = {}
        if self._takes_highest and numbers:
            first = values[numbers[0].name]
            ranked = sorted(frames, key=lambda i: -(first[i] or 0))
            for name, column_ in values.items():
                combined[name] = next((column_[i] for i in ranked if column_[i] is not None), None)
        for field in numbers:
            scores = [values[field.name][i] for i in frames]
            if self._takes_highest and not frames:
                scores = [pa.scalar(0).cast(field.type).as_py()]
            is_known = bool(scores) and None not in scores
            low, high = (min(scores), max(scores)) if is_known else (None, None)
            combined |= {f"{field.name}_min": low, f"{field.name}_max": high}
            if self._takes_highest:
                combined[field.name] = high
        return combined

    def _aggregate(self, values: Mapping[str, list[Any]], frames: Sequence[int]) -> dict[str, Any]:
        """Combine the values of a clip's frames into one per column."""
        numbers = [f.name for f in self.operator.writes if pa.types.is_floating(f.type)]
        texts = [f.name for f in self.operator.writes if pa.types.is_string(f.type)]
        chosen = dict.fromkeys(values, frames)
        if len(texts) == 1 and numbers:
            best = _frames_with_best_text(values[texts[0]], values[numbers[0]], frames)
            chosen |= {texts[0]: best, numbers[0]: best}
        combined: dict[str, Any] = {}
        for name, column_ in values.items():
            known = [column_[i] for i in chosen[name] if column_[i] is not None]
            if not known:
                combined[name] = None
            elif name in numbers:
                combined[name] = sum(known) / len(known)
            else:
                combined[name] = known[len(known) // 2]
        return combined


def is_for_images(operator: Operator) -> bool:
    """Return whether an operator reads the pixels or the features of an image."""
    return "image" in operator.reads or hasattr(operator, "encoder")


def needs_all_images(operator: Operator, all_images: bool | None) -> bool:
    """Return whether an operator scores all images of a sample, given the setting of its group."""
    if not is_for_images(operator) or "input_image" in operator.reads:
        return False
    if all_images is not None:
        return all_images
    return _is_detector(operator) and not _other_reads(operator)


def with_decoder(decoder: Operator, operators: Sequence[Operator]) -> tuple[Operator, ...]:
    """Return the operators with their encoders, and with the decoder if they read its column.

    The decoder follows the operator whose result it reads, if there is one.
    """
    if not any(ALL_IMAGES.name in operator.reads for operator in operators):
        return with_encoders(operators)
    needed = set(decoder.reads) - {"error"}
    start = max((n for n, op in enumerate(operators, 1) if needed & {*op.writes.names}), default=0)
    return (*operators[:start], decoder, *with_encoders(operators[start:]))


def _is_detector(operator: Operator) -> bool:
    # The meaning of a custom score is unknown, and a missed unsafe image is the worse mistake.
    default = is_custom(operator) and any(map(_is_number, operator.writes))
    return getattr(operator, "is_detector", default)


def _other_reads(operator: Operator) -> list[str]:
    """Return the columns that an operator reads besides an image and its features."""
    encoder = encoder_of(operator)
    known = {"sample_id", "image", "error", *((encoder.column,) if encoder else ())}
    return [name for name in operator.reads if name not in known]


def _is_number(field: pa.Field) -> bool:
    """Return whether the values of a column have an order; unsigned 64-bit integers are hashes."""
    kinds = (pa.types.is_floating, pa.types.is_integer, pa.types.is_boolean)
    return any(is_kind(field.type) for is_kind in kinds) and field.type != pa.uint64()


def _frames_with_best_text(
    texts: Sequence[str | None], numbers: Sequence[float | None], frames: Sequence[int]
) -> list[int]:
    """Return the frames with the text of the highest sum; ties go to the more frequent text."""
    frames_by_text: dict[str, list[int]] = defaultdict(list)
    for i in frames:
        if (text := texts[i]) is not None:
            frames_by_text[text].append(i)

    def weight(text: str) -> tuple[float, int]:
        # Negative scores must not count against a text that many frames have.
        scores = [max(numbers[i] or 0.0, 0.0) for i in frames_by_text[text]]
        return sum(scores), len(scores)

    return frames_by_text[max(frames_by_text, key=weight)] if frames_by_text else []


def _flattened(batch: pa.Table, name: str, skipped: Sequence[bool]) -> tuple[pa.Table, list[int]]:
    """Return the frames in a column as rows with ``image`` and ``error``, and their samples' rows.

    Pixels are not copied. Frames of failed and ``skipped`` clips have an error.
    """
    is_skipped = [
        failed or skips
        for failed, skips in zip(batch["error"].is_valid().to_pylist(), skipped, strict=True)
    ]
    rows: list[int] = []
    first = 0
    images, errors = [], []
    for chunk in batch[name].chunks:
        frames = chunk.flatten()
        clips = [first + i for i in pc.list_parent_indices(chunk).to_pylist()]
        images.append(frames.field("image"))
        frame_errors = zip(frames.field("error").to_pylist(), clips, strict=True)
        errors += [_SKIPPED if is_skipped[row] else error for error, row in frame_errors]
        rows += clips
        first += len(chunk)
    columns = {"image": pa.chunked_array(images, IMAGE_TYPE), "error": pa.array(errors, ERROR_TYPE)}
    if "sample_id" in batch.column_names:  # custom operators may read it without declaring it
        columns["sample_id"] = batch["sample_id"].take(pa.array(rows, pa.int64()))
    return pa.table(columns), rows
