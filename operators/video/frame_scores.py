"""Run image operators on the frames of clips, with one value per clip and column."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, ClassVar

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import ERROR_TYPE, IMAGE_TYPE, column, unit_and_meaning
from nextscale.operators.columns import append_rows, given_numbers
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.operator import Operator, apply, encoder_of, name_of, needs_device

_SKIPPED = {
    "stage": "frames",
    "type": "not_needed",
    "message": "the clip failed or has a given score",
}


@dataclass(frozen=True)
class FrameEncoder:
    """Write the image features of each frame of a clip, a list of vectors.

    It runs once, before all `FrameScores` whose operators use the same encoder.
    """

    reads: ClassVar[tuple[str, ...]] = ("frames", "error")
    version: ClassVar[int] = 1
    needs_device: ClassVar[bool] = True

    encoder: ImageFeatures

    @property
    def memory_gb(self) -> float:
        return self.encoder.memory_gb

    @property
    def column(self) -> str:
        """Name of the column, whose prefix marks it as not stored."""
        return f"features:frames:{self.encoder.column.removeprefix('features:')}"

    @property
    def writes(self) -> pa.Schema:
        (vector,) = self.encoder.writes
        meaning = f"for each frame: {unit_and_meaning(vector)[1]}"
        return pa.schema([column(self.column, pa.list_(vector.type), "", meaning)])

    def __call__(self, batch: pa.Table) -> pa.Table:
        flat, rows = _flattened(batch, [False] * len(batch))
        vectors = self.encoder(flat)[self.encoder.column].combine_chunks()
        counts = Counter(rows)
        ends = accumulate((counts[row] for row in range(len(batch))), initial=0)
        lists = pa.ListArray.from_arrays(pa.array(ends, pa.int32()), vectors)
        return batch.append_column(self.writes.field(0), lists)


@dataclass(frozen=True)
class FrameScores:
    """Write the columns of an image operator for clips with ``frames``.

    Numbers are averaged over the frames. For a text with a score (such as a topic and the first
    number), the text with the highest sum of scores is chosen, and the score is averaged over the
    frames with this text. Other values (hashes, counts, embeddings) are those of the middle frame.
    Frames that could not be decoded are ignored; clips without any frame get null.

    Raises ValueError for an operator that reads more than an image, and for ``given`` with an
    operator that does not write exactly one number.
    """

    version: ClassVar[int] = 1

    operator: Operator
    given: str | None = None  # key in `metadata`; its number is used instead of a computed score

    def __post_init__(self) -> None:
        name = name_of(self.operator)
        encoder = encoder_of(self.operator)
        known = {"image", "error", *((encoder.column,) if encoder else ())}
        if unknown := [read for read in self.operator.reads if read not in known]:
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
        return None if encoder is None else FrameEncoder(encoder)

    @property
    def needs_device(self) -> bool | None:
        return needs_device(self.operator)

    @property
    def reads(self) -> tuple[str, ...]:
        needed = ("frames", *((self.encoder.column,) if self.encoder else ()))
        return (*needed, *(("metadata",) if self.given else ()), "error")

    @property
    def writes(self) -> pa.Schema:
        fields = []
        for field in self.operator.writes:
            unit, meaning = unit_and_meaning(field)
            meaning = f"{meaning}; over the clip's frames" if meaning else "over the clip's frames"
            fields.append(column(field.name, field.type, unit, meaning))
        return pa.schema(fields)

    def __call__(self, batch: pa.Table) -> pa.Table:
        given = given_numbers(batch, self.given) if self.given else [None] * len(batch)
        flat, rows = _flattened(batch, [number is not None for number in given])
        if self.encoder is not None:
            features = pa.chunked_array(
                [chunk.flatten() for chunk in batch[self.encoder.column].chunks],
                self.encoder.writes.field(0).type.value_type,
            )
            flat = flat.append_column(self.encoder.encoder.column, features)
        scored = apply(self.operator, flat)
        values = {name: scored[name].to_pylist() for name in self.operator.writes.names}
        frames: dict[int, list[int]] = defaultdict(list)
        for i, row in enumerate(rows):
            frames[row].append(i)
        first = self.operator.writes.names[0]  # the only column if there are given numbers
        clips = [
            self._aggregate(values, frames[row]) if number is None else {first: number}
            for row, number in enumerate(given)
        ]
        return append_rows(batch, self.writes, clips)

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


def _flattened(batch: pa.Table, skipped: Sequence[bool]) -> tuple[pa.Table, list[int]]:
    """Return all frames of a batch as rows with ``image`` and ``error``, and their clips' rows.

    Pixels are not copied. Frames of failed and ``skipped`` clips have an error.
    """
    is_skipped = [
        failed or skips
        for failed, skips in zip(batch["error"].is_valid().to_pylist(), skipped, strict=True)
    ]
    rows: list[int] = []
    first = 0
    images, errors = [], []
    for chunk in batch["frames"].chunks:
        frames = chunk.flatten()
        clips = [first + i for i in pc.list_parent_indices(chunk).to_pylist()]
        images.append(frames.field("image"))
        frame_errors = zip(frames.field("error").to_pylist(), clips, strict=True)
        errors += [_SKIPPED if is_skipped[row] else error for error, row in frame_errors]
        rows += clips
        first += len(chunk)
    columns = {"image": pa.chunked_array(images, IMAGE_TYPE), "error": pa.array(errors, ERROR_TYPE)}
    return pa.table(columns), rows
