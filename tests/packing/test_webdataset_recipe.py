"""The examples in docs/guides/read-packs.md that read packs with other loaders."""

import gc
import re
import subprocess
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import pytest

from nextscale.infra.sequence.layout import Image, Text
from nextscale.infra.sequence.paper_schedules import ROWS
from nextscale.packing.cost import Coefficients
from nextscale.packing.members import Document
from nextscale.packing.shards import shard_name, write_shard
from tests.clusters.servers import install_component
from tests.packing.guide_examples import README, read_example
from tests.schedules import first_scales


def documents_of_readme() -> Any:
    recipe = read_example("webdataset")
    assert "packing" not in recipe
    assert "infra" not in recipe
    names: dict[str, Any] = {}
    exec(recipe, names)  # The code comes from our own documentation.
    return names["documents"]


@pytest.mark.filterwarnings("ignore:unclosed file:ResourceWarning")  # webdataset's own
def test_the_webdataset_example_reads_every_document_of_every_pack(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)

    def document(name: str) -> Document:
        schedule = int(rng.integers(len(ROWS)))
        codes = rng.integers(0, 4096, (2, first_scales(schedule, 5).num_codes))
        image = Image(first_scales(schedule, 5), codes[0], codes[1])
        return Document(name, 0, "t2i", "s", (Text(rng.integers(0, 99, 7)), image, Text(codes[0])))

    # Write four packs of three documents each, with two packs in each shard.
    packs = [(i, [document(f"{i}-{k}") for k in range(3)]) for i in range(4)]
    for shard in range(2):
        with open(tmp_path / shard_name(shard), "wb") as file:
            write_shard(file, shard_name(shard), packs[2 * shard :][:2], Coefficients(1, 0, 0))
    shards = [str(tmp_path / shard_name(shard)) for shard in range(2)]

    # Run the example's function `documents`, and compare its arrays with the written ones.
    read_packs = list(documents_of_readme()(shards))
    assert len(read_packs) == 4
    for read_documents, (_, expected) in zip(read_packs, packs, strict=True):
        assert [doc_id for doc_id, _ in read_documents] == [
            document.doc_id for document in expected
        ]
        for (_, segments), document in zip(read_documents, expected, strict=True):
            for (kind, *arrays), segment in zip(segments, document.segments, strict=True):
                if isinstance(segment, Text):
                    assert kind == "text"
                    assert np.array_equal(arrays[0], segment.ids)
                else:
                    assert kind == "image"
                    assert np.array_equal(arrays[0], segment.input_codes)
                    assert np.array_equal(arrays[1], segment.target_codes)
    gc.collect()  # Close webdataset's files while their warning is still ignored.


@pytest.mark.nightly
@pytest.mark.filterwarnings("ignore:'pin_memory' argument")  # energon's own
def test_megatron_energon_prepares_and_reads_the_packs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install_component("energon")
    energon = pytest.importorskip("megatron.energon")
    for shard in range(2):
        documents = [Document(f"{shard}", 0, "text", "s", (Text(np.arange(3)),))]
        with open(tmp_path / shard_name(shard), "wb") as file:
            packs = [(2 * shard + i, documents) for i in range(2)]
            write_shard(file, shard_name(shard), packs, Coefficients(1, 0, 0))

    # Run the `energon prepare` command and the encoder class that the guide shows.
    [command] = re.findall(r"`energon (prepare .*) FOLDER`", README.read_text())
    program = Path(sys.executable).with_name("energon")
    subprocess.run([program, *command.split(), tmp_path], check=True, capture_output=True)
    example = ModuleType("example")  # Energon and dataclasses look up this module by name.
    monkeypatch.setitem(sys.modules, "example", example)
    exec(read_example("class PackEncoder"), vars(example))
    dataset = energon.get_train_dataset(
        tmp_path,
        batch_size=1,
        shuffle_buffer_size=None,
        max_samples_per_sequence=None,
        worker_config=energon.WorkerConfig(rank=0, world_size=1, num_workers=0),
        task_encoder=example.PackEncoder(),
        repeat=False,
    )
    doc_ids = [pack.documents[0][0].doc_id for pack in energon.get_loader(dataset)]
    # Each shard has two packs, whose document is named after the shard.
    assert sorted(doc_ids) == ["0", "0", "1", "1"]
