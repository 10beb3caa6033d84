"""Damaged packs and packs with invalid ids are reported before training, on every rank."""

import json
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import pytest

from nextscale.infra.errors import PackError
from nextscale.packing import packs as pack_files
from nextscale.packing.packs import open_packs
from nextscale.packing.reader import PackStream
from nextscale.packing.shards import shard_name
from nextscale.trainer.engine import process_group
from nextscale.trainer.intact import check_packs
from nextscale.trainer.train import train
from tests.packing.written_packs import write_shards
from tests.processes import run_code


def damage(folder: str, pack: int) -> None:
    """Flip one bit in the middle of a pack, without changing the length of its shard."""
    row = open_packs(folder).index.slice(pack, 1).to_pylist()[0]
    with (Path(folder) / row["shard"]).open("r+b") as file:
        file.seek(row["offset"] + row["length"] // 2)
        [byte] = file.read(1)
        file.seek(-1, 1)
        file.write(bytes([byte ^ 1]))


def test_a_truncated_or_missing_shard_stops_the_run_before_the_first_step(config):
    shard = Path(config.packs) / shard_name(0)
    data = shard.read_bytes()
    shard.write_bytes(data[:-5000])
    with pytest.raises(PackError, match=rf"{shard.name} .* has {len(data) - 5000:,} bytes, but"):
        train(config)
    shard.unlink()
    with pytest.raises(PackError, match=rf"{shard.name} .* has 0 bytes"):
        train(config)
    assert not Path(config.output).exists()


def test_a_damaged_pack_stops_the_run_before_the_first_step(config):
    damage(config.packs, 5)
    with pytest.raises(PackError, match=r"pack 5: the checksum differs.*: pack again$"):
        train(config)
    # The output has only its lock file, and neither a log nor a checkpoint.
    assert [path.name for path in Path(config.output).iterdir()] == [".lock"]


def test_without_verification_a_damaged_pack_stops_its_step(config, log_of):
    # A step has two packs, so pack 3 belongs to step 2.
    damage(config.packs, 3)
    with pytest.raises(PackError, match="pack 3: the checksum differs"):
        train(replace(config, verify_packs=False))
    assert [entry["step"] for entry in log_of(config)] == [1]


@pytest.mark.parametrize(
    ("consumed", "steps", "found"),
    [(0, 2, 1), (2, 1, None), (2, 2, 4), (4, 1, 4), (2, 3, 1), (0, 100, 1)],
)
def test_only_packs_that_the_run_will_read_are_checked(config, consumed, steps, found):
    """A step has two packs and an epoch six. A run longer than an epoch reads all packs."""
    packs = open_packs(config.packs)
    damage(config.packs, 1)
    damage(config.packs, 4)
    # `found` is the damaged pack that the check must report, or None.
    expected = pytest.raises(PackError, match=f"pack {found}:") if found else nullcontext()
    with process_group() as ranks, expected:
        check_packs(PackStream(packs, micro_steps=2, packs_consumed=consumed), ranks, steps)


def test_the_check_follows_the_order_of_the_seed_and_of_later_epochs(config):
    """A step has four of the six packs."""
    config = replace(config, micro_batches=4, seed=1, steps=1)
    first_step_packs = {
        pack.index for pack in PackStream(open_packs(config.packs), micro_steps=4, seed=1)
    }
    assert first_step_packs != {0, 1, 2, 3}

    # Only packs that the first step does not read are damaged. One step succeeds, but two steps
    # fail.
    for skipped in set(range(6)) - first_step_packs:
        damage(config.packs, skipped)
    train(config)
    with pytest.raises(PackError, match="pack again"):
        train(replace(config, steps=2, output=config.output + "-2"))


def test_an_unreadable_validation_pack_does_not_lose_the_checkpoint(
    config, write_packs, log_of, tmp_path, caplog
):
    validation = str(write_packs(tmp_path / "validation"))
    config = replace(config, steps=2, checkpoint_every=1, validation_packs=validation)
    # The callback damages validation pack 2 after step 1.
    result = train(config, lambda entry, _: entry.step == 1 and damage(validation, 2))
    assert result.checkpoint.exists()
    assert [entry["validation"] is None for entry in log_of(config)] == [False, True]
    assert f"step 2 has no validation ({validation}: shard" in caplog.text


def test_a_resume_reads_only_appended_packs_and_those_of_its_steps(config, monkeypatch):
    config = replace(config, steps=1, restrict_text_vocabulary=True, validation_packs=config.packs)
    train(config)

    # A second shard appends one pack to the six existing packs.
    documents = [pack.documents for pack in PackStream(open_packs(config.packs))]
    write_shards(config, {shard_name(0): documents, shard_name(1): documents[:1]})
    # The second argument of `_fetch` is the number of the pack that is read.
    reads = []
    fetch = pack_files._fetch
    monkeypatch.setattr(pack_files, "_fetch", lambda *a: reads.append(a[1]) or fetch(*a))
    train(replace(config, steps=2))
    # The second read is the longest pack, with which the trainer checks its memory.
    appended, _longest, *others = reads
    # The run checks the appended pack 6. Step 2 reads packs 2 and 3, and validation reads all.
    assert (appended, others) == (6, [2, 3, *range(7)])


@pytest.mark.parametrize(
    ("fact", "message"),
    [("num_codes", r"has codes from 0 to 9, but its vocabulary is 0\.\.4"),
     ("text_vocab_size", r"has text ids from \d to \d, but its vocabulary is 0\.\.4")],
)  # fmt: skip
def test_ids_beyond_the_vocabulary_stop_the_run_before_the_first_step(config, fact, message):
    path = Path(config.packs) / "packs.json"
    # The packs use codes and text ids up to 9, but the metadata now allows only 5 of them.
    path.write_text(json.dumps(json.loads(path.read_text()) | {fact: 5}))
    with pytest.raises(PackError, match=rf"pack \d {message}"):
        train(config)
    assert [path.name for path in Path(config.output).iterdir()] == [".lock"]
    # Without verification, the layout of the pack fails.
    with pytest.raises(ValueError, match=r"are between \d and \d: expected 0 to 4"):
        train(replace(config, verify_packs=False))


@pytest.mark.integration
def test_all_ranks_stop_with_the_same_error_message(config, write_recipe, tmp_path):
    """The second rank reads the damaged pack, and both ranks report it."""
    damage(config.packs, 3)
    recipe = write_recipe(replace(config, micro_batches=1), tmp_path / "recipe.yaml")
    code = "import sys; from nextscale.tools.commands import cli; sys.exit(cli.main())"
    output = run_code(code, "train", recipe, num_ranks=2, exit_code=2)
    lines = [line for line in output.splitlines() if "nextscale train: " in line]
    # The other rank is killed as soon as one has failed, often before its line.
    assert 1 <= len(lines) <= 2
    assert len(set(lines)) == 1
    assert "pack 3:" in lines[0]
    assert "checksum" in lines[0]
    assert not (Path(config.output) / "log.jsonl").exists()
