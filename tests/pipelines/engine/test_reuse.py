"""Which rows are computed and which are reused, compared with a simple model of the rule."""

from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, ClassVar
from unittest.mock import patch

import pyarrow as pa
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from nextscale.infra.schema import ERROR, REJECTIONS, column
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.moves import add_moves
from nextscale.infra.tables.records import RowFilter, TableRecord
from nextscale.operators.operator import Operator
from nextscale.pipelines.engine import part_tasks
from nextscale.pipelines.engine.job import make_job
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import InputPart
from nextscale.pipelines.engine.pool import Pool, Retry
from nextscale.pipelines.engine.reuse import split_part
from nextscale.pipelines.engine.row_inputs import FILE_VERSION, INPUT_DIGEST, path_of, row_versions
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.engine.unit_types import new_unit
from nextscale.pipelines.engine.workers import UnitWorker

SCHEMA = pa.schema([column("id", pa.string(), "", ""), column("v", pa.string(), "", ""), ERROR])
FILES = pa.schema([("id", pa.string()), (FILE_VERSION, pa.uint64()), ERROR.remove_metadata()])


@dataclass(frozen=True)
class File:
    """A file as the listing shows it (``version``), and what it contains."""

    version: int
    content: str
    error: str | None = None  # The error of an earlier phase.

    @classmethod
    def newer(cls, version: int) -> "File":
        """Another version may have the same content, but not the other way round."""
        return cls(version, "aab"[version % 3], "bad" if version > 3 else None)


@dataclass(frozen=True)
class Files:
    """Rows that refer to files, in two parts."""

    files: dict[str, File]
    columns: ClassVar[tuple[str, ...]] = ("id", "bytes", "error")
    is_remote: ClassVar[bool] = False

    def part(self, number: int) -> InputPart:
        return InputPart(f"s/{number}", (str(sorted(self._in(number).items())),))

    def _in(self, part: int) -> dict[str, File]:
        return {name: file for name, file in self.files.items() if int(name) % 2 == part}

    def rows(self, storage: Storage, part: int) -> pa.Table:
        errors = {None: None, "bad": {"stage": "index", "type": "bad", "message": "m"}}
        rows = [
            {"id": name, FILE_VERSION: file.version, "error": errors[file.error]}
            for name, file in self._in(part).items()
        ]
        return pa.Table.from_pylist(rows, schema=FILES)

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        content = [self.files[name].content.encode() for name in rows["id"].to_pylist()]
        return rows.append_column("bytes", pa.array(content, pa.large_binary()))


@dataclass(frozen=True)
class Read(Operator):
    """Records the rows that it computes, and fails the rows whose id is in ``broken``."""

    reads: ClassVar[tuple[str, ...]] = ("id", "bytes")
    writes: ClassVar[pa.Schema] = pa.schema([SCHEMA.field("v")])
    not_in_output: ClassVar[tuple[str, ...]] = ("seen", "broken", "error_type")
    seen: list[str] = field(default_factory=list)
    broken: tuple[str, ...] = ()
    error_type: str = "lost"

    def __deepcopy__(self, _: Any) -> "Read":
        return self  # The test must see what the worker has computed.

    def __call__(self, batch: pa.Table) -> pa.Table:
        ids = batch["id"].to_pylist()
        errors = batch["error"].to_pylist()
        self.seen.extend(ids)
        for i, name in enumerate(ids):
            if errors[i] is None and name in self.broken:
                errors[i] = {"stage": "read", "type": self.error_type, "message": "m"}
        values = [
            None if error else data.decode()
            for data, error in zip(batch["bytes"].to_pylist(), errors, strict=True)
        ]
        place = batch.column_names.index("error")
        batch = batch.set_column(place, "error", pa.array(errors, ERROR.type))
        return batch.append_column("v", pa.array(values, pa.string()))


@pytest.fixture(scope="session")
def update() -> Any:
    """Updates the table in this process. Returns its record and the computed rows."""

    def run(
        storage: Storage, files: dict[str, File], retry: Retry | None = None, broken: Any = ()
    ) -> tuple[TableRecord, list[str]]:
        operator = Read(broken=tuple(broken))
        phase = Phase("t", "id", SCHEMA, Files(files), 2, (operator,), Pool(unit_rows=3), ())
        return materialize(storage, phase, retry), sorted(operator.seen)

    return run


def rows_of(storage: Storage, record: TableRecord) -> dict[str, Any]:
    tables = [storage.read_table(record.path(part)).to_pylist() for part in range(2)]
    return {
        row["id"]: (row["v"], row["error"] and row["error"]["type"]) for t in tables for row in t
    }


IDS = st.sampled_from([f"{n}" for n in range(9)])
LISTINGS = st.dictionaries(IDS, st.builds(File.newer, st.integers(0, 5)))


@pytest.mark.integration
@settings(max_examples=15, deadline=None)
@given(history=st.lists(LISTINGS, min_size=2, max_size=4))
@example(history=[{"0": File.newer(0)}, {}, {"0": File.newer(0)}])
def test_rows_are_computed_if_their_content_has_changed(
    update: Any, history: list[dict[str, File]]
) -> None:
    """`history` has the files of successive runs. Even ids are in part 0, and odd ids in part 1."""
    with TemporaryDirectory() as folder:
        storage = Storage(folder)
        previous_files: dict[str, File] = {}
        stored_parts: list[InputPart] = []  # Parts of earlier versions keep their files for days.
        for files in history:
            record, computed = update(storage, files)
            parts = [Files(files).part(number) for number in range(2)]
            changed = [
                name
                for name, file in files.items()
                if parts[int(name) % 2] not in stored_parts
                if name not in previous_files
                or (file.content, file.error)
                != (previous_files[name].content, previous_files[name].error)
            ]
            assert computed == sorted(changed)
            expected = {n: (None if f.error else f.content, f.error) for n, f in files.items()}
            assert rows_of(storage, record) == expected
            previous_files = files
            stored_parts = stored_parts + parts

        # The final table has the bytes of a fresh run.
        fresh_storage = Storage(f"{folder}/fresh")
        fresh, _ = update(fresh_storage, previous_files)
        for part in range(2):
            assert storage.read(record.path(part)) == fresh_storage.read(fresh.path(part))


def test_a_part_with_equal_content_keeps_its_file_and_version(update: Any, tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    # A file is File(version, content). File "0" then gets a new version with the same content.
    first, _ = update(storage, {"0": File(1, "a"), "1": File(1, "b"), "2": File(1, "c")})
    touched, computed = update(storage, {"0": File(2, "a"), "1": File(1, "b"), "2": File(1, "c")})
    assert computed == []
    assert touched.fingerprint != first.fingerprint
    assert touched.version == first.version
    assert touched.parts[1] == first.parts[1]
    # Now nothing has to be read.
    assert update(storage, {"0": File(2, "a"), "1": File(1, "b"), "2": File(1, "c")})[0] == touched


def test_failed_rows_are_computed_again_only_by_a_retry(update: Any, tmp_path: Path) -> None:
    """`update` returns the table's record and the ids of the computed rows."""
    storage = Storage(str(tmp_path))
    files = {"0": File(1, "a"), "2": File(1, "b"), "4": File(1, "c", "bad"), "1": File(1, "d")}
    record, _ = update(storage, files, broken=["0", "2"])
    # Even ids are in part 0. Rows 0 and 2 are broken, and row 4 has an earlier error.
    assert [part.num_failed for part in record.parts] == [3, 0]

    # Neither a normal run nor a retry for another error type computes the failed rows.
    more_files = files | {"6": File(1, "e")}
    assert update(storage, more_files)[1] == ["6"]
    assert update(storage, more_files, Retry(type="truncated"))[1] == []

    # Row 4 has failed in an earlier phase, and would fail again.
    retried, computed = update(storage, more_files, Retry(type="lost"), broken=["2"])
    assert computed == ["0", "2"]
    assert rows_of(storage, retried)["0"] == ("a", None)
    # Row 0 has recovered, and rows 2 and 4 still fail.
    assert [part.num_failed for part in retried.parts] == [2, 0]
    assert retried.fingerprint == update(storage, more_files)[0].fingerprint
    assert retried.version != record.version


def test_a_retry_does_not_resume_an_interrupted_retry_of_another_error_type(
    update: Any, tmp_path: Path
) -> None:
    storage = Storage(str(tmp_path))
    # In the same part, row 0 fails with the type "lost", and row 2 with "timeout".
    update(storage, {"0": File(1, "a")}, broken=["0"])
    files = {"0": File(1, "a"), "2": File(1, "b")}
    operator = Read(broken=("2",), error_type="timeout")
    materialize(storage, Phase("t", "id", SCHEMA, Files(files), 2, (operator,), Pool(), ()))

    # The first retry stops after it has written its part.
    interruption = patch.object(records, "save_record", side_effect=KeyboardInterrupt)
    with interruption, pytest.raises(KeyboardInterrupt):
        update(storage, files, Retry(type="lost"))

    record, computed = update(storage, files, Retry(type="timeout"))
    assert computed == ["2"]
    assert rows_of(storage, record) == {"0": (None, "lost"), "2": ("b", None)}


def test_only_rows_that_have_failed_in_this_phase_count_as_retried(
    update: Any, tmp_path: Path
) -> None:
    storage = Storage(str(tmp_path))
    files = {"0": File(1, "a"), "2": File(1, "b"), "4": File(1, "c", "bad")}
    update(storage, files, broken=["0"])

    # Row 4 has failed in an earlier phase, and row 6 is new.
    phase = Phase("t", "id", SCHEMA, Files(files | {"6": File(1, "d")}), 2, (Read(),), Pool(), ())
    split = split_part(make_job(storage, phase, Retry()), 0)
    assert split.retried.to_pylist() == ["0"]
    assert split.rows["id"].to_pylist() == ["0", "6"]


def test_the_version_of_a_row_covers_its_content_and_the_operators(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))

    def compute_versions(files: dict[str, File], **spec: int) -> list[int]:
        phase = Phase("t", "id", SCHEMA, Files(files), 1, (Read(),), Pool(), (), spec)
        return row_versions(storage, materialize(storage, phase), 0).to_pylist()

    # Both files get a new version, but only the content of the second file changes.
    old_versions = compute_versions({"0": File(1, "a"), "2": File(1, "b")})
    files = {"0": File(2, "a"), "2": File(2, "c")}
    new_versions = compute_versions(files)
    assert new_versions[0] == old_versions[0]
    assert new_versions[1] != old_versions[1]

    # With another setting, the same inputs may give other values.
    assert set(compute_versions(files, threshold=1)).isdisjoint(new_versions)


def test_rows_without_stored_digests_have_the_version_zero(update: Any, tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    record, _ = update(storage, {"0": File(1, "a"), "2": File(1, "b")})
    storage.remove(path_of(record.path(0)))
    assert row_versions(storage, record, 0).to_pylist() == [0, 0]


@dataclass(frozen=True)
class Slices(Files):
    """The slices of one source part. Each slice is a string of one-digit ids."""

    slices: tuple[str, ...] = ()

    def part(self, number: int) -> InputPart:
        # A change in any slice makes all slices outdated.
        return InputPart(f"s/0/{number}of{len(self.slices)}", self.slices)

    def _in(self, part: int) -> dict[str, File]:
        return {name: self.files[name] for name in self.slices[part]}


def update_slices(storage: Storage, *slices: str) -> tuple[TableRecord, list[str]]:
    """Update a table of `Slices`, check its rows, and return its record and the computed ids."""
    files = {name: File(1, f"content {name}") for name in "".join(slices)}
    operator = Read()
    phase = Phase("t", "id", SCHEMA, Slices(files, slices), len(slices), (operator,), Pool(), ())
    record = materialize(storage, phase)
    for part, names in enumerate(slices):
        values = storage.read_table(record.path(part))["v"].to_pylist()
        assert values == [f"content {name}" for name in names]
    return record, sorted(operator.seen)


@pytest.mark.parametrize(
    ("old_slices", "new_slices", "computed_ids"),
    [
        pytest.param(("01", "23"), ("012", "34"), ["4"], id="moved"),
        pytest.param(("01", "23"), ("23", "01"), [], id="swapped"),
        pytest.param(("01", ""), ("01",), [], id="merged"),
        pytest.param(("0123",), ("02", "13"), [], id="divided"),
    ],
)
def test_a_row_is_reused_in_another_slice(
    tmp_path: Path,
    old_slices: tuple[str, ...],
    new_slices: tuple[str, ...],
    computed_ids: list[str],
) -> None:
    storage = Storage(str(tmp_path))
    update_slices(storage, *old_slices)
    assert update_slices(storage, *new_slices)[1] == computed_ids


def test_an_outdated_part_keeps_its_file_unless_its_rows_change(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    old_record, _ = update_slices(storage, "01", "23")
    new_record, _ = update_slices(storage, "01", "2")
    assert new_record.parts[0].fingerprint != old_record.parts[0].fingerprint
    assert new_record.path(0) == old_record.path(0)
    assert new_record.path(1) != old_record.path(1)


@settings(max_examples=30, deadline=None)
@example([("0123", ""), ("2345", "2"), ("0123", ""), ("0145", "")])
@given(st.lists(st.tuples(st.sampled_from(["0123", "2345", "0145"]), st.text("024", max_size=1))))
def test_versions_with_other_rows_share_their_results(runs: list[tuple[str, str]]) -> None:
    """Each run asks for some ids, after it may have replaced one file."""
    files = {name: File(0, "0") for name in "012345"}
    computed = set()
    with TemporaryDirectory() as folder:
        storage = Storage(folder)
        for number, (wanted, replaced) in enumerate(runs, 1):
            files |= dict.fromkeys(replaced, File(number, str(number)))
            rows = Files({name: files[name] for name in wanted})
            operator = Read()
            phase = Phase("t", "id", SCHEMA, rows, 2, (operator,), Pool(), ())
            record = materialize(storage, replace(phase, row_filter=RowFilter(wanted)))

            stored = pa.concat_tables(map(storage.read_table, record.paths())).to_pylist()
            expected = {name: file.content for name, file in rows.files.items()}
            assert {row["id"]: row["v"] for row in stored} == expected
            assert sorted(operator.seen) == sorted(dict(expected.items() - computed))
            computed |= expected.items()


@dataclass(frozen=True)
class SourceParts(Slices):
    """Each string of ids is a whole source part, so only the log of moves leads to a moved row."""

    def part(self, number: int) -> InputPart:
        return InputPart(f"s/{number}", self.slices)


def test_a_row_is_reused_after_several_moves_that_its_table_has_missed(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    files = {name: File(1, f"content {name}") for name in "0123"}

    def compute_rows(samples: TableRecord, *parts: str) -> list[str]:
        operator = Read()
        rows = SourceParts(files, parts)
        materialize(storage, Phase("t", "id", SCHEMA, rows, 3, (operator,), Pool(), (samples,)))
        return sorted(operator.seen)

    samples = TableRecord("samples/s", "fingerprint", "spec", "id", ())
    assert compute_rows(samples, "01", "2", "3") == ["0", "1", "2", "3"]

    # Row 0 moves to part 1, and then to part 2. A move is (new part, old part).
    for move in (("s/1", "s/0"), ("s/2", "s/1")):
        samples = add_moves(samples, samples, [move])
    assert compute_rows(samples, "1", "2", "03") == []


@dataclass(frozen=True)
class CompactedParts(Slices):
    """The source parts after `workspace compact`, whose origins name a new layout."""

    def part(self, number: int) -> InputPart:
        return InputPart(f"s/c1-{number}", self.slices)


def test_the_rows_of_all_old_parts_are_reused_after_a_compaction(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    files = {name: File(1, f"content {name}") for name in "012"}
    small_parts = SourceParts(files, ("0", "1", "2"))
    materialize(storage, Phase("t", "id", SCHEMA, small_parts, 3, (Read(),), Pool(), ()))

    operator = Read()
    merged_part = CompactedParts(files, ("012",))
    record = materialize(storage, Phase("t", "id", SCHEMA, merged_part, 1, (operator,), Pool(), ()))
    assert (record.num_rows, operator.seen) == (3, [])


def test_a_retry_skips_rejected_rows(tmp_path: Path) -> None:
    errors = [{"stage": "s", "type": type_, "message": "m"} for type_ in ("lost", *REJECTIONS)]
    mask = Retry().mask(pa.chunked_array([pa.array(errors)])).to_pylist()
    assert mask == [True, *(False for _ in REJECTIONS)]


@dataclass(frozen=True)
class Archives(Files):
    """Files that contain any number of rows, one per character of their content."""

    columns: ClassVar[tuple[str, ...]] = tuple(SCHEMA.names)

    def rows(self, storage: Storage, part: int) -> pa.Table:
        return super().rows(storage, part).rename_columns(["file", FILE_VERSION, "error"])

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        made = [
            {
                "id": f"{row['file']}/{i}",
                "v": letter,
                INPUT_DIGEST: row[INPUT_DIGEST],
                FILE_VERSION: row[FILE_VERSION],
            }
            for row in rows.to_pylist()
            for i, letter in enumerate(self.files[row["file"]].content)
        ]
        added = [(INPUT_DIGEST, pa.uint64()), (FILE_VERSION, pa.uint64())]
        schema = pa.schema([*(f.remove_metadata() for f in SCHEMA), *added])
        return pa.Table.from_pylist(made, schema=schema)


def test_only_changed_files_are_indexed_again(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))

    def index(files: dict[str, File]) -> tuple[list[str], int]:
        phase = Phase("t", "id", SCHEMA, Archives(files), 1, (), Pool(unit_rows=1), ())
        job = make_job(storage, phase)
        count = part_tasks.count(job, 0)
        assert count is not None
        for start in range(count):
            UnitWorker(job).run_unit(new_unit(0, start, 1, 1))
        part = part_tasks.compact(job, 0, [range(row, row + 1) for row in range(count)]).part
        record = TableRecord("t", phase.fingerprint, phase.row_spec, "id", (part,))
        records.save_record(storage, record)
        return storage.read_table(record.path(0))["id"].to_pylist(), count

    # `index` returns the ids of all rows, and the number of files that it had to read.
    # A file is File(version, content), and has one row for each character.
    files = {"0": File(1, "abc"), "2": File(2, "d"), "4": File(3, "")}
    assert index(files) == (["0/0", "0/1", "0/2", "2/0"], 3)
    # A file without rows leaves no trace, so that it is read again.
    assert index(files | {"2": File(4, "de")}) == (["0/0", "0/1", "0/2", "2/0", "2/1"], 2)
    assert index({"2": File(4, "de")}) == (["2/0", "2/1"], 0)
