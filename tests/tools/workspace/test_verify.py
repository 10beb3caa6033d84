"""``nextscale packs verify``: intact packs pass, and each kind of damage is reported."""

import itertools
import re
import shutil
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.paper_schedules import ROWS
from nextscale.infra.sequence.segments import Image, Segment, Text, Vocabulary
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.decision_schemas import DECISIONS
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.packing.cost import flop_coefficients, qwen2_5
from nextscale.packing.slices import Slicing
from nextscale.packing.strategies import Packing
from nextscale.pipelines.stages.pack.spec import PackComponent
from nextscale.pipelines.stages.pack.write_packs import PackTable
from nextscale.tools.commands.cli import main as run_cli
from nextscale.tools.workspace.verify import find_errors, load_phase, verify_packs
from tests.schedules import first_scales

Rows = list[dict[str, Any]]


def documents(task: str, noise: int = 0) -> dict[str, tuple[str, list[Segment]]]:
    """Return 80 documents with one text each, and one image unless the task is "text".

    Every fourth document has six times as many segments.
    """
    rng = np.random.default_rng(len(task))
    documents_by_id = {}
    for number in range(80):
        segments: list[Segment] = []
        for _ in range(1 if number % 4 else 6):
            ids = rng.integers(0, 100, int(rng.integers(1, 25)))
            segments.append(Text(ids, loss=task != "edit"))
            if task != "text":
                schedule = int(rng.integers(len(ROWS)))
                codes = rng.integers(0, 64, (2, first_scales(schedule, 4).num_codes))
                segments.append(Image(first_scales(schedule, 4), (codes[0] + noise) % 64, codes[1]))
        is_video = task == "t2i" and len(segments) > 2
        documents_by_id[f"{task}-{number:02d}"] = ("interleaved" if is_video else task, segments)
    return documents_by_id


def write_decisions(storage: Storage) -> TableRecord:
    """Write decisions that give the samples 0, 1 and 2 repeats in turn."""
    rows = [{"sample_id": f"t2i-{n:02d}", "repeats": n % 3} for n in range(80)]
    table = pa.Table.from_pylist(rows, pa.schema([f.remove_metadata() for f in DECISIONS]))
    storage.write_part("decisions/photos/v/part-00000.parquet", table, DECISIONS, "sample_id")
    part = Part("v/part-00000.parquet", len(rows))
    record = TableRecord("decisions/photos", "d" * 32, "d" * 32, "sample_id", (part,))
    records.save_record(storage, record)
    return record


def pack(storage: Storage, token_table: Callable[..., TableRecord], mixed: bool) -> None:
    """Write ``packs/all``: every document twice, some cut and some without their caption."""
    photos = token_table(storage, "photos-256", documents("t2i"))
    noise_variant = token_table(storage, "photos-256-r1", documents("t2i", noise=1))
    component = PackComponent(
        "photos", photos, (noise_variant,), (write_decisions(storage),), repeats=2
    )
    components = [component]
    if mixed:
        texts = token_table(storage, "texts-256", documents("text"), tokenizer_id="other")
        edits = token_table(storage, "edits-256", documents("edit"))
        components = [replace(component, share=2.0), PackComponent("texts", texts, max_epochs=4)]
        components.append(PackComponent("edits", edits, max_epochs=4))
    packs = PackTable(
        "all",
        tuple(components),
        Packing("fixed_compute", 220, 1.2),
        flop_coefficients(qwen2_5("7b", Vocabulary(num_codes=64))),
        Slicing(drop_captions=0.4, split_at_images=True, seed=3),
        num_tokens=9_000 if mixed else None,
    )
    packs.materialize(storage)


@pytest.fixture(scope="module")
def packed_once(tmp_path_factory: pytest.TempPathFactory, token_table: Any) -> Path:
    folder = tmp_path_factory.mktemp("packed") / "workspace"
    pack(Storage(str(folder)), token_table, mixed=False)
    return folder


@pytest.fixture
def storage(packed_once: Path, tmp_path: Path) -> Storage:
    """A workspace with ``packs/all`` that a test may damage."""
    shutil.copytree(packed_once, tmp_path / "workspace")
    return Storage(str(tmp_path / "workspace"))


def errors_of(storage: Storage) -> list[str]:
    return list(find_errors(storage, load_phase(storage, "all"), Counter()))


def edit(storage: Storage, path: str, change: Callable[[Rows], Rows | None]) -> None:
    """Rewrite a Parquet file with changed rows."""
    table = storage.read_table(path)
    rows = table.to_pylist()
    changed = change(rows)
    new = pa.Table.from_pylist(rows if changed is None else changed, table.schema)
    storage.write_part(path, new, table.schema, table.schema.names[0])


def folder_of(storage: Storage) -> str:
    return load_phase(storage, "all").folder


def edit_plan(storage: Storage, change: Callable[[Rows], Rows | None]) -> None:
    edit(storage, f"{folder_of(storage)}/plan/part-000000.parquet", change)


def edit_index(storage: Storage, change: Callable[[Rows], Rows | None]) -> None:
    edit(storage, f"{folder_of(storage)}/index.parquet", change)


def edit_tokens(storage: Storage, change: Callable[[Rows], Rows | None], table: str) -> None:
    record = records.load_record(storage, table)
    assert record is not None
    edit(storage, record.path(0), change)


def flip_a_bit(storage: Storage) -> None:
    shard = f"{folder_of(storage)}/shard-000000.tar"
    data = bytearray(storage.read(shard))
    data[2_000] ^= 1
    storage.write(shard, bytes(data))


def truncate_a_shard(storage: Storage) -> None:
    shard = f"{folder_of(storage)}/shard-000000.tar"
    storage.write(shard, storage.read(shard)[:-5_000])


def remove_a_shard(storage: Storage) -> None:
    storage.remove(f"{folder_of(storage)}/shard-000000.tar")


def name_a_shard_outside_the_folder(storage: Storage) -> None:
    edit_index(storage, lambda rows: rows[0].update(shard="../../_table.json"))


def damage_the_index(storage: Storage) -> None:
    storage.write(f"{folder_of(storage)}/index.parquet", b"PAR1 no PAR1")


def damage_the_plan(storage: Storage) -> None:
    storage.write(f"{folder_of(storage)}/plan/part-000000.parquet", b"PAR1 no PAR1")


def remove_the_plan(storage: Storage) -> None:
    storage.remove(f"{folder_of(storage)}/plan/part-000000.parquet")


def remove_a_document_from_the_plan(storage: Storage) -> None:
    edit_plan(storage, lambda rows: rows[1:])


def change_a_count_of_the_index(storage: Storage) -> None:
    edit_index(storage, lambda rows: rows[3].update(num_loss=1))


def swap_packs_in_the_index(storage: Storage) -> None:
    edit_index(
        storage, lambda rows: [row | {"pack": row["pack"] ^ 1} for row in rows[:2]] + rows[2:]
    )


def remove_the_last_pack(storage: Storage) -> None:
    """Remove it from the plan and from the index, so that these agree."""
    last = storage.read_table(f"{folder_of(storage)}/index.parquet").num_rows - 1
    for change in (edit_plan, edit_index):
        change(storage, lambda rows: [row for row in rows if row["pack"] != last])


def pack_documents_twice(storage: Storage) -> None:
    """Add a pack that equals pack 0 to the plan and to the index."""

    def repeat(rows: Rows) -> Rows:
        number = 1 + max(row["pack"] for row in rows if row["pack"] is not None)
        repeats = [row | {"pack": number} for row in rows if row["pack"] == 0]
        if "row" in rows[0]:
            repeats = [row | {"row": len(rows) + i} for i, row in enumerate(repeats)]
        return rows + repeats

    edit_plan(storage, repeat)
    edit_index(storage, repeat)


def plan_a_document_of_another_table(storage: Storage) -> None:
    edit_plan(storage, lambda rows: rows[0].update(doc_id="elsewhere"))


def fail_a_document(storage: Storage) -> None:
    error = {"stage": "codes", "type": "corrupt", "message": "bad"}
    edit_tokens(storage, lambda rows: rows[1].update(error=error), "tokens/photos-256")


def swap_positions_in_a_pack(storage: Storage) -> None:
    def swap(rows: Rows) -> None:
        first, second = next(
            pair
            for pair in itertools.pairwise(rows)
            if pair[0]["pack"] == pair[1]["pack"] and pair[0]["doc_id"] != pair[1]["doc_id"]
        )
        first["position"], second["position"] = second["position"], first["position"]

    edit_plan(storage, swap)


def change_codes(storage: Storage, table: str) -> None:
    def change(rows: Rows) -> None:
        for segment in (segment for row in rows for segment in row["segments"]):
            if segment["kind"] == "image":
                segment["input_xor"] = segment["input_xor"][::-1]

    edit_tokens(storage, change, table)


def change_tokens(storage: Storage) -> None:
    change_codes(storage, "tokens/photos-256")


def change_a_noise_variant(storage: Storage) -> None:
    change_codes(storage, "tokens/photos-256-r1")


def take_another_tokenizer(storage: Storage) -> None:
    path = f"{folder_of(storage)}/packs.json"
    storage.write_json(path, storage.read_json(path) | {"tokenizer_id": "other"})


DAMAGES = {
    flip_a_bit: "shard shard-000000.tar, pack 0: the checksum differs from the index",
    truncate_a_shard: "shard shard-000000.tar, pack .*: truncated",
    remove_a_shard: "shard shard-000000.tar: missing",
    name_a_shard_outside_the_folder: r"shard \.\./\.\./_table.json: missing",
    damage_the_index: "metadata or index is damaged",
    damage_the_plan: "packs/all: cannot read the pack order or the tokens: .*part-000000.parquet",
    remove_the_plan: "packs/all: cannot read the pack order or the tokens: .*part-000000.parquet",
    remove_a_document_from_the_plan: "pack 0: the plan has .*, the index has .*",
    change_a_count_of_the_index: "pack 3: the plan has .*, the index has .*'loss': 1,",
    swap_packs_in_the_index: "pack 0: the plan has .*, the index has .*",
    remove_the_last_pack: r"document t2i-\d\d: the plan has \d repeats, expected \d",
    pack_documents_twice: r"document t2i-\d\d: the plan has \d repeats, expected \d",
    plan_a_document_of_another_table: "document elsewhere: in the plan, but missing or failed in",
    fail_a_document: "document t2i-01: in the plan, but missing or failed in the tokens",
    swap_positions_in_a_pack: r"document .*: .*layout.json differs from row \d+ of tokens/photos",
    change_tokens: r"document .*: input.npy differs from row \d+ of tokens/photos-256/",
    change_a_noise_variant: r"document .*: input.npy differs from row \d+ of tokens/photos-256-r1/",
    take_another_tokenizer: "packs/all has tokenizer_id other, but tokens/photos-256 has t",
}


@pytest.mark.parametrize("damage", DAMAGES, ids=lambda damage: damage.__name__)
def test_damage_is_reported(storage: Storage, damage: Callable[[Storage], None]) -> None:
    # `DAMAGES` maps each function that damages the packs to a pattern of the expected error.
    damage(storage)
    errors = "\n".join(errors_of(storage))
    assert re.search(DAMAGES[damage], errors), errors


@pytest.mark.parametrize("mixed", [False, True])
def test_intact_packs_pass(tmp_path: Path, token_table: Any, capsys: Any, mixed: bool) -> None:
    storage = Storage(str(tmp_path))
    pack(storage, token_table, mixed)
    files = storage.find()
    assert verify_packs("all", storage.root) == 0
    record = records.load_record(storage, "packs/all")
    assert record is not None
    plan = pa.concat_tables([storage.read_table(file) for file in record.metadata["plan"]])
    # A row of the plan without a pack number is not packed.
    num_documents = len(plan) - plan["pack"].null_count
    assert capsys.readouterr().out.splitlines() == [
        "packs/all: no errors found",
        f"  the checksums of {record.num_rows} packs in 1 shard match the index",
        "  the pack order matches the index and the tokens",
        f"  {num_documents} packed documents are equal to their tokens",
    ]

    # Verifying creates and removes no files.
    assert storage.find() == files


def test_only_the_first_errors_are_printed(storage: Storage, capsys: Any) -> None:
    # Every pack gets a wrong number of tokens in the index.
    edit_index(storage, lambda rows: [row | {"num_tokens": 1} for row in rows])
    assert run_cli(["packs", "verify", storage.path("packs/all")]) == 1
    lines = capsys.readouterr().out.splitlines()
    # There are a heading, 20 errors (`MAX_ERRORS_SHOWN`), and a line that counts the others.
    assert len(lines) == 22
    assert lines[-1].endswith("more")


@pytest.mark.integration
def test_packs_on_s3_are_verified(
    packed_once: Path, s3: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Workers of a running session do not know the store of this test.
    monkeypatch.setattr("nextscale.tools.workspace.verify.parallel_map", itertools.starmap)
    local = Storage(str(packed_once))
    remote = Storage(f"{s3}/workspace")
    for path, *_ in local.find():
        remote.write(path, local.read(path))
    assert errors_of(remote) == []

    # One flipped bit in a shard gives exactly one error, a wrong checksum.
    flip_a_bit(remote)
    assert errors_of(remote) == [DAMAGES[flip_a_bit]]


def test_missing_and_changed_inputs_are_refused(storage: Storage) -> None:
    with pytest.raises(ConfigError, match="packs/other does not exist"):
        verify_packs("other", storage.root)

    # Another version of an input table makes the packs out of date.
    for table in ("tokens/photos-256-r1", "decisions/photos"):
        record = records.load_record(storage, table)
        assert record is not None
        parts = (replace(record.parts[0], version="other"), *record.parts[1:])
        records.save_record(storage, replace(record, parts=parts))
        with pytest.raises(ConfigError, match=f"packs/all is out of date: .*{table}"):
            verify_packs("all", storage.root)
        records.save_record(storage, record)

    # An input table is missing.
    storage.remove("tokens/photos-256-r1")
    with pytest.raises(ConfigError, match="tokens/photos-256-r1 does not exist"):
        verify_packs("all", storage.root)

    # The record of the run that wrote the packs is missing.
    storage.remove("runs")
    with pytest.raises(ConfigError, match="has no record of the run that wrote packs/all"):
        verify_packs("all", storage.root)
