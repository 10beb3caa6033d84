"""The operator that converts documents to tokens: images to codes, text to ids.

`ExtractCodes.preprocess` tokenizes the texts, decodes the images and draws their noise on a CPU.
`ExtractCodes.infer` then encodes the images, each alone or in batches that are padded to a fixed
size. To keep the GPU busy and the padding small, the GPU stage receives many units at once
(``gpu_batch_rows``), and groups their images by schedule. The quantizer takes all schedules
together.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, fields, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, ClassVar, Literal, NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.config import check_fields, check_range, convert
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError, Pixels
from nextscale.infra.networks.batch_threads import map_batches
from nextscale.infra.networks.devices import check_device, choose_device
from nextscale.infra.networks.memory import drop_outdated
from nextscale.infra.recipe_paths import PathOrName
from nextscale.infra.schema import CHOICES, TOKEN_SEGMENT, TOKENS, digest
from nextscale.infra.sequence import layout
from nextscale.infra.sequence.schedules import Schedule, parse_schedule
from nextscale.infra.sequence.segments import STORED_COUNTS, Counts
from nextscale.infra.tables.image_keys import CODES_STAGE, list_noise_ids
from nextscale.operators.operator import Code, Operator
from nextscale.tokenize_offline import chats, text
from nextscale.tokenize_offline.correction import Batch, Correction, draw_noise
from nextscale.tokenize_offline.protocol import (
    NamedTokenizer,
    check_attributes,
    codebook_of,
    tokenizer_id,
)
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale

if TYPE_CHECKING:
    from torch import Tensor

    from nextscale.infra.networks.codebook import Codebook
    from nextscale.tokenize_offline.protocol import Network

KNOWN_IMAGES = "known_images"
"""An optional input column with the codes or features that are stored under each image's key."""
_CODES = ("target_codes", "input_xor", "flipped")
KNOWN_TYPE = pa.list_(pa.struct([*map(TOKEN_SEGMENT.field, _CODES), ("values", pa.large_binary())]))
IMAGE_FEATURES = "image_features"
"""The column of the table `features` with the encoder's output for a document's images."""
_FRAMING_VERSION = "framing 1"  # Raise it if only the ids of users' vocabularies change.
_MAX_WAITING = 64  # With batches of one image, this many decoded images may wait to be encoded.
# Photographs have about 25 schedules, and the last batch of each is half empty on average.
# Collecting images for this many batches therefore keeps the padding at 10%.
_BATCHES_TOGETHER = 128
_GPU_BATCH_PIXELS = 8 * 256**2
_GB_PER_PIXEL = 1.1 / 256**2  # The memory of a thread with the default autoencoder, at level 256.


class PendingImage(NamedTuple):
    """An image of the batch, and the token segment that gets its codes."""

    segment: dict[str, Any]  # It already has the image's `schedule`.
    rgb: Pixels
    draws: NDArray[Any]  # The noise of self-correction (see `Noise`).
    features: bytes | None = None  # The stored output of the encoder, which then need not run.


class Converted(NamedTuple):
    """The token segments of a document, its counts, and the images that still need codes."""

    segments: list[dict[str, Any]]
    counts: Counts
    images: list[PendingImage]


@dataclass(frozen=True)
class ExtractCodes(Operator):
    """Replace the segments of documents by token segments, and count their tokens.

    A stored image is downsampled to ``level`` by averaging. If it is smaller, the document fails
    with type ``too_small_for_level``. Images with the same schedule are encoded together.

    Every document ends with ``<|endoftext|>`` (see `chats.add_end`). A text with a role is a chat
    message. Its loss covers the content and the end token, but not the header. The images of a
    conversation are placed inside its messages (see `chats.Transcript`). With ``chat``, all other
    documents become conversations too (see `chats.as_messages`). If a text has alternative
    captions (``choices``), all of them are tokenized, but the images are encoded only once.
    """

    reads: ClassVar[tuple[str, ...]] = ("doc_id", "task", "source", "segments", "error")
    writes: ClassVar[pa.Schema] = pa.schema(
        [TOKENS.field(name) for name in ("segments", "num_tokens", "num_loss", "num_pairs")]
    )
    version: ClassVar[int] = 6
    needs_device: ClassVar[bool] = True
    not_in_output: ClassVar[tuple[str, ...]] = ("batch_rows", "device")

    # Image resolution: about the side of a square image, in pixels. In a recipe, the default is
    # `documents.level`.
    level: int = 256
    # The visual tokenizer. The recipe's top-level `tokenizer` key sets it.
    tokenizer: NamedTokenizer = field(default_factory=Nextscale)
    # Folder or hub id of the text tokenizer. If empty, the bundled Qwen2.5 vocabulary is used.
    vocabulary: PathOrName = ""
    # Number of text rows in the model's embedding table, before the image tokens. If null, it is
    # the vocabulary size of the model that `vocabulary` belongs to.
    text_size: int | None = None
    # Probability that an input code of a predicted image receives noise, from which the model
    # learns to correct its own mistakes (self-correction).
    rate: float = 0.6
    # Probability that a code of a condition image, which the model only reads, receives noise.
    # Such images have no noise at inference.
    condition_rate: float = 0.0
    top_k: int = 8  # A noisy input code is sampled from this many nearest codes.
    # Softmax temperature for sampling a noisy input code. Higher values pick more distant codes.
    temperature: float = 0.1
    # Largest fraction of a code's bits that the noise flips. Bitwise tokenizers use this instead
    # of `top_k` and `temperature`.
    max_flipped: float = 0.3
    seed: int = 0  # Random seed for the noise in the input codes.
    noise_variant: int = 0  # Each number gives different noise for the same images and seed.
    # Whether to format documents as chats: prompts become user messages, and only the responses
    # count towards the loss (paper, section 3.2.4).
    chat: bool = False
    # Precision of the image encoder. `auto` uses bf16 on a GPU and fp32 on a CPU. The quantizer
    # uses at least fp32.
    precision: Literal["auto", "fp32", "bf16"] = "auto"
    # Images per forward pass. If null, a CPU uses 1. A GPU then uses 8 up to resolution 256, 2 at
    # resolution 512, and 1 at resolution 1024. In bf16, the default tokenizer encodes each image
    # alone, and this number only limits how many wait on the GPU.
    batch_rows: int | None = None
    device: str = "auto"  # Device of the encoder: cpu, cuda, cuda:N, or auto to prefer a GPU.

    def __post_init__(self) -> None:
        check_fields(self)
        object.__setattr__(self, "tokenizer", convert(self.tokenizer, NamedTokenizer, "tokenizer"))
        # The other attributes are checked later, because they need the tokenizer's weights.
        check_attributes(self.tokenizer, ("schedules", "bitwise"))
        check_range(self, ("batch_rows",), 1)
        check_device(self.device)
        _ = self._corrections  # `Correction` raises for invalid settings.

    @property
    def correction(self) -> Correction:
        """The noise settings, collected from this operator's fields with the same names."""
        return Correction(**{field.name: getattr(self, field.name) for field in fields(Correction)})

    @cached_property
    def _corrections(self) -> dict[str, Correction]:
        """The noise settings by the role of an image."""
        condition = replace(self.correction, rate=self.condition_rate)
        return {"target": self.correction, "condition": condition}

    @property
    def tokenizer_id(self) -> str:
        """The visual tokenizer's name and hash. Raises ConfigError if its weights are missing."""
        check_attributes(self.tokenizer)
        return tokenizer_id(self.tokenizer)

    @property
    def packages(self) -> tuple[str, ...]:
        return getattr(self.tokenizer, "packages", ())

    @property
    def code(self) -> tuple[Code, ...]:
        return (type(self), type(self.tokenizer))

    @property
    def memory_gb(self) -> float:
        return getattr(self.tokenizer, "memory_gb", 0.0)

    @property
    def vocabulary_id(self) -> str:
        """A hash that identifies the text vocabulary."""
        return text.identity(self.vocabulary)

    @property
    def identity(self) -> str:
        """A hash of both tokenizers, so that tokens are recomputed when either one changes."""
        framing = (_FRAMING_VERSION,) if self.vocabulary else ()
        return digest(self.tokenizer_id, self.vocabulary_id, *framing)

    @property
    def metadata(self) -> dict[str, Any]:
        """Metadata that readers of the tokens need."""
        identity = self.tokenizer_id
        tokenizer = self.tokenizer
        # This raises if the ids exceed int32.
        vocabulary = layout.Vocabulary(tokenizer.num_codes, self._text_size, tokenizer.bitwise)
        begin_ids = self.load_vocabulary().begin_ids if self.vocabulary else ()
        framing = {"begin_ids": list(begin_ids)} if begin_ids else {}
        return framing | {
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
        """The number of text rows in the model's embedding table."""
        return text.num_rows(self.vocabulary) if self.text_size is None else self.text_size

    @cached_property
    def _network(self) -> "Network":
        """The loaded visual tokenizer. Raises ConfigError if the driver has different weights."""
        # `__getstate__` adds `_id_on_driver` when the operator is sent to a worker.
        expected = vars(self).get("_id_on_driver", self.tokenizer_id)
        if expected != self.tokenizer_id:
            raise ConfigError(
                f"this worker has the tokenizer {self.tokenizer_id}, the driver has {expected}: "
                "copy the same weights to all nodes, or append @COMMIT to the tokenizer's hub id"
            )
        return self.tokenizer.load(choose_device(self.device))

    @cached_property
    def _bitwise_codebook(self) -> "Codebook | None":
        """The codebook on the CPU, if the noise depends on it."""
        return codebook_of(self.tokenizer) if self.tokenizer.bitwise else None

    @property
    def gpu_images(self) -> int:
        """How many images a GPU should receive at once: by default, up to 200 MB of pixels."""
        return _max_waiting_images(self._gpu_batch_rows)

    @property
    def _gpu_batch_rows(self) -> int:
        """The images per forward pass on a GPU. The default shrinks with the image area."""
        if self.batch_rows:
            return self.batch_rows
        pixels_per_image = max(self.level, 256) ** 2
        return max(1, _GPU_BATCH_PIXELS // pixels_per_image)

    @cached_property
    def _batch_rows(self) -> int:
        """The images per forward pass on this worker's device."""
        if self._network.codebook.device.type == "cpu":
            return self.batch_rows or 1
        return self._gpu_batch_rows

    def load_vocabulary(self) -> text.TextEncoder:
        """Load the current files of the vocabulary, which workers then get with this operator."""
        drop_outdated(self, "_text", self.vocabulary_id)
        return self._text

    @cached_property
    def _text(self) -> text.TextEncoder:
        """The loaded text tokenizer. Raises ConfigError for its framing, or a low ``text_size``."""
        tokenizer = text.load(self.vocabulary)
        chats.check_framing(tokenizer, self.vocabulary)
        if self.text_size is not None and tokenizer.size > self.text_size:
            raise ConfigError(
                f"text_size is {self.text_size}: use {tokenizer.size} or more for this vocabulary"
            )
        return tokenizer

    def __getstate__(self) -> dict[str, Any]:
        """Pickle the fields without loaded models, plus the tokenizer id that workers verify."""
        state = {field.name: getattr(self, field.name) for field in fields(self)}
        # Importing transformers would cost each worker several seconds, and much memory.
        if "_text" in vars(self) and (encoder := self._text.for_workers()):
            state["_text"] = encoder
        return state | {"_id_on_driver": vars(self).get("_id_on_driver") or self.tokenizer_id}

    def preprocess(self, batch: pa.Table) -> Iterator[Converted | dict[str, str] | None]:
        """Tokenize the texts, decode the images and draw their noise, which needs no GPU.

        Yields:
            For each row, the converted document, or an error dict if the conversion fails, or None
            if the row has failed in an earlier step.
        """
        has_failed = batch["error"].is_valid().to_pylist()
        tasks = batch["task"].to_pylist()
        for row, doc_id in enumerate(batch["doc_id"].to_pylist()):
            if has_failed[row]:
                yield None
                continue

            try:
                stored = batch["segments"][row].as_py()
                segments, images = self._convert_document(stored, doc_id, tasks[row])
            except DecodeError as error:
                yield {"stage": CODES_STAGE, "type": error.type, "message": str(error)}
                continue

            known_images = _optional_value(batch, KNOWN_IMAGES, row) or [None] * len(images)
            images_to_encode = []
            for image, known in zip(images, known_images, strict=True):
                if known and known["target_codes"]:  # Its segment is an element of `segments`.
                    image.segment.update({name: known[name] for name in _CODES})
                else:
                    images_to_encode.append(image._replace(features=known and known["values"]))
            yield Converted(segments, layout.count(map(_as_layout, segments)), images_to_encode)

    def infer(
        self, batch: pa.Table, inputs: Iterable[Converted | dict[str, str] | None]
    ) -> pa.Table:
        """Encode the images, and return ``batch`` with token segments, token counts and errors.

        ``inputs`` are the results of `preprocess` for this batch. The number of images that wait to
        be encoded is limited, which bounds the memory.
        """
        errors = batch["error"].to_pylist()
        documents: list[Converted | None] = [None] * len(batch)
        waiting: list[PendingImage] = []
        for row, converted in enumerate(inputs):
            # A failed row has a new error dict, or None if it keeps its earlier error.
            if not isinstance(converted, Converted):
                errors[row] = errors[row] or converted
                continue
            documents[row] = converted._replace(images=[])  # Encoded pixels can then be freed.
            for image in converted.images:
                waiting.append(image)
                if len(waiting) == _max_waiting_images(self._batch_rows):
                    self._encode_images(waiting)
                    waiting = []
        if waiting:
            self._encode_images(waiting)

        columns = self._to_columns(documents) | {"error": errors}
        batch = batch.drop_columns(["segments", "error"])
        for column in (*self.writes, TOKENS.field("error")):
            batch = batch.append_column(column, pa.array(columns[column.name], column.type))
        return batch

    def _to_columns(self, documents: list[Converted | None]) -> dict[str, list[Any]]:
        """Return the columns of ``writes``. A failed document is None."""
        columns = {"segments": [document and document.segments for document in documents]}
        for name in STORED_COUNTS:
            columns[name] = [document and getattr(document.counts, name) for document in documents]
        return columns

    def _convert_document(
        self, stored: Sequence[dict[str, Any]] | None, doc_id: str, task: str
    ) -> tuple[list[dict[str, Any]], list[PendingImage]]:
        """Tokenize a document's texts, and decode its images for later encoding.

        Returns the token segments, and the images that still need codes.
        Raises DecodeError if the document is empty, or has an invalid segment or image.
        """
        if not stored:
            raise DecodeError("empty", "the document has no segments")

        segments = self._transcribe_choices(stored, task)
        noise_ids = list_noise_ids(stored, doc_id)
        if not noise_ids:
            return segments, []

        from nextscale.tokenize_offline.codes import per_scale, read_stored  # This imports PyTorch.

        image_segments = [segment for segment in segments if segment["kind"] == "image"]
        pending = []
        for (index, noise_id), token_segment in zip(noise_ids.items(), image_segments, strict=True):
            image = stored[index]["image"] or b""
            schedule, rgb = read_stored(image, self.tokenizer.schedules, self.level)
            # Stored codes are reused, so `image_keys.list_keys` must cover all that the noise
            # takes from the document.
            role = token_segment["role"]
            noise = draw_noise(noise_id, schedule, self._corrections[role], self._bitwise_codebook)
            token_segment["schedule"] = str(schedule)
            token_segment["sampled"] = per_scale(noise.sampled[None], schedule)[0].tolist()
            pending.append(PendingImage(token_segment, rgb, noise.draws))
        return segments, pending

    def _transcribe_choices(
        self, stored: Sequence[dict[str, Any]], task: str
    ) -> list[dict[str, Any]]:
        """Tokenize a document whose texts may have weighted alternatives (``choices``).

        Returns the token segments of the longest version. Each segment that differs between the
        versions also lists the ids and weights of all its alternatives.
        """
        choices = next((segment[CHOICES] for segment in stored if segment.get(CHOICES)), None)
        if choices is None:
            return self._transcribe(stored, task)

        # Each version is a whole document, because chats merge a text with adjacent special tokens.
        versions = []
        for index in range(len(choices)):
            with_choice = [
                segment | segment[CHOICES][index] if segment.get(CHOICES) else segment
                for segment in stored
            ]
            versions.append(self._transcribe(with_choice, task))

        # Packs are made large enough for the most expensive document. Counting the tokens of the
        # longest version therefore ensures that the document fits with any of its alternatives.
        longest = max(versions, key=_count_text_ids)
        for segment, *alternatives in zip(longest, *versions, strict=True):
            if any(alternative != segment for alternative in alternatives):
                segment[CHOICES] = [
                    {"text_ids": alternative["text_ids"], "weight": choice["weight"]}
                    for alternative, choice in zip(alternatives, choices, strict=True)
                ]
        return longest

    def _transcribe(self, stored: Sequence[dict[str, Any]], task: str) -> list[dict[str, Any]]:
        """Tokenize a document's texts. Its images become segments that still lack their codes."""
        has_messages = task == "conversation" or self.chat
        stored = chats.as_messages(stored, task) if self.chat else stored
        transcript = chats.Transcript(self._text)
        for index, segment in enumerate(stored):
            loss = segment["loss"] is not False  # A null counts as true.
            role = segment["role"]
            if segment["kind"] == "text":
                if role not in chats.ROLES:
                    raise DecodeError("bad_segment", f"text {index} has the role {role!r}")
                transcript.add_text(segment["text"] or "", role, loss, segment["sample_id"])
                continue

            if segment["kind"] != "image":
                raise DecodeError(
                    "bad_segment", f"segment {index} has the kind {segment['kind']!r}"
                )
            if role not in self._corrections:  # The keys are "target" and "condition".
                raise DecodeError("bad_segment", f"image {index} has the role {role!r}")
            token_segment = {
                "kind": "image",
                "role": role,
                "loss": loss,
                "sample_id": segment["sample_id"],
            }
            transcript.add_image(token_segment, chats.SPEAKERS[role] if has_messages else None)

        # Close the last chat message, if there is one, and append the end-of-text token.
        is_chat = transcript.end_message()
        chats.add_end(transcript.segments, self._text, is_chat)
        chats.add_begin(transcript.segments, self._text.begin_ids)
        return transcript.segments

    def _features(self, schedule: Schedule, images: Sequence[PendingImage]) -> "Tensor":
        """Return the encoder's output [B, D, h, w], and compute it unless it is stored."""
        from nextscale.tokenize_offline.codes import encode_features, read_features

        stored = [image.features for image in images if image.features]
        if len(stored) == len(images):
            return read_features(stored, schedule, self._network.codebook.device)
        pixels = [image.rgb for image in images]
        return encode_features(self._network, pixels, schedule, self._batch_rows, self.precision)

    def _encode_features(
        self, images: Sequence[PendingImage]
    ) -> list[tuple[Schedule, list[PendingImage], "Tensor"]]:
        """Divide images into batches of one schedule, and return each with its `_features`.

        The batches run in parallel threads if the network allows it.
        """
        from nextscale.infra.networks.codebook import exact_float32

        by_schedule: dict[tuple[str, bool], list[PendingImage]] = defaultdict(list)
        # Sorting groups the images without noise, whose batches are cheaper.
        for image in sorted(images, key=lambda image: any(image.segment["sampled"])):
            by_schedule[image.segment["schedule"], bool(image.features)].append(image)

        device = self._network.codebook.device
        is_parallel = device.type == "cpu" and getattr(self._network, "is_thread_safe", False)
        batches = []
        for (schedule, has_features), waiting in by_schedule.items():
            step = self._batch_rows if is_parallel and not has_features else len(waiting)
            for start in range(0, len(waiting), step):
                batches.append((parse_schedule(schedule), waiting[start : start + step]))

        def encode_batch(
            batch: tuple[Schedule, list[PendingImage]],
        ) -> tuple[Schedule, list[PendingImage], "Tensor"]:
            return *batch, self._features(*batch)

        batch_gb = _GB_PER_PIXEL * self.level**2 * self._batch_rows
        # These settings are global, so a thread must not restore others while another one runs.
        with exact_float32(device):
            return list(
                map_batches(encode_batch, batches, is_parallel=is_parallel, batch_gb=batch_gb)
            )

    def _encode_images(self, images: Sequence[PendingImage]) -> None:
        """Add the codes of the images to their segments."""
        from nextscale.tokenize_offline.codes import per_scale, quantize

        encoded = self._encode_features(images)
        batches = [
            Batch(features, schedule, np.stack([image.draws for image in batch_images]))
            for schedule, batch_images, features in encoded
        ]
        codes = quantize(self._network, batches, self.correction, self._batch_rows)
        for (schedule, batch_images, _), (inputs, targets) in zip(encoded, codes, strict=True):
            columns: dict[str, Any] = {
                "target_codes": targets.view(np.uint64),
                "input_xor": (inputs ^ targets).view(np.uint64),
                "flipped": per_scale(inputs != targets, schedule),
            }
            for position, image in enumerate(batch_images):
                image.segment.update({name: values[position] for name, values in columns.items()})


def _optional_value(batch: pa.Table, name: str, row: int) -> Any:
    """Return a row's value in a column, or None if the batch does not have this column."""
    return batch[name][row].as_py() if batch.schema.get_field_index(name) >= 0 else None


def _max_waiting_images(batch_rows: int) -> int:
    """Return how many images to collect before encoding, so that batches need little padding.

    Batches of one image are never padded, so a small number is enough for them.
    """
    return _MAX_WAITING if batch_rows == 1 else _BATCHES_TOGETHER * batch_rows


def _count_text_ids(segments: Sequence[dict[str, Any]]) -> int:
    return sum(len(segment.get("text_ids", ())) for segment in segments)


def _as_layout(segment: dict[str, Any]) -> layout.Segment:
    """Convert a token segment to the dataclass that `layout.count` needs, with blank codes."""
    if segment["kind"] == "text":
        return layout.Text(np.array(segment["text_ids"], np.int32), segment["loss"])
    schedule = parse_schedule(segment["schedule"])
    codes = np.zeros(schedule.num_codes, np.int64)
    return layout.Image(schedule, codes, codes, segment["role"], segment["loss"])
