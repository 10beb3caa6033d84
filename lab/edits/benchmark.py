"""``nextscale edits benchmark RECIPE``: write held-out pairs as a benchmark for image editing.

A rule of the recipe holds pairs out of the training data. The benchmark contains the same number of
them for each task, as in EditCanvas (paper, appendix B), but none that shares an image with a kept
pair. The folder is an ImageFolder of Hugging Face datasets:

    metadata.jsonl      key, task, instruction, input_file_name, output_file_name
    input/KEY.jpg       the image to edit
    output/KEY.jpg      the edited image of the dataset, as a reference
"""

import json
from pathlib import Path
from typing import Any

import duckdb

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal, quote
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.decisions.rules import check_expression
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.tools.reports.contact_sheets import PICK_ORDER, read_samples

SUFFIXES = {b"\x89PNG": "png", b"RIFF": "webp"}  # Files with other magic bytes are named .jpg.
_MAX_HASH_DISTANCE = 4  # Perceptual hashes that differ in at most this many bits count as a match.


def create_benchmark(
    recipe: Recipe, folder: Path, by: str, rule: str = "held_out", num_samples: int = 100
) -> list[str]:
    """Write held-out pairs as an image editing benchmark, and return summary lines to print.

    Args:
        recipe: The recipe of a curated dataset of pairs.
        folder: The output folder, which must not exist.
        by: An SQL expression for a pair's task.
        rule: The name of the rule that rejects the held-out pairs from the training data.
        num_samples: The maximum number of pairs per task.

    Raises:
        ConfigError: If an argument is invalid, or no held-out pair is usable.
    """
    recipe.require_modality("edits benchmark", "pair")
    if num_samples < 1:
        raise ConfigError(f"--samples is {num_samples}: use at least 1")
    if folder.exists():
        raise ConfigError(f"--output {folder} exists: name a new folder")

    if any(early.name == rule for early in recipe.decide.early_rules):
        raise ConfigError(
            f"the rule `{rule}` applies before the pairs are read, so their copies in the training "
            "data are unknown: add `AND width > 0` to it, and run `nextscale curate`"
        )

    decided = snapshot.decided(recipe.storage, recipe.dataset, recipe.sources)
    with catalog.connect(recipe.storage) as con:
        chosen, num_shared = _choose_pairs(con, decided, by, rule, num_samples)
        _write_pairs(con, recipe, chosen, folder)

    num_tasks = len({pair["task"] for pair in chosen.values()})
    lines = [f"{folder}: {len(chosen):,} pairs of {num_tasks:,} tasks"]
    if num_shared:
        lines += [f"{num_shared:,} held-out pairs share an image with the training data: left out"]
    return lines


def _choose_pairs(
    con: duckdb.DuckDBPyConnection, decided: Decided, by: str, rule: str, num_samples: int
) -> tuple[dict[str, dict[str, str]], int]:
    """Choose up to ``num_samples`` pairs per task (``by``) among the pairs that ``rule`` rejects.

    A pair is left out if it shares an image with the training data: their files are equal, their
    perceptual hashes are similar, or they are in one group of duplicates.

    Returns:
        The task and instruction of each chosen pair by id, and the number of pairs left out.

    Raises:
        ConfigError: If no usable pair remains.
    """
    columns = decided.columns(con)
    check_expression(by, columns, "--by")

    # `overlaps` collects SQL conditions for sharing an image. They read tables that are created
    # below: `judged` (all pairs), `kept` (training pairs) and `hashes` (their perceptual hashes).
    group_columns = [quote(name) for name in columns.names if name.endswith("_group")]
    phash_columns = [name for name in ("input_phash", "phash") if name in columns.names]
    select_files_from = "SELECT sample_id, unnest(list_append(input_hashes, sha256)) AS file FROM"
    shared = f"({select_files_from} judged) SEMI JOIN ({select_files_from} kept) USING (file)"
    overlaps = [f"sample_id IN (SELECT sample_id FROM {shared})"]
    for group in group_columns:
        overlaps.append(f"{group} IN (SELECT {group} FROM kept WHERE {group} IS NOT NULL)")
    for name in phash_columns:
        distance = f"bit_count(xor(hash, {name}))"
        overlaps.append(f"EXISTS (FROM hashes WHERE {distance} <= {_MAX_HASH_DISTANCE})")

    con.execute(f"""
        CREATE TEMP TABLE judged AS
        SELECT t.*, d.status, d.reason FROM ({decided.scores}) AS t JOIN decisions AS d
        USING (sample_id) WHERE d.dataset = {literal(decided.dataset)}
    """)
    con.execute("CREATE TEMP VIEW kept AS SELECT * FROM judged WHERE status = 'kept'")
    con.execute(f"""
        CREATE TEMP TABLE hashes AS SELECT DISTINCT hash
        FROM (SELECT unnest([{", ".join(phash_columns)}]) AS hash FROM kept)
        WHERE hash <> 0  -- Images without detail all have the hash 0.
    """)
    con.execute(
        "CREATE TEMP TABLE held AS SELECT sample_id, caption, "
        f"coalesce(CAST(({by}) AS VARCHAR), '') AS task, "
        f"coalesce({' OR '.join(overlaps)}, false) AS is_shared FROM judged WHERE reason = ?",
        [rule],
    )

    [(num_held, num_shared)] = con.execute(
        "SELECT count(*), count(*) FILTER (is_shared) FROM held"
    ).fetchall()
    if num_held == num_shared:
        problem = "all of them share images with kept pairs" if num_held else "there are none"
        raise ConfigError(
            f"no pairs that the rule `{rule}` rejects can be used: {problem}. Add it as the last "
            f"rule, such as {{name: {rule}, keep: \"left(input_sha256, 1) <> '0'\"}}"
        )

    rows = con.execute(
        "SELECT sample_id, task, caption FROM held WHERE NOT is_shared QUALIFY row_number() OVER "
        f"(PARTITION BY task ORDER BY {PICK_ORDER}) <= ? ORDER BY task, {PICK_ORDER}",
        [num_samples],
    ).fetchall()
    return {id_: {"task": task, "instruction": text} for id_, task, text in rows}, num_shared


def _write_pairs(
    con: duckdb.DuckDBPyConnection, recipe: Recipe, chosen: dict[str, dict[str, str]], folder: Path
) -> None:
    """Write the chosen pairs' images and metadata.jsonl, skipping pairs that cannot be read."""
    for name in ("input", "output"):
        (folder / name).mkdir(parents=True)

    records: dict[str, dict[str, Any]] = {}
    for row in read_samples(con, recipe.sources, recipe.dataset, list(chosen)):
        if row["error"] is None:
            key = row["sample_id"]
            records[key] = {
                "key": key,
                **chosen[key],
                "input_file_name": _write_image(folder, "input", key, row["input_bytes"][0]),
                "output_file_name": _write_image(folder, "output", key, row["bytes"]),
            }

    lines = [json.dumps(records[key], ensure_ascii=False) for key in chosen if key in records]
    (folder / "metadata.jsonl").write_text("\n".join([*lines, ""]), encoding="utf-8")


def _write_image(folder: Path, kind: str, key: str, data: bytes) -> str:
    """Write an image file to ``folder/kind/key.<format>``, and return its relative path."""
    suffix = SUFFIXES.get(data[:4], "jpg")
    name = f"{kind}/{key}.{suffix}"
    (folder / name).write_bytes(data)
    return name
