"""Samples that are removed on request leave no trace, and do not return."""

import json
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
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten, leases
from nextscale.infra.tables.records import load_record
from nextscale.packing.packs import open_packs, read_pack
from nextscale.packing.reader import PackStream
from nextscale.pipelines.commands.cli import main
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.pages.html import render, write_page
from nextscale.pipelines.pages.templates import TEMPLATES
from nextscale.pipelines.phases.curate.clips import index_clips
from nextscale.pipelines.phases.tokenize import token_phases
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.mixture import Mixture
from nextscale.pipelines.run import curate, pack_table
from nextscale.pipelines.workspace.forget import forget as command
from nextscale.pipelines.workspace.forget.proof import find_remains
from nextscale.pipelines.workspace.forget.removal import Removal, load_pending, select_samples
from nextscale.pipelines.workspace.verify.verify import find_errors, load_phase
from tests.pipelines.conftest import stored_mixture

ANNA = "key LIKE 'anna/%'"
FORGET = ["forget", "--keep-copies"]  # Ben's near-duplicate stays.


def errors_in(storage, packs):
    """Verify packs without the Ray session that the command would start."""
    return list(find_errors(storage, load_phase(storage, packs), Counter()))


@pytest.fixture
def images(photos, tmp_path):
    """Images with captions. Two of them are Anna's, and Ben has a near-duplicate of one."""
    root = tmp_path / "images"
    for number, path in enumerate(sorted(photos.glob("*.[jp][pn]g"))[:5]):
        owner = root / ("anna" if number in (1, 3) else "ben")
        owner.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, owner)
        (owner / f"{path.stem}.txt").write_text(f"The caption of image number {number}.")
    copied = min((root / "anna").glob("*.[jp][pn]g"))
    (root / "ben" / f"copy{copied.suffix}").write_bytes(copied.read_bytes() + b"\0")
    return root


@pytest.fixture
def recipe_file(images, tmp_path):
    path = tmp_path / "photos.yaml"
    path.write_text(f"""
dataset: photos
workspace: {tmp_path}/workspace
sources: [{{name: a, kind: folder, path: {images}, part_rows: 4}}]
scores: [{{name: heuristics, operators: [perceptual_hash, clarity]}}]
duplicates: {{}}
tokenize: {{}}
pack: {{packing: {{tokens_per_pack: 2048}}}}
""")
    return str(path)


@pytest.fixture
def update(recipe_file):
    """Update all tables, and return the number of computed rows."""

    def run(path=recipe_file):
        recipe = load_recipe(path)
        before = set(recipe.storage.names("runs"))
        documents = curate(recipe)
        tokens = [materialize(recipe.storage, phase) for phase in token_phases(recipe, documents)]
        materialize(recipe.storage, pack_table(recipe, *tokens))
        catalog.write_catalog(recipe.storage)
        new = set(recipe.storage.names("runs")) - before
        records = [recipe.storage.read_json(f"runs/{name}") for name in new]
        return sum(record.get("rows_computed", 0) for record in records)

    return run


def rows(storage, sql):
    with catalog.connect(storage) as con:
        return con.execute(sql).fetchall()


def documents_in(packs):
    return [d.doc_id for i in range(packs.num_packs) for d in read_pack(packs, i).documents]


@pytest.mark.integration
def test_forget(recipe_file, update, images, capsys):
    assert update() > 0
    storage = load_recipe(recipe_file).storage
    names = ["samples", "scores", "decisions", "captions", "documents", "tokens"]
    before = {name: rows(storage, f"SELECT count(*) FROM {name}")[0][0] for name in names}
    removal = select_samples(storage, ANNA, [], with_copies=False)
    assert len(removal.samples) == 2
    found = {path.partition("/")[0] for path in find_remains(storage, removal)}
    assert found >= {*names} - {"scores"} | {"packs", "duplicates"}
    packs = open_packs(storage.path("packs/photos-256"))
    packed = documents_in(packs)
    reader = iter(PackStream(packs, prefetch=0))
    read = [next(reader)]
    for name in ("report.html", "report-what-if.html"):
        write_page(storage.path(name), render(TEMPLATES, "page.html"))
    components = [{"name": "photos", "tokens": "photos-256", "share": 1}]
    packing = {"tokens_per_pack": 2048}
    mixture = {"name": "mix", "workspace": storage.root, "components": components}
    mixture |= {"packing": packing, "num_tokens": 3000}
    stored_mixture(build(Mixture, mixture)).materialize(storage)

    assert main([*FORGET, recipe_file, "--where", ANNA, "--dry-run"]) == 0
    assert "scores/a/heuristics            2 rows" in capsys.readouterr().out
    assert rows(storage, "SELECT count(*) FROM samples") == [(before["samples"],)]

    assert main([*FORGET, recipe_file, "--where", ANNA, "--verify"]) == 0
    assert "removed: no file of the workspace" in capsys.readouterr().out
    assert list(find_remains(storage, removal)) == []
    assert not storage.exists("report.html")
    assert not storage.exists("report-what-if.html")  # no command writes it any more
    for name in names:
        assert rows(storage, f"SELECT count(*) FROM {name}") == [(before[name] - 2,)]
    # A running training job sees the same packs without two of the documents.
    read += reader
    assert [pack.index for pack in read] == list(range(packs.num_packs))
    kept = {d.doc_id for pack in read[1:] for d in pack.documents}
    assert kept.isdisjoint(removal.documents)
    left = documents_in(open_packs(storage.path("packs/photos-256")))
    assert left == [id_ for id_ in packed if id_ not in removal.documents]
    assert len(left) == len(packed) - 2

    for name in ("photos-256", "mix"):
        assert errors_in(storage, name) == []

    # The source still contains them, so their tombstones are indexed and pass the scores.
    assert update() == 2 + 2
    assert errors_in(storage, "photos-256") == []
    (images / "ben" / "new.txt").write_text("A new image.")
    Image.fromarray(np.random.default_rng(0).integers(0, 255, (300, 300, 3), np.uint8)).save(
        images / "ben" / "new.png"
    )
    assert update() == 5  # samples, scores, captions, documents and tokens of the new image
    assert rows(storage, f"SELECT count(*) FROM samples WHERE {ANNA}") == [(0,)]
    assert rows(storage, "SELECT count(*) FROM duplicates_perceptual") == [(before["samples"] - 1,)]
    duplicates = load_record(storage, "duplicates/photos/perceptual")
    assert duplicates.metadata["searched"] == duplicates.parts[-1].num_rows < duplicates.num_rows


def files_in(folder):
    return {str(p.relative_to(folder)): p.read_bytes() for p in folder.rglob("*") if p.is_file()}


@pytest.mark.integration
def test_a_project_as_the_workspace(recipe_file, update, images, tmp_path, capsys):
    """The user's files stay, also in folders that have the names of ours."""
    path = Path(recipe_file)
    path.write_text(path.read_text().replace(f"{tmp_path}/workspace", str(tmp_path)))
    key = f"anna/{min((images / 'anna').glob('*.[jp][pn]g')).name}"
    (images / "list.csv").write_text(f"{key}\n")  # the source may name its samples
    (tmp_path / "ids.txt").write_text(f"{key}\n")
    storage = Storage(str(tmp_path))
    for name in (
        *("my_notes.html", "draft.tmp-1.txt", "media/intro.mp4", "indexes/photos/books.txt"),
        *("videos/cats/1.mp4", "samples/a/notes.txt", "documents/tax/2025.parquet"),
        *("media/lance/_versions/1.manifest", "videos/cats/export-202612011200.parquet"),
        *(f"{folder}/{uuid.uuid4()}.parquet" for folder in ("media", "documents/tax")),
        *("responses/survey.csv", f"other/tokens/x/1.parquet.tmp-{0:032x}"),
    ):
        storage.write(name, b"of the user")
    of_user = files_in(tmp_path)
    update()
    write_page(storage.path("report.html"), render(TEMPLATES, "page.html"))
    derived = [f"tokens/photos-256/1.parquet.tmp-{0:032x}", "indexes/photos/_index.json"]
    for name in derived:
        storage.write(name, b"{}")
    before = files_in(tmp_path)
    command = [*FORGET, recipe_file, "--ids", storage.path("ids.txt")]

    assert main([*command, "--dry-run"]) == 0
    listed = [line.split()[0] for line in capsys.readouterr().out.splitlines()[1:]]
    assert files_in(tmp_path) == before
    assert main([*command, "--verify"]) == 0
    deleted = before.keys() - files_in(tmp_path).keys()
    assert deleted >= {"report.html", *derived}
    assert [name for name in deleted if not name.startswith(tuple(listed))] == []
    assert main(["workspace", "gc", "-w", recipe_file, "--days", "0"]) == 0
    assert files_in(tmp_path).items() >= of_user.items()
    with pytest.raises(ConfigError, match="not a page of nextscale"):
        write_page(storage.path("my_notes.html"), render(TEMPLATES, "page.html"))


@pytest.mark.integration
@pytest.mark.parametrize("other", ["cats/2.jpg", "my 2.jpg", "2.jpg"])
def test_the_key_of_another_sample_is_not_a_remainder(photos, tmp_path, other):
    for name, photo in (("a/2.jpg", "china.jpg"), (f"b/{other}", "rocket.jpg")):
        Storage(str(tmp_path)).write(name, (photos / photo).read_bytes())
    path = tmp_path / "photos.yaml"
    path.write_text(f"""
dataset: photos
workspace: {tmp_path}/workspace
sources:
  - {{name: a, kind: folder, path: {tmp_path}/a}}
  - {{name: b, kind: folder, path: {tmp_path}/b}}
""")
    recipe = load_recipe(path)
    curate(recipe)
    removal = select_samples(recipe.storage, "source = 'a'", [], with_copies=False)
    recipe.storage.write("rows.json", json.dumps({"key": other}).encode())
    assert main(["forget", str(path), "--where", "source = 'a'", "--verify"]) == 0
    recipe.storage.write("rows.json", json.dumps([other, f"{tmp_path}/a/2.jpg"]).encode())
    assert list(find_remains(recipe.storage, removal)) == ["rows.json"] * (other != "2.jpg")


@pytest.mark.integration
def test_copies_leases_and_cut_offs(recipe_file, update, capsys):
    with open(recipe_file, "a") as file:  # the record names the last image of each owner
        file.write('decide: {balance: {by: "left(key, 4)", cap: 1}}\n')
    update()
    recipe = load_recipe(recipe_file)
    storage = recipe.storage
    with leases.use_workspace(storage):  # a run between two of its tables
        assert main([*FORGET, recipe_file, "--where", ANNA]) == 2
    assert "workspace is being updated by" in capsys.readouterr().err
    assert load_pending(storage) is None
    with leases.hold(storage, leases.REMOVAL, "", pytest.fail):
        assert main([*FORGET, recipe_file, "--where", ANNA, "--dry-run"]) == 0
    alone = select_samples(storage, ANNA, [], with_copies=False)
    assert len(alone.hashes) == 2
    assert len(select_samples(storage, ANNA, [], with_copies=True).samples) == 3
    assert main([*FORGET, recipe_file, "--where", ANNA, "--verify"]) == 0


@pytest.mark.integration
def test_a_request_after_an_unfinished_one(recipe_file, update, images, capsys):
    update()
    storage = load_recipe(recipe_file).storage
    [(anna,), *_] = rows(storage, f"SELECT key FROM samples WHERE {ANNA}")
    storage.write("notes.csv", f"key\n{anna}\n".encode())
    for options in (["--verify"], []):  # a request that has failed the search must pass it
        assert main([*FORGET, recipe_file, "--where", ANNA, *options]) == 1
        output = capsys.readouterr().out
        assert "notes.csv" in output
        assert "removed:" not in output
    assert main([*FORGET, recipe_file, "--where", "key LIKE 'ben/copy%'"]) == 1
    assert rows(storage, "SELECT count(*) FROM samples") == [(3,)]
    storage.remove("notes.csv")
    assert main([*FORGET, recipe_file, "--where", "key = 'nobody'"]) == 2
    assert load_pending(storage) is None  # the earlier requests are finished
    [(ben,), *_] = rows(storage, "SELECT key FROM samples")
    (images / "ids.txt").write_text(f"{anna}\n{ben}\n")
    for _ in range(2):
        assert main([*FORGET, recipe_file, "--ids", str(images / "ids.txt"), "--verify"]) == 0
        assert rows(storage, "SELECT count(*) FROM samples") == [(2,)]


@pytest.mark.integration
def test_samples_whose_files_were_deleted_before(recipe_file, update, images):
    """They have left the tables, but not the packs and the earlier versions."""
    path = Path(recipe_file)
    path.write_text(path.read_text().replace("\npack: {", "\npack: {outdated: keep, "))
    update()
    storage = load_recipe(recipe_file).storage
    removal = select_samples(storage, ANNA, [], with_copies=False)
    max((images / "anna").glob("*.[jp][pn]g")).unlink()
    update()
    assert main([*FORGET, recipe_file, "--where", ANNA, "--verify"]) == 0
    assert list(find_remains(storage, replace(removal, hashes=frozenset()))) == []
    assert len(documents_in(open_packs(storage.path("packs/photos-256")))) == 3  # of Ben


@pytest.mark.integration
@pytest.mark.parametrize("option", ["--where", "--ids"])
def test_a_sample_that_only_the_packs_have(recipe_file, update, images, option):
    path = Path(recipe_file)
    path.write_text(path.read_text().replace("\npack: {", "\npack: {outdated: keep, "))
    update()
    deleted = max((images / "anna").glob("*.[jp][pn]g"))
    deleted.unlink()
    update()
    assert main(["workspace", "gc", "-w", recipe_file, "--days", "0"]) == 0
    (path.parent / "ids.txt").write_text(f"anna/{deleted.name}")
    value = ANNA if option == "--where" else str(path.parent / "ids.txt")
    assert main([*FORGET, recipe_file, option, value, "--verify"]) == 0
    packs = open_packs(load_recipe(recipe_file).storage.path("packs/photos-256"))
    assert len(documents_in(packs)) == (3 if option == "--where" else 4)


@pytest.mark.integration
def test_a_conversation_that_a_rule_has_rejected_since(update, photos, tmp_path):
    folder = tmp_path / "pairs"
    folder.mkdir()
    for name in ("coffee.png", "chelsea.png"):
        shutil.copy(photos / name, folder)
    turns = [("secret one", "x", 1), ("secret two", "x", 2), ("other", "y", 3)]
    Image.open(folder / "coffee.png").rotate(180).save(folder / "turned.png")
    files = {1: ("coffee.png", "chelsea.png"), 2: ("chelsea.png", "turned.png")}
    files[3] = ("turned.png", "coffee.png")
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
tokenize: {{}}
pack: {{packing: {{tokens_per_pack: 8192}}}}
""")
    update(path)
    packs = str(tmp_path / "workspace/packs/p-256")
    assert len(documents_in(open_packs(packs))) == 2
    rule = {"name": "r", "keep": "caption = 'other'"}
    curate(load_recipe(path, {"decide.rules": [rule]}))
    options = ["--where", "caption LIKE 'secret%'", "--keep-copies", "--verify"]
    assert main(["forget", str(path), *options]) == 0
    assert len(documents_in(open_packs(packs))) == 1


@pytest.mark.integration
def test_runs_wait_for_an_unfinished_removal(recipe_file, update, capsys):
    update()
    storage = load_recipe(recipe_file).storage
    select_samples(storage, ANNA, [], with_copies=False).save(storage)
    assert main(["status", recipe_file]) == 0
    assert "is not finished" in capsys.readouterr().out
    assert main(["pack", recipe_file]) == 2
    assert "nextscale forget" in capsys.readouterr().err
    assert main([*FORGET, recipe_file, "--verify"]) == 0
    forgotten.require_finished(storage)


@pytest.mark.integration
def test_all_samples_of_a_file(update, tmp_path):
    """Its name remains, because the source still contains it, and an empty pack is valid."""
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
    [(pack,)] = rows(storage, "SELECT min(pack) FROM pack_plan")
    documents = f"SELECT doc_id FROM pack_plan WHERE pack = {pack}"
    ids = rows(storage, f"SELECT sample_ids[1] FROM documents WHERE doc_id IN ({documents})")
    for where in ("uri = '00001.jsonl'", f"sample_id IN ({', '.join(repr(i) for (i,) in ids)})"):
        assert main(["forget", str(path), "--where", where, "--verify"]) == 0
    assert 0 in open_packs(storage.path("packs/texts-256")).index["num_documents"].to_pylist()
    num_computed = update(path)
    [(num_forgotten,)] = rows(storage, "SELECT count(*) FROM results WHERE reason = 'forgotten'")
    assert num_computed == 23 + num_forgotten  # Both files are indexed, and no text is scored.
    assert errors_in(storage, "texts-256") == []


def test_a_video_that_was_cut_into_clips(demo_clips, tmp_path):
    (tmp_path / "videos").mkdir()
    for name in ("china_pan.mp4", "rocket_short.mp4"):
        (tmp_path / "videos" / name).write_bytes(demo_clips[name].data)
    path = tmp_path / "clips.yaml"
    path.write_text(f"""
media: video
dataset: clips
workspace: {tmp_path}/workspace
sources: [{{name: a, kind: folder, path: {tmp_path}/videos}}]
clips: {{shots: {{}}}}
""")
    recipe = load_recipe(str(path))
    [before] = index_clips(recipe, materialize, None)
    assert main(["forget", str(path), "--where", "uri = 'china_pan.mp4'", "--verify"]) == 0
    [after] = index_clips(recipe, materialize, None)
    assert after.num_rows == before.num_rows
    [(tombstone,), other] = rows(recipe.storage, "SELECT uri FROM samples ORDER BY uri")
    assert tombstone.startswith(forgotten.TOMBSTONE)
    assert other == ("rocket_short.mp4",)


@pytest.mark.parametrize(
    ("text", "is_found"),
    [
        ("000000001.target.npy", False),  # a member of a pack
        ("b.jsonl#27", False),
        ('["b.jsonl#2"]', True),
        ("/data/00001.tar", True),
        (json.dumps("Zoë.jpg"), True),
    ],
)
def test_keys_are_whole_names(tmp_path, text, is_found):
    storage = Storage(str(tmp_path))
    storage.write("rows.txt", text.encode())
    nothing = frozenset()
    keys = frozenset(["00001.tar", "b.jsonl#2", "Zoë.jpg"])
    removal = Removal(nothing, nothing, nothing, keys, nothing)
    assert bool(list(find_remains(storage, removal))) == is_found


@pytest.mark.integration
def test_earlier_versions_without_the_samples_are_kept(recipe_file, update, images):
    [anna, *others] = sorted((images / "anna").glob("*.[jp][pn]g"))
    hidden = {path: path.read_bytes() for path in (anna, *others)}
    for path in hidden:
        path.unlink()
    update()
    for path, data in hidden.items():
        path.write_bytes(data)
    update()
    storage = load_recipe(recipe_file).storage
    versions = storage.names("samples/a/_versions")
    assert versions
    assert main([*FORGET, recipe_file, "--where", ANNA, "--verify"]) == 0
    assert storage.names("samples/a/_versions") == versions


@pytest.mark.integration
def test_an_interrupted_removal(recipe_file, update, monkeypatch):
    """Stop before every write and deletion, and resume."""
    update()
    recipe = load_recipe(recipe_file)
    removal = select_samples(recipe.storage, ANNA, [], with_copies=False)
    saved = recipe.storage.path() + "-saved"
    shutil.copytree(recipe.workspace, saved)

    class Killed(BaseException):
        pass

    steps = [10**9]

    def counted(method):
        def run(*args, **kwargs):
            steps[0] -= 1
            if not steps[0]:
                raise Killed
            return method(*args, **kwargs)

        return run

    with monkeypatch.context() as patch:
        patch.setattr(Storage, "write", counted(Storage.write))
        patch.setattr(Storage, "remove", counted(Storage.remove))
        command.forget(recipe, removal)
        total = 10**9 - steps[0]
        for stop in np.linspace(2, total, 12, dtype=int):
            shutil.rmtree(recipe.workspace)
            shutil.copytree(saved, recipe.workspace)
            steps[0] = int(stop)
            with pytest.raises(Killed):
                command.forget(recipe, removal)
            steps[0] = 10**9
            pending = load_pending(recipe.storage)
            command.forget(recipe, pending or removal)
            assert list(find_remains(recipe.storage, removal)) == []
            packs = open_packs(recipe.storage.path("packs/photos-256"))
            assert all(read_pack(packs, i) for i in range(packs.num_packs))


@pytest.mark.integration
def test_a_missing_or_empty_workspace_is_refused(recipe_file, capsys, tmp_path):
    workspace = tmp_path / "workspace"
    assert main([*FORGET, recipe_file, "--where", ANNA]) == 2
    assert f"{workspace} does not exist" in capsys.readouterr().err
    assert not workspace.exists()

    workspace.mkdir()
    assert main([*FORGET, recipe_file, "--where", ANNA]) == 2
    assert "does not contain any samples" in capsys.readouterr().err


@pytest.mark.integration
def test_wrong_arguments(recipe_file, update, capsys, tmp_path):
    update()
    (tmp_path / "ids.txt").write_text("ben/copy.png\nnobody.jpg\n")
    for arguments, message in (
        ([], "which samples?"),
        (["--where", "owner = 'anna'"], "use metadata->>'user'"),
        (["--where", "user = 'anna'"], "nothing was removed. Other fields"),  # the user of DuckDB
        (["--ids", str(tmp_path / "none")], "No such file"),
        (["--ids", str(tmp_path / "ids.txt")], "`"),
    ):
        assert main([*FORGET, recipe_file, *arguments]) == 2
        assert message in capsys.readouterr().err
    assert not forgotten.exist(load_recipe(recipe_file).storage)
