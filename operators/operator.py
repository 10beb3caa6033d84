"""The base class of operators, and the functions with which a phase checks and calls operators.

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

import inspect
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, fields, is_dataclass
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Protocol, runtime_checkable

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError, PluginError, prefix_errors
from nextscale.infra.imported_code import hash_code
from nextscale.infra.networks.devices import check_device, choose_device
from nextscale.infra.plugins import Plugin, is_built_in, load, wrap_error
from nextscale.infra.schema import column
from nextscale.operators.trial import try_step

if TYPE_CHECKING:
    default = property
else:

    class default:  # noqa: N801
        """A read-only property that a subclass may also replace by a field of a dataclass."""

        def __init__(self, compute):
            self._compute = compute
            self.__doc__ = compute.__doc__

        def __get__(self, instance, owner=None):
            if instance is None:  # A dataclass would take this object for its field's default.
                raise AttributeError(self._compute.__name__)
            return self._compute(instance)


Code = type | Callable[..., Any]

# Documents are built from the source, so a score operator's changes to these would be lost.
_MEDIA = ("bytes", "image", "thumbnail", "input_bytes", "input_image", "frames", "all_images")
_TEXTS = ("caption", "instruction", "text")


class Operator:
    """Adds columns to a batch. It keeps all rows in their order, and never raises for a bad row.

    Derive a frozen dataclass whose fields are the parameters, and define ``writes`` and
    ``__call__``. A row that cannot be processed gets nulls, and optionally an ``error``. Each other
    attribute has a default, which a class variable, a field or a property may replace.

    An operator with a network defines `preprocess` and `infer` instead of ``__call__``, and
    optionally `postprocess`. If there are GPUs, only `infer` runs in their workers. For a network
    that scores an image, `ImageModel` does all of this.
    """

    @default
    def reads(self) -> tuple[str, ...]:
        """The input columns. A custom operator sees no others, besides the id and the error."""
        return ("image", "error")

    @default
    def optional_reads(self) -> tuple[str, ...]:
        """The columns that a built-in operator uses if they exist, such as fetched answers."""
        return () if self.wrapped is None else self.wrapped.optional_reads

    @default
    def writes(self) -> pa.Schema:
        """The new columns."""
        return pa.schema([])

    @default
    def version(self) -> int | None:
        """Increase it whenever results change, including through a new default of a parameter.

        Without it, a custom operator is recomputed whenever its module's source code changes.
        """
        return None

    @default
    def identity(self) -> str | None:
        """A hash of anything besides the fields that determines results, such as weights."""
        return None

    @default
    def not_in_output(self) -> tuple[str, ...]:
        """The parameters that do not change the results, such as timeouts."""
        return ()

    @default
    def encoder(self) -> Any:
        """The `ImageFeatures` whose column the operator reads. Equal encoders only run once."""
        return None

    @default
    def enough_pixels(self) -> int | None:
        """The smallest short side that the operator needs. Smaller images decode faster."""
        return None

    @default
    def is_detector(self) -> bool | None:
        """Whether the operator finds something that must not be in any image of a sample.

        The highest score then counts. With None, this holds for custom operators with a number.
        """
        return None

    @default
    def modalities(self) -> tuple[str, ...]:
        """The modalities whose ``bytes`` the operator can read, such as ("text",). Empty: all."""
        return ()

    @default
    def packages(self) -> tuple[str, ...]:
        """The optional packages that the operator imports lazily. A run checks them first."""
        return ()

    @default
    def needs_device(self) -> bool | None:
        """Whether the operator gets a GPU if there is one. With None, its pool decides."""
        return None if is_custom(self) else False

    @default
    def device(self) -> str:
        """Where the network runs: cpu, cuda, cuda:N, mps, or auto to prefer cuda."""
        return "auto"

    @default
    def memory_gb(self) -> float:
        """The memory that the weights take in a CPU worker, which limits the number of workers."""
        return 0.0

    @default
    def working_memory_gb(self) -> float:
        """The further memory that the largest rows need while the operator runs on them."""
        return 0.0

    @default
    def asks_model(self) -> bool:
        """Whether the operator queries a model whose answers are stored in the workspace."""
        return False

    @default
    def asks_server(self) -> bool:
        """Whether a server answers the `questions`, in a pass before the operator runs."""
        return False

    @default
    def sends_requests(self) -> bool:
        """Whether the operator calls a server. Its pool then has one worker by default."""
        return False

    @default
    def preprocess_reads(self) -> tuple[str, ...]:
        """The columns that `preprocess` needs, if it can run before the others exist."""
        return self.reads

    @default
    def is_divided(self) -> bool:
        """Whether the engine may call the three steps in place of ``__call__``."""
        if type(self).preprocess is Operator.preprocess:
            return False
        # A subclass that only replaces `__call__` would be skipped by the steps that it inherits.
        bases = type(self).__mro__
        return "infer" in next(
            vars(base) for base in bases if {"infer", "__call__"} & {*vars(base)}
        )

    @default
    def wrapped(self) -> "Operator | None":
        """The operator that an adapter runs, for example on each frame."""
        return None

    @default
    def code(self) -> tuple[Code, ...]:
        """The classes and functions that implement the operator, which workers must import."""
        return (type(self),)

    def __call__(self, batch: pa.Table, /) -> pa.Table:
        """Return the batch with the new columns."""
        return self.postprocess(batch, self.infer(batch, self.preprocess(batch)))

    def preprocess(self, batch: pa.Table, /) -> Iterable[Any]:
        """Return the network's input for each row, such as resized pixels. Runs on CPUs."""
        raise NotImplementedError("define `__call__`, or `preprocess` and `infer`")

    def infer(self, batch: pa.Table, inputs: Any, /) -> Any:
        """Run the network on the ``inputs`` from `preprocess`. The input of a failed row is None.

        The batch no longer contains media. Return it with the new columns, or return a list with
        the output of each row if the class defines `postprocess`.
        """
        raise NotImplementedError("define `__call__`, or `preprocess` and `infer`")

    def postprocess(self, batch: pa.Table, outputs: Any, /) -> pa.Table:
        """Return the batch with the new columns, given the ``outputs`` of `infer`.

        This runs on CPUs. As in `infer`, the batch may lack the media.
        """
        return outputs

    def prepare(self) -> None:
        """Download and check the operator's models. Runs on each node before the operator does."""

    def takes_encoder(self, encoder: Any, /) -> bool:
        """Return whether a field ``encoder`` that is None receives this encoder of the recipe."""
        return True

    def questions(self, batch: pa.Table, /) -> list[tuple[int, Any]]:
        """Return (row index, question) for each request that a batch needs, without asking."""
        return []


@runtime_checkable
class _HasModels(Protocol):
    """An operator, or one of its settings that has a network, such as the optical flow."""

    def prepare(self) -> None: ...


@runtime_checkable
class _HasDevice(Protocol):
    device: str


def prepare_operators(operators: Iterable[Operator]) -> None:
    """Call each distinct operator's ``prepare`` once, to download and check its models.

    Operators that are nested in another operator's fields, such as encoders, are prepared first.
    An encoder is skipped if an earlier operator provides its features, as from stored embeddings.

    Raises:
        ConfigError: An operator cannot be prepared. The message names it.
    """
    prepared: list[Any] = []
    features: set[str] = set()  # These columns of encoders have been written.

    def prepare(operator: Any) -> None:
        if operator in prepared:
            return
        prepared.append(operator)

        if is_dataclass(operator):
            for field in fields(operator):
                value = getattr(operator, field.name)
                is_provided = isinstance(value, Operator) and not features.isdisjoint(
                    value.writes.names
                )
                if is_dataclass(type(value)) and not is_provided:
                    prepare(value)

        with prefix_errors(f"operator {type(operator).__name__}"):
            _check_device_of(operator)
            if isinstance(operator, _HasModels):
                operator.prepare()

    for operator in operators:
        features.update(name for name in operator.writes.names if name.startswith("features:"))
        prepare(operator)


def _check_device_of(operator: Any) -> None:
    """Raise ConfigError if a built-in operator names an unknown device or a missing Apple GPU."""
    is_built_in = type(operator).__module__.startswith("nextscale.operators.")
    if is_built_in and isinstance(operator, _HasDevice):
        check_device(operator.device, allow_mps=True)
        if operator.device == "mps":  # In contrast, a CUDA device may exist only on other nodes.
            choose_device("mps", allow_mps=True)


def is_custom(operator: Operator) -> bool:
    """Return whether the operator runs a user's class or function instead of built-in code."""
    return not is_built_in(type(operator)) or isinstance(operator, FunctionOperator)


def code_of(operators: Iterable[Operator]) -> Iterator[Code]:
    """Yield the classes and functions that implement the operators."""
    for operator in operators:
        yield from operator.code


def needs_device(operator: Operator) -> bool | None:
    """Return whether an operator should get a GPU, or None to leave this to its pool's settings."""
    return None if operator.needs_device and operator.device == "cpu" else operator.needs_device


@dataclass(frozen=True)
class FunctionOperator(Operator):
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
        """Hash of the function's code, so that editing it recomputes the scores."""
        return hash_code(load(self.function))

    @property
    def code(self) -> tuple[Code, ...]:
        return (load(self.function),)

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
    "see docs/reference/operators.md. `topics` uses SigLIP as `encoder`. To learn a score from "
    "your labels, see docs/guides/meaning.md."
)


class _OperatorPlugin(Plugin):
    def is_named_after_file(self, class_: type) -> bool:
        return "writes" in vars(class_) and not inspect.isabstract(class_)

    def check_object(self, value: Any, where: str) -> None:
        if not isinstance(value, Operator):
            name = type(value).__name__
            raise ConfigError(
                f"`{where}` is not an operator: write `class {name}(nextscale.Operator)`"
            )


NamedOperator = Annotated[
    Operator,
    _OperatorPlugin("operator", "nextscale.operators", "__call__", FunctionOperator, _OTHER_SCORES),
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
    reads: object = operator.reads
    writes: object = operator.writes
    if not isinstance(reads, tuple | list):
        raise ConfigError(
            f"operator {name_of(operator)}: `reads` is {reads!r}, expected a tuple of column names"
        )
    if not isinstance(writes, pa.Schema):
        raise ConfigError(
            f"operator {name_of(operator)}: `writes` is {writes!r}, expected a pyarrow.Schema of "
            "its new columns"
        )

    if not writes:
        raise ConfigError(
            f"operator {name_of(operator)} has no `writes`: set it to a pyarrow.Schema of its new "
            "columns"
        )

    for field in writes:
        if is_custom(operator) and field.name in (*_MEDIA, "caption"):
            raise ConfigError(f"operator {name_of(operator)} {_describe_replacement(field.name)}")
        # DuckDB 2.0 cannot read float16 from Arrow, and misses such values in Parquet files
        # with a Bloom filter. Rules do not read embeddings.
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
        inputs: The results of the operator's ``preprocess``. If given, only its later steps run.

    Raises:
        PluginError: A custom operator failed, or returned a table that contradicts its declaration,
            or its network has failed the `trial`. Exceptions from built-in operators are our bugs,
            and propagate unchanged.
    """

    def compute(rows: pa.Table, values: Iterable[Any] | None) -> pa.Table:
        def call(visible: pa.Table) -> pa.Table:
            if values is None:
                return operator(visible)
            return operator.postprocess(visible, operator.infer(visible, values))

        return _call_checked(operator, rows, call)

    def list_results(rows: pa.Table, values: Iterable[Any] | None) -> Sequence[Any]:
        results: list[Any] = compute(rows, values).select(operator.writes.names).to_pylist()
        return results

    if _gets_trial(operator):
        inputs = None if inputs is None else list(inputs)
        try_step(name_of(operator), _name_step(operator, "apply"), batch, inputs, list_results)
    return compute(batch, inputs)


def _gets_trial(operator: Operator) -> bool:
    """Return whether an operator runs a user's network. Other code may have side effects."""
    if not is_custom(operator) or operator.asks_model or operator.sends_requests:
        return False
    return operator.is_divided or bool(operator.needs_device)


def _name_step(operator: Operator, method: str) -> Hashable:
    class_: type = type(operator)  # mypy takes the `__hash__` of operators for that of their class.
    return class_, repr(operator), method


def postprocess(operator: Operator, batch: pa.Table, outputs: Sequence[Any]) -> pa.Table:
    """Run an operator's ``postprocess``, and check its result as `apply` does."""
    return _call_checked(operator, batch, lambda rows: operator.postprocess(rows, outputs))


def _call_checked(
    operator: Operator, batch: pa.Table, call: Callable[[pa.Table], pa.Table]
) -> pa.Table:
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


def preprocess(operator: Operator, batch: pa.Table) -> list[Any]:
    """Return the network's input for each row. Raises PluginError if a custom operator fails."""

    def compute(rows: pa.Table, _: None = None) -> list[Any]:
        return _compute_each_row(operator, rows, operator.preprocess)

    if _gets_trial(operator):
        try_step(name_of(operator), _name_step(operator, "preprocess"), batch, None, compute)
    return compute(batch)


def infer(operator: Operator, batch: pa.Table, inputs: Sequence[Any]) -> list[Any]:
    """Return each row's output for `postprocess`. Raises PluginError as `preprocess` does."""

    def compute(rows: pa.Table, values: Sequence[Any]) -> list[Any]:
        return _compute_each_row(operator, rows, lambda visible: operator.infer(visible, values))

    if _gets_trial(operator):
        try_step(name_of(operator), _name_step(operator, "infer"), batch, inputs, compute)
    return compute(batch, inputs)


def _compute_each_row(
    operator: Operator, batch: pa.Table, call: Callable[[pa.Table], Iterable[Any]]
) -> list[Any]:
    if not is_custom(operator):
        return list(call(batch))
    name = name_of(operator)
    try:
        values = list(call(_select_declared_columns(operator, batch)))
    except Exception as error:
        raise wrap_error(f"operator {name}", error) from error
    if len(values) != len(batch):
        raise PluginError(
            f"operator {name} returned {len(values)} values for {len(batch)} rows: return one for "
            "each row, and None for a failed one"
        )
    return values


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
        if name in _MEDIA and not result[name].equals(batch[name]):
            return _describe_replacement(name)
        if name in _TEXTS and result[name].to_pylist() != batch[name].to_pylist():
            return _describe_replacement(name)
    return None


def _describe_replacement(name: str) -> str:
    """Describe why a score operator must not replace a column, and what to do instead."""
    fix = "`documents.transforms`"
    if name in _TEXTS:
        fix = "a new column in the templates of `documents.text`"
    return f"replaces `{name}`, which would change no document: use {fix}"
