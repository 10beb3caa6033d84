"""How the columns of a view differ from the stored columns of its tables.

A column name has one meaning and one type in all views, so that joins with ``USING`` work. The
reference of tables lists the shared names, and a test compares this list with the views.
"""

import re

from nextscale.infra.sql.queries import literal, quote
from nextscale.infra.tables.names import MIXTURE_PREFIX, Tables, Trait, parse_table

RENAMED = {
    "downloads": {"status": "download_status"},
    "labels": {"name": "property", "value": "label", "caption": "corrected_caption"},
    "scores": {"topic": "score_topic"},
    "dropped": {"image": "image_hash", "position": "image_position"},
    "duplicates": {"group": "duplicate_group"},
    "candidates": {"rank": "frame_rank", "width": "stored_width", "height": "stored_height"},
    "captions": {"model": "caption_model", "num_tokens": "num_answer_tokens"},
    "tokens": {"segments": "token_segments"},
    "packs": {"cost": "compute_cost"},
    "pack_plan": {
        "component": "component_index",
        "epoch": "component_pass",
        "cost": "compute_cost",
    },
    "evaluations": {"group": "grouping_value"},
    "trainings": {
        "model": "model_folder",
        "changes": "recipe_changes",
        "num_documents": "num_distinct_documents",
    },
    "comparisons": {
        "reference": "reference_variant",
        "low": "difference_low",
        "high": "difference_high",
    },
    "runs": {"images": "images_read"},
}
"""For each kind of view, the new names of stored columns whose names mean something else, too."""
WIDENED = {"tokens": ("num_tokens", "num_loss")}
"""The columns that are stored with 32 bits, but have 64 bits in all views."""

_NAME_WITH_LEVEL = re.compile(r"(.+)-([0-9]+)(?:-r([0-9]+))?")


def split_level(name: str) -> tuple[str, int | None, int]:
    """Split ``<dataset>-<level>[-r<noise variant>]``. The main table has the noise variant 0."""
    match = _NAME_WITH_LEVEL.fullmatch(name)
    if match is None:
        return name, None, 0
    return match[1], int(match[2]), int(match[3] or 0)


def name_columns(table: str) -> list[str]:
    """Return the SQL columns that identify a table's rows in the view of its kind."""
    kind, name, _ = parse_table(table)
    if kind in Tables.named_by("level"):
        dataset, level, noise_variant = split_level(name)
        columns = [f"{literal(dataset)} AS dataset", f"{level or 'NULL'}::INTEGER AS level"]
        if noise_variant:
            columns.append(f"{noise_variant} AS noise_variant")
        return columns

    if kind == Tables.HELD_OUT:
        mixture = name.removeprefix(MIXTURE_PREFIX)
        if mixture == name:
            return [f"{literal(name)} AS dataset", "NULL::VARCHAR AS mixture"]
        return ["NULL::VARCHAR AS dataset", f"{literal(mixture)} AS mixture"]

    if kind in Tables.having(Trait.HAS_SOURCE_COLUMN):
        return []
    column = next((known.named_after for known in Tables if known == kind), "dataset")
    return [f"{literal(name)} AS {column}"]


def stored_columns(kind: str, without: str = "") -> str:
    """Return SQL for the stored columns of a kind of view, except for the column ``without``."""
    sql = f"* EXCLUDE ({without})" if without else "*"
    if kind in WIDENED:
        casts = ", ".join(f"{name}::BIGINT AS {name}" for name in WIDENED[kind])
        sql += f" REPLACE ({casts})"
    if kind in RENAMED:  # DuckDB skips the names that a table lacks.
        names = ", ".join(f"{quote(old)} AS {new}" for old, new in RENAMED[kind].items())
        sql += f" RENAME ({names})"
    return sql
