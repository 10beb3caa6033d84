"""Run image operators on samples with several images: clips, pairs, pages and conversations.

The images of all samples are flattened into a table with one row per image. The unchanged operator
scores this table, and its results are aggregated per sample. This works for any modality whose
recipe names an operator that decodes a sample's images into the column ``all_images``.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any, ClassVar

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import ALL_IMAGES, ERROR_TYPE, IMAGE_TYPE, column, unit_and_meaning
from nextscale.operators.columns import append_rows, given_numbers
from nextscale.operators.encoders import has_encoder_field, with_encoders
from nextscale.operators.image.topics import SUBTOPIC, Topics
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.models.image_model import ImageModel
from nextscale.operators.operator import (
    Operator,
    apply,
    is_custom,
    name_of,
    needs_device,
    preprocess,
)

_SKIPPED = {
    "stage": "frames",
    "type": "not_needed",
    "message": "the image or its sample has failed",
}
_EXTREMES = {"min": "lowest", "max": "highest"}


@dataclass(frozen=True)
class FrameEncoder(Operator):
    """Encode every image of a sample, and write the features as a list of vectors.

    It runs once, before all `FrameScores` whose operators use the same encoder.
    """

    version: ClassVar[int] = 1
    needs_device: ClassVar[bool] = True

    encoder: ImageFeatures  # The image encoder to run.
    images: str = "frames"  # Column with each sample's images: `frames` or `all_images`.

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.images, "error")

    @property
    def memory_gb(self) -> float:
        return self.encoder.memory_gb

    @property
    def column(self) -> str:
        """The name of the feature column. Columns with the prefix "features:" are not stored."""
        return f"features:{self.images}:{self.encoder.column.removeprefix('features:')}"

    @property
    def writes(self) -> pa.Schema:
        (vector,) = self.encoder.writes
        _, vector_meaning = unit_and_meaning(vector)
        meaning = f"for each frame: {vector_meaning}"
        return pa.schema([column(self.column, pa.list_(vector.type), "", meaning)])

    def preprocess(self, batch: pa.Table) -> list[list[Any]]:
        """Return the encoder's inputs for the images of each sample."""
        images, sample_rows = flatten_images(batch, self.images)
        return _group(self.encoder.preprocess(images), sample_rows, len(batch))

    def infer(self, batch: pa.Table, inputs: Iterable[list[Any] | None]) -> pa.Table:
        """Append the features of each sample. An image that has failed gets null."""
        lists = self.encoder.encode_groups([images or [] for images in inputs], pa.float32())
        return batch.append_column(self.writes.field(0), lists)


@dataclass(frozen=True)
class FrameScores(Operator):
    """Run an image operator on the ``frames`` or ``all_images`` of a sample, and combine results.

    Numbers are averaged over the frames. For a text with a score (such as a topic and the first
    number), the text with the highest sum of scores is chosen, and the score is averaged over the
    frames with this text. The frames with the chosen topic then choose a subtopic in the same way.
    Other values (hashes, counts, embeddings) come from the middle frame. Frames that could not be
    decoded are ignored; clips without any frame get null.

    With ``all_images``, each number NAME also has the columns NAME_min and NAME_max. They are null
    if an image has no score, so that no image passes a rule unchecked. For a detector, NAME is the
    highest score too, or 0 without images. Its other values come from the highest-scoring image.

    Raises ValueError for an operator that reads more than an image, and for ``given`` with an
    operator that does not write exactly one number.
    """

    version: ClassVar[int] = 1

    operator: Operator  # The image operator to run on each image.
    # Metadata key with a precomputed score. Samples that have this score are not scored again.
    given: str | None = None
    all_images: bool = False  # Whether to score the column `all_images` instead of `frames`.

    def __post_init__(self) -> None:
        name = name_of(self.operator)
        unknown = _other_reads(self.operator)
        if unknown:
            raise ConfigError(
                f"{name} reads `{unknown[0]}`: choose an operator that reads only images"
            )
        if self.given == "":
            raise ConfigError("`given` is empty: set a key of the metadata, or remove it")
        if self.given:
            types = self.operator.writes.types
            if len(types) != 1 or not pa.types.is_floating(types[0]):
                written = ", ".join(self.operator.writes.names)
                raise ConfigError(
                    f"{name} writes {written}: `given` can only replace a single number"
                )

    @property
    def encoder(self) -> FrameEncoder | None:
        """The image encoder that the operator needs, to run before this operator."""
        encoder = self.operator.encoder
        return None if encoder is None else FrameEncoder(encoder, self._images)

    @property
    def wrapped(self) -> Operator:
        return self.operator

    @property
    def needs_device(self) -> bool | None:
        return needs_device(self.operator)

    @property
    def asks_model(self) -> bool:
        return self.operator.asks_model

    @property
    def memory_gb(self) -> float:
        return self.operator.memory_gb

    @property
    def _images(self) -> str:
        """The name of the column with each sample's images."""
        return ALL_IMAGES.name if self.all_images else "frames"

    @property
    def _reads_images(self) -> bool:
        return self.encoder is None or "image" in self.operator.reads

    @property
    def is_divided(self) -> bool:
        """Whether the operator has its own network, whose inputs a CPU worker can prepare."""
        is_known = not is_custom(self.operator) or isinstance(self.operator, ImageModel)
        return self.operator.is_divided and not self.encoder and is_known

    @property
    def _takes_highest(self) -> bool:
        """Whether a sample gets the highest score of its images, instead of their mean."""
        return self.all_images and _is_detector(self.operator)

    @property
    def reads(self) -> tuple[str, ...]:
        # Without the images, these stay out of the GPU's stage, which would only pass them on.
        columns = [self._images] if self._reads_images else []
        if self.encoder:
            columns.append(self.encoder.column)
        if self.given:
            columns.append("metadata")
        return (*columns, "error")

    @property
    def writes(self) -> pa.Schema:
        """The wrapped operator's columns, plus NAME_min and NAME_max if all images are scored."""
        fields = []
        for field in self.operator.writes:
            unit, meaning = unit_and_meaning(field)
            scopes = {
                field.name: "over all images" if self.all_images else "over the clip's frames"
            }
            if self.all_images and _is_number(field):
                for suffix, adjective in _EXTREMES.items():
                    scopes[f"{field.name}_{suffix}"] = f"{adjective} of all images"
                if self._takes_highest:
                    scopes[field.name] = "highest of all images"
            for name, scope in scopes.items():
                description = f"{meaning}; {scope}" if meaning else scope
                fields.append(column(name, field.type, unit, description))
        return pa.schema(fields)

    def __call__(self, batch: pa.Table) -> pa.Table:
        """Score all images of the batch at once, and aggregate the scores per sample.

        A sample whose metadata has a precomputed (``given``) score keeps that score instead.
        """
        images, sample_rows = self._flatten(batch)
        return self._append(batch, images["error"], apply(self.operator, images), sample_rows)

    def preprocess(self, batch: pa.Table) -> list[list[Any]]:
        """Return the operator's inputs for the images of each sample, if it `is_divided`."""
        images, sample_rows = self._flatten(batch)
        return _group(preprocess(self.operator, images), sample_rows, len(batch))

    def infer(self, batch: pa.Table, inputs: Iterable[list[Any] | None]) -> pa.Table:
        """Score the results of `preprocess`, and aggregate the scores per sample."""
        groups = [images or [] for images in inputs]
        sample_rows = [row for row, images in enumerate(groups) for _ in images]
        all_inputs = list(chain.from_iterable(groups))
        images = _with_errors([image is None for image in all_inputs])
        scored = apply(self.operator, images, all_inputs)
        return self._append(batch, images["error"], scored, sample_rows)

    def questions(self, batch: pa.Table) -> list[tuple[int, Any]]:
        """Return a judge's questions about all images, each with the row of its sample."""
        images, sample_rows = self._flatten(batch)
        questions = self.operator.questions(images)
        return [(sample_rows[image], question) for image, question in questions]

    def _given_scores(self, batch: pa.Table) -> Sequence[float | None]:
        return given_numbers(batch, self.given) if self.given else [None] * len(batch)

    def _flatten(self, batch: pa.Table) -> tuple[pa.Table, list[int]]:
        """Return the operator's row for each image that needs a score, and its sample's row."""
        has_failed = batch["error"].is_valid().to_pylist()
        given_scores = self._given_scores(batch)
        rows = [
            row for row in range(len(batch)) if not has_failed[row] and given_scores[row] is None
        ]
        if len(rows) < len(batch):
            names = {"sample_id", *self.reads}.intersection(batch.column_names)
            batch = batch.select(sorted(names)).take(pa.array(rows, pa.int64()))

        if self._reads_images:
            images, parents = flatten_images(batch, self._images)
        if self.encoder is not None:
            # `FrameEncoder` has stored a list of features per sample. The operator needs one row
            # per image, under the column name of its own encoder.
            lists = batch[self.encoder.column].combine_chunks()
            features = lists.flatten()
            if not self._reads_images:
                images = _with_errors(features.is_null().to_pylist())
                parents = pc.list_parent_indices(lists).to_pylist()
            images = images.append_column(self.encoder.encoder.column, features)
        if "sample_id" in batch.column_names:  # Custom operators may read it without declaring it.
            images = images.append_column(
                "sample_id", batch["sample_id"].take(pa.array(parents, pa.int64()))
            )
        return images, [rows[parent] for parent in parents]

    def _append(
        self, batch: pa.Table, errors: pa.ChunkedArray, scored: pa.Table, sample_rows: list[int]
    ) -> pa.Table:
        """Append the scores of the samples, given the errors and the scores of their images."""
        values = {name: scored[name].to_pylist() for name in self.operator.writes.names}

        frames_by_row: dict[int, list[int]] = defaultdict(list)
        is_usable = errors.is_null().combine_chunks()
        for frame in pc.indices_nonzero(is_usable).to_pylist():
            frames_by_row[sample_rows[frame]].append(frame)

        samples: list[dict[str, Any] | None] = []
        rows_with_images = set(sample_rows)
        for row, given_score in enumerate(self._given_scores(batch)):
            frames = frames_by_row[row]
            all_frames_failed = row in rows_with_images and not frames
            if given_score is not None:
                samples.append(dict.fromkeys(self.writes.names, given_score))
            elif batch["error"][row].is_valid or all_frames_failed:
                samples.append(None)
            else:
                extremes = self._extremes(values, frames) if self.all_images else {}
                samples.append(self._aggregate(values, frames) | extremes)
        return append_rows(batch, self.writes, samples)

    def _extremes(self, values: Mapping[str, list[Any]], frames: Sequence[int]) -> dict[str, Any]:
        """Return NAME_min and NAME_max over one sample's images, for each numeric column NAME.

        For a detector (such as an NSFW classifier), NAME is the maximum too, and the other columns
        come from the highest-scoring image that has a value.

        Args:
            values: The operator's results by column name, with one value per image of the batch.
            frames: The indices of this sample's images within each column.
        """
        numeric_fields = [field for field in self.operator.writes if _is_number(field)]
        combined: dict[str, Any] = {}
        if self._takes_highest and numeric_fields:
            main_scores = values[numeric_fields[0].name]
            ranked = sorted(frames, key=lambda frame: -(main_scores[frame] or 0))
            for name, per_frame in values.items():
                ranked_values = (per_frame[frame] for frame in ranked)
                combined[name] = next((value for value in ranked_values if value is not None), None)

        for field in numeric_fields:
            scores = [values[field.name][frame] for frame in frames]
            if self._takes_highest and not frames:
                # Nothing can be detected in a sample without images.
                scores = [pa.scalar(0).cast(field.type).as_py()]
            # One missing score makes the result null, so that no image passes a rule unchecked.
            is_known = bool(scores) and None not in scores
            low = min(scores) if is_known else None
            high = max(scores) if is_known else None
            combined |= {f"{field.name}_min": low, f"{field.name}_max": high}
            if self._takes_highest:
                combined[field.name] = high
        return combined

    def _aggregate(self, values: Mapping[str, list[Any]], frames: Sequence[int]) -> dict[str, Any]:
        """Combine one sample's frames: average floats, and take other values from the middle frame.

        Args:
            values: The operator's results by column name, with one value per frame of the batch.
            frames: The indices of this sample's frames within each column.
        """
        schema = self.operator.writes
        float_columns = [field.name for field in schema if pa.types.is_floating(field.type)]
        text_columns = [field.name for field in schema if pa.types.is_string(field.type)]
        has_subtopics = isinstance(self.operator, Topics) and SUBTOPIC in text_columns
        if has_subtopics:
            text_columns.remove(SUBTOPIC)

        # For a text with a score, such as a topic, only the frames with the winning text count.
        frames_by_column = dict.fromkeys(values, frames)
        if len(text_columns) == 1 and float_columns:
            text_column = text_columns[0]
            score_column = float_columns[0]
            winners = _frames_with_best_text(values[text_column], values[score_column], frames)
            frames_by_column |= {text_column: winners, score_column: winners}
            if has_subtopics:  # A subtopic must belong to the sample's topic.
                frames_by_column[SUBTOPIC] = _frames_with_best_text(
                    values[SUBTOPIC], values[score_column], winners
                )

        combined: dict[str, Any] = {}
        for name, per_frame in values.items():
            known = [
                per_frame[frame] for frame in frames_by_column[name] if per_frame[frame] is not None
            ]
            if not known:
                combined[name] = None
            elif name in float_columns:
                combined[name] = sum(known) / len(known)
            else:
                combined[name] = known[len(known) // 2]
        return combined


def is_for_images(operator: Operator) -> bool:
    """Return whether an operator reads the pixels or the features of an image."""
    return "image" in operator.reads or has_encoder_field(operator) or bool(operator.encoder)


def needs_all_images(operator: Operator, all_images: bool | None) -> bool:
    """Return whether an operator should score every image of a sample.

    ``all_images`` is the setting of the operator's score group. If it is None, only detectors (such
    as NSFW classifiers) score every image. Operators that compare a pair's images never do.
    """
    if not is_for_images(operator) or "input_image" in operator.reads:
        return False
    if all_images is not None:
        return all_images
    return _is_detector(operator) and not _other_reads(operator)


def with_decoder(decoder: Operator, operators: Sequence[Operator]) -> tuple[Operator, ...]:
    """Return the operators with their encoders, and with ``decoder`` if one reads ``all_images``.

    The decoder writes ``all_images``. It is inserted after the last operator whose output it needs.
    """
    if not any(ALL_IMAGES.name in operator.reads for operator in with_encoders(operators)):
        return with_encoders(operators)

    needed = set(decoder.reads) - {"error"}
    start = 0
    for index, operator in enumerate(operators):
        if needed.intersection(operator.writes.names):
            start = index + 1
    return (*operators[:start], decoder, *with_encoders(operators[start:]))


def _is_detector(operator: Operator) -> bool:
    """Return whether an operator looks for unwanted content, so that the highest score counts."""
    # The meaning of a custom score is unknown, and a missed unsafe image is the worse mistake.
    default = is_custom(operator) and any(_is_number(field) for field in operator.writes)
    return default if operator.is_detector is None else operator.is_detector


def _other_reads(operator: Operator) -> list[str]:
    """Return the columns that an operator reads besides an image and its features."""
    encoder = operator.encoder
    known = {"sample_id", "image", "error"}
    if encoder:
        known.add(encoder.column)
    return [name for name in operator.reads if name not in known]


def _is_number(field: pa.Field) -> bool:
    """Return whether a column is a numeric or boolean score. Columns of uint64 are hashes."""
    kinds = (pa.types.is_floating, pa.types.is_integer, pa.types.is_boolean)
    return any(is_kind(field.type) for is_kind in kinds) and field.type != pa.uint64()


def _frames_with_best_text(
    texts: Sequence[str | None], numbers: Sequence[float | None], frames: Sequence[int]
) -> list[int]:
    """Let frames vote for their text (such as a topic), and return the frames of the winner.

    ``frames`` are indices into ``texts`` and into the scores in ``numbers``. The text with the
    highest total score wins, and ties go to the more frequent text.
    """
    frames_by_text: dict[str, list[int]] = defaultdict(list)
    for frame in frames:
        text = texts[frame]
        if text is not None:
            frames_by_text[text].append(frame)

    def weight(text: str) -> tuple[float, int]:
        # Negative scores must not count against a text that many frames have.
        scores = [max(numbers[frame] or 0.0, 0.0) for frame in frames_by_text[text]]
        return sum(scores), len(scores)

    if not frames_by_text:
        return []
    best_text = max(frames_by_text, key=weight)
    return frames_by_text[best_text]


def _group(values: Iterable[Any], sample_rows: Sequence[int], num_samples: int) -> list[list[Any]]:
    """Collect the values of images in one list for each sample."""
    groups: list[list[Any]] = [[] for _ in range(num_samples)]
    for value, row in zip(values, sample_rows, strict=True):
        groups[row].append(value)
    return groups


def _with_errors(is_skipped: Sequence[bool]) -> pa.Table:
    """Return a table of images without pixels, in which operators ignore the skipped ones."""
    errors = [_SKIPPED if skips else None for skips in is_skipped]
    return pa.table({"error": pa.array(errors, ERROR_TYPE)})


def flatten_images(batch: pa.Table, name: str) -> tuple[pa.Table, list[int]]:
    """Explode the list column ``name`` into a table with one row per image, without copying pixels.

    Images of failed samples get an error, so that operators ignore them.

    Returns:
        The table with ``image`` and ``error``, and for each image its sample's row in ``batch``.
    """
    has_failed = batch["error"].is_valid().to_pylist()
    sample_rows: list[int] = []
    chunk_start = 0
    images = []
    errors = []
    for chunk in batch[name].chunks:
        frames = chunk.flatten()
        parent_rows = [chunk_start + row for row in pc.list_parent_indices(chunk).to_pylist()]
        images.append(frames.field("image"))
        frame_errors = zip(frames.field("error").to_pylist(), parent_rows, strict=True)
        errors += [_SKIPPED if has_failed[row] else error for error, row in frame_errors]
        sample_rows += parent_rows
        chunk_start += len(chunk)

    columns = {"image": pa.chunked_array(images, IMAGE_TYPE), "error": pa.array(errors, ERROR_TYPE)}
    return pa.table(columns), sample_rows
