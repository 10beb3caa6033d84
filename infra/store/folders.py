"""Copy folders to and from an object store, for libraries that only use local files."""

import fcntl
import os
import shutil
from collections.abc import Callable, Iterable
from pathlib import Path

from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage

Location = Path | str
"""A local path or a URL. URLs must be strings, because `Path` would collapse their ``//``."""


def is_url(location: Location) -> bool:
    return "://" in str(location)


def locate(folder: Location, *names: str) -> Location:
    """Return the location of a file or folder in ``folder``: a `Path` unless it is a URL."""
    if is_url(folder):
        return "/".join([str(folder).rstrip("/"), *names])
    return Path(folder, *names)


def list_files(folder: Path) -> list[str]:
    """Return the relative paths of all files below a local folder."""
    return [name for name, _, _ in Storage(str(folder)).find()]


def upload_files(folder: Path, target: Storage, names: Iterable[str]) -> None:
    """Upload these files of ``folder`` in their order. Each appears when it is complete."""
    for name in names:
        target.fs.put_file(str(folder / name), target.path(name))


def download_files(
    source: Storage, folder: Path, is_needed: Callable[[str], bool] = lambda _: True
) -> None:
    """Download the files below ``source`` into ``folder``.

    If ``is_needed`` returns False for a relative path, an empty file is created instead.
    """
    for name, _, _ in source.find():
        if name.endswith("/") or ".." in name.split("/"):  # Such keys are not valid file paths.
            continue
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()
        if is_needed(name):
            source.fs.get_file(source.path(name), str(folder / name))


def cache_root() -> Path:
    """Return the folder for what this machine has downloaded or prepared."""
    return Path(os.environ.get("NEXTSCALE_CACHE") or Path.home() / ".cache" / "nextscale")


def cached_folder(source: Storage) -> Path:
    """Return a local copy of a remote folder, which is downloaded again if any file changes."""
    listing_digest = digest(str(source.find()))
    folder = cache_root() / "folders" / digest(source.root) / listing_digest
    folder.parent.mkdir(mode=0o700, parents=True, exist_ok=True)

    with folder.parent.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # The other ranks wait here, and reuse the download.
        if not folder.exists():
            for outdated_copy in folder.parent.iterdir():
                shutil.rmtree(outdated_copy)
            unfinished = folder.with_name("unfinished")
            download_files(source, unfinished)
            unfinished.rename(folder)
    return folder
