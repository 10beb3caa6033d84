"""Divide the operators of a phase into three stages: before, on and after the GPU.

Operators without a model run in the first stage, or in the last if they read a model's result. An
operator with a `preprocess` method also converts images and texts to its model's input in the first
stage, so that the GPU's thread only runs networks. If it has a `postprocess` method, it finishes in
the last stage. Other GPU operators, such as local captioners, receive the decoded images.

With GPUs, each stage has its own processes. Otherwise, one process runs the operators in the same
order, so that the bytes of a table do not depend on the stages.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import pyarrow as pa

from nextscale.infra.schema import OPTIONAL_INPUTS
from nextscale.operators.media_columns import TRANSIENT
from nextscale.operators.models.image_model import ImageModel
from nextscale.operators.operator import (
    Operator,
    apply,
    infer,
    is_custom,
    needs_device,
    postprocess,
    preprocess,
)
from nextscale.pipelines.engine.operator_times import measure
from nextscale.pipelines.engine.zero_copy import from_column, to_column


@dataclass(frozen=True)
class Stages:
    """The operators of each stage, in their order."""

    before: tuple[Operator, ...]
    device: tuple[Operator, ...]
    after: tuple[Operator, ...]
    # The indices of the `device` operators whose `preprocess` runs in the first stage.
    preprocessed: tuple[int, ...]
    account: str = ""  # The operators' time is charged to it (see `operator_times`).

    @property
    def operators(self) -> tuple[Operator, ...]:
        return (*self.before, *self.device, *self.after)

    def run(self, operators: Sequence[Operator], batch: pa.Table) -> pa.Table:
        """Apply some of the stages' operators to a batch, and measure their time."""
        for operator in operators:
            is_on_device = any(operator is other for other in self.device)
            with measure(self.account, operator, is_on_device=is_on_device):
                batch = apply(operator, batch)
        return batch

    def preprocess(self, batch: pa.Table, stored: Iterable[str]) -> pa.Table:
        """Add the models' serialized inputs to a batch, and drop columns that no later stage needs.

        ``stored`` names the columns of the output table, which are always kept.
        """
        # Operators do not declare the optional columns, because they also work without them.
        needed = {"sample_id", "error", *OPTIONAL_INPUTS, *stored}
        # An operator that is preprocessed here no longer needs the media (the `TRANSIENT` columns).
        # Other operators need all columns that they read.
        for number, operator in enumerate((*self.device, *self.after)):
            needed.update(operator.optional_reads)
            if number not in self.preprocessed:
                needed.update(operator.reads)
                continue
            with measure(self.account, operator):
                inputs = to_column(preprocess(operator, batch))
            batch = batch.append_column(_inputs_column(number), inputs)
            needed.update(set(operator.reads) - set(TRANSIENT))
            needed.add(_inputs_column(number))
        return batch.select([name for name in batch.column_names if name in needed])

    def infer(self, batch: pa.Table) -> pa.Table:
        """Run the operators of the device on a result of `preprocess`."""
        for number, operator in enumerate(self.device):
            inputs = None
            if number in self.preprocessed:
                # A custom operator may change its inputs in place.
                is_writable = _is_opaque(operator.wrapped or operator)
                values = from_column(batch[_inputs_column(number)], is_writable=is_writable)
                # An earlier operator of this stage may have failed the row.
                rows = zip(values, batch["error"].is_valid().to_pylist(), strict=True)
                inputs = [None if has_failed else value for value, has_failed in rows]
                batch = batch.drop_columns(_inputs_column(number))
            with measure(self.account, operator, is_on_device=True):
                batch = apply(operator, batch, inputs)

        read_later = {name for operator in self.after for name in operator.reads}
        unused_media = set(TRANSIENT) - read_later
        return batch.drop_columns(sorted(unused_media & set(batch.column_names)))


@dataclass(frozen=True)
class _Infer(Operator):
    """The steps of an operator up to its network, whose outputs it stores in a column."""

    wrapped: Operator
    column: str
    needs_device: ClassVar[bool] = True

    @property
    def reads(self) -> tuple[str, ...]:
        return tuple(self.wrapped.reads)

    @property
    def preprocess_reads(self) -> tuple[str, ...]:
        return self.wrapped.preprocess_reads

    @property
    def writes(self) -> pa.Schema:
        return pa.schema([(self.column, pa.large_binary())])

    def preprocess(self, batch: pa.Table) -> list[Any]:
        return preprocess(self.wrapped, batch)

    def infer(self, batch: pa.Table, inputs: Iterable[Any]) -> pa.Table:
        return batch.append_column(self.column, to_column(infer(self.wrapped, batch, list(inputs))))


@dataclass(frozen=True)
class _Postprocess(Operator):
    """The step of an operator that converts the column of `_Infer` to its results."""

    wrapped: Operator
    column: str

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.column, *(name for name in self.wrapped.reads if name not in TRANSIENT))

    @property
    def writes(self) -> pa.Schema:
        return self.wrapped.writes

    def __call__(self, batch: pa.Table) -> pa.Table:
        outputs = from_column(batch[self.column], is_writable=is_custom(self.wrapped))
        return postprocess(self.wrapped, batch.drop_columns(self.column), outputs)


def _separate_postprocessing(operators: Sequence[Operator]) -> Iterator[Operator]:
    """Yield the operators, with two steps for each that finishes its network's work on a CPU."""
    for number, operator in enumerate(operators):
        has_postprocess = type(operator).postprocess is not Operator.postprocess
        if _may_use_gpu(operator) and operator.is_divided and has_postprocess:
            yield _Infer(operator, f"_outputs_{number}")
            yield _Postprocess(operator, f"_outputs_{number}")
        else:
            yield operator


def _inputs_column(number: int) -> str:
    """Return the name of the column with the preprocessed inputs of GPU operator ``number``."""
    return f"_inputs_{number}"


def split_stages(operators: Sequence[Operator], account: str = "") -> Stages:
    """Assign the operators to the stages before, on and after the GPU.

    A CPU operator moves ahead of the GPU operators if it does not depend on their results, and
    behind them if they do not depend on its results.
    """
    before: list[Operator] = []
    later: list[Operator] = []
    for operator in _separate_postprocessing(operators):
        keeps_position = bool(later) and _is_opaque(operator)
        if _may_use_gpu(operator) or keeps_position or depends_on(operator.reads, later):
            later.append(operator)
        else:
            before.append(operator)

    # Going backwards shows whether a later operator of the device needs an operator's results.
    device: list[Operator] = []
    after: list[Operator] = []
    for operator in reversed(later):
        is_needed = any(
            _is_opaque(other) or depends_on(other.reads, [operator]) for other in device
        )
        # Decoded media are too large to send to a further stage.
        keeps_media = bool(device) and not set(TRANSIENT).isdisjoint(operator.reads)
        stage = device if _may_use_gpu(operator) or is_needed or keeps_media else after
        stage.insert(0, operator)

    preprocessed = []
    for number, operator in enumerate(device):
        has_inputs_early = not depends_on(operator.preprocess_reads, device[:number])
        if _may_use_gpu(operator) and operator.is_divided and has_inputs_early:
            preprocessed.append(number)
    return Stages(tuple(before), tuple(device), tuple(after), tuple(preprocessed), account)


def _may_use_gpu(operator: Operator) -> bool:
    return needs_device(operator) is not False  # With None, the pool's settings decide.


def _is_opaque(operator: Operator) -> bool:
    """Return whether a user's code sees the batch, and could change more than it declares."""
    return is_custom(operator) and not isinstance(operator, ImageModel)


def depends_on(reads: Iterable[str], operators: Sequence[Operator]) -> bool:
    """Return whether reading some columns must wait for the operators.

    Nothing moves across an operator that may change columns which it does not declare.
    """
    written = {name for operator in operators for name in operator.writes.names}
    return not written.isdisjoint(reads) or any(map(_is_opaque, operators))
