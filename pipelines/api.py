"""`Dataset`: the commands of one recipe as methods, for notebooks and programs.

Each method calls the same function as its command. This module only adds results that notebooks
display, visible progress, and advice that names methods instead of commands.
"""

import logging
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import duckdb
import pyarrow as pa

from nextscale.infra.config import Overrides
from nextscale.infra.errors import ConfigError, NextscaleError
from nextscale.infra.global_settings import SharedSettings
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal
from nextscale.infra.user_errors import explain_errors
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.export.export import Export, export_dataset
from nextscale.pipelines.phases.summary.funnel import STALE
from nextscale.pipelines.phases.summary.result import RunResult
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.locate import open_workspace
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.reports.notebook import Report, Samples, Text
from nextscale.pipelines.reports.report import write_report
from nextscale.pipelines.reports.search.samples import columns_of, condition_sql
from nextscale.pipelines.reports.search.search import Query, search
from nextscale.pipelines.reports.stats import dataset_stats
from nextscale.pipelines.reports.what_if import change_rules
from nextscale.pipelines.run import run
from nextscale.pipelines.workspace.init import create_recipe

if TYPE_CHECKING:
    import pandas as pd

logger = logging.getLogger(__name__)

_COMMAND = re.compile(r"(run )?`nextscale (curate|pack|stats|report|export)\b[^`]*`")
_OPTION = re.compile(r"`nextscale [^`]*`|(?<![\w-])--([a-z][a-z-]*)")


def open(recipe: Recipe | str | os.PathLike[str], overrides: Overrides = ()) -> "Dataset":
    """Return the dataset of a recipe. Nothing is computed yet.

    Args:
        recipe: a YAML file, the name of a built-in recipe such as ``demo``, or a `Recipe`.
        overrides: changes of the file by dotted keys, such as ``{"documents.level": 512}``.

    Raises:
        ConfigError: for a mistake in the recipe.
    """
    is_folder = isinstance(recipe, str | os.PathLike) and os.path.isdir(recipe)
    if is_folder and not (overrides and recipe_path(str(recipe)).is_file()):  # as in commands
        raise ConfigError(
            f"{recipe} is a folder, not a recipe: pass a YAML file, or write one with "
            f"nextscale.init('images', {str(recipe)!r})"
        )
    with _from_python():
        loaded = load_recipe(recipe, overrides)
        if loaded.storage.is_local:  # a later cell may change the current folder
            loaded = replace(loaded, workspace=loaded.storage.root)
        return Dataset(loaded)


def init(
    media: str,
    path: str | os.PathLike[str],
    output: str | Path | None = None,
    *,
    offline: bool = False,
    captions: bool | None = None,
) -> "Dataset":
    """Write a commented recipe for your data, and return its dataset. Later, `open` the file.

    Args:
        media: images, videos, texts, web, conversations or pairs.
        path: a folder, a file or a pattern; local, or a URL such as ``s3://bucket/photos``.
        output: the file to write. Default: ``images.yaml``, for example.
        offline: use the small bundled models instead of SigLIP 2.
        captions: whether a small local model writes the missing captions of images. Default: if
            more than 5% but at most 1,000 are missing.

    Raises:
        ConfigError: if the file exists, or ``path`` does not contain such data.
    """
    output = os.fspath(output or f"{media}.yaml")
    if os.path.exists(output):  # a cell that runs again
        raise ConfigError(f"{output} exists: call nextscale.open({output!r}), or set `output`")
    with _from_python():
        new = create_recipe(media, os.fspath(path), output, offline=offline, captions=captions)
        logger.info("\n".join(new.notes))
    return open(new.path)


@dataclass(frozen=True, repr=False)
class Dataset:
    """The samples that a recipe selects, from `open` or `init`.

    The methods read the tables as the last run has left them. They raise ConfigError before the
    first `curate`, and for an invalid argument.
    """

    recipe: Recipe

    def __repr__(self) -> str:
        return f"Dataset of {self.recipe!r}"

    def curate(self, **options: Any) -> RunResult:
        """Score, deduplicate, filter and caption the samples. Only changes are computed.

        ``options`` are those of `run`, such as ``ray_address`` and ``yes``.
        """
        with _from_python():
            return run(self.recipe, "curate", **options)

    def pack(self, **options: Any) -> RunResult:
        """Curate, tokenize and pack. Pass the result's ``packs`` to `open_packs`.

        ``options`` are those of `run`.
        """
        with _from_python():
            return run(self.recipe, "pack", **options)

    def with_rules(self, *changes: str) -> "Dataset":
        """Return this dataset with other rules, which its `curate` applies to the stored scores.

        ``"aesthetic: aesthetic > 5"`` replaces the rule ``aesthetic`` or adds it, and
        ``"aesthetic:"`` removes it. The recipe's file stays as it is. Both datasets have the same
        tables, so the last `curate` determines what is kept.
        """
        with _from_python():
            return Dataset(replace(self.recipe, decide=change_rules(self.recipe.decide, changes)))

    def stats(self, *what_if: str, exact: bool = False) -> str:
        """Return the funnel and the distributions of the scores as text.

        With changes as for `with_rules`, return how they would change the funnel. With ``exact``,
        all rows of a large dataset are read instead of a random subset.
        """
        with _from_python():
            return Text(_name_methods(dataset_stats(self.recipe, what_if, exact)))

    def sql(self, query: str) -> "pd.DataFrame":
        """Return the rows of a DuckDB query over the workspace's views, such as ``results``."""
        with self._connect(query) as con:
            return con.execute(query).df()

    def df(self, where: str = "", order_by: str = "", limit: int | None = None) -> "pd.DataFrame":
        """Return one row for each sample, with status, reason, location, caption and all scores.

        Args:
            where: an SQL condition over these columns, such as ``status = 'kept'``.
            order_by: SQL such as ``aesthetic DESC``. Default: by source and key.
            limit: the maximum number of rows.
        """
        with self._connect("results") as con:
            return self._select(con, where, order_by or "source, key", limit).df()

    def show(self, where: str = "", order_by: str = "", limit: int = 24) -> Samples:
        """Return samples, which a notebook displays as images with caption, status and reason.

        The arguments are those of `df`. Without ``order_by``, the choice is random but repeatable.
        """
        with self._connect("results") as con:
            rows = self._select(con, where, order_by, limit).to_arrow_table()
        return Samples(self.recipe, rows, score=order_by.partition(" ")[0].rstrip(","))

    def search(
        self, query: Query, where: str = "", limit: int = 12, exact: bool = False
    ) -> Samples:
        """Return the samples that fit a text or an image best, with their ``similarity``.

        The recipe needs the operator ``image_embedding`` or ``inner_embeddings``. The column
        ``place`` is the second of a clip's best frame, or the place of a document's best image.

        Args:
            query: a text, the `Path` of an image, or an image [height, width, 3] of bytes.
            where: an SQL condition over the columns of rules, ``status`` and ``reason``.
            limit: the maximum number of samples.
            exact: compare all embeddings, also if the dataset is large enough for an index.
        """
        with self._connect("results") as con:
            matches: pa.Table = search(self.recipe, query, where, limit, exact)
            con.register("matches", matches.select(["sample_id", "similarity", "place"]))
            joined = f"FROM matches JOIN ({self._results}) USING (sample_id)"
            rows = con.sql(f"{joined} ORDER BY similarity DESC, sample_id").to_arrow_table()
        return Samples(self.recipe, rows, score="similarity")

    def report(self, output: str | os.PathLike[str] | None = None, exact: bool = False) -> Report:
        """Write the page with funnel, thresholds and images (default: into the workspace).

        For ``exact``, see `stats`.
        """
        with _from_python():
            return Report(write_report(self.recipe, os.fspath(output) if output else None, exact))

    def export(self, format: str | None = None, **options: Any) -> Export:
        """Write the kept samples with their texts, for any trainer. The result has the ``path``.

        Args:
            format: webdataset, parquet, imagefolder, infinity or folder. Default: webdataset for
                images, and otherwise folder.
            options: ``output``, ``images``, ``by_size``, ``one_caption``, ``scores``, ``fields``,
                ``seed``, ``yes``, ``ray_address`` and ``num_cpus``, as for ``nextscale export``.
        """
        with _from_python():
            return export_dataset(self.recipe, format, **options)

    @property
    def _results(self) -> str:
        own = f"dataset = {literal(self.recipe.dataset)}"
        return f"SELECT * EXCLUDE (dataset) FROM results WHERE {own}"

    def _select(
        self, con: duckdb.DuckDBPyConnection, where: str, order_by: str, limit: int | None
    ) -> duckdb.DuckDBPyRelation:
        condition = condition_sql(where, columns_of(con, self._results), "where")
        order = ", ".join(filter(None, (order_by, "sample_id")))  # ids are hashes
        rows = con.sql(f"FROM ({self._results}) WHERE {condition} ORDER BY {order}")
        return rows if limit is None else rows.limit(limit)

    @contextmanager
    def _connect(self, query: str) -> Iterator[duckdb.DuckDBPyConnection]:
        """Yield a connection with the views that ``query`` names."""
        recipe, storage = self.recipe, self.recipe.storage
        with _from_python():
            decided = snapshot.decided(
                storage, recipe.dataset, recipe.sources, current=recipe.decide
            )
            if decided.stale:
                logger.warning(STALE)
            limits = catalog.machine_limits()
            with catalog.connect(storage, *limits, query=query, dataset=recipe.dataset) as con:
                try:
                    yield con
                except duckdb.Error as error:
                    raise ConfigError(str(error)) from None


@contextmanager
def _from_python() -> Iterator[None]:
    """Show the progress of the block, and let its errors name methods and arguments."""
    try:
        with _progress, explain_errors():
            yield
    except NextscaleError as error:
        error.args = tuple(_name_methods(a) if isinstance(a, str) else a for a in error.args)
        raise


def _name_methods(message: str) -> str:
    """Replace commands by methods, and ``--by-size`` by ``by_size`` outside of other commands."""
    message = _COMMAND.sub(lambda m: f"{'call ' if m[1] else ''}`dataset.{m[2]}()`", message)
    return _OPTION.sub(lambda m: f"`{m[1].replace('-', '_')}`" if m[1] else m[0], message)


class _Messages(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        stream = sys.stdout if "ipykernel" in sys.modules else sys.stderr  # it is red in Jupyter
        print(_name_methods(record.getMessage()), file=stream, flush=True)


@contextmanager
def _print_messages() -> Iterator[None]:
    """Print our messages in the block, unless the program has configured their logger."""
    ours, handler = logging.getLogger("nextscale"), _Messages()
    if ours.level or ours.handlers or not ours.propagate or ours.isEnabledFor(logging.INFO):
        yield
        return
    ours.addHandler(handler)
    ours.setLevel(logging.INFO)
    ours.propagate = False
    try:
        yield
    finally:
        ours.removeHandler(handler)
        ours.setLevel(logging.NOTSET)
        ours.propagate = True


_progress = SharedSettings(_print_messages)


def connect(
    workspace: Recipe | str | os.PathLike[str], memory_limit: str = "2GB", threads: int = 2
) -> duckdb.DuckDBPyConnection:
    """Return a DuckDB connection with a view of each kind of table, as for ``nextscale sql``.

    ``workspace`` is a recipe, its file, a folder or an ``s3://`` prefix. The views show the tables
    as they are now, and the connection cannot read or write other files. Raises ConfigError if the
    workspace does not exist.
    """
    place = workspace.workspace if isinstance(workspace, Recipe) else os.fspath(workspace)
    with explain_errors():
        return catalog.connect(open_workspace(place), memory_limit, threads)
