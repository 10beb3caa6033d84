"""Samples that are removed on request leave no trace, and do not return."""

import errno
import json
import os
import shutil
import uuid
from collections import Counter
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.sql.catalog_file import write_catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten, leases
from nextscale.packing.packs import open_packs, read_pack
from nextscale.packing.reader import PackStream
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.mixtures.recipe import Mixture
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.run import curate
from nextscale.pipelines.stages.extract_codes.token_tables import token_phases
from nextscale.tools.commands.cli import main
from nextscale.tools.forget import forget as command
from nextscale.tools.forget.condition import METADATA
from nextscale.tools.forget.proof import find_remains
from nextscale.tools.forget.removal import Removal, load_pending, select_samples
from nextscale.tools.pages.html import render, write_page
from nextscale.tools.pages.templates import TEMPLATES
from nextscale.tools.workspace.verify import find_errors, load_phase
from tests.pipelines.conftest import stored_mixture
from tests.pipelines.projects import index_clips, save_image, stored_pack_table
from tests.small_tokenizer import write_small_tokenizer
from tests.synthetic_videos import write_coloured_shots

ANNA = "key LIKE 'anna/%'"
FORGET = ["forget", "--keep-copies"]  # Ben's near-duplicate stays.


def errors_in(storage, packs):
    """Verify packs without the Ray session that the command would start."""
    return list(find_errors(storage, load_phase(storage, packs), Counter()))


def write_images(photos, root):
    """Write images with captions. Two of them are Anna's, and Ben has a near-duplicate of one."""
    for number, path in enumerate(sorted(photos.glob("*.[jp][pn]g"))[:5]):
        owner = root / ("anna" if number in (1, 3) else "ben")
        owner.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, owner)
        (owner / f"{path.stem}.txt").write_text(f"The caption of image number {number}.")
    copied = min((root / "anna").glob("*.[jp][pn]g"))
    (root / "ben" / f"copy{copied.suffix}").write_bytes(copied.read_bytes() + b"\0")
    return root


def write_recipe(folder, images, tokenizer):
    path = folder / "photos.yaml"
    path.write_text(f"""
dataset: photos
workspace: {folder}/workspace
sources: [{{name: a, kind: folder, path: {images}, part_rows: 4}}]
scores: [{{name: heuristics, operators: [perceptual_hash, clarity]}}]
duplicates: {{}}
documents: {{level: 64}}
tokenizer: {{use: nextscale, weights: {tokenizer}}}
tokenize: {{}}
pack: {{packing: {{tokens_per_pack: 80}}}}
""")
    return str(path)


def update(recipe_file):
    """Update all tables, and return the number of computed rows."""
    recipe = load_recipe(recipe_file)
    before = set(recipe.storage.names("runs"))
    documents = curate(recipe)
    tokens = [materialize(recipe.storage, phase) for phase in token_phases(recipe, documents)]
    materialize(recipe.storage, stored_pack_table(recipe, *tokens))
    write_catalog(recipe.storage)
    new = set(recipe.storage.names("runs")) - before
    records = [recipe.storage.read_json(f"runs/{name}") for name in new]
    return sum(record.get("rows_computed", 0) for record in records)


def copy_workspace(recipe_file, folder):
    """Copy a recipe and its workspace to a folder, and return the new recipe's path."""
    original = Path(recipe_file)
    workspace = original.parent / "workspace"
    shutil.copytree(workspace, folder / "workspace", symlinks=True)
    copy = folder / original.name
    copy.write_text(original.read_text().replace(str(workspace), str(folder / "workspace")))
    return str(copy)


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory):
    path = tmp_path_factory.mktemp("tokenizer") / "small.safetensors"
    write_small_tokenizer(path)
    return path


@pytest.fixture
def images(photos, tmp_path):
    return write_images(photos, tmp_path / "images")


@pytest.fixture
def recipe_file(images, tokenizer, tmp_path):
    return write_recipe(tmp_path, images, tokenizer)


@pytest.fixture(scope="module")
def packed_once(photos, tokenizer, tmp_path_factory):
    folder = tmp_path_factory.mktemp("packed")
    recipe_file = write_recipe(folder, write_images(photos, folder / "images"), tokenizer)
    update(recipe_file)
    return recipe_file


@pytest.fixture
def packed_recipe(packed_once, tmp_path):
    """The path of a recipe with all its tables. Tests may change them, but not the source."""
    return copy_workspace(packed_once, tmp_path)


@pytest.fixture(scope="module")
def outdated_packs(photos, tokenizer, tmp_path_factory):
    """Pack the images, delete one of Anna's from the source, and update the tables.

    Returns the recipe's path, the deleted key, and the removal of both of Anna's samples.
    """
    folder = tmp_path_factory.mktemp("outdated")
    images = write_images(photos, folder / "images")
    path = Path(write_recipe(folder, images, tokenizer))
    # With `outdated: keep`, the packs keep the documents of deleted samples.
    path.write_text(path.read_text().replace("\npack: {", "\npack: {outdated: keep, "))
    update(path)
    removal = select_samples(load_recipe(path).storage, ANNA, [], with_copies=False)
    deleted = max((images / "anna").glob("*.[jp][pn]g"))
    deleted.unlink()
    update(path)
    return path, f"anna/{deleted.name}", removal


def rows(storage, sql):
    with catalog.connect(storage) as con:
        return con.execute(sql).fetchall()


def documents_in(packs):
    return [d.doc_id for i in range(packs.num_packs) for d in read_pack(packs, i).documents]


@pytest.mark.integration
def test_forgotten_samples_leave_all_tables_and_packs_and_do_not_return(
    recipe_file, images, capsys
):
    assert update(recipe_file) > 0
    storage = load_recipe(recipe_file).storage
    table_names = ["samples", "scores", "decisions", "captions", "documents", "tokens"]
    counts_before = {
        name: rows(storage, f"SELECT count(*) FROM {name}")[0][0] for name in table_names
    }

    # Before the removal, the search finds Anna's two samples in the tables and the packs.
    removal = select_samples(storage, ANNA, [], with_copies=False)
    assert len(removal.samples) == 2
    folders_with_remains = {path.partition("/")[0] for path in find_remains(storage, removal)}
    assert folders_with_remains >= {*table_names} - {"scores"} | {"packs", "duplicates"}

    # Start a training reader, and create reports and a mixture before the removal.
    packs = open_packs(storage.path("packs/photos-64"))
    packed_ids = documents_in(packs)
    assert 2 < packs.num_packs < len(packed_ids)  # Several packs remain to be read.
    reader = iter(PackStream(packs, prefetch=0))
    streamed_packs = [next(reader)]
    for name in ("report.html", "report-what-if.html"):
        write_page(storage.path(name), render(TEMPLATES, "page.html"))
    components = [{"name": "photos", "tokens": "photos-64", "share": 1}]
    packing = {"tokens_per_pack": 80}
    mixture = {"name": "mix", "workspace": storage.root, "components": components}
    mixture |= {"packing": packing, "num_tokens": 120}
    stored_mixture(build(Mixture, mixture)).materialize(storage)

    # A dry run lists the affected rows, and changes nothing.
    assert main([*FORGET, recipe_file, "--where", ANNA, "--dry-run"]) == 0
    printed = capsys.readouterr()
    assert "scores/a/heuristics            2 rows" in printed.out
    assert "--dry-run" in printed.err
    assert rows(storage, "SELECT count(*) FROM samples") == [(counts_before["samples"],)]

    # The real run removes Anna's two samples everywhere.
    assert main([*FORGET, recipe_file, "--where", ANNA, "--verify"]) == 0
    output = capsys.readouterr().out
    assert "removed:" in output
    assert "--verify" not in output  # Only a result without verification recommends it.
    assert list(find_remains(storage, removal)) == []
    assert not storage.exists("report.html")
    assert not storage.exists("report-what-if.html")  # No command writes this page any more.
    for name in table_names:
        assert rows(storage, f"SELECT count(*) FROM {name}") == [(counts_before[name] - 2,)]
    # A running training job sees the same packs without two of the documents.
    streamed_packs += reader
    assert [pack.index for pack in streamed_packs] == list(range(packs.num_packs))
    streamed_ids = {d.doc_id for pack in streamed_packs[1:] for d in pack.documents}
    assert streamed_ids.isdisjoint(removal.documents)
    remaining_ids = documents_in(open_packs(storage.path("packs/photos-64")))
    assert remaining_ids == [id_ for id_ in packed_ids if id_ not in removal.documents]
    assert len(remaining_ids) == len(packed_ids) - 2

    for name in ("photos-64", "mix"):
        assert errors_in(storage, name) == []

    # The source still contains them, so their tombstones are indexed and pass the scores.
    assert update(recipe_file) == 2 + 2
    assert errors_in(storage, "photos-64") == []

    # A new image is processed incrementally.
    (images / "ben" / "new.txt").write_text("A new image.")
    Image.fromarray(np.random.default_rng(0).integers(0, 255, (300, 300, 3), np.uint8)).save(
        images / "ben" / "new.png"
    )
    # It has one row each in samples, scores, captions, documents and tokens.
    assert update(recipe_file) == 5
    assert rows(storage, f"SELECT count(*) FROM samples WHERE {ANNA}") == [(0,)]
    # Two samples were removed, and one was added.
    assert rows(storage, "SELECT count(*) FROM duplicates_perceptual") == [
        (counts_before["samples"] - 1,)
    ]


def files_in(folder):
    return {str(p.relative_to(folder)): p.read_bytes() for p in folder.rglob("*") if p.is_file()}


@pytest.mark.integration
def test_user_files_survive_if_the_project_folder_is_the_workspace(
    recipe_file, images, tmp_path, capsys
):
    """This also holds in folders whose names nextscale uses, such as `media` and `samples`."""
    path = Path(recipe_file)
    path.write_text(path.read_text().replace(f"{tmp_path}/workspace", str(tmp_path)))
    key = f"anna/{min((images / 'anna').glob('*.[jp][pn]g')).name}"
    (images / "list.csv").write_text(f"{key}\n")  # Files of the source may name its samples.
    (tmp_path / "ids.txt").write_text(f"{key}\n")

    # The user's files resemble files of nextscale in their names or folders.
    storage = Storage(str(tmp_path))
    for name in (
        *("my_notes.html", "draft.tmp-1.txt", "media/intro.mp4", "indexes/photos/books.txt"),
        *("videos/cats/1.mp4", "samples/a/notes.txt", "documents/tax/2025.parquet"),
        *("media/lance/_versions/1.manifest", "videos/cats/export-202612011200.parquet"),
        *(f"{folder}/{uuid.uuid4()}.parquet" for folder in ("media", "documents/tax")),
        *("videos/cats/export-202612011200.pq", f"documents/tax/{uuid.uuid4()}.pq"),
        *("responses/survey.csv", f"other/tokens/x/1.parquet.tmp-{0:032x}"),
    ):
        storage.write(name, b"of the user")
    user_files = files_in(tmp_path)

    # Create the workspace's own files, which a removal may delete.
    update(recipe_file)
    write_page(storage.path("report.html"), render(TEMPLATES, "page.html"))
    derived_files = [f"tokens/photos-64/1.parquet.tmp-{0:032x}", "indexes/photos/_index.json"]
    for name in derived_files:
        storage.write(name, b"{}")
    before = files_in(tmp_path)
    command = [*FORGET, recipe_file, "--ids", storage.path("ids.txt")]

    # A dry run changes nothing. After its heading, each line starts with an affected path.
    assert main([*command, "--dry-run"]) == 0
    listed_paths = [line.split()[0] for line in capsys.readouterr().out.splitlines()[1:]]
    assert files_in(tmp_path) == before

    # The real run deletes derived files, and only those that the dry run has listed.
    assert main([*command, "--verify"]) == 0
    deleted = before.keys() - files_in(tmp_path).keys()
    assert deleted >= {"report.html", *derived_files}
    assert [name for name in deleted if not name.startswith(tuple(listed_paths))] == []

    # Garbage collection and the report writer leave the user's files alone too.
    assert main(["workspace", "gc", "-w", recipe_file, "--days", "0"]) == 0
    assert files_in(tmp_path).items() >= user_files.items()
    with pytest.raises(ConfigError, match="not a page of nextscale"):
        write_page(storage.path("my_notes.html"), render(TEMPLATES, "page.html"))


@pytest.mark.integration
@pytest.mark.parametrize("other", ["cats/2.jpg", "my 2.jpg", "2.jpg"])
def test_the_key_of_another_sample_does_not_count_as_a_trace(tmp_path, other):
    for seed, name in enumerate(("a/2.jpg", f"b/{other}")):
        save_image(tmp_path / name, seed)
    path = tmp_path / "photos.yaml"
    path.write_text(f"""
dataset: photos
workspace: {tmp_path}/workspace
sources:
  - {{name: a, kind: folder, path: {tmp_path}/a}}
  - {{name: b, kind: folder, path: {tmp_path}/b}}
scores: [{{name: hashes, operators: [perceptual_hash]}}]
documents: {{level: 64}}
""")
    recipe = load_recipe(path)
    curate(recipe)
    removal = select_samples(recipe.storage, "source = 'a'", [], with_copies=False)

    # The other sample's key contains the removed key "2.jpg", but verification must pass.
    recipe.storage.write("rows.json", json.dumps({"key": other}).encode())
    assert main(["forget", str(path), "--where", "source = 'a'", "--verify"]) == 0

    # The path of the removed file is a trace, unless the remaining sample has the same key.
    recipe.storage.write("rows.json", json.dumps([other, f"{tmp_path}/a/2.jpg"]).encode())
    assert list(find_remains(recipe.storage, removal)) == ["rows.json"] * (other != "2.jpg")


@pytest.mark.integration
def test_a_removal_respects_leases_finds_copies_and_cleans_balancing_records(recipe_file, capsys):
    # With this cap, the record of the decisions names the last kept image of each owner.
    with open(recipe_file, "a") as file:
        file.write('decide: {balance: {by: "left(key, 4)", cap: 1}}\n')
    update(recipe_file)
    recipe = load_recipe(recipe_file)
    storage = recipe.storage

    # A run that is between two of its tables blocks the removal.
    with leases.use_workspace(storage):
        assert main([*FORGET, recipe_file, "--where", ANNA]) == 2
    assert str(os.getpid()) in capsys.readouterr().err  # The error names the lease's owner.
    assert load_pending(storage) is None

    # A dry run does not need the lease.
    with leases.hold(storage, leases.REMOVAL, "", pytest.fail):
        assert main([*FORGET, recipe_file, "--where", ANNA, "--dry-run"]) == 0

    # Anna has two images, and Ben's near-duplicate is the third sample.
    without_copies = select_samples(storage, ANNA, [], with_copies=False)
    assert len(without_copies.hashes) == 2
    assert len(select_samples(storage, ANNA, [], with_copies=True).samples) == 3
    assert main([*FORGET, recipe_file, "--where", ANNA, "--verify"]) == 0


@pytest.mark.integration
def test_a_removal_stays_pending_until_its_verification_passes(packed_recipe, tmp_path, capsys):
    storage = load_recipe(packed_recipe).storage
    [(anna_key,), *_] = rows(storage, f"SELECT key FROM samples WHERE {ANNA}")
    # `forget` does not edit this file, so its verification finds the key and exits with 1.
    storage.write("notes.csv", f"key\n{anna_key}\n".encode())
    # After a failed verification, the request is verified again even without `--verify`.
    for options in (["--verify"], []):
        assert main([*FORGET, packed_recipe, "--where", ANNA, *options]) == 1
        output = capsys.readouterr().out
        assert "notes.csv" in output
        assert "removed:" not in output

    # A new request is still carried out, which leaves three of the six samples.
    assert main([*FORGET, packed_recipe, "--where", "key LIKE 'ben/copy%'"]) == 1
    assert rows(storage, "SELECT count(*) FROM samples") == [(3,)]

    # Once the note is deleted, even a request without matches finishes the earlier ones.
    storage.remove("notes.csv")
    assert main([*FORGET, packed_recipe, "--where", "key = 'nobody'"]) == 2
    assert load_pending(storage) is None

    # A list may name samples that are already removed, and may be submitted twice.
    [(ben_key,), *_] = rows(storage, "SELECT key FROM samples")
    (tmp_path / "ids.txt").write_text(f"{anna_key}\n{ben_key}\n")
    for _ in range(2):
        assert main([*FORGET, packed_recipe, "--ids", str(tmp_path / "ids.txt"), "--verify"]) == 0
        assert rows(storage, "SELECT count(*) FROM samples") == [(2,)]


@pytest.mark.integration
def test_samples_whose_files_were_already_deleted_are_removed_too(outdated_packs, tmp_path):
    """They have left the tables, but not the packs and the earlier versions."""
    original_recipe, _, removal = outdated_packs
    recipe_file = copy_workspace(original_recipe, tmp_path)
    storage = load_recipe(recipe_file).storage
    assert main([*FORGET, recipe_file, "--where", ANNA, "--verify"]) == 0
    assert list(find_remains(storage, replace(removal, hashes=frozenset()))) == []
    # Ben's three captioned images remain.
    assert len(documents_in(open_packs(storage.path("packs/photos-64")))) == 3


@pytest.mark.integration
@pytest.mark.parametrize("option", ["--where", "--ids"])
def test_a_sample_that_remains_only_in_the_packs_is_removed(outdated_packs, tmp_path, option):
    original_recipe, deleted_key, _ = outdated_packs
    recipe_file = copy_workspace(original_recipe, tmp_path)
    # Expire the earlier versions of the tables, which still have the deleted image.
    assert main(["workspace", "gc", "-w", recipe_file, "--days", "0"]) == 0
    (tmp_path / "ids.txt").write_text(deleted_key)
    value = ANNA if option == "--where" else str(tmp_path / "ids.txt")
    assert main([*FORGET, recipe_file, option, value, "--verify"]) == 0
    packs = open_packs(load_recipe(recipe_file).storage.path("packs/photos-64"))
    # Of five documents, the condition matches both of Anna's, and the list names only one.
    assert len(documents_in(packs)) == (3 if option == "--where" else 4)


@pytest.mark.integration
def test_a_packed_conversation_is_removed_although_a_rule_now_rejects_it(tokenizer, tmp_path):
    folder = tmp_path / "pairs"
    for seed in range(3):
        save_image(folder / f"{seed}.png", seed)
    # Each turn is (instruction, group, turn number). `files` has its input and output image.
    turns = [("secret one", "x", 1), ("secret two", "x", 2), ("other", "y", 3)]
    files = {1: ("0.png", "1.png"), 2: ("1.png", "2.png"), 3: ("2.png", "0.png")}
    lines = [
        {"a": files[turn][0], "b": files[turn][1], "instruction": text, "g": group, "t": turn}
        for text, group, turn in turns
    ]
    (folder / "t.jsonl").write_text("\n".join(map(json.dumps, lines)))
    path = tmp_path / "pairs.yaml"
    path.write_text(f"""
media: pair
dataset: p
workspace: {tmp_path}/workspace
sources: [{{name: s, kind: pairs, path: {folder}, columns: {{images: [a, b], group: g, turn: t}}}}]
scores: [{{name: h, operators: [clarity]}}]
documents: {{level: 64}}
tokenizer: {{use: nextscale, weights: {tokenizer}}}
tokenize: {{}}
pack: {{packing: {{tokens_per_pack: 8192}}}}
""")
    update(path)
    packs = str(tmp_path / "workspace/packs/p-64")
    # The groups x and y form one document each.
    assert len(documents_in(open_packs(packs))) == 2

    # The new rule rejects group x, but the packs are not updated.
    rule = {"name": "r", "keep": "caption = 'other'"}
    curate(load_recipe(path, {"decide.rules": [rule]}))
    options = ["--where", "caption LIKE 'secret%'", "--keep-copies", "--verify"]
    assert main(["forget", str(path), *options]) == 0
    assert len(documents_in(open_packs(packs))) == 1


@pytest.mark.integration
def test_runs_are_refused_until_a_pending_removal_is_finished(packed_recipe, capsys):
    storage = load_recipe(packed_recipe).storage
    # Saving a removal without running it imitates an interrupted `forget`.
    select_samples(storage, ANNA, [], with_copies=False).save(storage)
    assert main(["status", packed_recipe]) == 0
    assert forgotten.UNFINISHED.replace("RECIPE", packed_recipe) in capsys.readouterr().out
    assert main(["pack", packed_recipe]) == 2
    assert "nextscale forget" in capsys.readouterr().err

    # `forget` without a condition finishes the pending removal.
    assert main([*FORGET, packed_recipe, "--verify"]) == 0
    forgotten.require_finished(storage)


@pytest.mark.integration
def test_all_samples_of_a_file_or_a_pack_can_be_removed(tmp_path):
    """The file's name remains because the source still contains it, and an empty pack is valid."""
    for name, count in (("00000.jsonl", 20), ("00001.jsonl", 3)):
        lines = [json.dumps({"text": f"Line {i} of {name} is a text."}) for i in range(count)]
        (tmp_path / "texts").mkdir(exist_ok=True)
        (tmp_path / "texts" / name).write_text("\n".join(lines))
    path = tmp_path / "texts.yaml"
    path.write_text(f"""
media: text
dataset: texts
workspace: {tmp_path}/texts-workspace
sources: [{{name: a, kind: jsonl, path: {tmp_path}/texts}}]
decide: {{rules: [{{name: long, keep: num_chars > 5}}]}}
tokenize: {{}}
pack: {{packing: {{tokens_per_pack: 64}}}}
""")
    update(path)
    storage = load_recipe(path).storage

    # Remove all samples of the second file, and then all samples of the first pack.
    [(pack,)] = rows(storage, "SELECT min(pack) FROM pack_plan")
    documents_sql = f"SELECT doc_id FROM pack_plan WHERE pack = {pack}"
    ids = rows(storage, f"SELECT sample_ids[1] FROM documents WHERE doc_id IN ({documents_sql})")
    for where in ("uri = '00001.jsonl'", f"sample_id IN ({', '.join(repr(i) for (i,) in ids)})"):
        assert main(["forget", str(path), "--where", where, "--verify"]) == 0
    # At least one pack now has no documents.
    assert 0 in open_packs(storage.path("packs/texts-256")).index["num_documents"].to_pylist()
    # The two files have 20 + 3 lines.
    num_computed = update(path)
    [(num_forgotten,)] = rows(storage, "SELECT count(*) FROM results WHERE reason = 'forgotten'")
    assert num_computed == 23 + num_forgotten  # Both files are indexed, and no text is scored.
    assert errors_in(storage, "texts-256") == []


def test_a_removed_video_leaves_a_tombstone_instead_of_its_clip(tmp_path):
    """A tombstone is a placeholder row that marks a removed sample."""
    (tmp_path / "videos").mkdir()
    write_coloured_shots(tmp_path / "videos/long.mp4", (3,))
    write_coloured_shots(tmp_path / "videos/short.mp4", (1,))
    path = tmp_path / "clips.yaml"
    path.write_text(f"""
media: video
dataset: clips
workspace: {tmp_path}/workspace
sources: [{{name: a, kind: folder, path: {tmp_path}/videos}}]
clips: {{shots: {{}}}}
""")
    recipe = load_recipe(str(path))
    [before] = index_clips(recipe)
    assert main(["forget", str(path), "--where", "uri = 'long.mp4'", "--verify"]) == 0
    [after] = index_clips(recipe)
    assert after.num_rows == before.num_rows
    [(tombstone,), other] = rows(recipe.storage, "SELECT uri FROM samples ORDER BY uri")
    assert tombstone.startswith(forgotten.TOMBSTONE)
    assert other == ("short.mp4",)


@pytest.mark.parametrize(
    ("text", "is_found"),
    [
        ("000000001.target.npy", False),  # This member of a pack contains "00001.tar".
        ("b.jsonl#27", False),
        ('["b.jsonl#2"]', True),
        ("/data/00001.tar", True),
        (json.dumps("Zoë.jpg"), True),
    ],
)
def test_the_search_matches_keys_only_as_whole_names(tmp_path, text, is_found):
    storage = Storage(str(tmp_path))
    storage.write("rows.txt", text.encode())
    nothing = frozenset()
    keys = frozenset(["00001.tar", "b.jsonl#2", "Zoë.jpg"])
    # The removal has only keys: no sample ids, documents, files or hashes.
    removal = Removal(nothing, nothing, nothing, keys, nothing)
    assert bool(list(find_remains(storage, removal))) == is_found


@pytest.mark.integration
def test_earlier_versions_without_the_samples_are_kept(recipe_file, images):
    [anna, *others] = sorted((images / "anna").glob("*.[jp][pn]g"))
    anna_files = {path: path.read_bytes() for path in (anna, *others)}
    # Create a first version without Anna's images, and then restore them.
    for path in anna_files:
        path.unlink()
    update(recipe_file)
    for path, data in anna_files.items():
        path.write_bytes(data)
    update(recipe_file)
    storage = load_recipe(recipe_file).storage
    versions = storage.names("samples/a/_versions")
    assert versions
    assert main([*FORGET, recipe_file, "--where", ANNA, "--verify"]) == 0
    assert storage.names("samples/a/_versions") == versions


@pytest.mark.integration
def test_an_interrupted_removal_can_be_resumed(packed_recipe, monkeypatch):
    """Stop before 12 evenly spaced writes or deletions, and resume each time."""
    recipe = load_recipe(packed_recipe)
    removal = select_samples(recipe.storage, ANNA, [], with_copies=False)
    backup = recipe.storage.path() + "-saved"
    shutil.copytree(recipe.workspace, backup)

    class Killed(BaseException):
        pass

    # The removal is killed when this countdown reaches zero.
    countdown = [10**9]

    def counted(method):
        def run(*args, **kwargs):
            countdown[0] -= 1
            if not countdown[0]:
                raise Killed
            return method(*args, **kwargs)

        return run

    with monkeypatch.context() as patch:
        patch.setattr(Storage, "write", counted(Storage.write))
        patch.setattr(Storage, "remove", counted(Storage.remove))
        # An uninterrupted removal counts the writes and deletions.
        command.forget(recipe, removal)
        num_changes = 10**9 - countdown[0]
        for stop in np.linspace(2, num_changes, 12, dtype=int):
            shutil.rmtree(recipe.workspace)
            shutil.copytree(backup, recipe.workspace)
            countdown[0] = int(stop)
            with pytest.raises(Killed):
                command.forget(recipe, removal)
            countdown[0] = 10**9
            pending = load_pending(recipe.storage)
            command.forget(recipe, pending or removal)
            assert list(find_remains(recipe.storage, removal)) == []
            packs = open_packs(recipe.storage.path("packs/photos-64"))
            assert all(read_pack(packs, i) for i in range(packs.num_packs))


@pytest.mark.integration
def test_a_missing_or_empty_workspace_is_refused(recipe_file, capsys, tmp_path):
    """Exit status 2 means that the command is refused."""
    workspace = tmp_path / "workspace"
    assert main([*FORGET, recipe_file, "--where", ANNA]) == 2
    assert f"{workspace} does not exist" in capsys.readouterr().err
    assert not workspace.exists()

    workspace.mkdir()
    assert main([*FORGET, recipe_file, "--where", ANNA]) == 2
    assert "does not contain any samples" in capsys.readouterr().err


@pytest.mark.integration
def test_invalid_arguments_are_rejected_and_remove_nothing(packed_recipe, capsys, tmp_path):
    (tmp_path / "ids.txt").write_text("ben/copy.png\nnobody.jpg\n")
    for arguments, message in (
        ([], "--ids FILE"),
        (["--where", "owner = 'anna'"], "metadata->>'user'"),
        # DuckDB has a built-in `user`, so this condition is valid but matches nothing.
        (["--where", "user = 'anna'"], METADATA),
        (["--ids", str(tmp_path / "none")], os.strerror(errno.ENOENT)),
        (["--ids", str(tmp_path / "ids.txt")], "`nobody.jpg`"),
    ):
        assert main([*FORGET, packed_recipe, *arguments]) == 2
        assert message in capsys.readouterr().err
    assert not forgotten.exist(load_recipe(packed_recipe).storage)
