"""An exported model with its tokenizers, which continues prompts of texts and images."""

import logging
import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path
from typing import Any, Literal, get_args

import numpy as np
import torch

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError, Pixels, encode_jpeg
from nextscale.infra.image.pixels import decode as decode_file
from nextscale.infra.networks.devices import choose_device
from nextscale.infra.networks.hub import hash_folder
from nextscale.infra.schema import digest
from nextscale.infra.sequence.schedules import Schedule
from nextscale.infra.sequence.segments import Image, Segment, Text
from nextscale.operators.image.level_image import LevelImage
from nextscale.packing.packs import CODEBOOK, Packs
from nextscale.tokenize_offline import chats, text
from nextscale.tokenize_offline.codes import decode, extract, read_stored
from nextscale.tokenize_offline.correction import Correction
from nextscale.tokenize_offline.diffusion.decoder import load as load_decoder
from nextscale.tokenize_offline.diffusion.decoder import own_weights
from nextscale.tokenize_offline.protocol import VisualTokenizer, find_tokenizer, parse_tokenizer
from nextscale.tokenize_offline.tokenizers.latent import with_codebook
from nextscale.trainer.codebook import of_packs
from nextscale.trainer.export import load_for_sampling, local_model, read_model_metadata
from nextscale.trainer.sampling import Sampling, sample_images, sample_texts

logger = logging.getLogger(__name__)

Part = str | Pixels | Path
"""A text, an image [height, width, 3] of bytes, or the file of an image."""
Mode = Literal["image", "text", "reason", "interleaved"]


@dataclass(frozen=True, kw_only=True)
class Generation(Sampling):
    """What follows a prompt, and how it is sampled."""

    # "image": one image. "text": a caption, an answer or a continuation. "reason": a text, and then
    # an image. "interleaved": texts and images, until the model ends the document.
    mode: Mode = "image"
    # Whether a prompt, with its images, is a message of the user in ChatML; null: as in training.
    chat: bool | None = None
    level: int | None = None  # null: that of the model's training
    aspect: str = ""  # width:height; "": that of the last image of the prompt, or 1:1
    max_images: int = 8  # of an interleaved document
    batch_size: int = 16  # prompts that are sampled together

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.mode not in get_args(Mode):
            raise ConfigError(f"mode is {self.mode}: choose {', '.join(get_args(Mode))}")
        check_range(self, ("max_images", "batch_size"), 1)
        parse_aspect(self.aspect or "1:1")


@dataclass(eq=False)
class _Document:
    """A prompt and what the model has added so far."""

    segments: list[Segment]
    schedule: Schedule  # of new images
    generator: torch.Generator
    parts: list[str | Pixels] = field(default_factory=list)


class PromptEncoder:
    """Tokenizes the prompts of an exported model. `TrainedModel` describes the arguments."""

    def __init__(
        self,
        folder: str | os.PathLike[str],
        tokenizer: VisualTokenizer | str | None = "",
        vocabulary: str = "",
        device: str = "auto",
    ) -> None:
        self.device, self.folder = choose_device(device), local_model(os.fspath(folder))
        self.described = match_tokenizers(str(self.folder), tokenizer, vocabulary)
        self.metadata = read_model_metadata(self.folder)
        self.tokenizer, self.schedules = self.described.load(self.device), self.described.schedules
        self.text = text.load(vocabulary)
        self._reported: set[int] = set()  # ids that the model does not know

    def encode_prompt(
        self, parts: Sequence[Part | bytes], level: int, is_chat: bool
    ) -> list[Segment]:
        """Return the segments of a prompt, in the format of the packs. Raises ConfigError."""
        contents = [p if isinstance(p, str) else self.encode_image(p, level) for p in parts]
        try:
            return self._encode([content for content in contents if content != ""], is_chat)
        except DecodeError as error:
            raise ConfigError(f"{error}: sample without `chat`") from None

    def _encode(self, contents: Sequence[str | Image], is_chat: bool) -> list[Segment]:
        transcript, role = chats.Transcript(self.text), "user" if is_chat else None
        for content in contents:
            if isinstance(content, str):
                transcript.add_text(content, role, False, None)
            else:
                image = {"kind": "image", "loss": False, "sample_id": None, "image": content}
                transcript.add_image(image, role)
        if is_chat and contents:
            transcript.start_answer()
        return [s.get("image") or self._to_text(s["text_ids"]) for s in transcript.segments]

    def _to_text(self, ids: list[int]) -> Text:
        if unknown := {*ids} - {*(self.metadata.text_ids or ids)} - self._reported:
            self._reported |= unknown
            words = ", ".join(repr(self.text.decode([id_])) for id_ in sorted(unknown))
            logger.warning(f"note: the model's restricted vocabulary does not contain {words}")
        return Text(np.array(ids, np.int32), loss=False)

    def encode_image(self, image: Pixels | Path | bytes, level: int | None = None) -> Image:
        """Return an image as a condition, cropped as in training documents. Raises ConfigError."""
        level = level or self.metadata.level
        cropper = LevelImage(level, 95, 0.5, self.schedules.sizes(level))
        try:
            file = image.read_bytes() if isinstance(image, Path) else image
            data = file if isinstance(file, bytes) else encode_jpeg(file, 100)
            if decode_file(data).rgb.shape[:2] not in self.schedules.level_of_size:
                data = cropper.of_file(data)["image"]
            schedule, rgb = read_stored(data, self.schedules, level)
        except (OSError, DecodeError) as error:
            name = image if isinstance(image, Path) else "of a prompt"
            raise ConfigError(f"image {name}: {error}") from None
        [codes] = extract(self.tokenizer, [rgb], [""], schedule, Correction(rate=0.0)).target_codes
        return Image(schedule, codes, codes, "condition", loss=False)


class TrainedModel(PromptEncoder):
    """A folder of ``nextscale model export``, ready for sampling.

    Args:
        folder: the exported model, which may be on S3.
        tokenizer: its visual tokenizer, see `parse_tokenizer`; "": the built-in one that it names.
        vocabulary: folder or hub id of its text tokenizer; "": Qwen2.5's.
        decoder: folder of a diffusion decoder; "": the decoder of the tokenizer.
        device: cpu, cuda or cuda:N; auto: a GPU if one is available.

    Raises:
        ConfigError: if a file is missing, or the model was trained with other tokenizers.
    """

    def __init__(
        self,
        folder: str | os.PathLike[str],
        tokenizer: VisualTokenizer | str = "",
        vocabulary: str = "",
        decoder: str = "",
        device: str = "auto",
    ) -> None:
        super().__init__(folder, tokenizer, vocabulary, device)
        self.network, self._later = load_for_sampling(self.folder, self.device)
        self._diffusion = (
            load_decoder(decoder, own_weights(self.described), self.device) if decoder else None
        )
        self._folders = [Path(path).absolute() for path in (self.folder, decoder) if path]

    def hash_weights(self) -> str:
        """Return a digest of the files of the model and of its diffusion decoder."""
        return digest(*(hash_folder(folder, "**/*.safetensors") for folder in self._folders))

    def generate(
        self, prompts: Sequence[Part | Sequence[Part]], **settings: Any
    ) -> list[list[str | Pixels]]:
        """Return the texts and images [height, width, 3] that follow each prompt.

        A prompt is a text, an image, or a list of them. ``settings`` are the fields of
        `Generation`, such as ``mode="text"`` and ``guidance=3``. Prompt i has the seed
        ``seed + i``. Raises ConfigError for invalid settings and unreadable images.
        """
        if isinstance(prompts, str):
            raise ConfigError(f"prompts is the text {prompts!r}: pass a list of prompts")
        return list(self.stream(prompts, Generation(**settings)))

    def draw(self, prompts: Sequence[Part | Sequence[Part]], **settings: Any) -> list[Pixels]:
        """Return an image for each prompt: the result of `generate` without the texts."""
        results = self.generate(prompts, **settings)
        return [part for parts in results for part in parts if not isinstance(part, str)]

    def complete(self, settings: Generation) -> Generation:
        """Return the settings with the level and the form of prompts of the training as default."""
        chat = self.metadata.chat if settings.chat is None else settings.chat
        return replace(settings, level=settings.level or self.metadata.level, chat=chat)

    def stream(
        self, prompts: Sequence[Part | Sequence[Part]], settings: Generation
    ) -> Iterator[list[str | Pixels]]:
        """Yield the results of `generate`, batch by batch."""
        settings = self.complete(settings)
        documents = (self._start(prompt, settings, i) for i, prompt in enumerate(prompts))
        while batch := list(islice(documents, settings.batch_size)):
            self._continue(batch, settings)
            yield from (document.parts for document in batch)

    def _start(self, prompt: Part | Sequence[Part], settings: Generation, number: int) -> _Document:
        level = settings.level or self.metadata.level
        parts = [prompt] if isinstance(prompt, str | np.ndarray | Path) else prompt
        segments = self.encode_prompt(parts, level, bool(settings.chat))
        images = [segment for segment in segments if isinstance(segment, Image)]
        schedule = self.schedules.nearest(*parse_aspect(settings.aspect or "1:1"), level)
        schedule = images[-1].schedule if images and not settings.aspect else schedule
        if not segments and settings.mode != "image":
            raise ConfigError(
                f"prompt {number + 1} is empty: a text needs a word or an image first"
            )
        generator = torch.Generator().manual_seed(settings.seed + number)
        return _Document(segments, schedule, generator)

    def decode_image(self, image: Image, caption: str = "", seed: int = 0) -> Pixels:
        """Return the pixels of an image's codes. Only a diffusion decoder uses the caption."""
        codes, schedule = image.input_codes, image.schedule
        if self._diffusion is not None:
            return self._diffusion.draw(codes, schedule, caption, seed=seed)
        pixels: Pixels = decode(self.tokenizer, codes[None], schedule)[0]
        return pixels

    def _continue(self, documents: list[_Document], settings: Generation) -> None:
        for _ in range(settings.max_images if settings.mode == "interleaved" else 1):
            if documents and settings.mode != "image":
                documents = self._write(documents, settings)
            for schedule in {document.schedule for document in documents}:
                self._draw([d for d in documents if d.schedule == schedule], settings)

    def _write(self, documents: list[_Document], settings: Generation) -> list[_Document]:
        """Add a text to each document, and return those in which an image follows."""
        boi, ends = self.network.vocabulary.boi, {self.text.end_of_text}
        if settings.chat and self.text.marks is not None:
            ends.add(self.text.marks.end)
        banned = {"text": {boi}, "reason": ends}.get(settings.mode, set())
        banned = banned | {*range(self.text.size, boi)}  # rows without a token
        prompts, generators = [d.segments for d in documents], [d.generator for d in documents]
        texts = sample_texts(self.network, prompts, {boi, *ends}, settings, banned, generators)
        with_image = []
        for document, ids in zip(documents, texts, strict=True):
            if words := [id_ for id_ in ids if id_ != boi and id_ not in ends]:
                document.segments.append(Text(np.array(words, np.int32)))
                document.parts.append(self.text.decode(words))
            if ids[-1] == boi or settings.mode == "reason":
                with_image.append(document)
        return with_image

    def _draw(self, documents: list[_Document], settings: Generation) -> None:
        """Add an image to each document. All have the same schedule."""
        schedule = documents[0].schedule
        prompts, generators = [d.segments for d in documents], [d.generator for d in documents]
        images = sample_images(self.network, prompts, schedule, settings, self._later, generators)
        for document, codes in zip(documents, images, strict=True):
            ids = [i for s in document.segments if isinstance(s, Text) for i in s.ids.tolist()]
            document.segments.append(image := Image(schedule, codes, codes))
            seed = document.generator.initial_seed()
            document.parts.append(self.decode_image(image, self.text.decode(ids), seed))


def parse_aspect(aspect: str) -> tuple[int, int]:
    """Return height and width of a text ``width:height``. Raises ConfigError for other texts."""
    sides = re.fullmatch(r"0*([1-9]\d{0,5})[:x]0*([1-9]\d{0,5})", aspect)
    if sides is None:
        raise ConfigError(f"aspect is {aspect!r}: write width:height, for example 4:3")
    width, height = map(int, sides.groups())
    return height, width


def match_tokenizers(
    model: str, tokenizer: VisualTokenizer | str | None, vocabulary: str
) -> VisualTokenizer:
    """Return the visual tokenizer. Raises ConfigError if the model has other tokenizers."""
    metadata = read_model_metadata(model)
    if (given := text.identity(vocabulary)) != metadata.vocabulary_id:
        raise ConfigError(
            f"{model} was trained with the text vocabulary {metadata.vocabulary_id}, not with "
            f"{given}: set --vocabulary"
        )
    if metadata.has_calibration:
        named = parse_tokenizer(tokenizer) if tokenizer else None
        tokenizer = with_codebook(named, str(Path(model) / CODEBOOK))
    return find_tokenizer(tokenizer, metadata.tokenizer_id, model)


def calibrated_tokenizer(packs: Packs, named: str | None = None) -> VisualTokenizer | None:
    """Return the tokenizer `latent` of packs that contain its calibration. Raises ConfigError.

    ``named`` is a text for `parse_tokenizer`, for another location of the autoencoder.
    """
    path = of_packs(packs) if packs.metadata.tokenizer_id.startswith("latent-") else None
    return with_codebook(parse_tokenizer(named) if named else None, path) if path else None
