"""Skip the work of a run that cannot change a table, for tests with many runs on a few rows."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from unittest.mock import patch

from nextscale.infra.sql import catalog_file
from nextscale.operators.vlm import trial
from nextscale.pipelines import run
from nextscale.tokenize_offline import checkpoint, text


@contextmanager
def skip_summaries() -> Iterator[None]:
    """Skip the comments in ``catalog.sql`` and the summary of a run, and cache three functions."""
    with (
        patch.object(catalog_file, "_hash_columns", lambda *_: ""),
        patch.object(catalog_file, "_comment_statements", lambda *_: ()),
        patch.object(run, "loss_lines", lambda recipe: [""]),
        patch.object(checkpoint, "load", cache(checkpoint.load)),
        patch.object(text, "identity", cache(text.identity)),
        patch.object(trial, "draw_image", cache(trial.draw_image)),
    ):
        yield
