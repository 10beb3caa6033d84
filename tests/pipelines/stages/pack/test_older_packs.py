"""Packs whose cost model charged image codes like text are outdated, but remain usable."""

import pytest

import nextscale
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import describe, load_record
from nextscale.pipelines.stages.pack.spec import PackPhase
from tests.pipelines.projects import command, save_image, save_recipe, select

NUM_PHOTOS = 8
NEW_COLUMNS = ["num_cells", "num_code_targets"]


@pytest.fixture
def recipe(tmp_path, monkeypatch):
    """A recipe whose packs have the settings, the plan and the metadata of members version 10."""
    monkeypatch.chdir(tmp_path)
    for number in range(NUM_PHOTOS):
        save_image(f"photos/{number}.png", number, caption=f"Photo {number}.")
    pack = {"packing": {"tokens_per_pack": 100}}
    recipe = save_recipe("photos", tokenize={"operator": {"level": 64}}, pack=pack)
    current_spec = PackPhase.spec.fget

    def older_spec(phase):
        spec = describe(current_spec(phase)) | {"members_version": 10}
        del spec["exclude"]
        del spec["coefficients"]["per_cell"]
        del spec["coefficients"]["per_code_target"]
        return spec

    with monkeypatch.context() as patch:
        patch.setattr(PackPhase, "spec", property(older_spec))
        command("pack", recipe)

    storage = Storage("workspace")
    record = load_record(storage, "packs/photos-64")
    for path in record.metadata["plan"]:
        storage.write_rows(path, storage.read_table(path).drop_columns(NEW_COLUMNS))
    path = f"{record.path(0).rpartition('/')[0]}/packs.json"
    metadata = storage.read_json(path)
    del metadata["format_version"]
    storage.write_json(path, metadata)
    return recipe


def packed_ids():
    packs = nextscale.open_packs("workspace/packs/photos-64")
    return sorted(d.doc_id for i in range(len(packs)) for d in packs[i].documents)


def test_older_packs_are_reported_and_written_again(recipe):
    assert "stale    packs/photos-64" in command("status", recipe)
    for subcommand in ("verify", "simulate"):
        output = command("packs", subcommand, recipe, status=2)
        assert "an older version has written packs/photos-64: run `nextscale pack`" in output

    command("pack", recipe)
    assert "done     packs/photos-64" in command("status", recipe)
    assert len(packed_ids()) == NUM_PHOTOS
    assert select("SELECT bool_and(num_code_targets > 0) FROM pack_plan") == [True]


def test_older_packs_can_be_read_queried_and_purged(recipe):
    assert packed_ids() == select("SELECT doc_id FROM pack_plan")
    command("packs", "inspect", recipe, 0)

    remaining = select("""
        SELECT doc_id FROM documents JOIN samples ON sample_id = sample_ids[1]
        WHERE samples.key != '3.png'
    """)
    assert len(remaining) == NUM_PHOTOS - 1
    command("forget", recipe, "--where", "key = '3.png'", "--verify")
    assert packed_ids() == select("SELECT doc_id FROM pack_plan") == remaining
    assert "no errors" in command("packs", "verify", recipe)
