"""A range of bytes of a file is read as a file of its own."""

from pathlib import Path

from nextscale.infra.video.file import VideoFile


def test_a_byte_range_has_its_own_size_start_and_end(tmp_path: Path) -> None:
    (tmp_path / "clips.tar").write_bytes(bytes(range(100)))
    part = VideoFile(str(tmp_path), "clips.tar", offset=10, length=20)
    assert part.local_path() is None
    assert part.num_bytes() == 20
    with part.open() as opened:
        assert opened.read() == bytes(range(10, 30))
        # This seeks to 5 bytes before the end of the range, so only 5 bytes can be read.
        assert opened.seek(-5, 2) == 15
        assert opened.read(9) == bytes(range(25, 30))
