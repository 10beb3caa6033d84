"""Answers of vision-language models, stored in the workspace so that no node asks again.

    responses/<table>/<part>/…parquet    sample_id, key of the question, text, tokens, …

Workers save new answers every few seconds. A part's files are merged when the part is complete.
The answers for which `nextscale estimate` has paid are in ``responses/<table>/estimate``.

A sample can move to another part when its source changes. Answers are therefore also looked up in
the parts that samples have moved from (see `infra.tables.moves`).
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import digest, make_schema
from nextscale.infra.store.part_files import PARQUET_SUFFIXES
from nextscale.infra.store.storage import Storage

ANSWERS = "responses"
"""The folder of all answers in a workspace."""
ESTIMATE = "estimate"
_ERROR = "failed request: "

STORED = make_schema(
    ("id", pa.string()),  # The format is "<sample_id>/<key>".
    ("sample_id", pa.string()),
    ("key", pa.string()),
    ("text", pa.string()),
    ("num_tokens", pa.int32()),
    ("finish_reason", pa.string()),
    ("num_prompt_tokens", pa.int32()),
    ("latency_s", pa.float64()),
    ("max_tokens", pa.int32()),
)


@dataclass(frozen=True)
class Answer:
    """An answer of a vision-language model. Fields that the engine did not report are None."""

    text: str
    num_tokens: int | None  # Number of tokens in the answer.
    finish_reason: str | None  # Why the model stopped. `length` means that it reached `max_tokens`.
    num_prompt_tokens: int | None = None  # Number of tokens in the request, including its images.
    # Seconds from the request to the complete answer, without failed attempts.
    latency_s: float | None = field(default=None, compare=False)
    max_tokens: int | None = field(default=None, compare=False)  # The limit of the request.

    @classmethod
    def from_error(cls, type_: str, message: str) -> "Answer":
        """Return the error of a request in the form in which answers are passed on."""
        return cls(message, num_tokens=None, finish_reason=f"{_ERROR}{type_}")

    @property
    def error_type(self) -> str | None:
        """The type of the error if this is a result of `from_error`, and otherwise None."""
        is_error = self.finish_reason is not None and self.finish_reason.startswith(_ERROR)
        return str(self.finish_reason).removeprefix(_ERROR) if is_error else None

    def ends_within(self, max_tokens: int) -> bool:
        """Return whether the answer has ended by itself, so that this limit would not change it."""
        length = self.num_tokens or self.max_tokens
        return self.finish_reason == "stop" and length is not None and length <= max_tokens


@dataclass(frozen=True)
class StoredAnswers:
    """A persistent cache of model answers for the samples in one part of a table."""

    storage: Storage
    folder: str
    # Read-only folders with more answers: from estimates, and from parts that samples have left.
    other_folders: tuple[str, ...] = ()
    # A folder with results that only count for the current run, such as failed requests.
    provisional_folder: str | None = None

    @cached_property
    def _known(self) -> list[pa.Table]:
        """All answers in the folders, read on first use. `add` appends new ones to this list."""
        tables = []
        for folder in filter(None, (self.folder, *self.other_folders, self.provisional_folder)):
            _, rows = StoredAnswers(self.storage, folder).read()
            tables.append(rows)
        return tables

    def find(self, sample_ids: Iterable[str]) -> dict[str, dict[str, Answer]]:
        """Return the stored answers about these samples, by sample id and then by question key."""
        answers: dict[str, dict[str, Answer]] = {}
        value_set = pa.array(sorted(set(sample_ids)), pa.string())
        for rows in self._known:
            is_wanted = pc.is_in(rows["sample_id"], value_set)
            for row in rows.filter(is_wanted).drop_columns("id").to_pylist():
                of_sample = answers.setdefault(row.pop("sample_id"), {})
                key = row.pop("key")
                of_sample.setdefault(key, Answer(**row))
        return answers

    def add(self, answers: Mapping[tuple[str, str], Answer]) -> str | None:
        """Write answers, keyed by (sample id, question key), to a new file, and return its path."""
        if not answers:
            return None

        table = to_table(answers)
        path = f"{self.folder}/new-{_hash_ids(table)}.parquet"
        self.storage.write_part(path, table, STORED, "id")

        if "_known" in vars(self):  # Only update the cached property if it is already loaded.
            self._known.append(table)
        return path

    def remove(self, ids: pa.ChunkedArray) -> None:
        """Delete the answers with these values of ``id`` from the folder."""
        names, _ = self.read()
        for path in (f"{self.folder}/{name}" for name in names):
            rows = self._read_file(path)
            kept = rows.filter(pc.invert(pc.is_in(rows["id"], ids.combine_chunks())))
            if len(kept) < len(rows):
                self.storage.write_part(path, kept, STORED, "id")

    def read(self) -> tuple[list[str], pa.Table]:
        """Return the names of the folder's answer files, and all their rows as one table."""
        while True:
            # A part that was divided into slices has a subfolder for each.
            files = self.storage.find(self.folder)
            paths = [path for path, _, _ in files if path.endswith(PARQUET_SUFFIXES)]
            names = [path.removeprefix(f"{self.folder}/") for path in paths]
            try:
                tables = [self._read_file(path) for path in paths]
            except FileNotFoundError:  # Another process has merged the files, so list them again.
                continue
            return names, pa.concat_tables([STORED.empty_table(), *tables])

    def _read_file(self, path: str) -> pa.Table:
        """Read a file of answers. Columns that an earlier version did not write become null."""
        tables = [STORED.empty_table(), self.storage.read_table(path)]
        return pa.concat_tables(tables, promote_options="default").select(STORED.names)


def to_table(answers: Mapping[tuple[str, str], Answer]) -> pa.Table:
    """Convert answers, keyed by (sample id, question key), to rows of `STORED`."""
    rows = [
        {"id": f"{sample_id}/{key}", "sample_id": sample_id, "key": key, **vars(answer)}
        for (sample_id, key), answer in answers.items()
    ]
    return pa.Table.from_pylist(rows, STORED)


def _hash_ids(answers: pa.Table) -> str:
    """Return a hash of the answers' ids that does not depend on their order, to name a file."""
    return digest(*sorted(answers["id"].to_pylist()))


def copy_answers(source: Storage, target: Storage, *, only_estimates: bool = False) -> int:
    """Copy stored answers between workspaces, so that a cost estimate's answers are paid only once.

    Args:
        source: The workspace to read.
        target: The workspace to write. The files go to each table's ``estimate`` folder.
        only_estimates: Whether to copy only the files in the source's ``estimate`` folders.

    Returns:
        The number of copied files.
    """
    num_copied = 0
    for path, _, _ in source.find(ANSWERS):
        # A path is responses/<table's folders>/<part or "estimate">/<file>.
        _, *folders, part, file = path.split("/")
        if part == ESTIMATE or not only_estimates:
            # Score tables are named scores/<source>/<group>, and other tables <kind>/<name>.
            table_name_depth = 3 if folders[0] == "scores" else 2
            target_path = "/".join([ANSWERS, *folders[:table_name_depth], ESTIMATE, file])
            target.write(target_path, source.read(path))
            num_copied += 1
    return num_copied


_current: list[StoredAnswers] = []


@contextmanager
def use_answers(answers: StoredAnswers) -> Iterator[None]:
    """Let operators inside the ``with`` block look up and store model answers in ``answers``."""
    _current.append(answers)
    try:
        yield
    finally:
        _current.pop()


def current_answers() -> StoredAnswers | None:
    """Return the answer cache of the innermost `use_answers` block, or None outside of one."""
    return _current[-1] if _current else None


def merge_answers(
    answers: StoredAnswers, others: Iterable[StoredAnswers], sample_ids: pa.ChunkedArray
) -> None:
    """Merge the answer files of one table partition into one. The first duplicate is kept.

    Args:
        answers: The part's answers.
        others: The answers of other parts, from which samples may have moved to this one.
        sample_ids: The samples whose answers are copied from ``others``.
    """
    old_files, part_rows = answers.read()
    copied = []
    for other in others:
        _, other_rows = other.read()
        copied.append(other_rows.filter(pc.is_in(other_rows["sample_id"], sample_ids)))
    is_merged = len(old_files) < 2 and not any(len(table) for table in copied)
    if is_merged:
        return

    rows = pa.concat_tables([part_rows, *copied])
    rows = rows.append_column("row", pa.array(range(len(rows))))
    first_rows = rows.group_by("id").aggregate([("row", "min")])["row_min"]
    rows = rows.take(first_rows).drop_columns("row")

    # Later answers go to "new-…" files. "all-…" is read before them, so older answers win.
    merged_file = f"all-{_hash_ids(rows)}.parquet"
    answers.storage.write_part(f"{answers.folder}/{merged_file}", rows, STORED, "id")
    for name in old_files:
        if name != merged_file:
            answers.storage.remove(f"{answers.folder}/{name}")
