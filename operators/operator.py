"""What an operator is, and how a phase calls one: Arrow table in, Arrow table out."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, fields, is_dataclass, replace
from typing import Annotated, Any, ClassVar, Protocol, TypeVar

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError, PluginError
from nextscale.infra.loaded_code import source_of
from nextscale.infra.plugins import Plugin, is_built_in, load, wrap_error
from nextscale.infra.schema import column, digest
from nextscale.operators.models.image_features import ImageFeatures

T = TypeVar("T")


class Operator(Protocol):
    """Annotates the rows of a table. Keeps every row in its place and never raises for a bad row.

    Implement it as a frozen dataclass of the parameters. ``writes`` lists the new columns. A row
    that cannot be processed gets nulls, and optionally an ``error``. An operator may also define
    any of the `OptionalAttributes`.
    """

    @property
    def reads(self) -> tuple[str, ...]: ...
    @property
    def writes(self) -> pa.Schema: ...
    def __call__(self, batch: pa.Table, /) -> pa.Table: ...


class OptionalAttributes(Operator, Protocol):
    """What an operator may define in addition, as class variables, fields or properties."""

    # Increase it when results change, also with the default of a parameter. Without it, a custom
    # operator runs again whenever the source of its module changes.
    version: int
    # Digest of what else determines the results, such as weights. Default: none.
    identity: str
    # Parameters that do not change the results, such as time limits. Default: none.
    not_in_output: tuple[str, ...]
    # Runs before this one, once for all with an equal encoder. Default: none.
    encoder: ImageFeatures | None
    # Whether a field `encoder` that is None receives the encoder of the recipe. Default: True.
    takes_encoder: bool
    # The short side in pixels that images need, so that they are decoded faster. Default: all.
    enough_pixels: int
    # Whether it looks for something that must not be in any image of a clip, pair or page, so that
    # the highest score of all images counts. Default: True for custom ones that write a number.
    is_detector: bool
    # Whether a model answers its questions, so that the answers are stored. Default: False.
    asks_model: bool
    # Packages of optional extras that it imports later, checked before a run. Default: none.
    packages: tuple[str, ...]
    # True: it gets a GPU if the session has one. False: it never runs in a worker with a GPU.
    # Default: it runs there if its pool sets `num_gpus`.
    needs_device: bool
    # Whether it calls a server, so that its pool has one worker by default. Default: False.
    sends_requests: bool
    # Of its weights in a worker without a GPU, which limits the number of workers. Default: 0.
    memory_gb: float

    def preprocess(self, batch: pa.Table) -> Iterable[Any]:
        """Return the model's input for each row, such as bytes at its size. Runs on CPU workers."""

    def infer(self, batch: pa.Table, inputs: Iterable[Any]) -> pa.Table:
        """Do the rest of ``__call__``. The batch has no media, and failed rows no input (None)."""

    def prepare(self) -> None:
        """Download and check its models. Runs on each node before a run that needs the operator."""


def prepare_operators(operators: Iterable[Operator]) -> None:
    """Call ``prepare`` of operators, after that of the operators in their fields, once for each.

    Raises ConfigError, which names the operator.
    """
    prepared: list[Any] = []

    def prepare(operator: Any) -> None:
        if operator in prepared:
            return
        prepared.append(operator)
        for field in fields(operator) if is_dataclass(operator) else ():
            if is_dataclass(type(value := getattr(operator, field.name))):
                prepare(value)
        try:
            getattr(operator, "prepare", lambda: None)()
        except ConfigError as error:
            raise type(error)(f"operator {type(operator).__name__}: {error}") from None

    for operator in operators:
        prepare(operator)


def use_encoder(operator: T, encoder: ImageFeatures | None) -> T:
    """Return the operator with this encoder, unless it has its own or does not take one."""
    has_field = is_dataclass(operator) and "encoder" in {field.name for field in fields(operator)}
    if encoder and has_field and getattr(operator, "takes_encoder", True):
        return replace(operator, encoder=encoder_of(operator) or encoder)  # type: ignore[type-var, arg-type]
    return operator


def encoder_of(operator: Operator) -> ImageFeatures | None:
    return getattr(operator, "encoder", None)


def asks_model(operator: Operator) -> bool:
    return getattr(operator, "asks_model", False)


def is_custom(operator: Operator) -> bool:
    return not is_built_in(type(operator)) or isinstance(operator, FunctionOperator)


def code_of(operators: Iterable[Operator]) -> Iterator[Any]:
    """Yield the classes and functions that operators run, including those of their tokenizers."""
    for operator in operators:
        yield load(operator.function) if isinstance(operator, FunctionOperator) else type(operator)
        if not is_custom(operator) and hasattr(operator, "tokenizer"):
            yield type(operator.tokenizer)


def needs_device(operator: Operator) -> bool | None:
    """Return whether an operator can use a GPU; None if a custom one does not declare it."""
    needs = getattr(operator, "needs_device", None if is_custom(operator) else False)
    return None if needs and getattr(operator, "device", "") == "cpu" else needs


def encoders_of(operators: Iterable[Operator]) -> tuple[ImageFeatures, ...]:
    """Return each image encoder that operators need, with its first device and batch size."""
    encoders: dict[str, ImageFeatures] = {}
    for encoder in filter(None, map(encoder_of, operators)):
        encoders.setdefault(encoder.column, encoder)
    return tuple(encoders.values())


def with_encoders(operators: Iterable[Operator]) -> tuple[Operator, ...]:
    """Return the operators, preceded by each image encoder that they need, once."""
    operators = tuple(operators)
    return (*encoders_of(operators), *operators)


@dataclass(frozen=True)
class FunctionOperator:
    """A plain function ``pa.Table -> pa.Table`` as an operator.

    {use: my_lab.faces:count_faces, reads: [image], columns: {num_faces: int32}}
    """

    version: ClassVar[int] = 1

    function: str  # import path, module:function
    columns: dict[str, str]  # the new columns and their Arrow types
    reads: tuple[str, ...] = ("image",)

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
        """Digest of the function's module, so that an edited function computes its scores again."""
        return digest(source_of(load(self.function)))

    @property
    def writes(self) -> pa.Schema:
        meaning = f"computed by {self.function}"
        return pa.schema(
            [column(name, pa.type_for_alias(t), "", meaning) for name, t in self.columns.items()]
        )

    def __call__(self, batch: pa.Table) -> pa.Table:
        result: pa.Table = load(self.function)(batch)
        return result


_OTHER_SCORES = (
    "see docs/reference/operators.md. `overlays` and `signature` find watermarks. "
    "To learn a score from your labels, add "
    "`{use: learned, name: NAME}` in a later group than `image_embedding`. For a model of "
    "Hugging Face, use `{use: image_classifier, model: HUB_ID}`."
)
NamedOperator = Annotated[
    Operator, Plugin("operator", "nextscale.operators", "__call__", FunctionOperator, _OTHER_SCORES)
]
"""The type of a recipe's field that contains an operator."""


def name_of(operator: Operator) -> str:
    """Return how messages call an operator: its class, with the module unless it is built in."""
    if isinstance(operator, FunctionOperator):
        return operator.function
    class_ = type(operator)
    return class_.__name__ if is_built_in(class_) else f"{class_.__module__}:{class_.__qualname__}"


def check_declaration(operator: Operator) -> None:
    """Raise ConfigError unless an operator declares its columns in ``reads`` and ``writes``."""
    reads, writes = getattr(operator, "reads", None), getattr(operator, "writes", None)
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
        # DuckDB 2.0 cannot read this type from Arrow, and misses its values in Parquet files.
        if "halffloat" in str(field.type) and field.name not in ("embedding", "embeddings"):
            raise ConfigError(
                f"operator {name_of(operator)}: `{field.name}` has the type float16, which rules "
                "cannot read: use float32"
            )


def apply(operator: Operator, batch: pa.Table, inputs: Iterable[Any] | None = None) -> pa.Table:
    """Run an operator on a batch and check its result. NaN and infinities become null.

    With ``inputs``, which are the results of its ``preprocess``, only its ``infer`` runs.

    Raises PluginError, with the name of the operator, if code from outside the project fails or
    returns a table that contradicts its declaration. Errors of built-in operators are our bugs and
    are raised unchanged.
    """

    def call(rows: pa.Table) -> pa.Table:
        return operator(rows) if inputs is None else operator.infer(rows, inputs)  # type: ignore[attr-defined]

    if not is_custom(operator):
        return _remove_nan(call(batch), operator.writes)
    given, name = _declared(operator, batch), name_of(operator)
    try:
        result = call(given)
    except Exception as error:
        advice = ": add the column to `reads`" if "exist in schema" in str(error) else ""
        if "NoneType" in str(error) and "error" in given.column_names:
            for failure in given["error"].drop_null().to_pylist()[:1]:
                advice = f": the values of failed rows are null, here because {failure['message']}"
        raise PluginError(f"{wrap_error(f'operator {name}', error)}{advice}") from error
    if problem := _problem(operator, given, result):
        raise PluginError(f"operator {name} {problem}")
    columns = dict(zip(batch.column_names, batch.columns, strict=True))
    columns |= dict(zip(result.column_names, result.columns, strict=True))
    return _remove_nan(pa.table(columns), operator.writes)


def has_two_steps(operator: Operator) -> bool:
    """Return whether an operator divides its work into ``preprocess`` and ``infer``."""
    return hasattr(operator, "preprocess") and hasattr(operator, "infer")


def preprocess(operator: Any, batch: pa.Table) -> list[Any]:
    """Return the input of an operator's ``infer`` for each row. Raises as `apply` does."""
    if not is_custom(operator):
        return list(operator.preprocess(batch))
    try:
        return list(operator.preprocess(_declared(operator, batch)))
    except Exception as error:
        raise wrap_error(f"operator {name_of(operator)}", error) from error


def _declared(operator: Operator, batch: pa.Table) -> pa.Table:
    """Return the columns that an operator reads. It would not run again if another one changed."""
    declared = {"sample_id", "error", *operator.reads}
    return batch.select([name for name in batch.column_names if name in declared])


def _remove_nan(table: pa.Table, written: pa.Schema) -> pa.Table:
    """Replace NaN and infinities in new columns by null, which a rule treats in the same way.

    Parquet's minimum and maximum leave NaN out, and DuckDB 2.0 trusts them: `isnan(score)` finds
    no row, and whether `score > 0.5` finds a NaN depends on the other rows of the file.
    """
    for name, type_ in zip(written.names, written.types, strict=True):
        if pa.types.is_floating(type_):
            index, column = table.column_names.index(name), table[name]
            is_finite = pc.is_finite(column)
            if not pc.all(is_finite).as_py():
                valid = pc.if_else(is_finite, column, None)
                table = table.set_column(index, table.schema.field(index), valid)
    return table


def _problem(operator: Operator, batch: pa.Table, result: Any) -> str | None:
    """Return how a result contradicts the operator's declaration, or None."""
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
