"""Fingerprints change with what determines a table, and with nothing else."""

import dataclasses
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.records import (
    Part,
    TableRecord,
    canonical,
    describe,
    fingerprint,
    row_spec,
)


@dataclass(frozen=True)
class Score:
    version: ClassVar[int] = 1
    not_in_output: ClassVar[tuple[str, ...]] = ("timeout_s",)
    size: int = 3
    names: tuple[str, ...] = ("a",)
    timeout_s: float = 1.0


@dataclass(frozen=True)
class Weighted(Score):
    weights: str = "here.safetensors"

    @property
    def identity(self) -> str:
        return "hash of " + self.weights


def record(table: str = "t", finger: str = "f" * 32, **changes: Any) -> TableRecord:
    plain = TableRecord(
        table, finger, "spec of " + table, "id", (Part("00000-x.parquet", 3, version="1"),)
    )
    return dataclasses.replace(plain, **changes)


def test_a_description_is_stable_and_complete() -> None:
    # `Weighted` also has the field `timeout_s`, which is omitted because it is in `not_in_output`.
    assert describe(Weighted()) == {
        "class": f"{__name__}:Weighted",
        "version": 1,
        "identity": "hash of here.safetensors",
        "size": 3,
        "names": ["a"],
        "weights": "here.safetensors",
    }
    # The order of keys and the difference between tuples and lists do not matter.
    assert canonical({"b": 1, "a": (1, None, True)}) == canonical({"a": [1, None, True], "b": 1})
    assert canonical({"file": Path("a/b.txt")}) == canonical({"file": "a/b.txt"})
    with pytest.raises(TypeError, match="cannot describe set"):
        canonical({"unordered": {"a", "b"}})


def test_a_row_spec_changes_only_with_settings_that_affect_the_output() -> None:
    base_spec = row_spec({"operators": [Score()]})
    # `Score` lists `timeout_s` in `not_in_output`.
    assert row_spec({"operators": (Score(timeout_s=9.0),)}) == base_spec
    other_specs = [
        row_spec({"operators": [Score(size=4)]}),
        row_spec({"operators": [Score(), Score()]}),
        row_spec({"operators": [Score()], "group": "x"}),
    ]
    assert len({base_spec, *other_specs}) == 1 + len(other_specs)


def test_new_versions_and_weights_change_the_row_spec(monkeypatch: pytest.MonkeyPatch) -> None:
    before = row_spec({"operators": [Weighted()]})
    with monkeypatch.context() as patch:
        patch.setattr(Weighted, "version", 2)
        assert row_spec({"operators": [Weighted()]}) != before
    with monkeypatch.context() as patch:
        patch.setattr(Weighted, "identity", "other weights in the same file")
        assert row_spec({"operators": [Weighted()]}) != before
    assert row_spec({"operators": [Weighted()]}) == before


def test_a_fingerprint_changes_with_the_content_of_the_inputs() -> None:
    # The version of a part is the hash of its content. In `record()`, it is "1".
    newer_record = record(parts=(Part("00000-x.parquet", 3, version="2"),))
    # How an input was computed does not matter if its content is the same.
    assert fingerprint("spec", [record()]) == fingerprint("spec", [record(fingerprint="other")])
    fingerprints = {
        fingerprint("spec", [record()]),
        fingerprint("spec", [newer_record]),
        fingerprint("spec", [record(), record()]),
        fingerprint("other", [record()]),
    }
    assert len(fingerprints) == 4


def test_records_are_saved_and_loaded(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    assert records.load_record(storage, "a/b") is None
    written = record("a/b", metadata={"level": 256, "ids": [1]})
    records.save_record(storage, written)
    assert records.load_record(storage, "a/b") == written

    # `record` creates a table with a single part of 3 rows.
    assert written.path(0) == "a/b/00000-x.parquet"
    assert (written.num_rows, written.num_failed) == (3, 0)


def test_unknown_fields_are_ignored_but_an_unknown_record_format_is_an_error(
    tmp_path: Path,
) -> None:
    storage = Storage(str(tmp_path))
    values = dataclasses.asdict(record("t"))
    values["parts"][0]["new_field"] = values["new_field"] = 1
    storage.write_json("t/_table.json", values)
    assert records.load_record(storage, "t") == record("t")
    storage.write_json("t/_table.json", values | {"format": 999})
    with pytest.raises(
        ConfigError, match="has the format 999, but this version of nextscale reads"
    ):
        records.load_record(storage, "t")


@pytest.mark.parametrize("default", [0.5, None, ("a", "b"), {"a": (1, 2)}, "a"])
def test_a_new_option_with_its_default_keeps_the_row_spec(default: Any) -> None:
    option = ("option", Any, dataclasses.field(default_factory=lambda: default))
    # `old` and `new` are two versions of the same class, and only `new` has the field `option`.
    old, new = (
        dataclasses.make_dataclass("Score", added, bases=(Score,), frozen=True)
        for added in ([], [option])
    )
    assert row_spec({"operators": [new(size=4)]}) == row_spec({"operators": [old(size=4.0)]})
    assert row_spec({"operators": [new(option=1)]}) != row_spec({"operators": [old()]})


def test_the_weights_of_default_operators_are_part_of_the_description() -> None:
    @dataclass(frozen=True)
    class Outer:
        one: Weighted = Weighted()
        several: tuple[Weighted, ...] = (Weighted(),)

    assert canonical(Outer()).count("hash of here.safetensors") == 2


def test_earlier_versions_are_kept(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    old, new = (record("t", letter * 32) for letter in "ab")
    for version in (old, new, new):
        records.save_record(storage, version)
    assert records.load_record(storage, "t") == new

    # Saving the same version twice archives nothing, so only the old version is archived.
    [name] = storage.names("t/_versions")
    assert storage.read_json(f"t/_versions/{name}")["fingerprint"] == old.fingerprint


def test_finished_runs_are_recorded(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    # The first part has 5 rows of which 2 have failed, and the second part has 1 row.
    scores_record = record("scores/p/cheap", parts=(Part("v-x/a", 5, 2), Part("v-x/b", 1)))
    # The last arguments are the spec, the inputs, the start time, and further values to log.
    finished_record = records.finish(
        storage,
        scores_record,
        {"operators": [Score()]},
        [record("samples/p")],
        1_700_000_000.25,
        {"cpu_s": 2.5},
    )
    assert records.load_record(storage, "scores/p/cheap") == finished_record
    assert finished_record == dataclasses.replace(
        scores_record, inputs={"samples/p": record("samples/p").settings}
    )
    # The name starts with the start time in milliseconds.
    assert storage.names("runs") == ["1700000000250-scores-p-cheap.json"]
    run = storage.read_json("runs/1700000000250-scores-p-cheap.json")
    assert run["cpu_s"] == 2.5
    assert run["inputs"] == ["samples/p"]

    # The input table has 3 rows.
    assert (run["rows_in"], run["rows_out"], run["rows_failed"]) == (3, 6, 2)
    assert run["config"]["operators"][0]["size"] == 3
    assert run["duration_s"] > 0
    assert run["versions"]["pyarrow"]
