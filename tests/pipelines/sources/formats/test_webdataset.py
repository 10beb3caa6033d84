"""WebDataset tars, including damaged ones."""

import io
import json
import tarfile

import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.sources.file_groups import parts_of
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.records import SourceEntry
from nextscale.pipelines.sources.source import Source


def tar_of(*members, **options):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", **options) as tar:
        for name, data in members:
            info = tarfile.TarInfo(name)
            info.size = len(data)
            tar.addfile(info, io.BytesIO(data))
    return buffer.getvalue()


def metadata_of(caption):
    return json.dumps({"caption": caption, "status": "success", "width": 3}).encode()


def test_small_tars_share_a_part():
    """`part_sizes` divides 374 tars of the given size into parts, and counts the tars of each."""

    def part_sizes(size_bytes, **options):
        source = Source(name="s", kind="webdataset", path="tars", **options)
        entries = [SourceEntry(f"{n:05d}.tar", None, size_bytes, "") for n in range(374)]
        parts = parts_of(source, entries)
        assert [entry for part in parts for entry in part] == entries
        return [len(part) for part in parts]

    # By default, a part of images is full once it has at least 4 files and at least 256 MiB.
    assert part_sizes(200_000) == [374]
    # 64 tars of 4 MiB reach 256 MiB. With tars of 400 MiB, the number of files decides.
    assert part_sizes(4 << 20) == [64] * 5 + [54]
    assert part_sizes(400 << 20) == [4] * 93 + [2]
    assert part_sizes(200_000, part_files=100) == [100, 100, 100, 74]


def test_tar_members_with_the_same_key_form_one_sample(put, tmp_path, jpegs, index, fetched, kinds):
    a, b, c = jpegs
    first_tar = tar_of(
        ("000.jpg", a),
        ("000.json", metadata_of("a palace")),
        ("000.txt", b"a palace"),
        ("001.json", metadata_of("late image")),
        ("001.jpg", b),
        ("002.txt", b"no image"),
        ("003.jpg", c),
        ("003.json", b"{"),
        ("004.cls", b"7"),
        ("dir/005.jpg", a),
        ("dir/005.seg.png", b),
        ("._000.jpg", b"a Mac's"),
        ("006.JPG", b""),
    )
    second_tar = tar_of(("000.jpg", b), ("000.jpg", c), ("001.jpg", a), ("001.png", b))
    root = put({"00000.tar": first_tar, "sub/00001.tar": second_tar, "00000_stats.json": b"{}"})
    source = Source(name="s", kind="webdataset", path=root, part_files=1)
    samples = index(tmp_path / "ws", source)
    rows = {row["key"]: row for row in samples.to_pylist()}
    duplicate_keys = [key for key, kind in kinds(samples).items() if kind == "duplicate_key"]
    # The second tar has two images for each of its two keys.
    assert len(duplicate_keys) == 2
    assert {key: kind for key, kind in kinds(samples).items() if key not in duplicate_keys} == {
        "00000.tar/000": None,
        "00000.tar/001": None,
        "00000.tar/002": "no_image",
        "00000.tar/003": "bad_sidecar",
        "00000.tar/004": "no_image",
        "00000.tar/dir/005": None,
        "00000.tar/006": None,
        "sub/00001.tar/000": None,
        "sub/00001.tar/001": None,
    }

    # Captions and metadata are found whether they come before or after the image.
    assert rows["00000.tar/000"]["caption"] == "a palace"
    assert rows["00000.tar/001"]["caption"] == "late image"
    assert json.loads(rows["00000.tar/001"]["metadata"])["width"] == 3

    # In the second tar, the later 000.jpg is read, and 001.jpg is chosen over 001.png.
    contents = fetched(source, samples)
    assert {key: value for key, value in contents.items() if isinstance(value, bytes)} == {
        "00000.tar/000": a,
        "00000.tar/001": b,
        "00000.tar/dir/005": a,
        "00000.tar/006": b"",
        "sub/00001.tar/000": c,
        "sub/00001.tar/001": a,
    }


@pytest.mark.parametrize("format_", [tarfile.USTAR_FORMAT, tarfile.GNU_FORMAT, tarfile.PAX_FORMAT])
def test_long_and_unusual_names_are_read_in_every_tar_format(
    tmp_path, jpegs, format_, index, fetched
):
    long_name = "d" * 90 + "/" + "n" * 90 + ".jpg"
    unusual_name = "bad\udcff.jpg" if format_ != tarfile.PAX_FORMAT else "naïve.jpg"
    data = tar_of((long_name, jpegs[0]), (unusual_name, jpegs[1]), format=format_)
    (tmp_path / "a.tar").write_bytes(data)
    source = Source(name="s", kind="webdataset", path=str(tmp_path))
    contents = fetched(source, index(tmp_path / "ws", source))
    assert list(contents.values()).count(jpegs[0]) == 1
    assert list(contents.values()).count(jpegs[1]) == 1


def test_a_truncated_tar_yields_its_complete_samples_and_a_failed_row(
    tmp_path, jpegs, index, fetched
):
    members = [(f"{i:03d}.jpg", data) for i, data in enumerate(jpegs)]
    whole = tar_of(*members)
    # A member consists of a 512-byte header and its data, padded to a multiple of 512 bytes.
    starts = [0]
    for _, data in members:
        starts.append(starts[-1] + 512 + -(-len(data) // 512) * 512)

    # Cut the tar at and around the boundaries of headers and data.
    cuts = {0, 1, 511, 512, 513, starts[1] - 1, starts[1], starts[1] + 1, starts[1] + 511}
    cuts |= {starts[1] + 512, starts[1] + 513, starts[2], starts[2] + 600, starts[3] - 1, starts[3]}
    for cut in sorted(cuts):
        root = tmp_path / f"cut-{cut}"
        root.mkdir()
        (root / "a.tar").write_bytes(whole[:cut])
        source = Source(name="s", kind="webdataset", path=str(root))
        contents = fetched(source, index(root / "ws", source))
        # An image that ends before the cut is intact. Any other is truncated or absent.
        for i, data in enumerate(jpegs):
            end = starts[i] + 512 + len(data)
            if cut >= end:
                assert contents.pop(f"a.tar/{i:03d}") == data, cut
            else:
                assert contents.pop(f"a.tar/{i:03d}", "truncated") == "truncated", cut
        # What remains is the failed row for the tar itself.
        assert contents, cut
        assert set(contents.values()) <= {"broken_tar"}, cut

    # A complete tar has no failed row, with or without the padding that tar adds.
    for end in (len(whole), starts[3] + 1024, starts[3] + 512):
        root = tmp_path / f"whole-{end}"
        root.mkdir()
        (root / "a.tar").write_bytes(whole[:end])
        source = Source(name="s", kind="webdataset", path=str(root))
        assert len(fetched(source, index(root / "ws", source))) == 3


def test_members_after_a_broken_header_are_still_read(tmp_path, jpegs, index, fetched):
    whole = bytearray(tar_of(*((f"{i}.jpg", data) for i, data in enumerate(jpegs))))
    # The first member consists of a 512-byte header and data padded to a multiple of 512 bytes.
    second_offset = 512 + -(-len(jpegs[0]) // 512) * 512
    # Bytes 148 to 155 of a header contain its checksum.
    whole[second_offset + 148 : second_offset + 156] = b"notasum\0"
    (tmp_path / "a.tar").write_bytes(whole)
    (tmp_path / "b.tar").write_bytes(b"this is not a tar" * 100)
    source = Source(name="s", kind="webdataset", path=str(tmp_path))
    samples = index(tmp_path / "ws", source)
    assert fetched(source, samples) == {
        "a.tar/0": jpegs[0],
        "a.tar/2": jpegs[2],
        "a.tar/#broken": "broken_tar",
        "b.tar/#broken": "broken_tar",
    }
    [message] = [
        e["message"] for e in samples["error"].to_pylist() if e and "a.tar" in e["message"]
    ]
    assert f"damaged at byte {second_offset:,} " in message


def test_a_member_longer_than_its_tar_is_reported_as_truncated(tmp_path, jpegs, index, fetched):
    header = tarfile.TarInfo("0.jpg")
    header.size = 10**9
    (tmp_path / "a.tar").write_bytes(header.tobuf() + jpegs[0])
    source = Source(name="s", kind="webdataset", path=str(tmp_path))
    contents = fetched(source, index(tmp_path / "ws", source))
    assert contents["a.tar/0"] == "truncated"


def test_compressed_tars_of_videos_are_refused(tmp_path):
    (tmp_path / "a.tar.gz").write_bytes(b"")
    with pytest.raises(ConfigError, match=r"a\.tar\.gz is compressed.*: unpack it to \.tar"):
        list_source(Source(name="s", kind="webdataset", path=str(tmp_path), media="video"))


def test_a_tar_removed_after_the_listing_is_reported_as_missing(
    put, tmp_path, jpegs, index, fetched
):
    root = put({"a.tar": tar_of(("0.jpg", jpegs[0])), "b.tar": tar_of(("0.jpg", jpegs[1]))})
    source = Source(name="s", kind="webdataset", path=root)
    samples = index(tmp_path / "ws", source)
    Storage(root).remove("a.tar")
    assert fetched(source, samples) == {"a.tar/0": "missing", "b.tar/0": jpegs[1]}
