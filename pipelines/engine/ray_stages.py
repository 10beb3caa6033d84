"""Add stages to a Ray dataset. Recipes and users' datasets both reach Ray Data through here."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from nextscale.pipelines.engine.dataflow import without_deprecation

if TYPE_CHECKING:
    from ray.data import Dataset


@dataclass(frozen=True)
class RayStage:
    """A function of a batch, and the resources with which Ray Data runs it."""

    name: str  # Ray's dashboard shows it.
    work: Callable[[pa.Table, Any], pa.Table]  # It receives a batch and the `argument`.
    argument: Any
    options: Mapping[str, Any] = field(default_factory=dict)  # These go to `map_batches`.
    # Unlike actors, the tasks of all stages share their processes, which import PyTorch only once.
    uses_actors: bool = False


class _Actor:
    def __init__(self, work: Callable[[pa.Table, Any], pa.Table], argument: Any) -> None:
        self.work = work
        self.argument = argument

    def __call__(self, batch: pa.Table) -> pa.Table:
        return self.work(batch, self.argument)


def map_stages(dataset: "Dataset", *stages: RayStage) -> "Dataset":
    """Add one stage, or the three stages before, on and after the GPU (see `engine.stages`)."""
    for stage in stages:
        dataset = _map_stage(dataset, stage)
    return dataset


def _map_stage(dataset: "Dataset", stage: RayStage) -> "Dataset":
    work = stage.work

    def task(batch: pa.Table, argument: Any) -> pa.Table:
        return work(batch, argument)

    options = {"batch_format": "pyarrow", **stage.options}
    function: Any
    # Ray ends the process of a GPU task after each call, which would reload the weights.
    if stage.uses_actors or stage.options.get("num_gpus"):
        function = type(stage.name, (_Actor,), {})
        options["fn_constructor_args"] = (work, stage.argument)
    else:
        function = task
        function.__name__ = stage.name
        options["fn_args"] = (stage.argument,)
    with without_deprecation():
        return dataset.map_batches(function, **options)
