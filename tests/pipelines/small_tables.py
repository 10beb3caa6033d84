"""Write small tables of each modality to the folder ``data``, and create recipes for them."""

import io
import json
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from PIL import Image

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.pipelines.recipes.load import build_recipe

PAIRS = {"kind": "pairs", "columns": {"images": ["before", "after"]}}


def png(seed):
    cells = np.random.default_rng(seed).integers(0, 256, (6, 6, 3), np.uint8)
    file = io.BytesIO()
    Image.fromarray(cells).resize((64, 64)).save(file, "PNG")
    return file.getvalue()


def save_png(seed):
    Path(f"data/{seed}.png").write_bytes(png(seed))
    return f"{seed}.png"


def write_table(name, rows):
    if name.endswith(".parquet"):
        pq.write_table(pa.Table.from_pylist(rows), f"data/{name}")
    else:
        Path(f"data/{name}").write_text("".join(json.dumps(row) + "\n" for row in rows))


def make_recipe(media, source, **sections):
    operator = {"text": "minhash", "web": "web_images", "conversation": "web_images"}
    tree = {
        "media": media,
        "dataset": "d",
        "workspace": "workspace",
        "sources": [{"name": "s", "path": "data", "part_files": 1} | source],
        "scores": [{"name": "g", "operators": [operator.get(media, "clarity")]}],
    }
    if media not in ("text", "video"):
        tree["documents"] = {"level": 64}
    return build_recipe(tree | sections)


def chat(number):
    return [
        {"role": "user", "content": "<image>What?"},
        {"role": "assistant", "content": f"{number}"},
    ]


LAYOUTS = {  # Each has the modality, the suffix of its tables, and the media of a row.
    "image bytes": ("image", "parquet", lambda n: {"image": png(n), "caption": f"Pattern {n}."}),
    "image paths": ("image", "parquet", lambda n: {"image": save_png(n), "caption": "A pattern."}),
    "text lines": ("text", "jsonl", lambda n: {"text": f"This is text number {n}."}),
    "text rows": ("text", "parquet", lambda n: {"text": f"This is text number {n}."}),
    "web": ("web", "jsonl", lambda n: {"texts": ["A page.", None], "images": [None, save_png(n)]}),
    "conversation": (
        "conversation",
        "jsonl",
        lambda n: {"messages": chat(n), "images": [save_png(n)]},
    ),
    "pair bytes": (
        "pair",
        "parquet",
        lambda n: {"before": png(9), "after": png(n), "instruction": "Mix."},
    ),
    "pair paths": (
        "pair",
        "jsonl",
        lambda n: {"before": save_png(9), "after": save_png(n), "instruction": "Mix."},
    ),
}


def write_parts(
    storage: Storage, table: str, schema: pa.Schema, parts: list[list[dict[str, Any]]], key: str
) -> TableRecord:
    plain = pa.schema([field.remove_metadata() for field in schema])
    written = []
    for number, rows in enumerate(parts):
        file = f"v-1/part-{number:05d}.parquet"
        data = pa.Table.from_pylist(rows, schema=plain)
        version = storage.write_part(f"{table}/{file}", data, schema, key)
        written.append(Part(file, len(rows), version=version))
    return TableRecord(table, table, "spec", key, tuple(written))
