"""Read the prompts for reinforcement learning from text files and document tables.

A text file has one prompt per line. In a document, the prompt is everything before the first target
image, so it may include input images.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice, takewhile
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.infra.tables.held_out import read_held_out
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.lab.sampling.write_samples import read_lines

_ORDER_SEED = 3_517
MAX_PROMPTS = 1 << 20  # The limit per table, because each rank lists them before the first step.
_COLUMNS = [
    "sample_ids",
    "segments.list.element.kind",
    "segments.list.element.text",
    "segments.list.element.role",
]


class RawPrompt(NamedTuple):
    """A prompt before it is tokenized."""

    parts: Sequence[str | bytes]  # Texts, and the encoded files of input images.
    # The (height, width) of an edit's target image. With None, the recipe's `aspect` applies.
    size: tuple[int, int] | None = None

    @property
    def text(self) -> str:
        return "".join(part for part in self.parts if isinstance(part, str))

    @property
    def files(self) -> list[bytes]:
        return [part for part in self.parts if isinstance(part, bytes)]


@dataclass(frozen=True)
class _Documents:
    """The prompts of a table. Their images are only read when they are used."""

    storage: Storage
    record: TableRecord
    places: NDArray[np.int32]  # Each of the n rows is (part, row, has input images).

    def __len__(self) -> int:
        return len(self.places)

    def __getitem__(self, number: int) -> RawPrompt:
        """Read a document, and return its segments before the first target image as a prompt."""
        part, row, has_inputs = self.places[number].tolist()
        table = self.storage.read_rows(self.record.path(part), [row], ["segments"])
        [segments] = table["segments"].to_pylist()
        prompt_segments = _before_target(segments)

        parts = []
        for segment in prompt_segments:
            if segment["kind"] == "text":
                parts.append(segment["text"] or "")
            else:
                parts.append(segment["image"])

        target = segments[len(prompt_segments)]
        # Only a prompt with input images gets the size of its target image.
        size = (target["height"], target["width"]) if has_inputs else None
        return RawPrompt(parts, size)


class Prompts:
    """The prompts of several sources, interleaved in round robin. Shorter sources repeat."""

    def __init__(self, paths: Sequence[str], level: int) -> None:
        """Open text files and document tables, for generating images at the resolution ``level``.

        Raises:
            ConfigError: If a source has no prompts, or its input images are below ``level``.
        """
        self._sources: list[list[RawPrompt] | _Documents] = []
        # This contains True if any prompt has input images, and False if any has none.
        self.kinds: set[bool] = set()
        for path in paths:
            if Path(path).is_file():
                self._sources.append([RawPrompt([line]) for line in read_lines(path)])
                self.kinds.add(False)
                continue

            table = _open_table(path)
            self._sources.append(table)
            # Each row of `places` is (part, row, has input images).
            has_inputs = table.places[:, 2]
            self.kinds.update(bool(value) for value in np.unique(has_inputs))
            if has_inputs.any() and table.record.metadata["level"] < level:
                raise ConfigError(
                    f"prompts {path} has inputs of resolution {table.record.metadata['level']}, "
                    f"but level is {level}: lower it, or raise documents.level of the dataset"
                )

    def __len__(self) -> int:
        """Return the number of prompts until the longest source has been used once."""
        return len(self._sources) * max(len(source) for source in self._sources)

    def __getitem__(self, number: int) -> RawPrompt:
        """Return a prompt from the source whose turn it is, wrapping around at the source's end."""
        turn, source_index = divmod(number, len(self._sources))
        source = self._sources[source_index]
        return source[turn % len(source)]


def _open_table(path: str) -> _Documents:
    """Return the prompts of ``WORKSPACE/documents/DATASET`` in a fixed random order."""
    # A bare "documents/DATASET" refers to the workspace in the current folder.
    full_path = f"./{path}" if Tables.DOCUMENTS.includes(path) else path
    workspace, _, dataset = full_path.rstrip("/").rpartition(f"/{Tables.DOCUMENTS}/")
    storage = Storage(workspace or ".")
    record = load_record(storage, Tables.DOCUMENTS.of(dataset)) if workspace else None
    if record is None:
        raise ConfigError(
            f"prompts {path} is neither a text file nor a table: write WORKSPACE/documents/DATASET"
        )

    record.require_all_documents()
    forgotten.require_finished(storage)  # An interrupted takedown may have left samples behind.
    first_prompts = islice(_find_prompts(storage, record), MAX_PROMPTS)
    # Only (part, row, has input images) is kept of each prompt. Its content is read on use.
    places = np.fromiter(first_prompts, np.dtype((np.int32, 3)))
    if not len(places):
        raise ConfigError(
            f"prompts {path} has no training document with a text before a target image: use "
            "documents of images or of pairs"
        )
    return _Documents(storage, record, np.random.default_rng(_ORDER_SEED).permutation(places))


def _find_prompts(storage: Storage, documents: TableRecord) -> Iterator[tuple[int, int, bool]]:
    """Yield (part, row, has input images) for each training document that contains a prompt.

    Parts are sorted by source, so they are shuffled in case the caller stops early.
    """
    # Mixtures and other datasets may hold out samples from the same sources.
    held_out: set[str] = set()
    for name in storage.names(Tables.HELD_OUT):
        held_out.update(read_held_out(storage, name).to_pylist())

    for part in np.random.default_rng(_ORDER_SEED).permutation(len(documents.parts)).tolist():
        path = documents.path(part)
        for row, document in enumerate(storage.read_table(path, _COLUMNS).to_pylist()):
            segments = document["segments"] or []
            prompt = _before_target(segments)
            has_target = len(prompt) < len(segments)
            has_text = any(segment["text"] for segment in prompt)
            if has_target and has_text and held_out.isdisjoint(document["sample_ids"]):
                has_inputs = any(segment["kind"] == "image" for segment in prompt)
                yield part, row, has_inputs


def _before_target(segments: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return a document's prompt: its segments before the first image that is to be predicted."""
    return list(takewhile(lambda segment: segment["role"] != "target", segments))
