"""The operator protocol, and the functions with which a phase checks and calls operators.

An operator receives a batch of rows as an Arrow table, and returns it with additional columns. All
built-in operators follow these rules:

- Importing an operator loads neither PyTorch nor OpenCV, because every recipe imports operators,
  and `status`, `stats` and `sql` must work without these packages.
- A table's fingerprint covers each operator's class name, ``version``, ``identity``, and the
  parameters that differ from their defaults. Adding a parameter with a default therefore recomputes
  nothing, but changing a default needs a new ``version``. Renaming a class or a field recomputes
  the tables of all users, and belongs in the changelog.
- Weights are loaded with `cache_models`, which notices changed files. A cache that is keyed by the
  path alone would store results of old weights under the fingerprint of new ones.
- A row's result does not depend on the other rows. Random choices hash the seed and the row's id
  (`infra.draws`), and networks run on padded batches (`models.fixed_batches`).
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, fields, is_dataclass, replace
from typing import Annotated, Any, ClassVar, Protocol, TypeVar

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError, PluginError
from nextscale.infra.loaded_code import source_of
from nextscale.infra.networks.devices import check_device, choose_device
from nextscale.infra.plugins import Plugin, is_built_in, load, wrap_error
from nextscale.infra.schema import REPLACED_PIXELS, column, digest
from nextscale.operators.models.image_features import ImageFeatures

T = TypeVar("T")


class Operator(Protocol):
    """Adds columns to a batch. It keeps all rows in their order, and never raises for a bad row.

    Implement it as a frozen dataclass whose fields are the parameters. ``reads`` names the input
    columns, and ``writes`` is the schema of the new columns. A row that cannot be processed gets
    nulls, and optionally an ``error``. An operator may also define any of the `OptionalAttributes`.
    """

    @property
    def reads(self) -> tuple[str, ...]: ...
    @property
    def writes(self) -> pa.Schema: ...
    def __call__(self, batch: pa.Table, /) -> pa.Table: ...


class OptionalAttributes(Operator, Protocol):
    """Attributes that an operator may define as class variables, fields or properties."""

    # Increase the version whenever results change, including through a new default. A custom
    # operator without a version is recomputed whenever its module's source code changes.
    version: int
    # Hash of anything besides the fields that determines results, such as weights. Default: none.
    identity: str
    # Parameters that do not change the results, such as timeouts. Default: none.
    not_in_output: tuple[str, ...]
    # The image encoder whose features the operator reads. It runs first, and only once for all
    # operators with an equal encoder. Default: none.
    encoder: ImageFeatures | None
    # Whether an `encoder` field that is None receives this encoder of the recipe. Default: always.
    takes_encoder: Callable[[ImageFeatures], bool]
    # The smallest short side, in pixels, that the operator needs. Smaller images decode faster.
    # Default: no additional downscaling.
    enough_pixels: int
    # Whether the operator detects something that must not be in any image of a clip, pair or page.
    # The highest score then counts. Default: True for custom operators that write a number.
    is_detector: bool
    # The modalities whose `bytes` the operator can read, such as ("text",). Default: all.
    modalities: tuple[str, ...]
    # Whether the operator queries a model whose answers should be stored. Default: False.
    asks_model: bool
    # Optional packages that the operator imports lazily. A run checks them first. Default: none.
    packages: tuple[str, ...]
    # If True, the operator gets a GPU if the session has one. If False, it never runs in a GPU
    # worker. By default, it runs in a GPU worker if its pool sets `num_gpus`.
    needs_device: bool
    # Whether the operator calls a server. Its pool then has one worker by default. Default: False.
    sends_requests: bool
    # GB that the weights take in a CPU worker, which limits the number of workers. Default: 0.
    memory_gb: float
    # The columns that `preprocess` needs, if it can run before the others exist. Default: `reads`.
    preprocess_reads: tuple[str, ...]

    def preprocess(self, batch: pa.Table) -> Iterable[Any]:
        """Return the model's input for each row, such as resized pixels. Runs on CPU workers."""

    def infer(self, batch: pa.Table, inputs: Iterable[Any]) -> pa.Table:
        """Run the model on the ``inputs`` from `preprocess`, and append the new columns.

        The batch no longer contains media. The input of a failed row is None.
        """

    def forward(self, inputs: Sequence[Any]) -> Sequence[Any]:
        """Only run the model, and return each row's output.

        A built-in operator with much work after its model has this and `postprocess`, not `infer`.
        """

    def postprocess(self, batch: pa.Table, outputs: Sequence[Any]) -> pa.Table:
        """Append the new columns, given the ``outputs`` of `forward`. Runs on CPU workers."""

    def prepare(self) -> None:
        """Download and check the operator's models. Runs on each node before the operator does."""


def prepare_operators(operators: Iterable[Operator]) -> None:
    """Call each distinct operator's ``prepare`` once, to download and check its models.

    Operators that are nested in another operator's fields, such as encoders, are prepared first.
    An encoder is skipped if an earlier operator provides its features, as from stored embeddings.

    Raises:
        ConfigError: An operator cannot be prepared. The message names it.
    """
    prepared: list[Any] = []
    written_columns: set[str] = set()

    def prepare(operator: Any) -> None:
        if operator in prepared:
            return
        prepared.append(operator)

        if is_dataclass(operator):
            for field in fields(operator):
                value = getattr(operator, field.name)
                is_provided = isinstance(value, ImageFeatures) and value.column in written_columns
                if is_dataclass(type(value)) and not is_provided:
                    prepare(value)

        try:
            _check_device_of(operator)
            if hasattr(operator, "prepare"):
                operator.prepare()
        except ConfigError as error:
            raise type(error)(f"operator {type(operator).__name__}: {error}") from None

    for operator in operators:
        written_columns.update(operator.writes.names)
        prepare(operator)


def _check_device_of(operator: Any) -> None:
    """Raise ConfigError if a built-in operator names an unknown device or a missing Apple GPU."""
    is_built_in = type(operator).__module__.startswith("nextscale.operators.")
    if is_built_in and hasattr(operator, "device"):
        check_device(operator.device, allow_mps=True)
        if operator.device == "mps":  # In contrast, a CUDA device may exist only on other nodes.
            choose_device("mps", allow_mps=True)


def use_encoder(operator: T, encoder: ImageFeatures | None) -> T:
    """Return the operator with the recipe's ``encoder``, unless it has its own or takes none."""
    has_field = is_dataclass(operator) and "encoder" in {field.name for field in fields(operator)}
    takes_encoder = getattr(operator, "takes_encoder", lambda _: True)
    if encoder and has_field and takes_encoder(encoder):
        return replace(operator, encoder=encoder_of(operator) or encoder)  # type: ignore[type-var, arg-type]
    return operator


def encoder_of(operator: Operator) -> ImageFeatures | None:
    """Return the image encoder whose features the operator reads, if it has one."""
    return getattr(operator, "encoder", None)


def asks_model(operator: Operator) -> bool:
    """Return whether the operator queries a model whose answers are stored in the workspace."""
    return getattr(operator, "asks_model", False)


def asks_server(operator: Operator) -> bool:
    """Return whether a server gives the operator's answers, in a pass before the operator runs."""
    return getattr(operator, "asks_server", False)


def is_custom(operator: Operator) -> bool:
    """Return whether the operator runs a user's class or function instead of built-in code."""
    return not is_built_in(type(operator)) or isinstance(operator, FunctionOperator)


def code_of(operators: Iterable[Operator]) -> Iterator[Any]:
    """Yield the class or function that implements each operator.

    For a built-in operator with a tokenizer, the tokenizer's class follows, as it may be custom.
    """
    for operator in operators:
        yield load(operator.function) if isinstance(operator, FunctionOperator) else type(operator)
        if not is_custom(operator) and hasattr(operator, "tokenizer"):
            yield type(operator.tokenizer)


def needs_device(operator: Operator) -> bool | None:
    """Return whether an operator should get a GPU, or None to leave this to its pool's settings.

    The result is None for a custom operator that declares nothing, and for a model whose ``device``
    is "cpu".
    """
    default = None if is_custom(operator) else False
    declared = getattr(operator, "needs_device", default)
    if declared and getattr(operator, "device", "") == "cpu":
        return None
    return declared


def encoders_of(operators: Iterable[Operator]) -> tuple[ImageFeatures, ...]:
    """Return the distinct image encoders that the operators need.

    If encoders differ only in device or batch size, the first one is used.
    """
    encoders: dict[str, ImageFeatures] = {}
    for operator in operators:
        encoder = encoder_of(operator)
        if encoder:
            encoders.setdefault(encoder.column, encoder)
    return tuple(encoders.values())


def with_encoders(operators: Iterable[Operator]) -> tuple[Operator, ...]:
    """Return the operators, preceded by the distinct image encoders whose features they read."""
    operators = tuple(operators)
    return (*encoders_of(operators), *operators)


@dataclass(frozen=True)
class FunctionOperator:
    """Wrap a plain function ``pa.Table -> pa.Table`` as an operator. In a recipe, write:

    {use: my_lab.faces:count_faces, reads: [image], columns: {num_faces: int32}}
    """

    version: ClassVar[int] = 1

    function: str  # Import path of the function, as `module:function`.
    columns: dict[str, str]  # Names and Arrow types of the columns that the function adds.
    reads: tuple[str, ...] = ("image",)  # Columns that the function reads.

    def __post_init__(self) -> None:
        if not self.columns:
            raise ConfigError("`columns` is empty: list the columns that the function adds")
        for name, type_ in self.columns.items():
            try:
                pa.type_for_alias(type_)
            except ValueError:
                raise ConfigError(
                    f"column `{name}` has the unknown type {type_!r}: use an Arrow type such as "
                    "float32, int64, string or bool"
                ) from None

    @property
    def identity(self) -> str:
        """Hash of the function's source file, so that editing the file recomputes the scores."""
        return digest(source_of(load(self.function)))

    @property
    def writes(self) -> pa.Schema:
        meaning = f"computed by {self.function}"
        return pa.schema(
            [
                column(name, pa.type_for_alias(type_name), "", meaning)
                for name, type_name in self.columns.items()
            ]
        )

    def __call__(self, batch: pa.Table) -> pa.Table:
        result: pa.Table = load(self.function)(batch)
        return result


_OTHER_SCORES = (
    "see docs/reference/operators.md. `topics` uses SigLIP as `encoder`. "
    "`overlays` and `signature` find watermarks. "
    "To learn a score from your labels, add "
    "`{use: learned, name: NAME}` in a later group than `image_embedding`. For a Hub model, "
    "use `{use: image_classifier, model: HUB_ID}`."
)
NamedOperator = Annotated[
    Operator, Plugin("operator", "nextscale.operators", "__call__", FunctionOperator, _OTHER_SCORES)
]
"""The type of a recipe field that selects an operator by name or import path."""


def name_of(operator: Operator) -> str:
    """Return an operator's name for messages: its class name, or an import path if it is custom."""
    if isinstance(operator, FunctionOperator):
        return operator.function
    class_ = type(operator)
    return class_.__name__ if is_built_in(class_) else f"{class_.__module__}:{class_.__qualname__}"


def check_declaration(operator: Operator) -> None:
    """Raise ConfigError unless an operator declares its columns in ``reads`` and ``writes``."""
    reads = getattr(operator, "reads", None)
    writes = getattr(operator, "writes", None)
    if not isinstance(reads, tuple | list):
        raise ConfigError(
            f"operator {name_of(operator)}: `reads` is {reads!r}, expected a tuple of column names"
        )
    if not isinstance(writes, pa.Schema):
        raise ConfigError(
            f"operator {name_of(operator)}: `writes` is {writes!r}, expected a pyarrow.Schema of "
            "its new columns"
        )

    for field in writes:
        # DuckDB 2.0 cannot read float16 from Arrow, and misses such values in Parquet files.
        # Embeddings are exempt, because rules do not read them.
        if "halffloat" in str(field.type) and field.name not in ("embedding", "embeddings"):
            raise ConfigError(
                f"operator {name_of(operator)}: `{field.name}` has the type float16, which rules "
                "cannot read: use float32"
            )


def apply(operator: Operator, batch: pa.Table, inputs: Iterable[Any] | None = None) -> pa.Table:
    """Run an operator on a batch and check its result. NaN and infinities become null.

    Args:
        operator: A built-in or custom operator. A custom one only sees its declared columns.
        batch: The rows to process.
        inputs: The results of the operator's ``preprocess``. If given, only its ``infer`` runs.

    Raises:
        PluginError: A custom operator failed, or returned a table that contradicts its declaration.
            Exceptions from built-in operators are our bugs, and propagate unchanged.
    """

    def call(rows: pa.Table) -> pa.Table:
        if inputs is None:
            return operator(rows)
        return operator.infer(rows, inputs)  # type: ignore[attr-defined]

    if not is_custom(operator):
        return _remove_nan(call(batch), operator.writes)

    name = name_of(operator)
    visible_batch = _select_declared_columns(operator, batch)
    try:
        result = call(visible_batch)
    except Exception as error:
        advice = _suggest_fix(error, visible_batch)
        wrapped_error = wrap_error(f"operator {name}", error)
        raise PluginError(f"{wrapped_error}{advice}") from error

    problem = _find_result_problem(operator, visible_batch, result)
    if problem:
        raise PluginError(f"operator {name} {problem}")

    # Restore the columns that the operator was not allowed to see.
    columns = dict(zip(batch.column_names, batch.columns, strict=True))
    columns |= dict(zip(result.column_names, result.columns, strict=True))
    decoded = {"image", "input_image"}.intersection(batch.column_names)
    if not all(columns[name].equals(batch[name]) for name in decoded):
        columns[REPLACED_PIXELS] = pa.nulls(len(batch))  # Answers about the files are not valid.
    return _remove_nan(pa.table(columns), operator.writes)


def _suggest_fix(error: Exception, batch: pa.Table) -> str:
    """Return advice to append to a custom operator's error, or "" if it is not a common mistake."""
    if "NoneType" in str(error) and "error" in batch.column_names:
        failures = batch["error"].drop_null().to_pylist()
        if failures:
            return f": the values of failed rows are null, here because {failures[0]['message']}"
    if "exist in schema" in str(error):
        return ": add the column to `reads`"
    return ""


def has_two_steps(operator: Operator) -> bool:
    """Return whether an operator divides its work into ``preprocess`` and ``infer``."""
    if not hasattr(operator, "preprocess"):
        return False
    # A subclass that only replaces `__call__` would be skipped by the steps that it inherits.
    for class_ in type(operator).__mro__:
        if "infer" in vars(class_):
            return getattr(operator, "has_two_steps", True)  # An adapter depends on its operator.
        if "__call__" in vars(class_):
            break
    return False


def preprocess(operator: Any, batch: pa.Table) -> list[Any]:
    """Run an operator's ``preprocess``, and return the model input for each row.

    Raises PluginError if a custom operator fails.
    """
    if not is_custom(operator):
        return list(operator.preprocess(batch))
    try:
        return list(operator.preprocess(_select_declared_columns(operator, batch)))
    except Exception as error:
        raise wrap_error(f"operator {name_of(operator)}", error) from error


def _select_declared_columns(operator: Operator, batch: pa.Table) -> pa.Table:
    """Return only the columns that an operator declares in ``reads``, plus the id and the error.

    Other columns are hidden, because a change in them would not recompute the operator's results.
    """
    declared = {"sample_id", "error", *operator.reads}
    return batch.select([name for name in batch.column_names if name in declared])


def _remove_nan(table: pa.Table, written: pa.Schema) -> pa.Table:
    """Replace NaN and infinities in the ``written`` columns by null, so that rules are reliable.

    Parquet's minimum and maximum leave NaN out, and DuckDB 2.0 trusts them: `isnan(score)` finds
    no row, and whether `score > 0.5` finds a NaN depends on the other rows of the file.
    """
    for name, type_ in zip(written.names, written.types, strict=True):
        if pa.types.is_floating(type_):
            index = table.column_names.index(name)
            column = table[name]
            is_finite = pc.is_finite(column)
            if not pc.all(is_finite).as_py():
                valid = pc.if_else(is_finite, column, None)
                table = table.set_column(index, table.schema.field(index), valid)
    return table


def _find_result_problem(operator: Operator, batch: pa.Table, result: Any) -> str | None:
    """Describe how a custom operator's result breaks the protocol. Return None if it is valid."""
    if not isinstance(result, pa.Table):
        return f"returned {type(result).__name__}: return a pyarrow.Table"
    if len(result) != len(batch):
        return f"returned {len(result)} rows for {len(batch)}: keep every row, in its order"

    for field in operator.writes:
        if field.name not in result.column_names:
            return f"did not write its column `{field.name}`: add it with append_column"
        type_ = result.schema.field(field.name).type
        if type_ != field.type:
            return f"wrote `{field.name}` as {type_}, but declares {field.type}: cast it"

    for name in batch.column_names:
        if name not in result.column_names:
            return f"removed the column `{name}`: operators only add columns"
        if name == "sample_id" and result[name] != batch[name]:
            return "changed the order of the rows: keep it"
    return None
