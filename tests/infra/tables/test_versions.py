"""Files are removed only if no version of their table has used them for some days."""

import os
import time
from dataclasses import asdict
from pathlib import Path

import pytest

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import leases, records
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.infra.tables.versions import (
    remove_expired,
    remove_unused,
    save_keep_days,
    unused_files,
)
from nextscale.tools.commands.cli import main

DAY_S = 24 * 3600


def record(*files: str, **metadata: object) -> TableRecord:
    parts = tuple(Part(file, 1, version=file) for file in files)
    return TableRecord("samples/s", "".join(files), "spec", "sample_id", parts, dict(metadata))


def write(storage: Storage, *files: str) -> None:
    for file in files:
        storage.write(f"samples/s/{file}", b"12345")


def names(storage: Storage) -> set[str]:
    paths = (path.removeprefix("samples/s/") for path, *_ in storage.find("samples/s"))
    return {name for name in paths if not name.startswith("_versions")}


def test_files_of_old_versions_are_removed_only_after_the_retention_period(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    # The first version uses part a, and the second uses part b. No version uses part c.
    write(
        storage,
        "a-00000-0123456789ab.pq",
        "a-00000-0123456789ab.rows",
        "b-00000-0123456789ab.pq",
        "b-00000-0123456789ab.rows",
        "_files/1.pq",
    )
    write(
        storage,
        "_without_media/a-00000-0123456789ab.pq",
        "_without_media/b-00000-0123456789ab.pq",
    )
    write(storage, f"_settings/1.json.tmp-{1:032x}")
    records.save_record(storage, record("a-00000-0123456789ab.pq", files=["samples/s/_files/1.pq"]))
    write(storage, "c-00000-0123456789ab.pq", "_units/x/0.pq", "_files/2.pq")
    records.save_record(storage, record("b-00000-0123456789ab.pq", files=["samples/s/_files/2.pq"]))
    now_s = time.time()
    all_files = names(storage)
    # With a retention period of 7 days, nothing has expired after 6 days.
    assert not list(unused_files(storage, "samples/s", 7, now_s + 6 * DAY_S))
    # The first version was replaced more than 7 days ago. The work of the killed run stays.
    # The result counts bytes: each file has 5, and the old record is removed too.
    assert remove_unused(storage, "samples/s", 7, now_s + 8 * DAY_S) > 5 * 5
    removed_files = {
        "a-00000-0123456789ab.pq",
        "a-00000-0123456789ab.rows",
        "_files/1.pq",
    }
    removed_files |= {
        "_without_media/a-00000-0123456789ab.pq",
        f"_settings/1.json.tmp-{1:032x}",
    }
    assert names(storage) == all_files - removed_files
    assert not storage.names("samples/s/_versions")


def test_new_files_of_a_run_in_progress_are_kept(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    write(
        storage,
        "a-00000-0123456789ab.pq",
        "old-00000-0123456789ab.pq",
        "new-00000-0123456789ab.pq",
    )
    records.save_record(storage, record("a-00000-0123456789ab.pq"))
    # Of the two files that are 9 days old, only "a" is in the record. The period is 7 days.
    past_s = time.time() - 9 * DAY_S
    for name in ("a-00000-0123456789ab.pq", "old-00000-0123456789ab.pq"):
        os.utime(tmp_path / "samples/s" / name, (past_s, past_s))
    unused = unused_files(storage, "samples/s", 7, time.time(), with_unfinished=True)
    assert [file.path for file in unused] == ["samples/s/old-00000-0123456789ab.pq"]


def test_a_folder_of_packs_is_kept_as_a_whole_if_its_index_is_used(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    write(
        storage,
        "v-111111111111/index.pq",
        "v-111111111111/shard-000000.tar",
        "v-222222222222/shard-000000.tar",
    )
    records.save_record(storage, record("v-111111111111/index.pq"))
    # With a retention period of 0 days, every unused file has expired.
    unused = unused_files(storage, "samples/s", 0, time.time() + 1, with_unfinished=True)
    assert [file.path for file in unused] == ["samples/s/v-222222222222/shard-000000.tar"]


@pytest.mark.integration
def test_gc_removes_unused_files_unless_it_is_a_dry_run(
    s3: str, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    for root in (str(tmp_path), s3):
        storage = Storage(root)
        write(storage, "a-00000-0123456789ab.pq", "b-00000-0123456789ab.pq")
        records.save_record(storage, record("a-00000-0123456789ab.pq"))
        time.sleep(1.1)  # S3 stores times in whole seconds.
        command = ["workspace", "gc", "--workspace", root, "--days", "0"]
        assert main([*command, "--dry-run"]) == 0
        assert "can be removed" in capsys.readouterr().out
        assert storage.exists("samples/s/b-00000-0123456789ab.pq")
        assert main(command) == 0
        output = capsys.readouterr().out
        # The first line of the summary has the table and its number of removed files.
        assert output.split()[:3] == ["samples/s", "1", "file"]
        assert names(storage) == {"_table.json", "a-00000-0123456789ab.pq"}

    # A missing workspace gives the exit status 2.
    assert main(["workspace", "gc", "-w", str(tmp_path / "nothing")]) == 2


def test_gc_uses_the_longest_retention_period_of_all_datasets(tmp_path: Path, capsys) -> None:
    storage = Storage(str(tmp_path / "workspace"))
    recipe = tmp_path / "recipe.yaml"
    recipe.write_text(
        f"{{dataset: a, workspace: {storage.root}, keep_versions_days: 90, "
        "sources: [{name: s, kind: folder, path: photos}]}"
    )
    write(storage, "old-00000-0123456789ab.pq")
    replaced_ms = int((time.time() - 30 * DAY_S) * 1000)
    old_record = asdict(record("old-00000-0123456789ab.pq"))
    storage.write_json(f"samples/s/_versions/{replaced_ms}.json", old_record)

    # The file was replaced 30 days ago, and the dataset a keeps versions for 90 days.
    assert main(["workspace", "gc", "-w", str(recipe)]) == 0
    # A run stores its dataset's period in the workspace, and the longest period applies.
    save_keep_days(storage, "a", 90)
    save_keep_days(storage, "b", 0)
    assert main(["workspace", "gc", "-w", storage.root]) == 0
    # A run of b calls this function at its end.
    remove_expired(storage, ["samples/s"])

    # With 20 days the file has expired, but it stays while a run may be about to use it.
    save_keep_days(storage, "a", 20)
    with leases.use_workspace(storage):
        remove_expired(storage, ["samples/s"])
        assert main(["workspace", "gc", "-w", storage.root, "--days", "0"]) == 2
    assert "is being updated by" in capsys.readouterr().err
    assert names(storage) == {"old-00000-0123456789ab.pq"}

    # Without a run, the file is removed.
    remove_expired(storage, ["samples/s"])
    assert not names(storage)


def test_the_files_of_unfinished_work_are_removed_together(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    now_s = time.time()
    old_files = ["_units/x/link-00000.pq", "_state/0123456789ab/index-00000.pq"]
    write(storage, *old_files, "_units/x/tasks/link-00000.json")
    for file in old_files:
        os.utime(storage.path(f"samples/s/{file}"), (0, now_s - 8 * DAY_S))
    # Two files are older than 7 days, but they are kept as long as the third one is recent.
    assert not list(unused_files(storage, "samples/s", 7, now_s, with_unfinished=True))
    later_s = now_s + 8 * DAY_S
    assert len(list(unused_files(storage, "samples/s", 7, later_s, with_unfinished=True))) == 3
