"""Apply operators to the rows of a user's Ray dataset, with ``map_batches``.

Without GPUs, one task runs all operators. With GPUs, they are divided as in recipes (see
`engine.stages`): tasks decode on CPUs, actors run the networks, and tasks finish the rows.
"""

import json
import logging
import os
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property, lru_cache, partial
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.config import convert
from nextscale.infra.errors import ConfigError, NextscaleError, prefix_errors
from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.schema import (
    ANSWERS_COLUMN,
    ERROR_TYPE,
    FILE_TYPE,
    Content,
    hash_file,
)
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.infra.tables.migrations.upgrade import upgrade_workspace
from nextscale.infra.user_errors import explain_errors
from nextscale.operators.columns import append_results, compute_rows
from nextscale.operators.media_columns import is_transient
from nextscale.operators.operator import Operator, prepare_operators
from nextscale.operators.trial import TRIAL_ROWS
from nextscale.operators.vlm.request import RequestParameters
from nextscale.operators.vlm.stored_answers import StoredAnswers, use_answers
from nextscale.pipelines.checks.endpoints import find_client, try_client, try_other_nodes
from nextscale.pipelines.engine.phase_spec import check_reads, check_weights
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.engine.ray_stages import RayStage, map_stages
from nextscale.pipelines.engine.stages import Stages, split_stages
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.ray_data.asking import map_questions
from nextscale.pipelines.ray_data.boxes import read_boxes
from nextscale.pipelines.ray_data.forms import (
    TYPES,
    Columns,
    append_image_files,
    check_columns,
    errors_of,
    family,
    find_image_columns,
    find_metadata_column,
    is_empty,
    known_schema,
    read_column,
    require_columns,
    restore,
    restore_nulls,
    schema_of,
    survive_numpy,
    to_metadata,
)
from nextscale.pipelines.ray_data.row_checks import RowCheck, check_errors, map_checks
from nextscale.pipelines.ray_data.texts import find_caption_column, read_captions
from nextscale.pipelines.sources.contents import hold_uncertain
from nextscale.pipelines.stages.inputs import as_texts

if TYPE_CHECKING:
    from ray.data import Dataset

logger = logging.getLogger(__name__)

# The user's columns pass the operators with this prefix, so that their names cannot collide.
_OWN = "_own_"
# These keyword arguments go to `map_batches`, unless the stage's section has a key of this name.
RAY_OPTIONS = frozenset(
    "num_cpus num_gpus memory resources accelerator_type label_selector runtime_env compute "
    "concurrency max_retries retry_exceptions scheduling_strategy fallback_strategy max_calls "
    "batch_size".split()
)

_tried_steps: set[uuid.UUID] = set()
_called_functions: set[tuple[uuid.UUID, str]] = set()  # Each has its step's token and its name.


class Media(NamedTuple):
    """The user's column that the first operator decodes."""

    column: str | None  # Without a name, it is the one in which Ray's readers put images.
    holds: Literal["bytes", "strings", "paths"]  # Images, texts or videos.
    crop_bars: bool = False  # Whether the step removes the bars that the column `crop` describes.

    def find_columns(self, names: Sequence[str]) -> list[str]:
        return [self.column] if self.column else find_image_columns(names)


@dataclass(frozen=True)
class Step:
    """Operators, and the columns that connect them to a dataset. Unpickled copies compare equal."""

    name: str  # The name of the stage, for messages and Ray's dashboard.
    operators: tuple[Operator, ...] = field(compare=False)
    outputs: tuple[str, ...]  # The columns that the dataset gets, besides `error`.
    media: Media | None = None
    # The values of the columns that operators read, but that the dataset may lack.
    defaults: Mapping[str, Any] = field(default_factory=dict, compare=False)
    # Returns further columns for the operators, given the batch and the columns so far.
    derive: Callable[[pa.Table, Columns], Columns] | None = field(default=None, compare=False)
    derived: tuple[str, ...] = ()  # The names of these columns.
    texts: tuple[str, ...] = ()  # The columns that prompts or templates insert.
    box_field: str | None = None  # The field or column with the boxes that operators blur.
    consumed: tuple[str, ...] = ()  # The large columns that the outputs replace.
    consumes_media: bool = False  # Whether they also replace the media.
    # The types of further columns that operators read.
    types: pa.Schema = field(default=pa.schema([]), compare=False)
    checks: tuple[RowCheck, ...] = field(default=(), compare=False)  # The first rows must pass.
    # Each process logs a warning if its first block fails this check.
    soft_check: RowCheck | None = field(default=None, compare=False)
    # Tries the last operator on the first rows of each process.
    trial: Callable[[pa.Table], object] | None = field(default=None, compare=False)
    workspace: Storage | None = None  # If given, models' answers are found and stored there.
    folder: str = field(default_factory=os.getcwd)  # Relative paths of videos start here.
    token: uuid.UUID = field(default_factory=uuid.uuid4)  # It identifies the step in all processes.

    @cached_property
    def stages(self) -> Stages:
        return split_stages(self.operators)

    @cached_property
    def answers(self) -> StoredAnswers | None:
        """The stored answers of the `workspace`. Only workers use this, because it has locks."""
        return StoredAnswers(self.workspace) if self.workspace else None

    @cached_property
    def inputs(self) -> tuple[str, ...]:
        """The columns of the dataset that operators read, besides the media and ``error``."""
        known = {"error", "bytes", "file"}
        names = [*self.defaults, *self.derived]
        for operator in self.operators:
            names += [name for name in operator.reads if name not in known]
            known.update(operator.writes.names)
        # No dataset provides decoded media, so `check_reads` reports operators that lack them.
        return tuple(name for name in dict.fromkeys(names) if not is_transient(name))

    def check(self, schema: pa.Schema) -> None:
        """Raise ConfigError if the dataset lacks a column, or has one with a wrong type."""
        self._convert(pa.Table.from_batches([], schema))

    def run(self, batch: pa.Table) -> pa.Table:
        """Return the batch with the outputs of all operators."""
        rows = self.to_rows(batch)
        if self.trial and self.token not in _tried_steps:
            *earlier, _ = self.operators
            self.trial(self.stages.run(earlier, rows.slice(0, TRIAL_ROWS)))
            _tried_steps.add(self.token)
        return self._to_result(self.stages.run(self.stages.operators, rows))

    def prepare(self, batch: pa.Table) -> pa.Table:
        """Run the operators before the GPU, and add the inputs of its networks."""
        rows = self.stages.run(self.stages.before, self.to_rows(batch))
        own_columns = [name for name in rows.column_names if name.startswith(_OWN)]
        return self.stages.preprocess(rows, [*own_columns, *self.outputs, ANSWERS_COLUMN])

    def finish(self, rows: pa.Table) -> pa.Table:
        """Run the operators after the GPU, and return the batch with all outputs."""
        return self._to_result(self.stages.run(self.stages.after, rows))

    def to_rows(self, batch: pa.Table) -> pa.Table:
        """Return the columns that the operators read, and the user's columns with their prefix."""
        rows = self._convert(batch)
        return _fail_forgotten(self.workspace, rows) if self.workspace else rows

    def _convert(self, batch: pa.Table) -> pa.Table:
        schema = schema_of(batch)
        media_columns = _find_media(self.name, schema, self.media) if self.media else []
        columns = self._read_inputs(batch, schema)
        if ANSWERS_COLUMN in batch.column_names:
            columns[ANSWERS_COLUMN] = batch[ANSWERS_COLUMN]
        if self.workspace and "sample_id" in batch.column_names:  # Takedowns find answers by it.
            columns["sample_id"] = batch["sample_id"].cast(pa.string())

        replaced = {*self.outputs, *self.consumed, "error", ANSWERS_COLUMN}
        replaced.update(media_columns if self.consumes_media else ())
        own = {_OWN + name: batch[name] for name in batch.column_names if name not in replaced}
        rows = pa.table(own | columns)
        if self.media is None:
            return rows
        has_crops = "crop" in batch.column_names and not is_empty(restore(batch["crop"]))
        if has_crops and not self.media.crop_bars and self.media.holds != "strings":
            raise ConfigError(
                f"{self.name}: the column `crop` has values, but crop_bars is False: pass "
                "crop_bars=True as to the earlier stage, or rename the column"
            )
        if self.media.holds == "bytes":
            return append_image_files(batch.select(media_columns), rows, self.folder)
        values = batch[media_columns[0]]
        if self.media.holds == "paths":
            return _locate_videos(values, rows, self.folder)
        texts = [json.dumps({"text": text}).encode() for text in values.to_pylist()]
        return rows.append_column("bytes", pa.array(texts, pa.large_binary()))

    def _read_inputs(self, batch: pa.Table, schema: pa.Schema) -> Columns:
        """Return ``error`` and the `inputs`, in the form that operators get in a recipe."""
        present = batch.column_names
        check_columns(self.name, schema, [])
        columns = {"error": errors_of(batch)}
        if "caption" in self.inputs:
            name = find_caption_column(present)
            if name is None and "caption" not in self.defaults:
                require_columns(self.name, batch.schema, ["caption"])
            columns |= read_captions(self.name, batch, name, columns["error"])
        metadata_column = find_metadata_column(present)
        if "metadata" in self.inputs and metadata_column:
            columns["metadata"] = to_metadata(batch[metadata_column])
        if self.box_field and (metadata_column or self.box_field in present):
            columns["metadata"] = read_boxes(
                self.name, batch, columns.get("metadata"), self.box_field
            )

        types = TYPES | {column.name: column.type for column in self.types}
        for name in self.inputs:
            if name in columns or name in self.derived:
                continue
            if name in self.defaults and name not in present:
                columns[name] = pa.repeat(pa.scalar(self.defaults[name], types[name]), len(batch))
            elif name in self.texts:
                require_columns(self.name, batch.schema, [name])
                columns[name] = as_texts(restore(batch[name]))
            else:
                check_columns(self.name, schema, [name], self.types)
                columns[name] = read_column(self.name, batch, name, types.get(name))
        return columns | self.derive(batch, columns) if self.derive else columns

    def _to_result(self, rows: pa.Table) -> pa.Table:
        """Return the user's columns with their own names, followed by the outputs."""
        own_columns = [name for name in rows.column_names if name.startswith(_OWN)]
        columns = {name.removeprefix(_OWN): rows[name] for name in own_columns}
        return pa.table(
            columns | {name: survive_numpy(rows[name]) for name in (*self.outputs, "error")}
        )


def _fail_forgotten(workspace: Storage, rows: pa.Table) -> pa.Table:
    """Fail the samples that a takedown has removed, so that they get no new answers."""
    if not forgotten.exist(workspace):
        return rows
    contents: list[list[Content]] = [[] for _ in range(len(rows))]
    for name, identify in (("sample_id", str), ("bytes", hash_file)):
        for row, value in enumerate(rows[name].to_pylist() if name in rows.column_names else ()):
            contents[row] += [Content(identify(value))] if value else []
    is_listed = forgotten.are_listed(workspace, contents)
    found = [forgotten.ERROR if is_forgotten else None for is_forgotten in is_listed]
    removed = forgotten.list_images(workspace)
    is_image = removed.images and "bytes" in rows.column_names
    for row, file in enumerate(rows["bytes"].to_pylist() if is_image else ()):
        found[row] = found[row] or hold_uncertain(workspace, removed, [file])
    errors = pc.coalesce(pa.array(found, ERROR_TYPE), rows["error"])
    return rows.set_column(rows.column_names.index("error"), "error", errors)


def results_of(operators: Iterable[Operator]) -> tuple[str, ...]:
    """Return the columns that operators write, without decoded media and features."""
    names = (name for operator in operators for name in operator.writes.names)
    return tuple(name for name in dict.fromkeys(names) if not is_transient(name))


def map_step(
    dataset: "Dataset", step: Step, batch_rows: int, options: Mapping[str, Any]
) -> "Dataset":
    """Check a step, and add it to a dataset. With ``num_gpus``, the options apply to the actors.

    Raises:
        ConfigError: An option is invalid, weights are missing, a server fails its trial, or Ray
            knows the columns and they do not suit the step.
    """
    _check_options(step, batch_rows, options)
    decoded = "file" if step.media and step.media.holds == "paths" else "bytes"
    check_reads(step.name, (*step.inputs, decoded, "error"), step.operators)
    schema = known_schema(dataset)
    if schema is not None:
        step.check(schema)
    with explain_errors():
        check_weights(step.operators)
        prepare_operators(step.operators)
        if step.workspace:
            step.workspace.check(writable=True)
            forgotten.require_finished(step.workspace)
            upgrade_workspace(step.workspace, parallel_map)
    askers = {
        index: operator
        for index, operator in enumerate(step.operators)
        if isinstance(operator, RequestParameters) and operator.asks_model
    }
    for operator in step.operators:
        _check_model(step, operator)

    dataset = dataset.map_batches(_inspect_blocks(step), batch_format="pyarrow", batch_size=None)
    if step.checks:
        dataset = map_checks(dataset, step.name, step.checks)
    for index, operator in askers.items():
        if operator.asks_server:
            dataset = map_questions(
                dataset, step.name, step.to_rows, step.operators, index, step.workspace
            )

    batches = {"batch_size": batch_rows}
    if not options.get("num_gpus"):
        return map_stages(dataset, _on_cpus(step.name, step, Step.run, {**batches, **options}))
    if not step.stages.device:
        raise ConfigError(f"{step.name}: none of its operators uses a GPU: remove `num_gpus`")
    return map_stages(
        dataset,
        _on_cpus(f"{step.name}.prepare", step, Step.prepare, batches),
        RayStage(step.name, _infer, step, {**batches, **options}),
        _on_cpus(f"{step.name}.finish", step, Step.finish, batches),
    )


def _check_options(step: Step, batch_rows: int, options: Mapping[str, Any]) -> None:
    """Raise ConfigError if an option is unknown, or has a value that a recipe's pool refuses."""
    if "batch_size" in options:
        raise ConfigError(f"{step.name}: `batch_size` is set: use `batch_rows` instead")
    unknown = options.keys() - RAY_OPTIONS
    if unknown:
        raise ConfigError(
            f"{step.name}: unknown argument `{min(unknown)}`: remove it, or choose one of Ray's "
            f"{', '.join(sorted(RAY_OPTIONS - {'batch_size'}))}"
        )
    resources = {name: options[name] for name in ("num_cpus", "num_gpus") if options.get(name)}
    with prefix_errors(step.name):
        convert({"batch_rows": batch_rows, **resources}, Pool, "")
        convert(step.media and step.media.column, str | None, "column")


def _check_model(step: Step, operator: Operator) -> None:
    """Try an operator's server from all nodes. Raises ConfigError if it would not get answers."""
    model = operator.wrapped or operator
    needs_answers = isinstance(model, RequestParameters) and model.asks_model and not model.ask
    if needs_answers and step.workspace is None:
        raise ConfigError(
            f"{step.name}: `ask: false` needs stored answers: pass `workspace`, or remove it"
        )
    client = find_client(step.name, operator)
    if client is not None:
        try_client(step.name, client, step.workspace)
        try_other_nodes(step.name, client)


def _inspect_blocks(step: Step) -> Callable[[Any], pa.Table]:
    """Return a function that restores the nulls of a block, and runs the step's `soft_check`."""
    token = step.token  # The whole step would send its operators with each task.
    soft_check = step.soft_check

    def inspect_block(block: pa.Table) -> pa.Table:
        # A batch may span a block with errors, and one whose empty `error` NumPy turned into NaN.
        block = restore_nulls(block)
        if soft_check and len(block):
            _warn_in_first_call(token, "inspect_block", partial(soft_check, block))
        return block

    return inspect_block


def _warn_in_first_call(token: uuid.UUID, function: str, check: Callable[[], str | None]) -> None:
    """Run a check once for a step's function in this process. Ray shows its log in the driver."""
    if (token, function) in _called_functions:
        return
    _called_functions.add((token, function))
    problem = check()
    if problem:
        logger.warning(f"warning: {problem}")


def _infer(rows: pa.Table, step: Step) -> pa.Table:
    with use_answers(step.answers):
        return step.stages.infer(rows)


def _on_cpus(
    name: str, step: Step, method: Callable[[Step, pa.Table], pa.Table], options: Mapping[str, Any]
) -> RayStage:
    """Return a stage that calls a method of the step."""

    def work(batch: pa.Table, sent_step: Step) -> pa.Table:
        loaded = _first_copy(sent_step)
        with use_answers(loaded.answers):
            rows = method(loaded, batch)
        _warn_in_first_call(loaded.token, name, partial(check_errors, loaded.name, batch, rows))
        return rows

    return RayStage(name, work, step, options)


@lru_cache(maxsize=8)
def _first_copy(step: Step) -> Step:
    """Return the first equal step that this process has seen, whose models are loaded.

    Ray unpickles a new copy for each task, which would load the models again.
    """
    return step


@contextmanager
def worker_errors(dataset: "Dataset") -> Iterator[None]:
    """While a dataset runs, raise a worker's NextscaleError without the text that Ray adds."""
    from ray.exceptions import RayTaskError

    # By default, Ray Data only sends the text of an exception.
    setting = dataset.context.raise_original_map_exception
    dataset.context.raise_original_map_exception = True
    try:
        yield
    except RayTaskError as error:
        if isinstance(error.cause, NextscaleError):
            message = str(error.cause).partition("\n")[0]
            raise type(error.cause)(message) from None
        raise
    finally:
        dataset.context.raise_original_map_exception = setting


def _find_media(stage: str, schema: pa.Schema, media: Media) -> list[str]:
    """Return the columns with the media. Raises ConfigError unless they have a suitable type."""
    names = media.find_columns(schema.names)
    if not names or names[0] not in schema.names:
        raise ConfigError(
            f"{stage}: the dataset has no column `{media.column or 'bytes'}`: set `column` to one "
            f"of {', '.join(schema.names)}"
        )
    expected, fix = {
        "bytes": ({"bytes", "objects"}, "files, as from ray.data.read_binary_files"),
        "strings": ({"strings"}, "strings"),
        "paths": ({"strings"}, "the paths or URLs of the files"),
    }[media.holds]
    for name in names:
        type_ = schema.field(name).type
        # Hugging Face datasets store images as structs.
        is_struct = media.holds == "bytes" and pa.types.is_struct(type_) and "bytes" in type_.names
        if family(type_.field("bytes").type if is_struct else type_) not in {*expected, "null"}:
            raise ConfigError(f"{stage}: the column `{name}` is {type_}: pass {fix}")
    return names


def _locate_videos(paths: pa.ChunkedArray, rows: pa.Table, folder: str) -> pa.Table:
    """Append the column ``file`` for the paths of videos, with the times in ``rows``."""

    def locate(path: str | None, span: dict[str, Any]) -> dict[str, Any]:
        if not path:
            raise DecodeError("missing_file", "the row has no path")
        root, uri = os.path.split(path if "://" in path else os.path.join(folder, path))
        try:
            _ = Storage(root).fs  # This raises for an unknown scheme.
            if "://" not in path:
                os.stat(os.path.join(root, uri))
        except (ConfigError, OSError, ValueError) as error:
            raise DecodeError("bad_path", str(error)) from None
        return {"root": root, "uri": uri, **span}

    errors = rows["error"].to_pylist()
    clips = zip(paths.to_pylist(), rows.select(["start_s", "end_s"]).to_pylist(), strict=True)
    files = compute_rows(errors, "probe", clips, lambda clip: locate(*clip))
    return append_results(rows, pa.schema([("file", FILE_TYPE)]), {"file": files}, errors)
