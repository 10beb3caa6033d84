"""`Dataset`: the commands of one recipe as methods, for notebooks and programs.

Each method calls the same function as its command. This module only adds results that notebooks
display, visible progress, and advice that names methods instead of commands.
"""

import logging
import os
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import duckdb
import pyarrow as pa

from nextscale.infra.config import Overrides
from nextscale.infra.errors import ConfigError, NextscaleError
from nextscale.infra.global_settings import SharedSettings
from nextscale.infra.plain_text import for_terminal
from nextscale.infra.sql import catalog, databases
from nextscale.infra.sql.queries import literal
from nextscale.infra.user_errors import explain_errors
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.locate import open_workspace
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import run
from nextscale.pipelines.stages.index_sources.overrides import save_overrides
from nextscale.pipelines.summary.funnel import STALE
from nextscale.pipelines.summary.result import RunResult
from nextscale.tools.export.export import Export, export_dataset
from nextscale.tools.init.init import create_recipe
from nextscale.tools.recipe_tables import find_scope
from nextscale.tools.reports.notebook import Report, Samples, Text
from nextscale.tools.reports.report import write_report
from nextscale.tools.reports.search.samples import columns_of, condition_sql
from nextscale.tools.reports.search.search import Query, search
from nextscale.tools.reports.stats import dataset_stats
from nextscale.tools.reports.what_if import change_rules

if TYPE_CHECKING:
    import pandas as pd

logger = logging.getLogger(__name__)

_COMMAND_WITH_METHOD = re.compile(r"(run )?`nextscale (curate|pack|stats|report|export)\b[^`]*`")
_COMMAND_OR_OPTION = re.compile(r"`nextscale [^`]*`|(?<![\w-])--([a-z][a-z-]*)")


def open(recipe: Recipe | str | os.PathLike[str], overrides: Overrides = ()) -> "Dataset":
    """Return the dataset of a recipe. Nothing is computed yet.

    Args:
        recipe: A YAML file, the name of a built-in recipe such as ``demo``, or a `Recipe`.
        overrides: Recipe values to change, by dotted key, such as ``{"documents.level": 512}``.

    Raises:
        ConfigError: If the recipe has a mistake.
    """
    is_folder = isinstance(recipe, str | os.PathLike) and os.path.isdir(recipe)
    # As on the command line, a built-in recipe with overrides wins over a folder of the same name.
    if is_folder and not (overrides and recipe_path(str(recipe)).is_file()):
        raise ConfigError(
            f"{recipe} is a folder, not a recipe: pass a YAML file, or write one with "
            f"nextscale.init('images', {str(recipe)!r})"
        )
    with _api_call():
        loaded = load_recipe(recipe, overrides)
        if loaded.storage.is_local:  # A later notebook cell may change the current folder.
            loaded = replace(loaded, workspace=loaded.storage.root)
        return Dataset(loaded)


def init(
    media: str,
    path: str | os.PathLike[str] | Sequence[str | os.PathLike[str]],
    output: str | Path | None = None,
    *,
    workspace: str | os.PathLike[str] | None = None,
    offline: bool = False,
    captions: bool | None = None,
    crawl: bool | None = None,
    server: str | None = None,
    paper: bool = False,
) -> "Dataset":
    """Write a commented recipe for your data, and return its dataset. Later, `open` the file.

    Args:
        media: The modality of the data: images, videos, texts, web, conversations or pairs.
        path: A folder, file or glob pattern. It can be local, or a URL such as
            ``s3://bucket/photos``. In a list of paths, each becomes a source.
        output: The recipe file to write. Default: the modality's name, such as ``images.yaml``.
        workspace: The folder or URL for all results. Default: a folder next to the recipe.
        offline: Whether to use the small bundled models instead of SigLIP 2.
        captions: Whether a small local model writes the missing captions of images. By default, it
            does so if more than 5% but at most 1,000 are missing.
        crawl: Whether to write the stricter rules for images from the web. By default, this is
            done for img2dataset's files and for samples with URLs.
        server: The address of an OpenAI-compatible server with a vision-language model. It writes
            the missing captions of images and the texts between frames, and judges edits.
        paper: Whether to write the paper's pipeline for images or videos, with topic resampling
            and new texts from ``server``.

    Raises:
        ConfigError: If the recipe file exists, or ``path`` does not contain such data.
    """
    output = os.fspath(output or f"{media}.yaml")
    if os.path.exists(output):  # This happens when a notebook cell runs twice.
        raise ConfigError(f"{output} exists: call nextscale.open({output!r}), or set `output`")
    paths = [path] if isinstance(path, str | os.PathLike) else path
    with _api_call():
        new_recipe = create_recipe(
            media,
            [os.fspath(item) for item in paths],
            output,
            workspace=os.fspath(workspace) if workspace else None,
            offline=offline,
            captions=captions,
            crawl=crawl,
            server=server,
            paper=paper,
        )
        logger.info("\n".join(new_recipe.notes))
    return open(new_recipe.path)


@dataclass(frozen=True, repr=False)
class Dataset:
    """The samples that a recipe selects. Call `open` or `init` to get an instance.

    The methods read the tables as the last run has left them. They raise ConfigError before the
    first `curate`, and for an invalid argument.
    """

    recipe: Recipe

    def __repr__(self) -> str:
        return f"Dataset of {self.recipe!r}"

    def curate(self, **options: Any) -> RunResult:
        """Score, deduplicate, filter and caption the samples. Only changes are computed.

        ``options``, such as ``ray_address`` and ``yes``, are passed to `run`.
        """
        with _api_call():
            return run(self.recipe, "curate", **options)

    def pack(self, **options: Any) -> RunResult:
        """Curate, tokenize and pack. Pass the result's ``packs`` to `open_packs`.

        ``options``, such as ``ray_address`` and ``yes``, are passed to `run`.
        """
        with _api_call():
            return run(self.recipe, "pack", **options)

    def with_rules(self, *changes: str) -> "Dataset":
        """Return this dataset with other rules, which its `curate` applies to the stored scores.

        ``"aesthetic: aesthetic > 5"`` replaces the rule ``aesthetic`` or adds it, and
        ``"aesthetic:"`` removes it. The recipe's file stays as it is. Both datasets have the same
        tables, so the last `curate` determines what is kept.
        """
        with _api_call():
            return Dataset(replace(self.recipe, decide=change_rules(self.recipe.decide, changes)))

    def keep(self, *samples: str) -> None:
        """Keep these samples from the next `curate` on, whatever the rules decide.

        Each is a ``key`` or ``sample_id`` of `df`. An unknown sample only causes a warning.
        """
        with _api_call():
            save_overrides(self.recipe, samples, keep=True)

    def drop(self, *samples: str) -> None:
        """Reject the samples with these keys or ids from the next `curate` on."""
        with _api_call():
            save_overrides(self.recipe, samples, keep=False)

    def recaption(self, sample: str, caption: str) -> None:
        """Keep the image, clip or edit with this key or id, and replace its caption."""
        with _api_call():
            save_overrides(self.recipe, [sample], keep=True, caption=caption)

    def undo(self, *samples: str) -> None:
        """Undo `keep`, `drop` and `recaption` for the samples with these keys or ids."""
        with _api_call():
            save_overrides(self.recipe, samples, keep=None)

    def stats(self, *what_if: str, exact: bool = False, full: bool = False) -> str:
        """Return the funnel (the samples that each rule removes) and score distributions as text.

        Args:
            what_if: Rule changes, written as for `with_rules`. The result then shows how they would
                change the funnel.
            exact: Whether to read all rows of a large dataset instead of a random subset.
            full: Whether to return all rules, scores and topics, instead of what fits on a screen.
        """
        with _api_call():
            text = dataset_stats(self.recipe, what_if, exact, full=full)
        return Text(for_terminal(_reword_for_python(text)))

    def sql(self, query: str) -> "pd.DataFrame":
        """Return the rows of a DuckDB query over the dataset's views, such as ``results``."""
        with self._connect(query) as con:
            return con.execute(query).df()

    def df(self, where: str = "", order_by: str = "", limit: int | None = None) -> "pd.DataFrame":
        """Return one row for each sample, with status, reason, location, caption and all scores.

        Args:
            where: An SQL condition over these columns, such as ``status = 'kept'``.
            order_by: An SQL sort order, such as ``aesthetic DESC``. Default: by source and key.
            limit: The maximum number of rows.
        """
        with self._connect("results") as con:
            return self._select(con, where, order_by or "source, key", limit).df()

    def show(self, where: str = "", order_by: str = "", limit: int = 24) -> Samples:
        """Return samples, which a notebook displays as images with caption, status and reason.

        The arguments are the same as for `df`. Without ``order_by``, the selection is random but
        repeatable.
        """
        with self._connect("results") as con:
            rows = self._select(con, where, order_by, limit).to_arrow_table()
        first_sort_column = order_by.partition(" ")[0].rstrip(",")
        return Samples(self.recipe, rows, score=first_sort_column)

    def search(
        self, query: Query, where: str = "", limit: int = 12, exact: bool = False
    ) -> Samples:
        """Return the samples that fit a text or an image best, with their ``similarity``.

        The recipe needs the operator ``image_embedding`` or ``inner_embeddings``. The column
        ``place`` is the time of a clip's best frame in seconds, or the position of a document's
        best image.

        Args:
            query: A text, the `Path` of an image, or a uint8 image [height, width, 3].
            where: An SQL condition over the columns that rules can use, ``status`` and ``reason``.
            limit: The maximum number of samples.
            exact: Whether to compare all embeddings, even if the dataset is large enough for an
                index.
        """
        with self._connect("results") as con:
            matches: pa.Table = search(self.recipe, query, where, limit, exact)
            con.register("matches", matches.select(["sample_id", "similarity", "place"]))
            joined = f"FROM matches JOIN ({self._results_sql}) USING (sample_id)"
            rows = con.sql(f"{joined} ORDER BY similarity DESC, sample_id").to_arrow_table()
        return Samples(self.recipe, rows, score="similarity")

    def report(self, output: str | os.PathLike[str] | None = None, exact: bool = False) -> Report:
        """Write an HTML report with the funnel, the thresholds of the rules, and example images.

        Args:
            output: The file to write. Default: a file in the workspace.
            exact: Whether to read all rows of a large dataset instead of a random subset.
        """
        with _api_call():
            path = os.fspath(output) if output else None
            return Report(write_report(self.recipe, path, exact))

    def export(self, format: str | None = None, **options: Any) -> Export:
        """Write the kept samples with their texts, for any trainer. The result has the ``path``.

        Args:
            format: One of webdataset, parquet, imagefolder, infinity or folder. Default: webdataset
                for images, and otherwise folder.
            options: ``output``, ``images``, ``by_size``, ``one_caption``, ``scores``, ``fields``,
                ``seed``, ``yes``, ``ray_address`` and ``num_cpus``, as for ``nextscale export``.
        """
        with _api_call():
            return export_dataset(self.recipe, format, **options)

    @property
    def _results_sql(self) -> str:
        """The query for this dataset's rows of the view ``results``, which covers all datasets."""
        condition = f"dataset = {literal(self.recipe.dataset)}"
        return f"SELECT * EXCLUDE (dataset) FROM results WHERE {condition}"

    def _select(
        self, con: duckdb.DuckDBPyConnection, where: str, order_by: str, limit: int | None
    ) -> duckdb.DuckDBPyRelation:
        """Return the dataset's rows of the view ``results``, filtered, sorted and limited."""
        condition = condition_sql(where, columns_of(con, self._results_sql), "where")
        # Ids are hashes, so they break ties in a random but repeatable order.
        order = f"{order_by}, sample_id" if order_by else "sample_id"
        rows = con.sql(f"FROM ({self._results_sql}) WHERE {condition} ORDER BY {order}")
        return rows if limit is None else rows.limit(limit)

    @contextmanager
    def _connect(self, query: str) -> Iterator[duckdb.DuckDBPyConnection]:
        """Yield a connection with the views that ``query`` names. Warn about stale decisions."""
        recipe = self.recipe
        storage = recipe.storage
        with _api_call():
            decisions = snapshot.decided(
                storage, recipe.dataset, recipe.sources, current=recipe.decide
            )
            if decisions.stale:
                logger.warning(STALE)
            limits = databases.machine_limits()
            with catalog.connect(storage, *limits, query=query, scope=recipe.scope) as con:
                try:
                    yield con
                except duckdb.Error as error:
                    raise ConfigError(str(error)) from None


@contextmanager
def _api_call() -> Iterator[None]:
    """Print the block's progress, and reword its errors for callers of the Python API."""
    try:
        with _progress, explain_errors():
            yield
    except NextscaleError as error:
        error.args = tuple(
            _reword_for_python(arg) if isinstance(arg, str) else arg for arg in error.args
        )
        raise


def _reword_for_python(message: str) -> str:
    """Rewrite advice about the command line as advice about the Python API.

    For example, ``nextscale curate`` becomes ``dataset.curate()``, and ``--by-size`` becomes
    ``by_size``. Commands without a method stay as they are, including their options.
    """

    def to_method(match: re.Match[str]) -> str:
        verb, command = match.groups()
        method = f"`dataset.{command}()`"
        return f"call {method}" if verb else method

    def to_argument(match: re.Match[str]) -> str:
        option = match[1]
        if not option:  # The match is a whole command.
            return match[0]
        if option in ("no-captions", "no-crawl"):
            return f"`{option.removeprefix('no-')}=False`"
        return f"`{option.replace('-', '_')}`"

    message = _COMMAND_WITH_METHOD.sub(to_method, message)
    return _COMMAND_OR_OPTION.sub(to_argument, message)


class _PrintHandler(logging.Handler):
    """Prints log messages, reworded for callers of the Python API."""

    def emit(self, record: logging.LogRecord) -> None:
        # Jupyter shows stderr in red.
        stream = sys.stdout if "ipykernel" in sys.modules else sys.stderr
        print(for_terminal(_reword_for_python(record.getMessage())), file=stream, flush=True)


@contextmanager
def _print_messages() -> Iterator[None]:
    """Print nextscale's log messages in the block, unless the program has configured logging."""
    package_logger = logging.getLogger("nextscale")
    is_configured = package_logger.level or package_logger.handlers or not package_logger.propagate
    if is_configured or package_logger.isEnabledFor(logging.INFO):
        yield
        return

    handler = _PrintHandler()
    package_logger.addHandler(handler)
    package_logger.setLevel(logging.INFO)
    package_logger.propagate = False
    try:
        yield
    finally:
        package_logger.removeHandler(handler)
        package_logger.setLevel(logging.NOTSET)
        package_logger.propagate = True


_progress = SharedSettings(_print_messages)


def connect(
    workspace: Recipe | str | os.PathLike[str], memory_limit: str = "2GB", threads: int = 2
) -> duckdb.DuckDBPyConnection:
    """Return a DuckDB connection with a view of each kind of table, as for ``nextscale sql``.

    With a recipe or its file, which may have a tag, the views show that recipe's tables. With a
    folder or an ``s3://`` prefix, they show the whole workspace. The connection cannot read or
    write other files. Raises ConfigError if the workspace does not exist.
    """
    with explain_errors():
        if isinstance(workspace, Recipe):
            open_workspace(workspace.workspace)
            return catalog.connect(workspace.storage, memory_limit, threads, scope=workspace.scope)
        place = os.fspath(workspace)
        storage = open_workspace(place)
        return catalog.connect(storage, memory_limit, threads, scope=find_scope(place))
