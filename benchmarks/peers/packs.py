"""Read packs of 20,480 tokens from a local disk, in their order."""

from collections.abc import Callable
from pathlib import Path

Work = Callable[[], dict[str, int]]


def write_data(folder: Path, scale: float) -> int:
    from benchmarks.reader import write
    from nextscale.infra.store.storage import Storage

    count = round(2_048 * scale)
    write(Storage(str(folder)), count, seed=0)
    return count


def limit(folder: str) -> Work:
    """Read the same bytes."""

    def work() -> dict[str, int]:
        read = 0
        for path in sorted(Path(folder).glob("*.tar")):
            with open(path, "rb", buffering=0) as file:
                while data := file.read(77_000):
                    read += len(data)
        return {"kept": read > 0}

    return work


def nextscale(folder: str) -> Work:
    """Verify checksums, and return the arrays and the structure of each pack."""
    from nextscale.packing.packs import open_packs
    from nextscale.packing.reader import PackStream

    return lambda: {"kept": sum(1 for _ in PackStream(open_packs(folder)))}


def webdataset(folder: str) -> Work:
    """Decode the four members of each pack, without checksums."""
    from webdataset import WebDataset

    shards = sorted(map(str, Path(folder).glob("*.tar")))
    return lambda: {"kept": sum(1 for _ in WebDataset(shards, shardshuffle=False).decode())}
