"""Ranges of files, errors as values, and folders with links."""

import os
from pathlib import Path

import pytest

from nextscale.infra.store import local_files
from nextscale.infra.store.local_files import read_file, read_range, scan_folder


def test_any_range(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path, data = tmp_path / "a", bytes(range(100))
    path.write_bytes(data)
    for max_bytes in (1 << 30, 10):  # longer ranges are read in another way
        monkeypatch.setattr(local_files, "_MAX_PREAD_BYTES", max_bytes)
        assert read_file(str(path)) == data
        assert read_file(str(path), 90) == data[90:]
        for start, end in [(0, 100), (5, 6), (7, 7), (95, 200), (200, 300)]:
            assert read_range(str(path), start, end) == data[start:end]
    assert isinstance(read_range(str(tmp_path / "missing"), 0, 1), FileNotFoundError)
    assert isinstance(read_range(str(tmp_path), 0, 1), IsADirectoryError)


def test_links_are_followed_once(tmp_path: Path) -> None:
    (tmp_path / "a/b").mkdir(parents=True)
    (tmp_path / "a/b/file").write_bytes(b"123")
    (tmp_path / "a/b/loop").symlink_to(tmp_path / "a")
    (tmp_path / "link").symlink_to(tmp_path / "a/b")
    (tmp_path / "broken").symlink_to(tmp_path / "missing")
    os.mkfifo(tmp_path / "pipe")  # opening it would block
    sizes = {path: size for path, size, _ in scan_folder(str(tmp_path))}
    assert sizes[f"{tmp_path}/a/b/file"] == sizes[f"{tmp_path}/link/file"] == 3
    assert sizes[f"{tmp_path}/broken"] == 0
    assert len(sizes) < 10
    assert f"{tmp_path}/pipe" not in sizes
