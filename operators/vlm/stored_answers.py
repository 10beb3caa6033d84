"""Answers of vision-language models, stored in the workspace so that no node asks again.

    responses/<table>/<part>/…parquet    sample_id, key of the question, text, tokens, …

Workers write one file per batch. The files of a part are merged when the part is complete. The
answers for which `nextscale estimate` has paid are in ``responses/<table>/estimate``.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from functools import cached_property

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import digest, make_schema
from nextscale.infra.store.storage import Storage

ANSWERS = "responses"
"""The folder of all answers in a workspace."""
ESTIMATE = "estimate"

STORED = make_schema(
    ("id", pa.string()),  # of the sample, and the key
    ("sample_id", pa.string()),
    ("key", pa.string()),
    ("text", pa.string()),
    ("num_tokens", pa.int32()),
    ("finish_reason", pa.string()),
    ("num_prompt_tokens", pa.int32()),
    ("latency_s", pa.float64()),
)


@dataclass(frozen=True)
class Answer:
    """An answer of a vision-language model. Fields that the engine did not report are None."""

    text: str
    num_tokens: int | None  # tokens in the answer
    finish_reason: str | None  # `length` if the answer was cut at `max_tokens`
    num_prompt_tokens: int | None = None  # tokens in the request, including those of its images
    # Seconds from the request to the complete answer, without failed attempts.
    latency_s: float | None = field(default=None, compare=False)


@dataclass(frozen=True)
class StoredAnswers:
    """The answers about the samples of a part, in a folder of the workspace."""

    storage: Storage
    folder: str
    # These folders are only read: those of estimates, and of parts that samples have moved from.
    other_folders: tuple[str, ...] = ()

    @cached_property
    def _known(self) -> list[pa.Table]:
        """The rows of all files, which are read once, and those that `add` has written since."""
        folders = (self.folder, *self.other_folders)
        return [StoredAnswers(self.storage, folder).read()[1] for folder in folders]

    def find(self, sample_ids: Iterable[str]) -> dict[tuple[str, str], Answer]:
        """Return the answers about these samples by sample and key of the question."""
        answers: dict[tuple[str, str], Answer] = {}
        value_set = pa.array(sorted({*sample_ids}), pa.string())
        for rows in self._known:
            is_wanted = pc.is_in(rows["sample_id"], value_set)
            for row in rows.filter(is_wanted).drop_columns("id").to_pylist():
                answers.setdefault((row.pop("sample_id"), row.pop("key")), Answer(**row))
        return answers

    def add(self, answers: Mapping[tuple[str, str], Answer]) -> None:
        """Write answers by sample and key to a new file."""
        if answers:
            rows = [
                {"id": f"{sample}/{key}", "sample_id": sample, "key": key, **asdict(answer)}
                for (sample, key), answer in answers.items()
            ]
            table = pa.Table.from_pylist(rows, STORED)
            name = f"new-{digest(*sorted(table['id'].to_pylist()))}.parquet"
            self.storage.write_part(f"{self.folder}/{name}", table, STORED, "id")
            if "_known" in vars(self):
                self._known.append(table)

    def read(self) -> tuple[list[str], pa.Table]:
        """Return the names of all files, and their rows."""
        while True:
            # A part that was divided into slices has a subfolder for each.
            files = self.storage.find(self.folder)
            paths = [path for path, _, _ in files if path.endswith(".parquet")]
            names = [path.removeprefix(f"{self.folder}/") for path in paths]
            try:
                tables = [self.storage.read_table(path, STORED.names) for path in paths]
            except FileNotFoundError:  # another process has merged them
                continue
            return names, pa.concat_tables([STORED.empty_table(), *tables])


def copy_answers(source: Storage, target: Storage, only_estimates: bool = False) -> int:
    """Copy answers to those of estimates in another workspace. Returns the number of files."""
    num_copied = 0
    for path, *_ in source.find(ANSWERS):
        _, *names, part, file = path.split("/")
        if part == ESTIMATE or not only_estimates:
            table = names[: 3 if names[0] == "scores" else 2]
            target.write("/".join([ANSWERS, *table, ESTIMATE, file]), source.read(path))
            num_copied += 1
    return num_copied


_current: list[StoredAnswers] = []


@contextmanager
def use_answers(answers: StoredAnswers) -> Iterator[None]:
    """Let operators in the block find stored answers here, and store new ones."""
    _current.append(answers)
    try:
        yield
    finally:
        _current.pop()


def current_answers() -> StoredAnswers | None:
    """Return the answers of the innermost `use_answers`."""
    return _current[-1] if _current else None


def merge_answers(
    answers: StoredAnswers, others: Iterable[StoredAnswers], sample_ids: pa.ChunkedArray
) -> None:
    """Merge the files of a part's answers. Of duplicate answers, the first is kept.

    Answers about ``sample_ids`` are copied from other parts.
    """
    names, own = answers.read()
    tables = [other.read()[1] for other in others]
    copied = [rows.filter(pc.is_in(rows["sample_id"], sample_ids)) for rows in tables]
    if len(names) < 2 and not any(map(len, copied)):
        return
    rows = pa.concat_tables([own, *copied])
    rows = rows.append_column("row", pa.array(range(len(rows))))
    first = rows.group_by("id").aggregate([("row", "min")])["row_min"]
    rows = rows.take(first).drop_columns("row")
    # "all-…" comes before "new-…", so that older answers come first.
    merged = f"all-{digest(*sorted(rows['id'].to_pylist()))}.parquet"
    answers.storage.write_part(f"{answers.folder}/{merged}", rows, STORED, "id")
    for name in names:
        if name != merged:
            answers.storage.remove(f"{answers.folder}/{name}")
