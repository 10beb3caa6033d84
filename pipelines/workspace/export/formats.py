"""Write a shard of exported images in the formats that other trainers read."""

import io
import json
import tarfile
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq

from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage

ROWS_PER_GROUP = 100  # of Parquet files, as Hugging Face recommends for images
# Height / width, from `dynamic_resolution.py` of github.com/FoundationVision/Infinity
_TALL = (1.25, 1.333, 1.5, 1.75, 2.0, 2.5, 3.0)
INFINITY_RATIOS = (1.0, *_TALL, *(int(1000 / ratio) / 1000 for ratio in _TALL))


class Shard(NamedTuple):
    """Images that are written together."""

    stem: str  # path without extension
    rows: pa.Table  # sample_id, caption, width, height and more; repeated images have several rows
    images: dict[str, tuple[str, bytes]]  # extension and content, by sample_id


Files = Iterator[tuple[str, bytes]]


def _webdataset(shard: Shard, root: str) -> Files:
    """All images are called .jpg, because readers need equal names and recognise the content."""
    with tarfile.open(fileobj=(buffer := io.BytesIO()), mode="w") as tar:
        for number, row in enumerate(shard.rows.to_pylist()):
            members = {"jpg": shard.images[row["sample_id"]][1], "txt": row.pop("caption").encode()}
            for suffix, content in (members | {"json": _lines([row])}).items():
                member = tarfile.TarInfo(f"{row['sample_id']}-{number}.{suffix}")
                member.size = len(content)
                tar.addfile(member, io.BytesIO(content))
    yield f"{shard.stem}.tar", buffer.getvalue()


def _parquet(shard: Shard, root: str) -> Files:
    cells = [{"bytes": shard.images[id_][1]} for id_ in shard.rows["sample_id"].to_pylist()]
    images = pa.array(cells, pa.struct([("bytes", pa.binary()), ("path", pa.string())]))
    features = json.dumps({"info": {"features": {"image": {"_type": "Image"}}}})
    table = shard.rows.add_column(0, "image", images)
    table = table.replace_schema_metadata({"huggingface": features})
    pq.write_table(table, buffer := io.BytesIO(), row_group_size=ROWS_PER_GROUP)
    yield f"{shard.stem}.parquet", buffer.getvalue()


def _imagefolder(shard: Shard, root: str) -> Files:
    yield from _image_files(shard)
    rows = [{"file_name": _name(shard, row["sample_id"])} | row for row in shard.rows.to_pylist()]
    if rows:
        yield f"{shard.stem}/metadata.jsonl", _lines(rows)


def _infinity(shard: Shard, root: str) -> Files:
    """`write_lists` joins the lines of all shards."""
    yield from _image_files(shard)
    rows = (
        {
            "image_path": f"{root}/{shard.stem}/{_name(shard, row['sample_id'])}",
            "h_div_w": row["height"] / row["width"],
            "text": "",  # the short caption, without which its loader fails
            "long_caption": row.pop("caption"),
            "long_caption_type": "nextscale",
        }
        | row
        for row in shard.rows.to_pylist()
    )
    yield f"{shard.stem}/lines.txt", _lines(rows)


WRITERS: dict[str, Callable[[Shard, str], Files]] = {
    "webdataset": _webdataset,
    "parquet": _parquet,
    "imagefolder": _imagefolder,
    "infinity": _infinity,
}


def _name(shard: Shard, sample_id: str) -> str:
    return f"{sample_id}.{shard.images[sample_id][0]}"


def _image_files(shard: Shard) -> Files:
    for id_ in dict.fromkeys(shard.rows["sample_id"].to_pylist()):
        yield f"{shard.stem}/{_name(shard, id_)}", shard.images[id_][1]


def _lines(rows: Iterable[dict[str, Any]]) -> bytes:
    return "".join(json.dumps(row) + "\n" for row in rows).encode()


def write_lists(export: Storage, format_: str, counts: dict[str, int]) -> None:
    """Write the files that describe all shards, given the number of rows of each by its stem."""
    if format_ == "webdataset":  # open_clip reads them
        folders: dict[str, dict[str, int]] = defaultdict(dict)
        for stem, count in counts.items():
            folder, _, name = stem.rpartition("/")
            folders[folder][f"{name}.tar"] = count
        for folder, sizes in folders.items():
            export.write_json(f"{folder}/sizes.json", sizes)
    elif format_ == "infinity":
        # Infinity gives each rank a range of lines, which should contain all sources.
        _write_infinity_lists(export, sorted(counts, key=digest))


def _write_infinity_lists(export: Storage, stems: list[str]) -> None:
    """Write ``<ratio>_<rows>.jsonl`` for each ratio that is the nearest one of some images."""

    def lines() -> Iterator[tuple[float, bytes]]:
        for stem in stems:
            for line in export.read(f"{stem}/lines.txt").splitlines(keepends=True):
                ratio = json.loads(line)["h_div_w"]
                yield min(INFINITY_RATIOS, key=lambda known: abs(known - ratio)), line

    counts = Counter(ratio for ratio, _ in lines())
    with ExitStack() as stack:
        paths = {ratio: export.path(f"{ratio:.3f}_{n:09d}.jsonl") for ratio, n in counts.items()}
        files = {r: stack.enter_context(export.fs.open(path, "wb")) for r, path in paths.items()}
        for ratio, line in lines():
            files[ratio].write(line)
