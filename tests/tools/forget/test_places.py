"""Without ``--verify``, `forget` reads little, and misses nothing of the complete search."""

import io
import re
import shutil
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pyarrow as pa
import pytest

import nextscale
from nextscale.infra.config import build
from nextscale.infra.schema import digest, sample_id
from nextscale.infra.store import part_files
from nextscale.infra.store.part_files import PARQUET_SUFFIXES
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import hide_table
from nextscale.packing import index
from nextscale.pipelines.engine import session
from nextscale.pipelines.mixtures.recipe import Mixture
from nextscale.pipelines.run import curate
from nextscale.pipelines.stages.extract_codes.token_tables import update_tokens
from nextscale.pipelines.stages.pack import write_shards
from nextscale.pipelines.summary import counts
from nextscale.tools.commands.cli import main
from nextscale.tools.export.export import export_dataset
from nextscale.tools.forget import proof
from nextscale.tools.forget.proof import find_remains
from nextscale.tools.forget.removal import Removal, select_samples
from tests.answers import add_answers, read_answers
from tests.pipelines.conftest import stored_mixture
from tests.pipelines.modality_files import (
    MODALITIES,
    add_conversation,
    add_image,
    add_text,
    write_recipe,
    write_rows,
)
from tests.scenes import query

SMALL_IMAGES = {"documents": {"level": 64}}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()


def update():
    assert main(["pack", "d.yaml"]) == 0


def forget_and_search(storage, where, kinds):
    """The complete search finds the samples in these folders before, and nowhere afterwards."""
    removal = select_samples(storage, where, [], with_copies=False)
    assert {path.partition("/")[0] for path in find_remains(storage, removal)} >= kinds
    assert main(["forget", "d.yaml", "--where", where, "--keep-copies"]) == 0
    assert find_remains(storage, removal) == []


@pytest.mark.integration
@pytest.mark.parametrize("modality", MODALITIES)
def test_a_sample_of_any_modality_is_removed_from_all_kinds_of_files(
    modality, request, capsys, monkeypatch
):
    monkeypatch.setattr(counts, "MAX_EXACT_ROWS", 0)  # Runs then store a subset of the rows.
    recipe = write_recipe(modality, **SMALL_IMAGES)
    add_file = MODALITIES[modality][0]
    storage = recipe.storage
    for name in "ab":  # The second update replaces the part that the first wrote.
        add_file(name, request)
        update()
    kinds = {"samples", "scores", "decisions", "documents", "tokens", "packs"}
    kinds |= {"answers", "summaries"}
    if modality != "text":
        export_dataset(recipe)
        kinds.add("exports")

    # Add hidden packs and stored model answers, which also contain the sample.
    components = [{"name": "d", "tokens": recipe.tokens_name, "share": 1}]
    mixture = {"name": "mix", "workspace": storage.root, "components": components}
    stored_mixture(build(Mixture, mixture)).materialize(storage)
    hide_table(storage, "packs/mix")
    [(first_key,)] = query(recipe, "SELECT min(key) FROM samples")
    ids = [id_ for (id_,) in query(recipe, "SELECT sample_id FROM samples")]
    add_answers(storage, ids)

    # This finds the sample in all folders of `kinds`, runs `forget`, and then finds it nowhere.
    forget_and_search(storage, f"key = '{first_key}'", kinds)

    # The output recommends `--verify`, because not all files were searched.
    assert "--verify" in capsys.readouterr().out
    assert len(read_answers(storage.root)) == len(query(recipe, "FROM samples")) == len(ids) - 1


@pytest.mark.nightly
def test_a_sample_is_removed_from_the_features_and_all_noise_variants():
    # Balancing groups the images by the first letter of their key, and allows two repeats.
    balance = {"by": "key[1]", "target": {"a": 0.5, "b": 0.5}, "max_repeats": 2}
    sections = {"tokenize": {"noise_variants": 2}, "decide": {"balance": balance}}
    recipe = write_recipe("image", **sections, **SMALL_IMAGES)
    for name in "ab":
        add_image(name, None)
    tokens = update_tokens(recipe, curate(recipe))
    assert len(tokens) == 2
    # This finds the sample in both folders, runs `forget`, and then finds it nowhere.
    forget_and_search(recipe.storage, "key = 'a.png'", {"features", "tokens"})


@pytest.mark.nightly
def test_a_sample_is_removed_from_the_files_of_a_killed_run(monkeypatch):
    """Stop a first run after the first file of each folder, once the samples are complete."""
    pool = {"unit_rows": 1}
    scores = [{"name": "first", "operators": ["minhash"], "pool": pool}]
    recipe = write_recipe("text", scores=scores)
    write = Storage.write
    copies = {}
    add_text("a", None)

    # A copy of the workspace in the middle of a run is what a kill would leave.
    def copy_and_write(storage, path, data):
        folder = path.rpartition("/")[0]
        if storage.exists("samples/s/_table.json") and not folder.startswith(("leases", "runs")):
            write(storage, path, data)
            if folder not in copies and ("/_" in folder or "/v-" in folder):
                with suppress(shutil.Error):  # Another thread may remove a file meanwhile.
                    copies[folder] = shutil.copytree("workspace", f"copy-{len(copies)}")
        else:
            write(storage, path, data)

    with monkeypatch.context() as patch:
        patch.setattr(Storage, "write", copy_and_write)
        update()
    # At least one copy has packs with an index.
    assert any(folder.endswith("/versions") for folder in copies)
    # At least one copy has the units of unfinished scores.
    assert {folder.partition("/")[0] for folder in copies if "/_units" in folder} >= {"scores"}

    # Restore each copy, run `forget`, and check that no file contains the sample.
    for copy in copies.values():
        shutil.rmtree("workspace")
        shutil.move(copy, "workspace")
        recipe.storage.remove("leases")
        forget_and_search(recipe.storage, "table_row = 'a.jsonl#0'", {"samples"})


@pytest.mark.nightly
def test_a_removal_killed_at_any_change_resumes_to_the_same_tables(monkeypatch, rows_of):
    """A copy of the workspace before a change is what kill -9 would leave."""
    monkeypatch.setattr(counts, "MAX_EXACT_ROWS", 0)
    storage = write_recipe("conversation", **SMALL_IMAGES).storage
    copies = {}
    for name in "ab":
        add_conversation(name, None)
    update()
    export_dataset(nextscale.load_recipe("d.yaml"))
    removal = select_samples(storage, "table_row = 'a.jsonl#0'", [], with_copies=False)
    add_answers(storage, removal.samples)

    # Copy once per combination of operation, top-level folder and file suffix.
    def copy_before(change):
        def run(storage, path, *data):
            relative = storage.path(path).partition("/workspace/")[2]
            kind = (change, relative.partition("/")[0], Path(path).suffix)
            is_new = kind not in copies and kind[1] not in ("leases", "captions", "scores")
            if is_new and Path("workspace/removal.json").exists():
                copies[kind] = shutil.copytree("workspace", f"copy-{len(copies)}", symlinks=True)
            change(storage, path, *data)

        return run

    with monkeypatch.context() as patch:
        patch.setattr(Storage, "write", copy_before(Storage.write))
        patch.setattr(Storage, "remove", copy_before(Storage.remove))
        assert main(["forget", "d.yaml", "--where", "table_row = 'a.jsonl#0'"]) == 0
    assert {kind for _, kind, _ in copies} >= {"samples", "packs", "answers", "exports"}
    expected = rows_of(storage)

    # In each copy, `forget` without a condition finishes the pending removal.
    for kind, copy in copies.items():
        shutil.rmtree("workspace")
        shutil.move(copy, "workspace")
        storage.remove("leases")
        assert main(["forget", "d.yaml"]) == 0
        assert find_remains(storage, removal) == [], kind
        assert rows_of(storage) == expected, kind


@pytest.mark.parametrize("max_flat_packs", [0, pytest.param(100, marks=pytest.mark.nightly)])
def test_verification_on_ray_and_s3_reports_only_the_file_with_a_trace(
    ray_session, s3, monkeypatch, max_flat_packs, capsys
):
    recipe = write_recipe("text", workspace=f"{s3}/workspace")
    add_text("a", None)
    with monkeypatch.context() as patch:
        # The tables are built in this process, so that only the removal uses Ray.
        patch.setattr(session, "is_ray_open", lambda: False)
        patch.setattr(index, "MAX_FLAT_PACKS", max_flat_packs)
        update()

    # `forget` does not edit notes.txt, so its verification finds the key and exits with 1.
    [(key,)] = query(recipe, "SELECT key FROM samples WHERE table_row = 'a.jsonl#0'")
    recipe.storage.write("notes.txt", key.encode())
    assert main(["forget", "d.yaml", "--where", "table_row = 'a.jsonl#0'", "--verify"]) == 1
    # The pattern captures the name of each file that is reported to contain the sample.
    assert re.findall("removed sample: .*/(.*)", capsys.readouterr().out) == ["notes.txt"]


class CountedFile(io.FileIO):
    def read(self, size=-1):
        data = super().read(size)
        self.counts[self.name] += len(data)
        return data


@pytest.mark.nightly
def test_only_the_files_of_a_sample_are_read_and_written(monkeypatch):
    monkeypatch.setattr(write_shards, "PACKS_PER_SHARD", 8)
    monkeypatch.setattr(part_files, "ROW_GROUP_ROWS", 50)
    # Write eight files of 150 random texts. Two files form a part of 300 samples.
    for name in "abcdefgh":
        texts = (" ".join(digest(name, str(n), str(i)) for i in range(20)) for n in range(150))
        write_rows(name, *({"text": text} for text in texts))
    recipe = write_recipe("text", pack={"packing": {"tokens_per_pack": 4096}})
    storage = recipe.storage
    root = f"{recipe.storage.root}/"
    update()
    remains = find_remains(
        storage, select_samples(storage, "table_row = 'c.jsonl#0'", [], with_copies=False)
    )
    before = {path: (size, version) for path, size, version in storage.find()}

    # Record what the removal reads.
    bytes_read = Counter()
    fully_read_paths = set()
    original_read = Storage.read
    original_read_table = Storage.read_table

    def open_counted(path):
        file = CountedFile(path)
        file.counts = bytes_read
        return file

    def read_bytes(storage, path, *arguments, **options):
        fully_read_paths.add(path)
        return original_read(storage, path, *arguments, **options)

    def read_table(storage, path, *arguments):
        fully_read_paths.add(path)
        return original_read_table(storage, path, *arguments)

    monkeypatch.setattr(pa, "OSFile", open_counted)
    monkeypatch.setattr(Storage, "read", read_bytes)
    monkeypatch.setattr(Storage, "read_table", read_table)
    assert main(["forget", "d.yaml", "--where", "table_row = 'c.jsonl#0'"]) == 0

    # This keeps the data files among the paths, without indexes.
    def data(paths):
        data_paths = (
            p for p in paths if p.endswith((*PARQUET_SUFFIXES, ".tar")) and "/current." not in p
        )
        return {path for path in data_paths if "index" not in path and "/_state/" not in path}

    # Only the files that contain the sample are read in full and rewritten.
    after = {path: (size, version) for path, size, version in storage.find()}
    changed = data(path for path in before if after.get(path) != before[path])
    assert changed == data(remains)
    assert data(fully_read_paths) == {
        path for path in changed if part_files.WITHOUT_MEDIA not in path
    }
    assert len(data(path for path in after if before.get(path) != after[path])) == len(changed)

    # Only one of the many shards is rewritten.
    shards = [path for path in before if path.endswith(".tar")]
    assert (len(changed & {*shards}), len(shards) > 4) == (1, True)
    # Of other parts, Arrow reads the last 64 KiB with the footer, and some ids.
    other_parts = [path for path in data(before) - changed if path.startswith("samples/s/_parts")]
    other_parts += [path for path in data(before) - changed if path.startswith("tokens/")]
    # Some parts must exceed the limit below, or reading them in full would go unnoticed.
    large_parts = [path for path in other_parts if before[path][0] > 150_000]
    assert large_parts
    for path in other_parts:
        # The 300 samples of a part are also searched by their `content_hash`.
        # An id has 32 characters, and a content hash has 64.
        bytes_per_row = 32 + 64 if path.startswith("samples/") else 32
        assert bytes_read[root + path] < (64 << 10) + 300 * bytes_per_row


@pytest.mark.nightly
def test_a_later_verification_finds_traces_of_an_already_removed_key(capsys):
    add_text("a", None)
    recipe = write_recipe("text")
    storage = recipe.storage
    update()
    [(key,)] = query(recipe, "SELECT min(key) FROM samples")
    Path("ids.txt").write_text(f"{key}\n")
    # The note contains the sample's id, which only `--verify` searches for in such files.
    storage.write("notes.txt", sample_id("s", key).encode())
    command = ["forget", "d.yaml", "--ids", "ids.txt"]
    assert main(command) == 0
    assert main([*command, "--verify"]) == 1
    assert "notes.txt" in capsys.readouterr().out
    storage.remove("notes.txt")
    assert main([*command, "--verify"]) == 0
    output = capsys.readouterr().out
    assert "removed:" in output
    assert "--verify" not in output  # Only a result without verification recommends it.


@pytest.mark.parametrize("num_others", [0, 200])
def test_large_files_are_searched_in_pieces(monkeypatch, num_others):
    """With more than `_FEW_NAMES` (100) ids, the search skips its substring shortcut."""
    monkeypatch.setattr(proof, "PIECE_BYTES", 64)
    monkeypatch.setattr(proof, "_MARGIN_BYTES", 40)
    monkeypatch.setattr(proof, "TASK_BYTES", 1000)
    storage = Storage("workspace")
    id_ = digest("sample")
    nothing = frozenset()
    # The offsets move each text across the boundaries of the 64-byte pieces.
    for offset in range(0, 140, 3):
        # The files in "other" contain the key only inside a longer name, so they must not match.
        for name, text in (("id", id_), ("key", "a/1.jpg"), ("other", "aa/1.jpgs")):
            storage.write(f"{name}/{offset}", b" " * offset + text.encode() + b" " * 70)
    ids = frozenset([id_, *(digest(str(number)) for number in range(num_others))])
    # The removal has sample ids and one key, but no documents, files or hashes.
    remains = find_remains(storage, Removal(ids, nothing, nothing, frozenset(["a/1.jpg"]), nothing))
    assert remains == [path for path, _, _ in storage.find() if not path.startswith("other")]
