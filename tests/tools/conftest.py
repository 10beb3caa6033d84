"""The tools are tested on the small datasets of the pipelines."""

from tests.pipelines.conftest import (
    curate_here,
    curate_starter,
    curated,
    curated_once,
    data_folder,
    endpoint,
    mixed_photos,
    outdate_scores,
    photo,
    put,
    recipe,
    rows_of,
    score_here,
    token_table,
    write_frames,
    write_tokens,
)

__all__ = [
    "curate_here",
    "curate_starter",
    "curated",
    "curated_once",
    "data_folder",
    "endpoint",
    "mixed_photos",
    "outdate_scores",
    "photo",
    "put",
    "recipe",
    "rows_of",
    "score_here",
    "token_table",
    "write_frames",
    "write_tokens",
]
