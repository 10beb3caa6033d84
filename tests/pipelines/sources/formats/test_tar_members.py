"""Tars as other tools write them, and damaged headers."""

import io
import os
import random
import subprocess
import tarfile

import pytest

from nextscale.pipelines.sources.formats.tar_members import HeaderFile, iterate_members
from nextscale.pipelines.sources.formats.webdataset import split_member
from nextscale.pipelines.sources.source import Source


def tar_of(members, format_=tarfile.GNU_FORMAT):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=format_) as tar:
        for name, data in members.items():
            info = tarfile.TarInfo(name)
            if isinstance(data, str):  # A string is the target of a hard link.
                info.type = tarfile.LNKTYPE
                info.linkname = data
            else:
                info.size = len(data)
            tar.addfile(info, io.BytesIO(data) if isinstance(data, bytes) else None)
    return buffer.getvalue()


@pytest.fixture
def read_tar(put, workspace, index, fetched):
    """Returns the image or the error, and the caption of each sample of a tar by key."""

    def read(data, **options):
        source = Source(name="s", kind="webdataset", path=put({"a.tar": data}), **options)
        samples = index(workspace, source)
        images = {key.removeprefix("a.tar/"): v for key, v in fetched(source, samples).items()}
        captions = dict(zip(images, samples["caption"].to_pylist(), strict=True))
        return images, captions

    return read


@pytest.mark.parametrize(
    ("name", "parts"),
    [
        ("0001.jpg", ("0001", "", "jpg")),
        ("d.x/22.05.PNG", ("d.x/22.05", "", "png")),
        ("2024.01.31.seg.png", ("2024.01.31", "seg", "png")),
        ("v1.2.txt", ("v1.2", "", "txt")),
        ("St. Peter.jpg", ("St. Peter", "", "jpg")),
        ("0001.left.input.jpg", ("0001", "left.input", "jpg")),
        ("README", ("README", "", "")),
    ],
)
def test_a_member_name_is_split_into_key_field_and_extension(name, parts):
    assert split_member(name) == parts


def test_image_column_selects_among_several_images_of_a_sample(read_tar, jpegs):
    a, b, c = jpegs
    edits = {"1.input.jpg": a, "1.output.jpg": b, "1.txt": b"Make it red.", "2.final.jpg": c}
    # Sample 1 has two images, so it fails unless `image_column` chooses one.
    images, captions = read_tar(tar_of(edits))
    assert images == {"1.input": "several_files", "1.output": "several_files", "2": c}
    images, captions = read_tar(tar_of(edits), image_column="output")
    assert images == {"1": b, "2": "no_image"}
    assert captions["1"] == "Make it red."
    # These names also contain dots, but the files are separate samples.
    sites = {"www.a.jpg": a, "www.a.txt": b"A.", "www.b.jpg": b, "www.b.txt": b"B."}
    assert read_tar(tar_of(sites)) == ({"www.a": a, "www.b": b}, {"www.a": "A.", "www.b": "B."})


def test_the_caption_is_chosen_among_several_texts_of_a_sample(read_tar, jpegs):
    members = {
        "./0.png": jpegs[0],
        "0.text.txt": b"A.",
        "0.tags.txt": b"a, b",
        "0.boxes.json": b"[1]",
    }
    # Samples 3 and 2 have their captions in 3.png.txt and 2.meta.json.
    members |= {"3.png": jpegs[0], "3.png.txt": b"D.", "2.png": jpegs[2]}
    members |= {"2.meta.json": b'{"text": "C."}'}
    # Hidden members are ignored, but ".." does not count as hidden.
    members |= {"./.thumbs/0.jpg": jpegs[1], "__MACOSX/0.png": b"", "../1.jpg": jpegs[1]}
    images, captions = read_tar(tar_of(members))
    assert images == {"0": jpegs[0], "../1": jpegs[1], "2": jpegs[2], "3": jpegs[0]}
    assert captions == {"0": "A.", "../1": None, "2": "C.", "3": "D."}

    # `caption_column` selects 0.tags.txt instead. Element 1 of the result has the captions.
    assert read_tar(tar_of(members), caption_column="tags")[1]["0"] == "a, b"


def test_concatenated_tars_are_read_to_the_end(read_tar, jpegs):
    first = tar_of({"0.txt": b"A.", "0.jpg": jpegs[0]})
    second = tar_of({"0.txt": b"B.", "0.jpg": jpegs[1]})
    images, captions = read_tar(first + second + b"not a tar")
    # The bytes after the second tar give one failed row.
    assert list(images.values()) == [jpegs[0], jpegs[1], "broken_tar"]
    assert list(captions.values()) == ["A.", "B.", None]


@pytest.mark.parametrize(("size", "share"), [(1 << 20, 0.02), (20_000, 1.1)])
def test_remote_tars_are_read_with_few_requests(size, share):
    """`share` limits the bytes that are read, as a fraction of the size of the tar."""
    members = {f"{n}.jpg": bytes(size) for n in range(40)}
    members |= {f"{n}.txt": f"caption {n}".encode() for n in range(40)}
    data = tar_of(dict(sorted(members.items())))
    request_sizes = []

    class Remote(io.BytesIO):
        def read(self, size=-1):
            content = super().read(size)
            request_sizes.append(len(content))
            return content

    def list_members(file):
        for _, tar, member in iterate_members(file):
            is_text = member.name.endswith(".txt")
            yield member.name, member.offset_data, is_text and tar.extractfile(member).read()

    remote_members = list(list_members(HeaderFile(Remote(data))))
    assert remote_members == list(list_members(io.BytesIO(data)))
    # Large images must be skipped (2%). A tar of small images may be read about once (110%).
    assert sum(request_sizes) < share * len(data)
    # Large members are skipped, which takes about one request for each of the 40 images. A tar of
    # small members takes one request for the first header and one for the rest.
    assert len(list(filter(None, request_sizes))) <= (42 if share < 1 else 2)


def test_a_damaged_header_loses_only_its_own_member(tmp_path):
    """GNU tar is the reference for which members remain readable."""
    # The seed is fixed, because some random damages keep a header's checksum, which is a plain sum.
    random_bytes = random.Random(0).randbytes
    members = {
        f"{n}.{suffix}": random_bytes(n * 9_000) for n in range(9) for suffix in ("jpg", "txt")
    }
    whole = tar_of(members | {"d" * 120 + ".jpg": b"long name"})
    with tarfile.open(fileobj=io.BytesIO(whole)) as tar:
        positions = [member.offset for member in tar]

    # Damage each header alone, then three consecutive headers, and then all of them.
    for damaged_positions in [[position] for position in positions] + [positions[3:6], positions]:
        data = bytearray(whole)
        for position in damaged_positions:
            data[position : position + 100] = random_bytes(100)
        (tmp_path / "a.tar").write_bytes(data)
        gnu_listing = subprocess.run(
            ["tar", "-tf", tmp_path / "a.tar"], capture_output=True, text=True
        )
        for file in (io.BytesIO(data), HeaderFile(io.BytesIO(data))):
            names = []
            with pytest.raises(
                tarfile.ReadError, match=f"damaged at byte {damaged_positions[0]:,} "
            ):
                names.extend(member.name for _, _, member in iterate_members(file))
            assert names == gnu_listing.stdout.splitlines(), damaged_positions

    # Remove 400 bytes, so that the later headers are no longer aligned to blocks.
    shifted = whole[: positions[4] - 700] + whole[positions[4] - 300 :]
    names = []
    with pytest.raises(tarfile.ReadError):
        names.extend(member.name for _, _, member in iterate_members(io.BytesIO(shifted)))
    # Only one member is lost.
    assert len(names) == len(positions) - 1


def test_the_last_version_of_an_updated_member_is_used(tmp_path, read_tar, jpegs):
    """`tar --update` appends newer files, and `tar -x` extracts the last one."""
    for image, caption in zip(jpegs[:2], ("Old.", "New."), strict=True):
        (tmp_path / "0.jpg").write_bytes(image)
        (tmp_path / "0.txt").write_text(caption)
        subprocess.run(["tar", "-rf", "a.tar", "0.jpg", "0.txt"], cwd=tmp_path, check=True)
    images, captions = read_tar((tmp_path / "a.tar").read_bytes())
    assert images.pop("0") == jpegs[1]
    # The older image remains as a failed row.
    assert list(images.values()) == ["duplicate_key"]
    assert captions["0"] == "New."


def test_hard_links_are_read_from_their_targets(read_tar, jpegs):
    # A string stands for a hard link to that name. The target "x" does not exist.
    members = {"0.jpg": jpegs[0], "0.txt": b"A.", "1.jpg": "0.jpg", "1.txt": "0.txt", "2.jpg": "x"}
    images, captions = read_tar(tar_of(members))
    assert images == {"0": jpegs[0], "1": jpegs[0], "2": "missing"}
    assert captions == {"0": "A.", "1": "A.", "2": None}

    # Several unused links to one file give only one failed row.
    repeated_links = {"0.jpg": jpegs[0]} | {
        f"1.{suffix}": "0.jpg" for suffix in ("jpg", "png", "webp")
    }
    assert list(read_tar(tar_of(repeated_links))[0].values()).count("duplicate_key") == 1


@pytest.mark.parametrize("options", [["--format=gnu"], ["--format=posix"]])
def test_sparse_members_are_expanded(tmp_path, read_tar, options, jpegs):
    with open(tmp_path / "0.bmp", "wb") as file:
        file.write(b"BM")
        file.seek(3 << 20)
        file.write(b"end")
    (tmp_path / "1.jpg").write_bytes(jpegs[0])
    command = ["tar", "-S", *options, "-cf", "-", "0.bmp", "1.jpg"]
    data = subprocess.run(command, cwd=tmp_path, capture_output=True, check=True).stdout
    # The tar is smaller than the 3 MiB hole, so the member is really stored as sparse.
    assert len(data) < 1 << 20
    expected = (tmp_path / "0.bmp").read_bytes()
    assert read_tar(data)[0] == {"0": expected, "1": jpegs[0]}


@pytest.mark.integration
def test_a_header_with_an_absurd_size_does_not_affect_earlier_samples(read_tar, jpegs):
    # A member consists of a 512-byte header and its data, padded to a multiple of 512 bytes.
    first_member = tar_of({"0.jpg": jpegs[0]})[: 512 + -(-len(jpegs[0]) // 512) * 512]
    # Append headers of several types with huge or negative sizes. Type "0" is a regular file.
    for type_ in (tarfile.GNUTYPE_LONGNAME, tarfile.XHDTYPE, tarfile.GNUTYPE_SPARSE, b"0"):
        for size in (1 << 60, -(1 << 40), 300 << 20):
            header = tarfile.TarInfo("1.jpg")
            header.type = type_
            header.size = size
            images, _ = read_tar(
                first_member + header.tobuf(tarfile.GNU_FORMAT) + os.urandom(5_000)
            )
            assert images.pop("0") == jpegs[0]
            # The bad header gives at least one row, and none of these rows has any content.
            assert images, (type_, size)
            assert set(images.values()) <= {"broken_tar", "truncated", "too_large", b""}

    # Thousands of consecutive long-name headers also count as damage.
    long_name_header = tarfile.TarInfo("././@LongLink")
    long_name_header.type = tarfile.GNUTYPE_LONGNAME
    images, _ = read_tar(first_member + long_name_header.tobuf(tarfile.GNU_FORMAT) * 3_000)
    assert images == {"0": jpegs[0], "#broken": "broken_tar"}
