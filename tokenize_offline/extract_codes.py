"""The operator that converts documents to tokens: images to codes, text to ids."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, fields, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, ClassVar, Literal, NamedTuple

import numpy as np
import pyarrow as pa

from nextscale.infra.config import check_range, convert
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError, Pixels
from nextscale.infra.networks.devices import check_device, choose_device
from nextscale.infra.recipe_paths import PathOrName
from nextscale.infra.schema import CHOICES, TOKENS, digest
from nextscale.infra.sequence import layout
from nextscale.infra.sequence.schedules import Schedule, parse_schedule
from nextscale.tokenize_offline import chats, text
from nextscale.tokenize_offline.correction import Correction
from nextscale.tokenize_offline.protocol import NamedTokenizer, check_attributes, tokenizer_id
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale

if TYPE_CHECKING:
    from nextscale.tokenize_offline.protocol import Network

STAGE = "codes"
KNOWN_IMAGES = "known_images"
"""Optional column: the token segments of a document's images, which are then not encoded."""
_MAX_WAITING = 64  # decoded images that wait for others of their schedule, unless batches are large
# Photographs have about 25 schedules, and the last batch of each is half empty. Among the images of
# this many batches, that is 10% of padding.
_BATCHES_TOGETHER = 128


class _PendingImage(NamedTuple):
    """An image of the batch, and the token segment that gets its codes."""

    segment: dict[str, Any]
    rgb: Pixels
    sample_id: str  # seeds the noise
    role: str


class _Converted(NamedTuple):
    """The token segments of a document, and the images that need codes, with their schedules."""

    segments: list[dict[str, Any]]
    images: list[tuple[Schedule, _PendingImage]]


@dataclass(frozen=True)
class ExtractCodes:
    """Replace the segments of documents by token segments, and count their tokens.

    A stored image is reduced to ``level`` by area means. If it is smaller, the document fails
    with type ``too_small_for_level``. The images of one schedule are encoded together.

    Every document ends with ``<|endoftext|>`` (see `chats.add_end`). A text with a role is a chat
    message. Its loss covers the content and the end mark, but not the header. The images of a
    conversation are in its messages (see `chats.Transcript`). With ``chat``, so are those of all
    other documents (see `chats.as_messages`). All ``choices`` of a text are converted, but the
    images only once.
    """

    reads: ClassVar[tuple[str, ...]] = ("doc_id", "task", "source", "segments", "error")
    writes: ClassVar[pa.Schema] = pa.schema(
        [TOKENS.field(name) for name in ("segments", "num_tokens", "num_loss", "num_pairs")]
    )
    version: ClassVar[int] = 5
    needs_device: ClassVar[bool] = True
    not_in_output: ClassVar[tuple[str, ...]] = ("batch_rows", "device")

    level: int = 256
    tokenizer: NamedTokenizer = field(default_factory=Nextscale)  # set by the recipe's `tokenizer`
    vocabulary: PathOrName = ""  # folder or hub id of a text tokenizer; "": Qwen2.5's vocabulary
    text_size: int | None = None  # rows of the embedding table before <boi>; null: `text.num_rows`
    rate: float = 0.6  # of self-correction in target images; see `Correction`
    condition_rate: float = 0.0  # the same in condition images, which have no noise at inference
    top_k: int = 8
    temperature: float = 0.1
    max_flipped: float = 0.3  # replaces `top_k` and `temperature` for a bitwise tokenizer
    seed: int = 0
    noise_variant: int = 0
    # Whether prompts are messages of the user, and only the responses have loss (paper, 3.2.4).
    chat: bool = False
    # Of the encoder; auto: bf16 on a GPU, fp32 on a CPU. The quantizer always has fp32.
    precision: Literal["auto", "fp32", "bf16"] = "auto"
    # Images per forward pass; null: 1 on a CPU. On a GPU, 8 up to level 256, 2 at 512, 1 at 1024.
    batch_rows: int | None = None
    device: str = "auto"  # cpu, cuda or cuda:N; auto: a GPU if one is available

    def __post_init__(self) -> None:
        object.__setattr__(self, "tokenizer", convert(self.tokenizer, NamedTokenizer, "tokenizer"))
        check_attributes(self.tokenizer, ("schedules", "bitwise"))  # the others need its weights
        check_range(self, ("batch_rows",), 1)
        check_device(self.device)
        for rate in self._rates.values():
            replace(self.correction, rate=rate)  # validates the rate

    @property
    def correction(self) -> Correction:
        return Correction(**{field.name: getattr(self, field.name) for field in fields(Correction)})

    @property
    def _rates(self) -> dict[str, float]:
        """The rate of self-correction by the role of an image."""
        return {"target": self.rate, "condition": self.condition_rate}

    @property
    def tokenizer_id(self) -> str:
        """Identifies the meaning of the codes. Raises ConfigError if weights are missing."""
        check_attributes(self.tokenizer)
        return tokenizer_id(self.tokenizer)

    @property
    def packages(self) -> tuple[str, ...]:
        return getattr(self.tokenizer, "packages", ())

    @property
    def memory_gb(self) -> float:
        return getattr(self.tokenizer, "memory_gb", 0.0)

    @property
    def vocabulary_id(self) -> str:
        """Identifies the text vocabulary."""
        return text.identity(self.vocabulary)

    @property
    def identity(self) -> str:
        return digest(self.tokenizer_id, self.vocabulary_id)

    @property
    def metadata(self) -> dict[str, Any]:
        """Metadata that readers of the tokens need."""
        identity, tokenizer = self.tokenizer_id, self.tokenizer
        # This raises if the ids exceed int32.
        vocabulary = layout.Vocabulary(tokenizer.num_codes, self._text_size, tokenizer.bitwise)
        return {
            "tokenizer_id": identity,
            "vocabulary_id": self.vocabulary_id,
            "num_codes": vocabulary.num_codes,
            "text_vocab_size": vocabulary.text_size,
            "level": self.level,
            "bitwise": vocabulary.bitwise,
            "schedules": [str(schedule) for schedule in tokenizer.schedules.at(self.level)],
            "chat": self.chat,
        }

    @property
    def _text_size(self) -> int:
        return text.num_rows(self.vocabulary) if self.text_size is None else self.text_size

    @cached_property
    def _network(self) -> "Network":
        if (expected := vars(self).get("_id_on_driver", self.tokenizer_id)) != self.tokenizer_id:
            raise ConfigError(
                f"this worker has the tokenizer {self.tokenizer_id}, the driver has {expected}: "
                "copy the same weights to all nodes, or append @COMMIT to the tokenizer's hub id"
            )
        return self.tokenizer.load(choose_device(self.device))

    @property
    def gpu_images(self) -> int:
        """How many images a GPU should receive at once. By default, they have at most 200 MB."""
        return _count_together(self._gpu_batch_rows)

    @property
    def _gpu_batch_rows(self) -> int:
        return self.batch_rows or max(1, 8 * 256**2 // max(self.level, 256) ** 2)

    @cached_property
    def _batch_rows(self) -> int:
        is_cpu = self._network.codebook.device.type == "cpu"
        return (self.batch_rows or 1) if is_cpu else self._gpu_batch_rows

    @cached_property
    def _text(self) -> text.TextTokenizer:
        tokenizer = text.load(self.vocabulary)
        if self.text_size is not None and tokenizer.size > self.text_size:
            raise ConfigError(
                f"text_size is {self.text_size}: use {tokenizer.size} or more for this vocabulary"
            )
        return tokenizer

    def __getstate__(self) -> dict[str, Any]:
        state = {field.name: getattr(self, field.name) for field in fields(self)}
        return state | {"_id_on_driver": vars(self).get("_id_on_driver") or self.tokenizer_id}

    def __call__(self, batch: pa.Table) -> pa.Table:
        return self.infer(batch, self.preprocess(batch))

    def preprocess(self, batch: pa.Table) -> Iterator[_Converted | dict[str, str] | None]:
        """Yield each document with its text ids and decoded images, or its new error."""
        for row, doc_id in enumerate(batch["doc_id"].to_pylist()):
            if batch["error"][row].is_valid:
                yield None
                continue
            try:
                stored, task = batch["segments"][row].as_py(), batch["task"][row].as_py()
                segments, pending = self._convert(stored, doc_id, task)
            except DecodeError as error:
                yield {"stage": STAGE, "type": error.type, "message": str(error)}
                continue
            if KNOWN_IMAGES in batch.column_names and (known := batch[KNOWN_IMAGES][row].as_py()):
                for (_, image), coded in zip(pending, known, strict=True):
                    image.segment.update(coded)
                pending = []
            yield _Converted(segments, pending)

    def infer(
        self, batch: pa.Table, inputs: Iterable[_Converted | dict[str, str] | None]
    ) -> pa.Table:
        errors = batch["error"].to_pylist()
        documents: list[list[dict[str, Any]] | None] = [None] * len(batch)
        images: dict[Schedule, list[_PendingImage]] = defaultdict(list)
        for row, converted in enumerate(inputs):
            if not isinstance(converted, _Converted):
                errors[row] = errors[row] or converted
                continue
            documents[row] = converted.segments
            for schedule, image in converted.images:
                images[schedule].append(image)
                if sum(map(len, images.values())) == _count_together(self._batch_rows):
                    most = max(images, key=lambda schedule: len(images[schedule]))
                    self._encode(most, images.pop(most))
        for schedule, waiting in images.items():
            self._encode(schedule, waiting)
        counts = [None if d is None else layout.count(map(_as_layout, d)) for d in documents]
        columns: dict[str, list[Any]] = {"segments": documents, "error": errors}
        for name in layout.Counts._fields:
            columns[name] = [None if c is None else getattr(c, name) for c in counts]
        batch = batch.drop_columns(["segments", "error"])
        for name, values in columns.items():
            field = TOKENS.field(name)
            batch = batch.append_column(field, pa.array(values, field.type))
        return batch

    def _convert(
        self, stored: Sequence[dict[str, Any]] | None, doc_id: str, task: str
    ) -> _Converted:
        """Convert the segments of a document. Raises DecodeError."""
        from nextscale.tokenize_offline.codes import read_stored

        if not stored:
            raise DecodeError("empty", "the document has no segments")
        segments = self._transcribe_choices(stored, task)
        images = [(index, s) for index, s in enumerate(stored) if s["kind"] == "image"]
        pending: list[tuple[Schedule, _PendingImage]] = []
        for (index, segment), coded in zip(
            images, (s for s in segments if s["kind"] == "image"), strict=True
        ):
            schedule, rgb = read_stored(
                segment["image"] or b"", self.tokenizer.schedules, self.level
            )
            name, role = segment["sample_id"] or doc_id, segment["role"]
            if any(image.sample_id == name and image.role == role for _, image in pending):
                name = f"{name}/{index}"  # the frames of a clip have different noise
            coded["schedule"] = str(schedule)
            pending.append((schedule, _PendingImage(coded, rgb, name, role)))
        return _Converted(segments, pending)

    def _transcribe_choices(
        self, stored: Sequence[dict[str, Any]], task: str
    ) -> list[dict[str, Any]]:
        """Return `_transcribe` of a document, with the ids of all choices of its texts."""
        choices = next(filter(None, (segment.get(CHOICES) for segment in stored)), None)
        if choices is None:
            return self._transcribe(stored, task)
        # The whole document, because chats join a text with the marks around it.
        versions = [
            self._transcribe([s | s[CHOICES][i] if s.get(CHOICES) else s for s in stored], task)
            for i in range(len(choices))
        ]
        # The budget of a pack is raised to the highest cost of a row, so that all copies fit.
        longest = max(versions, key=lambda some: sum(len(s.get("text_ids", ())) for s in some))
        for segment, *others in zip(longest, *versions, strict=True):
            if any(other != segment for other in others):
                segment[CHOICES] = [
                    {"text_ids": other["text_ids"], "weight": choice["weight"]}
                    for other, choice in zip(others, choices, strict=True)
                ]
        return longest

    def _transcribe(self, stored: Sequence[dict[str, Any]], task: str) -> list[dict[str, Any]]:
        """Return the token segments of a document, without schedules and codes."""
        has_messages = task == "conversation" or self.chat
        stored = chats.as_messages(stored, task) if self.chat else stored
        transcript = chats.Transcript(self._text)
        for index, segment in enumerate(stored):
            loss, role = segment["loss"] is not False, segment["role"]
            if segment["kind"] == "text":
                if role not in chats.ROLES:
                    raise DecodeError("bad_segment", f"text {index} has the role {role!r}")
                transcript.add_text(segment["text"] or "", role, loss, segment["sample_id"])
                continue
            if segment["kind"] != "image":
                raise DecodeError(
                    "bad_segment", f"segment {index} has the kind {segment['kind']!r}"
                )
            if role not in self._rates:
                raise DecodeError("bad_segment", f"image {index} has the role {role!r}")
            coded = {"kind": "image", "role": role, "loss": loss, "sample_id": segment["sample_id"]}
            transcript.add_image(coded, chats.SPEAKERS[role] if has_messages else None)
        is_chat = transcript.end_message()
        chats.add_end(transcript.segments, self._text, is_chat)
        return transcript.segments

    def _encode(self, schedule: Schedule, images: Sequence[_PendingImage]) -> None:
        """Add the codes of all images of one schedule to their segments."""
        from nextscale.tokenize_offline.codes import extract, per_scale

        # Sorted, because a batch of condition images without noise is cheaper.
        images = sorted(images, key=lambda image: self._rates[image.role])
        encoded = extract(
            self._network,
            [image.rgb for image in images],
            [image.sample_id for image in images],
            schedule,
            self.correction,
            self._batch_rows,
            [self._rates[image.role] for image in images],
            self.precision,
        )
        flips = encoded.input_codes != encoded.target_codes
        columns: dict[str, Any] = {
            "input_codes": encoded.input_codes.astype(np.uint64),
            "target_codes": encoded.target_codes.astype(np.uint64),
            "sampled": per_scale(encoded.sampled, schedule),
            "flipped": per_scale(flips, schedule),
        }
        for position, image in enumerate(images):
            image.segment.update({name: codes[position] for name, codes in columns.items()})


def _count_together(batch_rows: int) -> int:
    """Return how many images are grouped by schedule. Batches of one image need no padding."""
    return _MAX_WAITING if batch_rows == 1 else _BATCHES_TOGETHER * batch_rows


def _as_layout(segment: dict[str, Any]) -> layout.Segment:
    if segment["kind"] == "text":
        return layout.Text(np.array(segment["text_ids"], np.int32), segment["loss"])
    return layout.Image(
        parse_schedule(segment["schedule"]),
        segment["input_codes"],
        segment["target_codes"],
        segment["role"],
        segment["loss"],
    )
