"""The prompts of `reinforce`: lines of text files, and starts of documents with their images."""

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
from nextscale.pipelines.experiments.sample import read_lines

_ORDER_SEED = 3_517
MAX_PROMPTS = 1 << 20  # of a table, because each rank reads them before the first step
_COLUMNS = ["sample_ids", *(f"segments.list.element.{name}" for name in ("kind", "text", "role"))]


class RawPrompt(NamedTuple):
    """A prompt before it is tokenized."""

    parts: Sequence[str | bytes]  # texts, and the files of input images
    size: tuple[int, int] | None = None  # height and width of an edit's target; None: `aspect`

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
    places: NDArray[np.int32]  # [n, 3]: part, row, and whether the prompt has input images

    def __len__(self) -> int:
        return len(self.places)

    def __getitem__(self, number: int) -> RawPrompt:
        part, row, has_inputs = self.places[number].tolist()
        [segments] = self.storage.read_rows(self.record.path(part), [row], ["segments"])[
            0
        ].to_pylist()
        start = _before_target(segments)
        target = segments[len(start)]
        parts = [s["text"] or "" if s["kind"] == "text" else s["image"] for s in start]
        return RawPrompt(parts, (target["height"], target["width"]) if has_inputs else None)


class Prompts:
    """The prompts of text files and documents tables, which take turns. Short ones repeat.

    Raises ConfigError if one has no prompts, or input images below ``level``.
    """

    def __init__(self, paths: Sequence[str], level: int) -> None:
        self._sources: list[list[RawPrompt] | _Documents] = []
        self.kinds: set[bool] = set()  # True: some prompts have input images; False: some have none
        for path in paths:
            if Path(path).is_file():
                self._sources.append([RawPrompt([line]) for line in read_lines(path)])
                self.kinds.add(False)
                continue
            self._sources.append(table := _open_table(path))
            self.kinds |= {*map(bool, np.unique(table.places[:, 2]))}
            if table.places[:, 2].any() and table.record.metadata["level"] < level:
                raise ConfigError(
                    f"prompts {path} has input images of level {table.record.metadata['level']}, "
                    f"but level is {level}: lower it, or raise documents.level of the dataset"
                )

    def __len__(self) -> int:
        return len(self._sources) * max(map(len, self._sources))

    def __getitem__(self, number: int) -> RawPrompt:
        turn, index = divmod(number, len(self._sources))
        return self._sources[index][turn % len(self._sources[index])]


def _open_table(path: str) -> _Documents:
    """Return the prompts of ``WORKSPACE/documents/DATASET`` in a fixed random order."""
    full_path = f"./{path}" if Tables.DOCUMENTS.includes(path) else path
    workspace, _, dataset = full_path.rstrip("/").rpartition(f"/{Tables.DOCUMENTS}/")
    storage = Storage(workspace or ".")
    record = load_record(storage, Tables.DOCUMENTS.of(dataset)) if workspace else None
    if record is None:
        raise ConfigError(
            f"prompts {path} is neither a text file nor a table: write WORKSPACE/documents/DATASET"
        )
    forgotten.require_finished(storage)
    first = islice(_find_prompts(storage, record), MAX_PROMPTS)
    places = np.fromiter(first, np.dtype((np.int32, 3)))
    if not len(places):
        raise ConfigError(
            f"prompts {path} has no training document with a text before a target image: use "
            "documents of images or of pairs"
        )
    return _Documents(storage, record, np.random.default_rng(_ORDER_SEED).permutation(places))


def _find_prompts(storage: Storage, documents: TableRecord) -> Iterator[tuple[int, int, bool]]:
    """Yield the `places` of the documents with a prompt, without those of held-out samples.

    The parts have a random order, because they are sorted by source.
    """
    held_out = {  # also those of mixtures and of other datasets with the same sources
        sample_id
        for name in storage.names(Tables.HELD_OUT)
        for sample_id in read_held_out(storage, name).to_pylist()
    }
    for part in np.random.default_rng(_ORDER_SEED).permutation(len(documents.parts)).tolist():
        for row, document in enumerate(
            storage.read_table(documents.path(part), _COLUMNS).to_pylist()
        ):
            start = _before_target(segments := document["segments"] or [])
            has_prompt = len(start) < len(segments) and any(s["text"] for s in start)
            if has_prompt and held_out.isdisjoint(document["sample_ids"]):
                yield part, row, any(s["kind"] == "image" for s in start)


def _before_target(segments: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return list(takewhile(lambda segment: segment["role"] != "target", segments))
