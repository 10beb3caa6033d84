"""A training log is truncated to the step from which a run resumes."""

import json
from pathlib import Path

import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.training.log import append_entry, read_log, truncate_log

STAGES = ("branches", "joint")


def is_done(entry):
    """Return whether an entry is at or before the checkpoint, which is step 2 of `joint`."""
    return (STAGES.index(entry["stage"]), int(entry["step"])) <= (1, 2)


def test_entries_after_the_checkpoint_and_an_incomplete_line_are_removed(tmp_path: Path) -> None:
    path = tmp_path / "log.jsonl"
    # A missing log is not created. `is_done` accepts entries up to step 2 of the stage "joint".
    truncate_log(path, is_done)
    assert not path.exists()
    for stage in STAGES:
        for step in (1, 2, 3):
            append_entry(path, {"stage": stage, "step": step})

    # A killed run has left half a line.
    with path.open("a") as file:
        file.write('{"stage": "jo')
    truncate_log(path, is_done)
    kept = [json.loads(line) for line in path.read_text().splitlines()]
    assert [(entry["stage"], entry["step"]) for entry in kept] == [
        *(("branches", 1), ("branches", 2), ("branches", 3), ("joint", 1), ("joint", 2)),
    ]


@pytest.mark.parametrize(
    "line",
    [
        b"epoch 3: loss 0.5",
        b"{}",
        b"[1, 2]",
        b"7",
        b'{"stage": "joint"}',
        b'{"stage": "pretraining", "step": 5}',
        b'{"stage": "joint", "step": null}',
        b"\xff\xfe",
        b"",
    ],
)
def test_a_foreign_line_is_reported_with_its_number(tmp_path: Path, line: bytes) -> None:
    path = tmp_path / "log.jsonl"
    append_entry(path, {"stage": "joint", "step": 1})
    path.write_bytes(path.read_bytes() + line + b"\n")
    before = path.read_bytes()
    with pytest.raises(ConfigError, match=r"log\.jsonl, line 2: not an entry .* Remove the line"):
        truncate_log(path, is_done)
    assert path.read_bytes() == before


@pytest.mark.parametrize("line", ["{", "[1]", '{"loss": 1}'])
def test_reading_rejects_missing_files_and_complete_lines_that_are_not_steps(
    tmp_path: Path, line: str
) -> None:
    path = tmp_path / "log.jsonl"
    with pytest.raises(ConfigError, match="does not exist: check the path"):
        read_log(str(path))
    path.write_text(f'{{"step": 1}}\n{line}')
    # Without its newline, the second line counts as half written and is skipped.
    assert read_log(str(path)) == [{"step": 1}]
    path.write_text(f'{{"step": 1}}\n{line}\n')
    with pytest.raises(ConfigError, match="line 2: not a training step"):
        read_log(str(path))
