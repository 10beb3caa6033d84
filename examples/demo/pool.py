"""Convert the demo's photographs to the layout of DataComp, with scores of the bundled models.

python -m nextscale.examples.demo.pool PHOTOS POOL
"""

import hashlib
import json
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import webdataset

from nextscale.infra.image.pixels import DecodeError, decode, encode_jpeg, to_struct
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.aesthetics import Aesthetics
from nextscale.operators.image.image_embedding import ImageEmbedding

NUM_TARS = 3
NUM_TABLES = 2


def read_photographs(folder: Path) -> list[dict[str, Any]]:
    """Return the readable JPEG files that have a caption, with their scores."""
    rows = []
    for path in sorted(folder.glob("*.jpg")):
        try:
            rgb = decode(path.read_bytes(), 512).rgb
            caption = json.loads(path.with_suffix(".json").read_bytes())["caption"]
        except DecodeError, OSError, ValueError, KeyError:
            continue
        batch = pa.table({"image": to_struct([rgb]), "error": pa.nulls(1, ERROR_TYPE)})
        scores = ImageEmbedding(batch_rows=1)(Aesthetics(batch_rows=1)(batch))
        row = {
            "uid": hashlib.md5(path.name.encode(), usedforsecurity=False).hexdigest(),
            "jpg": encode_jpeg(rgb),
            "txt": path.stem.replace("_", " "),
            "re_caption": caption,
            "aesthetic_score": scores["aesthetic"][0].as_py(),
            "img": scores["embedding"][0].values.to_numpy(),
        }
        rows.append(row)
    return rows


def write_pool(rows: list[dict[str, Any]], pool: Path) -> None:
    for name in ("shards", "metadata", "recaptions"):
        (pool / name).mkdir(parents=True, exist_ok=True)
    for shard in range(NUM_TARS):
        with webdataset.TarWriter(str(pool / f"shards/{shard:08}.tar"), mtime=0) as tar:
            for number, row in enumerate(rows[shard::NUM_TARS]):
                members = {"jpg": row["jpg"], "txt": row["txt"], "json": {"uid": row["uid"]}}
                tar.write({"__key__": f"{shard:08}{number:04}"} | members)

    for number in range(NUM_TABLES):
        part = rows[number::NUM_TABLES]
        for folder, column in (("metadata", "aesthetic_score"), ("recaptions", "re_caption")):
            table = pa.table({name: [row[name] for row in part] for name in ("uid", column)})
            pq.write_table(table, pool / f"{folder}/part-{number}.parquet")
        np.savez(pool / f"metadata/part-{number}.npz", img=np.stack([row["img"] for row in part]))

    # DataComp stores a uid as two 64-bit numbers.
    chosen = [row["uid"] for row in rows if row["uid"] < "c"]  # These are three quarters.
    halves = sorted((int(uid[:16], 16), int(uid[16:], 16)) for uid in chosen)
    np.save(pool / "subset.npy", np.array(halves, "u8,u8"))


if __name__ == "__main__":
    print("scoring the photographs with the bundled models")
    write_pool(read_photographs(Path(sys.argv[1])), Path(sys.argv[2]))
