"""A tag shows its takedowns, survives a move and a full disk, and can be verified and excluded."""

import errno
import json
import re
import shutil
from pathlib import Path
from unittest import mock

import duckdb
import pytest

import nextscale
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.stages.pack import remove_documents
from nextscale.tools.workspace import verify
from tests.lookalikes import draw_pattern, save
from tests.pipelines.mix_audit.project import TOKENIZER
from tests.pipelines.projects import command, save_recipe, save_rows, select

pytestmark = pytest.mark.usefixtures("without_summaries")


@pytest.fixture(autouse=True)
def in_project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")


def save_texts(numbers, file="a", **sections):
    rows = [{"id": f"t{n}", "text": f"This is text number {n}. " * (1 + n % 3)} for n in numbers]
    save_rows(f"texts/{file}.jsonl", rows)
    sections = {"tokenize": {}, "pack": {"outdated": "remove"}} | sections
    return save_recipe("texts", "jsonl", {"key_column": "id"}, media="text", **sections)


def save_photos(numbers):
    for number in numbers:
        save(f"photos/{number}.png", draw_pattern(number))
    return save_recipe("photos", tokenizer=TOKENIZER, tokenize={}, pack={})


def save_mixture(name, dataset, **settings):
    components = [{"name": dataset, "recipe": f"{dataset}.yaml", "share": 1}]
    tree = {"kind": "mixture", "name": name, "workspace": "workspace", "components": components}
    Path(f"{name}.yaml").write_text(json.dumps(tree | settings))
    return f"{name}.yaml"


def read_documents(name):
    packs = nextscale.open_packs(f"workspace/packs/{name}")
    return [document for number in range(len(packs)) for document in packs[number].documents]


def count_shard_files():
    return len({path.stat().st_ino for path in Path("workspace/packs").rglob("*.tar")})


def test_the_statistics_and_the_results_of_a_tag_follow_each_takedown():
    save_texts(range(9))
    command("pack", save_mixture("mix", "texts"), "--tag", "v1")
    for number, key in enumerate(("t1", "t5"), start=1):
        command("forget", "mix.yaml", "--where", f"key = '{key}'", "--verify")
        for view in ("results", "outcomes"):
            counts = f"SELECT status, coalesce(reason, ''), count(*) FROM v1.{view} GROUP BY ALL"
            assert select(counts) == [("kept", "", 9 - number), ("rejected", "forgotten", number)]

    assert select("SELECT count(caption) FROM v1.results WHERE reason = 'forgotten'") == [0]
    num_tokens = sum(len(document.segments[0].ids) for document in read_documents("mix@v1"))
    printed = command("stats", "mix.yaml@v1")
    assert re.search(rf"(?m)^texts +{num_tokens} ", printed)
    assert "no errors" in command("packs", "verify", "mix.yaml@v1")


def test_since_counts_the_takedowns_after_a_tag_as_withdrawn():
    def list_fates(later, since):
        line = command("stats", later, "--since", since).splitlines()[1]
        return re.findall(r"\b[1-9]\d* [a-z ]+", line)

    recipe = save_texts(range(6))
    command("curate", recipe, "--tag", "v1")
    command("curate", recipe, "--tag", "v2")
    command("forget", recipe, "--where", "key IN ('t1', 't4')")
    assert list_fates(recipe, "v1") == ["2 withdrawn"]
    command("curate", recipe, "--tag", "v3")
    assert list_fates(recipe, "v1") == list_fates(f"{recipe}@v3", "v1") == ["2 withdrawn"]
    assert list_fates(f"{recipe}@v2", "v1") == list_fates(recipe, "v3") == []

    command("forget", recipe, "--where", "key = 't2'")
    command("curate", recipe)
    assert list_fates(recipe, "v1") == ["3 withdrawn"]
    assert list_fates(recipe, "v3") == ["1 withdrawn"]
    tombstone, *_ = select("SELECT sample_id FROM v1.results WHERE reason = 'forgotten'")
    assert "a takedown has removed" in command("explain", f"{recipe}@v1", tombstone, "--full")


def test_a_tag_shows_the_sample_that_a_takedown_holds():
    recipe = save_photos(range(3))
    save("photos/9.png", draw_pattern(0).point(lambda level: level + 15))
    command("pack", recipe, "--tag", "v1")
    command("forget", recipe, "--where", "key = '0.png'", "--with-copies", "--verify")
    assert len(read_documents("photos-64@v1")) == 2
    assert select("SELECT key FROM v1.results WHERE status = 'kept'") == ["1.png", "2.png"]
    assert select("SELECT key FROM v1.results WHERE reason = 'uncertain_copy'") == ["9.png"]
    assert "no errors" in command("packs", "verify", f"{recipe}@v1")
    assert "unfinished work" not in command("workspace", "gc", recipe)

    # The tombstone is the same as today's, so a comparison finds no new sample.
    command("curate", recipe)
    tombstones = "SELECT sample_id, key FROM {} WHERE reason = 'forgotten'"
    assert select(tombstones.format("v1.results")) == select(tombstones.format("results")) != []


def test_a_takedown_rewrites_a_shared_shard_once():
    recipe = save_texts(range(8))
    for tag in ("v1", "v2"):
        command("pack", recipe, "--tag", tag)
    command("pack", save_texts(range(7)), "--tag", "v3")
    assert count_shard_files() == 2

    write_shard = mock.Mock(wraps=remove_documents.write_shard)
    with mock.patch.object(remove_documents, "write_shard", write_shard):
        command("forget", recipe, "--where", "key = 't1'", "--verify")
    assert write_shard.call_count == count_shard_files() == 2
    for suffix, size in {"@v1": 7, "@v2": 7, "@v3": 6, "": 6}.items():
        assert len(read_documents(f"texts-256{suffix}")) == size
        assert "no errors" in command("packs", "verify", recipe + suffix)

    # Today's packs still change on their own.
    command("pack", save_texts(range(6)))
    assert [len(read_documents(f"texts-256{suffix}")) for suffix in ("@v3", "")] == [6, 5]


@pytest.mark.parametrize("failing", ["tags/v1/_tag.json", "tags/v1/catalog.sql", "catalog.sql"])
def test_a_full_disk_leaves_no_part_of_a_tag(failing):
    recipe = save_texts(range(3))
    command("pack", recipe)
    before = set(Path("workspace").rglob("*.*"))
    write = Storage.write

    def write_until_full(storage, path, data):
        if path == failing:
            raise OSError(errno.ENOSPC, "No space left on device")
        write(storage, path, data)

    with (
        mock.patch.object(Storage, "write", write_until_full),
        pytest.raises(Exception, match="space"),
    ):
        nextscale.run(recipe, "pack", tag="v1")
    assert set(Path("workspace").rglob("*.*")) == before

    command("pack", recipe, "--tag", "v1")
    with duckdb.connect() as con:
        con.execute(Path("workspace/tags/v1/catalog.sql").read_text())
        assert con.sql("SELECT count(*) FROM v1.results").fetchall() == [(3,)]


def test_releasing_a_tag_frees_its_packs_before_it_writes_the_catalog():
    recipe = save_texts(range(3))
    command("pack", recipe, "--tag", "v1")
    folder = Path(nextscale.open_packs("workspace/packs/texts-256@v1").storage.root)
    with mock.patch("nextscale.tools.workspace.gc.write_catalog") as write_catalog:
        write_catalog.side_effect = lambda _: sizes.append(len(list(folder.rglob("*.tar"))))
        sizes = []
        command("workspace", "gc", recipe, "--release", "v1")
    assert sizes == [0]


def test_a_tag_moves_with_its_project(tmp_path, monkeypatch):
    command("curate", save_photos(range(3)), "--tag", "v1")
    shutil.move(tmp_path / "project", tmp_path / "moved")
    monkeypatch.chdir(tmp_path / "moved")
    assert "3 examples" in command("export", "photos.yaml@v1", "--images", "level")

    command("curate", "photos.yaml")
    with duckdb.connect() as con:
        con.execute(Path("workspace/tags/v1/catalog.sql").read_text())
        locations = con.sql("SELECT location FROM v1.results").fetchall()
    assert {Path(path) for (path,) in locations} == set(Path("photos").resolve().glob("*.png"))


def test_verify_reads_the_packs_of_a_tag_and_not_those_of_today():
    recipe = save_texts(range(4))
    command("pack", recipe, "--tag", "v1")
    command("pack", save_texts(range(4, 6), file="b"), "pack.mode=rebuild")
    for name in (f"{recipe}@v1", "workspace/packs/texts-256@v1"):
        assert "4 packed documents are equal" in command("packs", "verify", name)

    [shard] = Path(nextscale.open_packs("workspace/packs/texts-256@v1").storage.root).glob("*.tar")
    shard.unlink()
    assert "missing" in command("packs", "verify", f"{recipe}@v1", status=1)
    command("packs", "verify", recipe)
    assert "shard" in command("packs", "inspect", f"{recipe}@v1", status=2)
    command("curate", recipe, "--tag", "v2")
    assert "does not have packs/" in command("packs", "verify", f"{recipe}@v2", status=2)


def test_verify_decodes_a_long_text_once_for_all_its_pieces():
    save_rows("texts/a.jsonl", [{"text": " ".join(map(str, range(500)))}])
    packing = {"packing": {"tokens_per_pack": 64}}
    command("pack", save_recipe("texts", "jsonl", media="text", tokenize={}, pack=packing))
    decode = mock.Mock(wraps=verify.documents_from_tokens)
    with mock.patch.object(verify, "documents_from_tokens", decode):
        printed = command("packs", "verify", "texts.yaml")
    num_pieces = len(read_documents("texts-256"))
    assert num_pieces > 10
    assert f"{num_pieces} packed documents are equal" in printed
    assert sum(len(call.args[0]) for call in decode.call_args_list) == 1


def test_a_mixture_excludes_the_documents_of_a_tag_and_not_those_of_today():
    command("pack", save_texts(range(4)), "--tag", "v1")
    command("pack", save_texts(range(4, 7), file="b"))
    later = save_mixture("later", "texts", exclude=[{"packs": "texts-256@v1"}])
    command("pack", later)
    new_ids = select("SELECT doc_id FROM results WHERE key >= 't4'")
    assert sorted(document.doc_id for document in read_documents("later")) == new_ids
    command("packs", "verify", later)
    assert "has no tag `v2`" in command("pack", later, "exclude=[{packs: texts-256@v2}]", status=2)
