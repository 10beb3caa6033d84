"""The card with which Hugging Face's datasets reads packs instead of their index."""

import io
from pathlib import Path

import numpy as np
import pytest
import yaml

from nextscale.infra.cards import CARD
from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.layout import Image, Text
from nextscale.infra.store.storage import Storage
from nextscale.packing.cost import Coefficients
from nextscale.packing.members import Document, decode_documents
from nextscale.packing.shards import PACK_INDEX, shard_name, write_shard
from nextscale.pipelines.stages.pack.dataset_card import write_card
from tests.schedules import first_scales

SHARDS = ["v-1/shard-*.tar", "v-2/shard-*.tar"]


def read_header(folder: Path) -> dict:
    return yaml.safe_load((folder / CARD).read_text().split("---\n")[1])


def test_the_card_keeps_what_users_have_added(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    # The last argument is the number of codes.
    write_card(storage, "packs", SHARDS[:1], 100)

    # A user adds a licence to the YAML header, and a text at the end.
    path = tmp_path / "packs" / CARD
    text = path.read_text().replace("---\n", "---\nlicense: cc-by-4.0\n", 1) + "\n---\nOurs.\n"
    path.write_text(text)

    # An update lists the second folder of shards, and keeps both additions.
    write_card(storage, "packs", SHARDS, 100)
    header = read_header(tmp_path / "packs")
    assert header["license"] == "cc-by-4.0"
    assert header["configs"][0]["data_files"] == [{"split": "train", "path": SHARDS}]
    assert path.read_text().endswith("\n---\nOurs.\n")

    # A header that is not valid YAML is reported.
    path.write_text("---\nlicense: [\n---\n")
    with pytest.raises(ConfigError, match="invalid header"):
        write_card(storage, "packs", SHARDS, 100)


@pytest.mark.parametrize("num_codes", [100, 100_000])
def test_hugging_face_datasets_reads_the_packs(tmp_path: Path, num_codes: int) -> None:
    """The first packs contain only text, and the second has lost its documents."""
    datasets = pytest.importorskip("datasets")
    text = Text(np.arange(3, dtype=np.int32))
    codes = np.arange(first_scales(0, 3).num_codes)
    image = Image(first_scales(0, 3), codes, codes[::-1])
    storage = Storage(str(tmp_path))

    # Each part has 8 packs of one document. The documents of part 1 also have an image.
    for part in range(2):
        documents = [
            [Document(f"d{i}", 0, "t2i", "s", (text, image)[: part + 1])] for i in range(8)
        ]
        documents[1] = []
        if part:
            # Pack 14 keeps only its image (segment 1), so its text is stored as a dropped prompt.
            documents[6] = [documents[6][0].slice(1, 1)]
        packs = [(part * 8 + i, pack) for i, pack in enumerate(documents)]
        shard = io.BytesIO()
        index = write_shard(shard, shard_name(part), packs, Coefficients(1, 0, 0), num_codes)
        storage.write(f"v-{part + 1}/{shard_name(part)}", shard.getvalue())
        storage.write_part(f"v-{part + 1}/index.parquet", index, PACK_INDEX, "pack")
    write_card(storage, "", SHARDS, num_codes)

    rows = datasets.load_dataset(str(tmp_path), split="train", cache_dir=str(tmp_path / "cache"))
    assert rows["__key__"] == [f"{i:09d}" for i in range(16)]
    assert rows[15]["target.npy"] == codes[::-1].tolist()
    assert decode_documents(rows[14])[0].dropped[0].ids.tolist() == [0, 1, 2]
    [document] = decode_documents(rows[15])
    assert [type(segment) for segment in document.segments] == [Text, Image]
