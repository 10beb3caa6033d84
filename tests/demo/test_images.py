"""The demo's source folder is complete and reproducible, and its bad files fail as intended."""

import hashlib
import json
import os
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from nextscale.examples.demo import images as demo_source
from nextscale.examples.demo.images import MARKER, write_demo_source
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError, decode

pytestmark = pytest.mark.nightly

IMAGES = {".jpg", ".png"}
UNUSABLE = {
    "coffee_truncated.jpg": "truncated",
    "empty.jpg": "empty",
    "notes.jpg": "unknown_format",
    "download_error.jpg": "unknown_format",
    "too_many_pixels.png": "too_many_pixels",
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("demo") / "photographs"
    write_demo_source(folder)
    return folder


def images(folder: Path) -> Iterator[Path]:
    return (path for path in sorted(folder.iterdir()) if path.suffix in IMAGES)


def contents(folder: Path) -> dict[str, str]:
    return {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in folder.iterdir()}


def sidecar(folder: Path, name: str) -> Any:
    return json.loads((folder / name).with_suffix(".json").read_bytes())


def test_every_sample_has_a_caption_and_its_attribution(folder: Path) -> None:
    kinds: Counter[str] = Counter()
    without_sidecar = set()
    for path in images(folder):
        if path.name == "motorcycle_broken_sidecar.jpg":
            continue
        if not path.with_suffix(".json").exists():
            without_sidecar.add(path.name)
            continue
        facts = sidecar(folder, path.name)
        assert set(facts) == {
            "caption",
            "attribution",
            "licence",
            "package",
            "original",
            "kind",
            "box",
        }
        assert all(facts[name] for name in facts if name != "box")
        assert (facts["box"] is not None) == (facts["kind"] == "crop") == ("_crop_" in path.name)
        kinds[facts["kind"]] += 1
    assert kinds == {
        "original": 28,
        "crop": 205,
        "blurred": 4,
        "tiny": 3,
        "duplicate": 1,
        "cmyk": 1,
        "recompressed": 1,
        "rotated": 1,
        "16 bit": 1,
        "truncated": 1,
    }
    assert without_sidecar == {"IMG_0001.png", *UNUSABLE} - {"coffee_truncated.jpg"}
    # There are the 246 images above, 5 without a sidecar, and 1 with a broken sidecar.
    assert len(list(images(folder))) == 252
    with pytest.raises(ValueError):
        sidecar(folder, "motorcycle_broken_sidecar.jpg")


def test_all_files_except_the_unusable_ones_can_be_decoded(folder: Path) -> None:
    for path in images(folder):
        # `UNUSABLE` maps the name of each bad file to its expected error type.
        if path.name in UNUSABLE:
            with pytest.raises(DecodeError) as caught:
                decode(path.read_bytes())
            assert caught.value.type == UNUSABLE[path.name]
            continue
        decoded = decode(path.read_bytes())
        # A crop has the size of its box and is large enough for level 256.
        if "_crop_" in path.name:
            left, top, right, bottom = sidecar(folder, path.name)["box"]
            assert (decoded.width, decoded.height) == (right - left, bottom - top)
            assert min(decoded.width, decoded.height) >= 256
        elif "_tiny" in path.name:
            assert max(decoded.width, decoded.height) < 100


def test_copies_look_like_their_originals(folder: Path) -> None:
    def mean_difference(copy: str, original: str) -> float:
        a, b = (decode((folder / name).read_bytes()).rgb.astype(float) for name in (copy, original))
        assert a.shape == b.shape
        return float(abs(a - b).mean())

    # Differences are in levels of 0 to 255. Only the lossy JPEG copies may differ slightly.
    assert mean_difference("chelsea_lying.jpg", "chelsea.png") < 3
    assert mean_difference("moon_16bit.png", "moon.png") == 0
    assert mean_difference("china_recompressed.jpg", "china.jpg") < 8
    assert mean_difference("coffee_cmyk.jpg", "coffee.png") < 3

    # These two copies have the same bytes as their originals.
    files = contents(folder)
    assert files["coffee copy [1] – café 50%.png"] == files["coffee.png"]
    assert files["IMG_0001.png"] == files["astronaut.png"]


def test_a_complete_folder_is_not_written_again(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Any attempt to create a sample would raise a ZeroDivisionError.
    monkeypatch.setattr(demo_source, "make_samples", lambda photographs: (1 / 0 for _ in "a"))
    write_demo_source(folder)


def test_an_incomplete_or_outdated_folder_is_written_again(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy = tmp_path / "copy"
    write_demo_source(copy)
    (copy / "china.jpg").unlink()
    write_demo_source(str(copy))
    # The bytes are the same every time.
    assert contents(copy) == contents(folder)
    assert os.listdir(tmp_path) == ["copy"]

    # A new version rewrites the folder, which changes only the marker file.
    monkeypatch.setattr(demo_source, "VERSION", 10**6)
    write_demo_source(copy)
    old_digests = contents(folder)
    changed = {name for name, digest in contents(copy).items() if old_digests[name] != digest}
    assert changed == {MARKER}


def test_an_interrupted_run_leaves_nothing_that_looks_complete(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_samples = demo_source.make_samples

    # Ctrl-C interrupts the run after five samples.
    def broken(photographs: Any) -> Iterator[Any]:
        for number, sample in enumerate(make_samples(photographs)):
            if number == 5:
                raise KeyboardInterrupt
            yield sample

    monkeypatch.setattr(demo_source, "make_samples", broken)
    with pytest.raises(KeyboardInterrupt):
        write_demo_source(tmp_path / "photographs")
    assert not (tmp_path / "photographs").exists()

    # The next run finishes, and leaves no temporary folder.
    monkeypatch.undo()
    write_demo_source(tmp_path / "photographs")
    assert os.listdir(tmp_path) == ["photographs"]


@pytest.mark.parametrize("marker", [None, "{", "[]", '{"fingerprint": "", "files": []}'])
def test_other_peoples_files_are_never_removed(tmp_path: Path, marker: str | None) -> None:
    (tmp_path / "holiday.jpg").write_bytes(b"mine")
    if marker is not None:
        (tmp_path / MARKER).write_text(marker)
    with pytest.raises(ConfigError, match="not of the demo: name another folder"):
        write_demo_source(tmp_path)
    assert (tmp_path / "holiday.jpg").read_bytes() == b"mine"


def test_a_missing_package_is_reported_with_its_install_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(demo_source, "PACKAGES", {"scikit-nothing": ("sknothing", "")})
    with pytest.raises(ConfigError, match=r"need scikit-nothing: .*pip install .*\[demo\]'"):
        write_demo_source(tmp_path / "photographs")
    assert not (tmp_path / "photographs").exists()
