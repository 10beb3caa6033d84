"""Divide the operators of a phase into three stages: before, on and after the device.

With GPUs, each stage has its own processes. Otherwise, one process runs the stages in this order,
so that the results are the same.
"""

import pickle
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import pyarrow as pa

from nextscale.operators.operator import (
    Operator,
    apply,
    has_two_steps,
    is_custom,
    needs_device,
    preprocess,
)
from nextscale.pipelines.engine.phase_spec import TRANSIENT


@dataclass(frozen=True)
class Stages:
    """The operators of each stage, in their order."""

    before: tuple[Operator, ...]
    device: tuple[Operator, ...]
    after: tuple[Operator, ...]
    preprocessed: tuple[int, ...]  # operators of `device` whose `preprocess` can run before

    @property
    def operators(self) -> tuple[Operator, ...]:
        return (*self.before, *self.device, *self.after)

    def preprocess(self, batch: pa.Table, stored: Iterable[str]) -> pa.Table:
        """Add the inputs of the models, and drop the columns that no later stage needs."""
        needed = {"sample_id", "error", *stored}
        for number, operator in enumerate((*self.device, *self.after)):
            if number not in self.preprocessed:
                needed.update(operator.reads)
                continue
            values = [pickle.dumps(value) for value in preprocess(operator, batch)]
            batch = batch.append_column(_inputs(number), pa.array(values, pa.large_binary()))
            needed.update({*operator.reads} - {*TRANSIENT}, [_inputs(number)])
        return batch.select([name for name in batch.column_names if name in needed])

    def infer(self, batch: pa.Table) -> pa.Table:
        """Run the operators of the device on a result of `preprocess`."""
        for number, operator in enumerate(self.device):
            inputs = None
            if number in self.preprocessed:
                # An earlier operator of this stage may have failed the row.
                rows = zip(batch[_inputs(number)], batch["error"], strict=True)
                inputs = [None if e.is_valid else pickle.loads(v.as_buffer()) for v, e in rows]
                batch = batch.drop_columns(_inputs(number))
            batch = apply(operator, batch, inputs)
        unused = {*TRANSIENT} - {name for operator in self.after for name in operator.reads}
        return batch.drop_columns(sorted(unused & {*batch.column_names}))


def _inputs(number: int) -> str:
    return f"_inputs_{number}"


def split_stages(operators: Sequence[Operator]) -> Stages:
    """Return the stages. An operator without a device runs before it, if its inputs exist then."""
    before: list[Operator] = []
    later: list[Operator] = []
    preprocessed = []
    for operator in operators:
        written = {name for earlier in later for name in earlier.writes.names}
        # A custom operator may change columns that it does not declare, so none overtakes it.
        is_ready = written.isdisjoint(operator.reads) and not any(map(is_custom, later))
        if needs_device(operator) is False and is_ready and not (later and is_custom(operator)):
            before.append(operator)
            continue
        if needs_device(operator) is not False and is_ready and has_two_steps(operator):
            preprocessed.append(len(later))
        later.append(operator)
    end = max((n + 1 for n, op in enumerate(later) if needs_device(op) is not False), default=0)
    return Stages(tuple(before), tuple(later[:end]), tuple(later[end:]), tuple(preprocessed))
