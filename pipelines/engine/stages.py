"""Divide the operators of a phase into three stages: before, on and after the GPU.

Operators without a model run in the first stage, unless they read a model's result. An operator
with a `preprocess` method also converts images to its model's input size there, so that the decoded
images can be dropped. Other GPU operators, such as RAFT and local captioners, receive the decoded
images.

With GPUs, each stage has its own processes. Otherwise, one process runs the operators in the same
order, so that the bytes of a table do not depend on the stages.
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
    # The indices of the `device` operators whose `preprocess` runs in the first stage.
    preprocessed: tuple[int, ...]

    @property
    def operators(self) -> tuple[Operator, ...]:
        return (*self.before, *self.device, *self.after)

    def preprocess(self, batch: pa.Table, stored: Iterable[str]) -> pa.Table:
        """Add the models' pickled inputs to a batch, and drop columns that no later stage needs.

        ``stored`` names the columns of the output table, which are always kept.
        """
        needed = {"sample_id", "error", *stored}
        # An operator that is preprocessed here no longer needs the media (the `TRANSIENT` columns).
        # Other operators need all columns that they read.
        for number, operator in enumerate((*self.device, *self.after)):
            if number not in self.preprocessed:
                needed.update(operator.reads)
                continue
            values = [pickle.dumps(value) for value in preprocess(operator, batch)]
            batch = batch.append_column(_inputs_column(number), pa.array(values, pa.large_binary()))
            needed.update(set(operator.reads) - set(TRANSIENT))
            needed.add(_inputs_column(number))
        return batch.select([name for name in batch.column_names if name in needed])

    def infer(self, batch: pa.Table) -> pa.Table:
        """Run the operators of the device on a result of `preprocess`."""
        for number, operator in enumerate(self.device):
            inputs = None
            if number in self.preprocessed:
                # An earlier operator of this stage may have failed the row.
                rows = zip(batch[_inputs_column(number)], batch["error"], strict=True)
                inputs = [
                    None if error.is_valid else pickle.loads(pickled.as_buffer())
                    for pickled, error in rows
                ]
                batch = batch.drop_columns(_inputs_column(number))
            batch = apply(operator, batch, inputs)

        read_later = {name for operator in self.after for name in operator.reads}
        unused_media = set(TRANSIENT) - read_later
        return batch.drop_columns(sorted(unused_media & set(batch.column_names)))


def _inputs_column(number: int) -> str:
    """Return the name of the column with the preprocessed inputs of GPU operator ``number``."""
    return f"_inputs_{number}"


def split_stages(operators: Sequence[Operator]) -> Stages:
    """Assign the operators to the stages before, on and after the GPU.

    A CPU operator moves ahead of the GPU operators if it does not depend on their results.
    """
    before: list[Operator] = []
    later: list[Operator] = []  # These operators run in the GPU stage or after it.
    preprocessed = []  # These are indices into `later`.
    num_on_device = 0  # The GPU stage ends with the last operator that may use a GPU.
    for operator in operators:
        may_use_gpu = needs_device(operator) is not False  # With None, the pool's settings decide.
        written_later = {name for other in later for name in other.writes.names}
        # A custom operator may use columns that it does not declare, so it is never reordered.
        follows_custom = any(is_custom(other) for other in later)
        keeps_position = bool(later) and is_custom(operator)
        has_inputs_early = written_later.isdisjoint(operator.reads) and not follows_custom

        if not may_use_gpu and has_inputs_early and not keeps_position:
            before.append(operator)
            continue
        # If the operator has a separate `preprocess` step, that step can still run before the GPU.
        if may_use_gpu and has_inputs_early and has_two_steps(operator):
            preprocessed.append(len(later))
        later.append(operator)
        if may_use_gpu:
            num_on_device = len(later)

    return Stages(
        before=tuple(before),
        device=tuple(later[:num_on_device]),
        after=tuple(later[num_on_device:]),
        preprocessed=tuple(preprocessed),
    )
