"""Shards are deterministic, plain tar files, and only the expected members are accepted."""

import hashlib
import io
import subprocess
import tarfile
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import webdataset
import xxhash
from hypothesis import given
from hypothesis import strategies as st

from nextscale.infra.sequence.layout import Image, Text, Vocabulary, layout
from nextscale.packing.cost import Coefficients
from nextscale.packing.members import MEMBERS, Document, decode_documents, encode_documents
from nextscale.packing.shards import PACK_INDEX, shard_name, split_members, write_shard
from tests.schedules import first_scales

COST = Coefficients(
    per_token=2.0, per_pair=0.5, per_loss=10.0, per_pack=7.0, per_cell=0.25, per_code_target=3.0
)


def make_packs(num_packs: int = 3) -> list[tuple[int, list[Document]]]:
    packs = []
    for pack in range(num_packs):
        documents = []
        for i in range(pack + 1):
            codes = np.arange(first_scales(i, 4).num_codes, dtype=np.int32)
            text = Text(np.arange(3 + i, dtype=np.int32), loss=False)
            segments = (text, Image(first_scales(i, 4), codes % 64, (codes + pack) % 64))
            documents.append(Document(f"{pack}-{i}", 0, "t2i", "demo", segments))
        packs.append((pack, documents))
    return packs


def write(packs: list[tuple[int, list[Document]]]) -> tuple[bytes, list[dict[str, Any]]]:
    file = io.BytesIO()
    index = write_shard(file, shard_name(0), packs, COST)
    assert index.schema.equals(PACK_INDEX)
    return file.getvalue(), index.to_pylist()


def test_the_index_has_the_location_and_counts_of_each_pack() -> None:
    packs = make_packs()
    data, index = write(packs)
    for (pack, documents), row in zip(packs, index, strict=True):
        assert row["pack"] == pack
        assert row["shard"] == "shard-000000.tar"
        pack_bytes = data[row["offset"] :][: row["length"]]
        assert row["checksum"] == f"xxh3_128:{xxhash.xxh3_128_hexdigest(pack_bytes)}"
        decoded = decode_documents(split_members(pack_bytes, pack))
        assert [d.doc_id for d in decoded] == [d.doc_id for d in documents]
        sequence = layout([d.segments for d in decoded], Vocabulary(64, 100))
        tokens, loss, pairs, cells, codes = sequence.counts
        assert (row["num_tokens"], row["num_loss"], row["num_pairs"]) == (tokens, loss, pairs)
        # The factors are the coefficients of `COST`.
        head_cost = 10.0 * (loss - codes) + 3.0 * codes
        assert row["cost"] == 2.0 * tokens + 0.5 * pairs + 0.25 * cells + head_cost + 7.0
        assert row["num_documents"] == len(documents)


def test_the_same_packs_give_the_same_bytes_wherever_they_are_written(tmp_path: Path) -> None:
    data, _ = write(make_packs())
    with open(tmp_path / "a.tar", "wb") as file:
        write_shard(file, shard_name(0), iter(make_packs()), COST)
    assert (tmp_path / "a.tar").read_bytes() == data == write(make_packs())[0]

    # If it changes, increase `members.VERSION`.
    digest = "7d51883612f84cf409bd7b64bf44a1a90af2c0866b241c574d7bf8732de4be50"
    assert hashlib.sha256(data).hexdigest() == digest


def test_plain_tar_and_tarfile_read_a_shard(tmp_path: Path) -> None:
    path = tmp_path / shard_name(0)
    path.write_bytes(write(make_packs())[0])
    expected = [f"{pack:09d}.{member}" for pack in range(3) for member in MEMBERS]
    with tarfile.open(path) as tar:
        assert tar.getnames() == expected
        for member in tar:
            assert (member.mtime, member.uid, member.gid, member.uname) == (0, 0, 0, "")

    # The program `tar` lists and extracts the same members.
    command = ["tar", "-tf", str(path)]
    listing = subprocess.run(command, capture_output=True, text=True, check=True)
    assert listing.stdout.split() == expected
    assert listing.stderr == ""
    (tmp_path / "out").mkdir()
    subprocess.run(["tar", "-xf", str(path), "-C", str(tmp_path / "out")], check=True)
    for pack, documents in make_packs():
        for name, data in encode_documents(documents).items():
            assert (tmp_path / "out" / f"{pack:09d}.{name}").read_bytes() == data


@pytest.mark.filterwarnings("ignore:unclosed file:ResourceWarning")  # webdataset's own
def test_plain_webdataset_reads_a_shard(tmp_path: Path) -> None:
    packs = make_packs()
    path = tmp_path / shard_name(0)
    path.write_bytes(write(packs)[0])
    dataset = webdataset.WebDataset(str(path), shardshuffle=False).decode()
    samples = list(dataset)
    assert [sample["__key__"] for sample in samples] == [f"{pack:09d}" for pack, _ in packs]
    for sample, (_, documents) in zip(samples, packs, strict=True):
        segments = [s for d in documents for s in d.segments]
        images = [s for s in segments if isinstance(s, Image)]
        texts = [s for s in segments if isinstance(s, Text)]
        inputs = np.concatenate([s.input_codes for s in images])
        assert np.array_equal(sample["input.npy"], inputs)
        assert np.array_equal(sample["text.npy"], np.concatenate([s.ids for s in texts]))
        assert len(sample["layout.json"]["documents"]) == len(documents)


@pytest.mark.integration
def test_ray_reads_a_shard(tmp_path: Path, ray_session: None) -> None:
    import ray.data

    packs = make_packs()
    path = tmp_path / shard_name(0)
    path.write_bytes(write(packs)[0])
    samples = sorted(
        ray.data.read_webdataset(str(path)).take_all(), key=lambda sample: sample["__key__"]
    )
    assert [sample["__key__"] for sample in samples] == [f"{pack:09d}" for pack, _ in packs]
    for sample, (_, documents) in zip(samples, packs, strict=True):
        segments = [s for d in documents for s in d.segments]
        targets = [s.target_codes for s in segments if isinstance(s, Image)]
        assert np.array_equal(sample["target.npy"], np.concatenate(targets))
        texts = [s.ids for s in segments if isinstance(s, Text)]
        assert np.array_equal(sample["text.npy"], np.concatenate(texts))
        ids = [document["doc_id"] for document in sample["layout.json"]["documents"]]
        assert ids == [document.doc_id for document in documents]
        assert [document.doc_id for document in decode_documents(sample)] == ids


def test_an_empty_pack_and_an_empty_shard_are_read_back() -> None:
    # The shard contains only pack 5, which has no documents.
    data, index = write([(5, [])])
    assert index[0]["num_tokens"] == 0
    # The last 1,024 bytes of a tar file are its end marker.
    assert decode_documents(split_members(data[:-1024], 5)) == ()

    # A shard without packs is a valid, empty tar file.
    data, index = write([])
    assert index == []
    with tarfile.open(fileobj=io.BytesIO(data)) as tar:
        assert tar.getnames() == []


def _tar(members: list[tuple[tarfile.TarInfo, bytes]]) -> bytes:
    out = b""
    for header, data in members:
        header.size = len(data) if header.type == tarfile.REGTYPE else 0
        out += header.tobuf(tarfile.USTAR_FORMAT) + data + bytes(-len(data) % 512)
    return out


def test_only_the_four_expected_members_of_a_pack_are_accepted() -> None:
    data, _ = write(make_packs(1))
    # The last 1,024 bytes of a tar file are its end marker.
    pack_bytes = data[:-1024]
    with tarfile.open(fileobj=io.BytesIO(pack_bytes)) as tar:
        members = [(m, tar.extractfile(m).read()) for m in tar]  # type: ignore[union-attr]
    assert _tar(members) == pack_bytes

    # Another program may set the time and owner of a member.
    members[1][0].mtime = 1_766_577_600
    members[1][0].uname = "user"
    assert _tar(members) != pack_bytes
    assert split_members(_tar(members), 0) == split_members(pack_bytes, 0)

    # Other names and links are refused.
    foreign = tarfile.TarInfo("../../etc/passwd")
    with pytest.raises(ValueError, match=r"found '\.\./\.\./etc/passwd'"):
        split_members(_tar([(foreign, b"x"), *members[1:]]), 0)
    link = tarfile.TarInfo(members[0][0].name)
    link.type = tarfile.SYMTYPE
    link.linkname = "/etc/passwd"
    with pytest.raises(ValueError, match="instead of the file"):
        split_members(_tar([(link, b""), *members[1:]]), 0)

    # The members of pack 0 are refused if pack 1 is expected.
    with pytest.raises(ValueError, match="instead of the file 000000001"):
        split_members(pack_bytes, 1)

    # Missing, additional and truncated members are refused.
    with pytest.raises(ValueError, match="invalid tar header"):
        split_members(_tar(members[:3]), 0)
    with pytest.raises(ValueError, match="the members end at"):
        split_members(_tar([*members, members[0]]), 0)
    with pytest.raises(ValueError, match="remain"):
        split_members(pack_bytes[:-512], 0)


@given(st.data())
def test_damaged_bytes_are_refused_or_leave_the_member_sizes_unchanged(data: st.DataObject) -> None:
    # This is a shard of one pack, without the end marker of 1,024 bytes.
    pack_bytes = bytearray(write(make_packs(1))[0][:-1024])
    original = split_members(bytes(pack_bytes), 0)
    # Offsets in the first header, which has 512 bytes, are drawn more often.
    offsets = st.integers(0, len(pack_bytes) - 1) | st.integers(0, 511)
    for offset in data.draw(st.lists(offsets, min_size=1, max_size=4)):
        pack_bytes[offset] = data.draw(st.integers(0, 255))
    # Some examples are also truncated.
    damaged = bytes(pack_bytes[: data.draw(st.none() | st.integers(0, len(pack_bytes)))])
    try:
        members = split_members(damaged, 0)
    except ValueError:
        return
    assert {name: len(content) for name, content in members.items()} == {
        name: len(content) for name, content in original.items()
    }
