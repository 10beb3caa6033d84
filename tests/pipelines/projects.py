"""Run commands on several small datasets that share the folder ``workspace``."""

import io
import json
import shutil
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path

import numpy as np
from PIL import Image

from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.exports import list_missing_exports
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.recipes.locate import open_workspace
from nextscale.pipelines.sources.document_pixels import require_pixels
from nextscale.pipelines.stages.context import Documents, Run
from nextscale.pipelines.stages.index_sources.index_sources import index_sources
from nextscale.pipelines.stages.pack.pack import pack_table
from nextscale.pipelines.stages.split_into_clips.split_into_clips import split_into_clips
from nextscale.tools.commands.cli import main

HASHES = {"name": "hashes", "operators": ["perceptual_hash"]}
COPY_RULE = {"name": "copy", "keep": "NOT (exact_duplicate OR perceptual_duplicate)"}
TINY_MODEL = {"hidden_size": 16, "intermediate_size": 32, "num_layers": 1}
TINY_MODEL |= {"num_heads": 2, "num_kv_heads": 1, "head_dim": 8}


def save_recipe(name, kind="folder", source=None, **sections):
    """Write the recipe ``<name>.yaml``, whose source is the folder ``name``."""
    sources = [{"name": name, "kind": kind, "path": name} | (source or {})]
    tree = {"dataset": name, "workspace": "workspace", "sources": sources}
    if sections.get("media", "image") in ("image", "pair"):
        tree["scores"] = [HASHES]
    if sections.get("media") != "text":
        tree |= {"documents": {"level": 64}, "tokenizer": "nextscale"}
    Path(f"{name}.yaml").write_text(json.dumps(tree | sections))
    return f"{name}.yaml"


def save_image(path, seed, side=64, caption=None, **options):
    """Write smooth random colours. Images with one seed and different sides are near-duplicates."""
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    cells = np.random.default_rng(seed).integers(30, 225, (6, 6, 3), np.uint8)
    image = Image.fromarray(cells).resize((256, 256), Image.Resampling.BICUBIC)
    image.resize((side, side)).save(path, **options)
    if caption:
        Path(path).with_suffix(".txt").write_text(caption)


def save_rows(path, rows):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text("".join(json.dumps(row) + "\n" for row in rows))


def conversation(images, answer):
    turns = {"user": "<image>" * len(images) + "Describe this.", "assistant": answer}
    return {"images": images, "messages": [{"role": k, "content": v} for k, v in turns.items()]}


def command(*arguments, status=0):
    """Run a command, check its exit status, and return all that it has printed."""
    output = io.StringIO()
    with redirect_stdout(output), redirect_stderr(output):
        actual = main([str(argument) for argument in arguments])
    assert actual == status, output.getvalue()
    return output.getvalue()


def select(sql, workspace="workspace"):
    """Return the sorted values of a query with one column, or else its sorted rows."""
    with catalog.connect(open_workspace(str(workspace)), query=sql) as con:
        rows = con.sql(sql).fetchall()
    return sorted(row[0] if len(row) == 1 else row for row in rows)


def read_segments(dataset, workspace="workspace"):
    """Return the task and the segments of each document that has not failed, with its pixels."""
    storage = open_workspace(str(workspace))
    record = load_record(storage, f"documents/{dataset}")
    parts = (require_pixels(storage, record, storage.read_table(path)) for path in record.paths())
    rows = (row for part in parts for row in part.to_pylist())
    return [(row["task"], row["segments"]) for row in rows if not row["error"]]


def exported_texts(folder="export", split="train"):
    return sorted(path.read_text() for path in Path(folder, split).glob("*.txt"))


def export(recipe, folder="export"):
    command("curate", recipe)
    command("export", recipe, "--format", "folder", "--output", folder)


def delete_export(folder, workspace="workspace"):
    """Delete an export if it exists, with the note for which `forget` would report it."""
    shutil.rmtree(folder, ignore_errors=True)
    for note, missing in list_missing_exports(Storage(str(workspace))).items():
        if missing.root == str(Path(folder).absolute()):
            Path(note).unlink()


def index_clips(recipe):
    """Run the DAG for videos up to the clips, and return each source's table."""
    run = Run(recipe)
    return split_into_clips(run, index_sources(run))


def stored_pack_table(recipe, *tokens):
    """Describe the packs of tokens, with the decisions and the split that the workspace has."""

    def load(*kinds):
        records = (load_record(recipe.storage, f"{kind}/{recipe.dataset}") for kind in kinds)
        return tuple(filter(None, records))

    decisions = load("decisions", *["caption_decisions"] * bool(recipe.caption_rules))
    held_out = load("held_out") if recipe.hold_out else ()
    return pack_table(recipe, Documents(None, decisions, held_out), *tokens)
