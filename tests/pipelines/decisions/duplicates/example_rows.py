"""Rows with copies, their tables and phases, and reference results for deduplication."""

import math
import random
from dataclasses import replace

import numpy as np
import pyarrow as pa

from nextscale.infra.schema import ERROR, SAMPLES, sample_id
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.pipelines.decisions.columns import ScoredPart
from nextscale.pipelines.decisions.duplicates import blocks, update
from nextscale.pipelines.decisions.duplicates.buckets import find_linked_sets
from nextscale.pipelines.decisions.duplicates.crops import Cropped
from nextscale.pipelines.decisions.duplicates.embeddings import Semantic
from nextscale.pipelines.decisions.duplicates.find import Duplicates, DuplicatesPhase
from nextscale.pipelines.decisions.duplicates.signatures import NearText
from nextscale.pipelines.sources.parts import dataset_parts
from nextscale.pipelines.sources.source import Source

HEURISTICS = pa.schema(
    [
        ("sample_id", pa.string()),
        ("width", pa.int32()),
        ("height", pa.int32()),
        ("sha256", pa.string()),
        ("phash", pa.uint64()),
        ("minhash", pa.binary()),
        ("smooth_thumbnail", pa.binary()),
        ERROR,
    ]
)
MODELS = pa.schema([("sample_id", pa.string()), ("aesthetic", pa.float32()), ERROR])
EMBEDDINGS = pa.schema([("sample_id", pa.string()), ("embedding", pa.list_(pa.float32())), ERROR])
CONFIG = Duplicates(
    gate="height > 0 AND source <> 'closed'",
    near_text=NearText(),
    semantic=Semantic(threshold=0.9),
    memory_gb=0.5,
)
CROPPED = replace(CONFIG, cropped=Cropped(threshold=0.85))


def copies_of(images, source="a"):
    """Return a row for each image. Rows are only similar if they have the same image."""
    rows = []
    for number, image in enumerate(images):
        draw = np.random.default_rng(image)
        id_ = sample_id(source, str(number))
        keys = {
            "sha256": str(image),
            "phash": int(draw.integers(2**63)),
            "minhash": draw.bytes(224),
            "smooth_thumbnail": f"{image} {number}".encode(),
        }
        scores = {"width": 1, "height": 1, "aesthetic": int(id_[:4], 16), "failed": ""}
        embedding = draw.choice([-1, 1], 32) / 32**0.5
        row = {"sample_id": id_, "source": source, "embedding": embedding.tolist()}
        rows.append(row | keys | scores)
    return rows


def search(storage, kind, sources, part_rows=10, config=CONFIG):
    return make_phase(write_tables(storage, sources, part_rows), kind, config).materialize(storage)


def result_of(record):
    counts = [record.metadata[name] for name in ("groups", "copies", "largest", "crowded")]
    return [part.version for part in record.parts], counts


def use_small_tasks(patch):
    """Divide parts into several blocks, and steps into several groups and rounds, with files."""
    patch.setattr(blocks.Job, "task_bytes", 25_000)
    patch.setattr(blocks, "BLOCK_ROWS", 6)
    patch.setattr(blocks, "GROUP_ROWS", 8)
    patch.setattr(update, "LINKS_PER_GROUP", 10)


def link_rows(search, keys, **columns):
    """Return the linked set of each row of ``keys``, as the search's entries connect them."""
    entries = search.create_entries(pa.table({"row": np.arange(len(keys)), "key": keys} | columns))
    linked, roots = find_linked_sets(entries["row"].to_numpy()[search.link(entries)])
    linked_sets = np.arange(len(keys))
    linked_sets[linked] = roots
    return linked_sets


def same_image(thumbnail, others):
    """Return the distance 0 for thumbnails whose first word, the name of their image, is equal."""
    return np.array([thumbnail.split()[0] != other.split()[0] for other in others], np.float32)


def to_pair_set(pairs):
    return {(a, b) for a, b in np.sort(pairs, axis=0).T.tolist() if a != b}


def make_rows(seed, count, source):
    """Return rows of three images: copies, similar versions, failed and unscored rows."""
    draw = random.Random(f"{seed} {source}")
    image_hashes = [random.Random(f"{seed} {i}").getrandbits(64) for i in range(3)]
    rows = []
    for number in range(count):
        image = draw.randrange(3)
        flips = draw.sample(range(64), draw.choice([0, 1, 2, 3]))
        # Different in up to 56 of 112 values, and equal in half of the bands.
        signature = bytes([image]) * 112 + draw.randbytes(2 * draw.choice([0, 10, 30, 56]))
        angle = image * 0.9 + draw.choice([0.0, 0.1, 0.3, 0.5])
        row = {
            "sample_id": sample_id(source, str(number)),
            "source": source,
            "width": draw.choice([100, 200, None]),
            "height": draw.choice([100, 100, 100, 0]),
            "sha256": draw.choice([f"{image}{flips}", f"{image}", f"{number} {source}"]),
            "phash": image_hashes[image] ^ sum(1 << bit for bit in flips),
            "minhash": signature.ljust(224, b"\0"),
            "aesthetic": draw.choice([4.0, 5.0, math.nan, None]),
            "embedding": [math.cos(angle), math.sin(angle), 0.0],
            "failed": draw.choices(["", "samples", "heuristics", "models"], [20, 1, 1, 1])[0],
        }
        if row["failed"] in ("samples", "heuristics"):
            row |= dict.fromkeys(("width", "height", "sha256", "phash", "minhash"))
            row["aesthetic"] = None
        if row["failed"] == "models" or draw.random() < 0.1:
            row["embedding"] = None
        if row["failed"] == "models":
            row["aesthetic"] = None
        rows.append(row)
    return rows


def write_tables(storage, sources, part_rows):
    """Write the samples, scores and embeddings of the rows of each source."""
    records = []
    for source, rows in sources.items():
        for table, schema, stage in (
            (f"samples/{source}", SAMPLES, "samples"),
            (f"scores/{source}/heuristics", HEURISTICS, "heuristics"),
            (f"scores/{source}/models", MODELS, "models"),
            (f"scores/{source}/embeddings", EMBEDDINGS, "models"),
        ):
            parts = []
            bare = pa.schema([field.remove_metadata() for field in schema])
            for number, start in enumerate(range(0, len(rows), part_rows)):
                data = pa.Table.from_pylist(
                    [
                        {name: row.get(name) for name in schema.names if name != "error"}
                        | {"error": get_error(row, stage)}
                        for row in rows[start : start + part_rows]
                    ],
                    schema=bare,
                )
                file = f"v-1/part-{number:05d}.parquet"
                version = storage.write_part(f"{table}/{file}", data, schema, "sample_id")
                parts.append(Part(file, len(data), version=version))
            records.append(TableRecord(table, table, "spec", "sample_id", tuple(parts)))
    return records


def get_error(row, stage):
    return {"stage": stage, "type": "bad", "message": "m"} if row["failed"] == stage else None


def make_phase(records, kind, config=CONFIG):
    by_table = {record.table: record for record in records}
    names = [table.split("/")[1] for table in by_table if table.startswith("samples/")]
    sources = tuple(Source(name=name, kind="folder", path="x") for name in names)
    samples = tuple(by_table[f"samples/{name}"] for name in names)
    groups = {
        name: (by_table[f"scores/{name}/heuristics"], by_table[f"scores/{name}/models"])
        for name in names
    }
    parts = tuple(
        ScoredPart(part, groups[part.source.name]) for part in dataset_parts(sources, samples)
    )
    embeddings = tuple(by_table[f"scores/{name}/embeddings"] for name in names)
    return DuplicatesPhase("d", kind, parts, config, embeddings)


def read_groups(storage, record):
    """Return the group of each row."""
    tables = [storage.read_table(record.path(part)) for part in range(len(record.parts))]
    assert [len(table) for table in tables] == [part.num_rows for part in record.parts]
    groups = {}
    for row in pa.concat_tables(tables).to_pylist():
        assert row["representative"] == (row["group"] == row["sample_id"])
        groups[row["sample_id"]] = row["group"]
    assert len(groups) == record.num_rows
    return groups


def group_in_a_loop(rows, kind, radius=4):
    """Compare the rows, in the order of preference, with the representatives so far."""
    members = [
        row
        for row in rows
        if row["failed"] == ""
        and (row["height"] or 0) > 0
        and row["source"] != "closed"
        and (kind != "semantic" or row["embedding"] is not None)
    ]

    def preference(row):
        values = [row["width"] and row["width"] * row["height"], row["aesthetic"]]
        values = [None if value is None or math.isnan(value) else value for value in values]
        return (*((value is None, -(value or 0)) for value in values), row["sample_id"])

    def is_similar(a, b):
        if kind == "exact":
            return a["sha256"] == b["sha256"]
        if kind == "perceptual":
            return (a["phash"] ^ b["phash"]).bit_count() <= radius
        if kind == "near_text":
            a_values, b_values = (np.frombuffer(row["minhash"], np.uint16) for row in (a, b))
            return (a_values == b_values).mean() >= 0.8 - 2 * (0.8 * 0.2 / 112) ** 0.5
        return np.dot(a["embedding"], b["embedding"]) >= 0.9

    groups = {}
    representatives = []
    for row in sorted(members, key=preference):
        group = next((other for other in representatives if is_similar(other, row)), row)
        groups[row["sample_id"]] = group["sample_id"]
        if group is row:
            representatives.append(row)
    return groups
