"""Time of `curate` with small and large blocklists, and what PDQ finds among your photographs.

    python -m benchmarks.blocklists PHOTOS [entries] [kind ...]

PHOTOS is a folder of JPEG files. The recipe has no model and writes only one document, so that the
lists have a large share. Each run opens the lists again, as a new command does.
"""

import io
import json
import os
import statistics
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import numpy as np
import pdqhash
from PIL import Image, ImageOps

from nextscale.operators.image import prepared_lists
from nextscale.operators.image.blocklist import Blocklist
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import run

REPEATS = 3
LINES = {"domains": "{:.16}.com", "urls": "https://a.com/{:.32}.jpg", "md5": "{:.32}"}
COPIES = {
    "compressed": lambda image: image,
    "half size": lambda image: image.reduce(2),
    "mirrored": ImageOps.mirror,
    "turned": lambda image: image.rotate(90, expand=True),
    "2% cropped at each side": lambda image: crop(image, 0.02),
    "5% cropped at each side": lambda image: crop(image, 0.05),
}


def crop(image: Image.Image, share: float) -> Image.Image:
    return ImageOps.crop(image, (round(share * image.width), round(share * image.height)))


def write_list(path: Path, kind: str, count: int) -> str:
    rng, line = np.random.default_rng(0), LINES.get(kind, "{}") + "\n"
    with path.open("w") as file:
        for _ in range(count // 1000):
            file.writelines(map(line.format, rng.bytes(32_000).hex(" ", 32).split()))
    return str(path)


def compare_sizes(folder: Path, photos: list[Path], entries: int, kinds: list[str]) -> None:
    (source := folder / "source").mkdir()
    for number, photo in enumerate(photos):
        (source / f"{number}.jpg").write_bytes(photo.read_bytes())
        (source / f"{number}.json").write_text(json.dumps({"url": f"http://a.b.org/{number}.jpg"}))
    lists: dict[int, dict[str, str] | None] = {0: None}
    for count in (1000, entries):
        lists[count] = paths = {k: write_list(folder / f"{k}{count}", k, count) for k in kinds}
        for kind, path in paths.items():
            started_s = time.process_time()
            prepared_lists.open_list(kind, path)
            print(f"preparing {count:,} {kind}, once: {time.process_time() - started_s:.1f} s")
    times: dict[int, list[float]] = {count: [] for count in lists}
    for repeat in range(REPEATS):
        for count, blocklist in lists.items():
            tree = {
                "dataset": "d",
                "workspace": str(folder / f"workspace-{count}-{repeat}"),
                "sources": [{"name": "a", "kind": "folder", "path": str(source)}],
                "blocklist": blocklist,
                "scores": [{"name": "heuristics", "operators": ["clarity"]}],
                "decide": {"rules": [{"name": "few", "keep": "key = '0.jpg'"}]},
                "documents": {"allow_no_text": True},
            }
            prepared_lists._open_version.cache_clear()
            started_s = time.process_time()
            run(build_recipe(tree))  # type: ignore[arg-type]
            times[count].append(time.process_time() - started_s)
    medians = {count: statistics.median(seconds) for count, seconds in times.items()}
    for count, seconds in medians.items():
        print(f"{count:>12,} entries: {seconds:.2f} CPU s, {seconds / medians[1000]:.2f} x")


def count_copies(folder: Path, photos: list[Path]) -> None:
    """List every second photograph, and search for its copies and for the other photographs."""
    images = [Image.open(photo).convert("RGB") for photo in photos[::2]]
    hashes = (np.packbits(pdqhash.compute(np.array(image))[0]).tobytes().hex() for image in images)
    (folder / "listed").write_text("\n".join(hashes))
    matcher, found = Blocklist(pdq=str(folder / "listed")).open(), Counter[str]()
    for image in images:
        for name, change in COPIES.items():
            change(image).save(file := io.BytesIO(), "JPEG", quality=50)
            found[name] += bool(matcher.match_file(file.getvalue()))
    found["others"] = sum(bool(matcher.match_file(photo.read_bytes())) for photo in photos[1::2])
    print(f"PDQ, of {len(images)}: {dict(found)}")


if __name__ == "__main__":
    files, kinds = (
        sorted(Path(sys.argv[1]).rglob("*.[jJ][pP]*[gG]")),
        sys.argv[3:] or ["md5", "sha256"],
    )
    with tempfile.TemporaryDirectory() as temporary:
        os.environ["NEXTSCALE_CACHE"] = temporary
        compare_sizes(Path(temporary), files, int(sys.argv[2]) if sys.argv[2:] else 10**7, kinds)
        if "pdq" in kinds:
            count_copies(Path(temporary), files)
