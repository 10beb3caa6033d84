"""Packs that a run was trained on stay until they are released, and the run can resume."""

import re
from dataclasses import replace

import numpy as np
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.layout import Text
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.pins import list_pins
from nextscale.infra.tables.versions import remove_expired, save_keep_days
from nextscale.packing.cost import Coefficients
from nextscale.packing.packs import open_packs
from nextscale.packing.strategies import Packing
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.recipes.training import train_config
from nextscale.pipelines.stages.pack.remove_documents import erase_documents
from nextscale.pipelines.stages.pack.spec import PackComponent
from nextscale.pipelines.stages.pack.write_packs import PackTable
from nextscale.pipelines.train.train import train_packs
from nextscale.pipelines.withdraw.purge_packs import pack_folders, unfinished_files
from nextscale.tools.commands.cli import main
from nextscale.tools.forget.documents import find_documents
from nextscale.trainer.config import TrainConfig
from nextscale.trainer.pinned_packs import pin_or_warn, refuse_replaced_packs
from nextscale.trainer.train import train
from tests.trainer.conftest import TINY

TABLE = "packs/texts-256"


@pytest.fixture
def storage(tmp_path):
    return Storage(str(tmp_path / "workspace"))


@pytest.fixture
def pack(storage, token_table, monkeypatch):
    """Packs a document for each letter."""
    monkeypatch.setattr(PackTable, "_write_codebook", lambda *_: None)

    def run(letters, append=False):
        texts = {letter: ("text", [Text(np.arange(8))]) for letter in letters}
        component = PackComponent("texts", token_table(storage, "texts-256", texts))
        packing = Packing(tokens_per_pack=24)
        table = PackTable("texts-256", (component,), packing, Coefficients(1, 0, 0), append=append)
        return table.materialize(storage)

    return run


def gc(storage, *options):
    return main(["workspace", "gc", "-w", storage.root, "--days", "0", *options])


def forget(storage, sample):
    erase_documents(storage, TABLE, pack_folders(storage, TABLE), find_documents(storage, [sample]))


def letters_in(path):
    packs = open_packs(path)
    return "".join(sorted(d.doc_id for n in range(len(packs)) for d in packs[n].documents))


def test_pinned_packs_stay_until_all_their_runs_are_released(storage, pack, capsys):
    """Each letter is a document. Two runs pin the packs "abcd", which "xyz" then replaces."""
    pack("abc")
    trained_record = pack("abcd", append=True)
    for run in ("train/first", "train/second"):
        pin_or_warn(open_packs(storage.path(TABLE)), storage.path(run))
    pin = storage.path(min(list_pins(storage, TABLE)))
    pack("xyz")

    # The replaced packs survive expiry and garbage collection.
    save_keep_days(storage, "texts", 0)
    remove_expired(storage, [TABLE])
    assert gc(storage) == 0
    assert "--release train/first" in capsys.readouterr().out
    assert letters_in(pin) == "abcd"

    # A takedown also applies to pinned packs.
    assert list(unfinished_files(storage, TABLE)) == []
    forget(storage, "d")
    assert letters_in(pin) == "abc"

    # A parent folder is not a run, and a dry run releases nothing. The packs are only deleted when
    # both runs are released.
    assert gc(storage, "--release", "train") == 2
    assert gc(storage, "--release", "train/first") == 0
    assert gc(storage, "--release", "train/second", "--dry-run") == 0
    assert storage.exists(trained_record.path(0))
    assert gc(storage, "--release", storage.path("train/second")) == 0
    assert not storage.exists(trained_record.path(0))
    assert letters_in(storage.path(TABLE)) == "xyz"


def test_pinning_in_a_read_only_workspace_only_warns(storage, pack, monkeypatch, caplog):
    def refuse(*_):
        raise PermissionError("read-only")

    pack("abc")
    monkeypatch.setattr(Storage, "write", refuse)
    pin_or_warn(open_packs(storage.path(TABLE)), "run")
    assert "cannot pin" in caplog.text


def test_skipping_steps_after_an_append_needs_the_pinned_packs(storage, pack, tmp_path):
    """With more packs, the skipped step could have other documents than before."""
    pack("abcd")
    config = TrainConfig(packs=storage.path(TABLE), output=str(tmp_path / "run"), steps=4)
    config = replace(config, model=TINY, epochs=9, checkpoint_every=2)
    train(config)
    [pin] = list_pins(storage, TABLE)

    # Two documents are appended. The run should then return to step 2 and skip step 3.
    pack("abcdef", append=True)
    config = replace(config, rewind_to=2, skip_steps=(3,))
    with pytest.raises(ConfigError, match=f"packs were appended .* to {storage.path(pin)}$"):
        train(config)
    assert train(replace(config, packs=storage.path(pin))).resumed_from == 2


def test_a_checkpoint_resumes_on_its_replaced_packs(storage, pack, tmp_path):
    # Each letter is a document.
    pack("abcd")
    output = str(tmp_path / "run")
    config = TrainConfig(packs=storage.path(TABLE), output=output, steps=1, model=TINY)
    train(config)

    # The packs are replaced, and garbage is collected.
    pack("axyz")
    assert gc(storage) == 0
    forget(storage, "a")  # The hashes of the shards no longer show that the packs differ.
    with pytest.raises(ConfigError, match="an earlier version") as error:
        train(config)

    # The error message contains the path of the pinned packs, on which the run resumes.
    [pin] = re.findall(r"to (\S+) to resume", str(error.value))
    result = train(replace(config, packs=pin, steps=2))
    assert (result.resumed_from, result.steps) == (1, 2)


def test_a_recipe_names_the_packs_of_its_earlier_run(storage, pack, monkeypatch, caplog):
    source = {"name": "s", "kind": "jsonl", "path": "texts"}
    tree = {"media": "text", "dataset": "texts", "workspace": storage.root, "sources": [source]}
    recipe = build_recipe(tree | {"tokenize": {}, "pack": {}, "train": {"steps": 1}})

    # An earlier run has pinned the documents "abc", which "xyz" then replaces.
    earlier_config = train_config(recipe, pack("abc"))
    pin_or_warn(open_packs(earlier_config.packs), earlier_config.output)
    current_packs = replace(pack("xyz"), metadata={})
    monkeypatch.setattr("nextscale.pipelines.train.train._train", lambda *_: None)

    # The new packs start a new run, and the log shows the override that resumes the earlier one.
    assert train_packs(recipe, current_packs) != earlier_config.output
    [pin] = re.findall(r"train\.packs=(\S+)", caplog.text)
    resumed_config = train_config(replace(recipe, train={"steps": 1, "packs": pin}), current_packs)
    assert resumed_config.output == earlier_config.output
    assert letters_in(resumed_config.packs) == "abc"


def test_a_checkpoint_without_pack_versions_is_not_refused_for_replaced_packs(storage, pack):
    """Reinforcement learning writes such checkpoints. The check of the settings reports them."""
    pack("abc")
    storage.write_json("checkpoint/state.json", {"settings": {}, "step": 1})
    # This call must not raise.
    refuse_replaced_packs(open_packs(storage.path(TABLE)), {}, storage.path("checkpoint"))
