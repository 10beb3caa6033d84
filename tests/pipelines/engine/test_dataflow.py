"""Ray Data gives the rows of the loop, also if most of its tasks return none."""

import pyarrow as pa
import pytest

from nextscale.pipelines.engine.dataflow import GROUP_KEY, Loop, RayData


@pytest.mark.integration
@pytest.mark.usefixtures("ray_session")
@pytest.mark.parametrize("flow_class", [Loop, RayData])
def test_tasks_without_rows_do_not_disturb_later_shuffles(flow_class):
    def create(number):
        has_rows = number % 4 == 3
        return pa.table({GROUP_KEY: [0, 1, number], "value": [1, 2, 3]} if has_rows else {})

    def add(group):
        total = sum(group["value"].to_pylist())
        return pa.table({GROUP_KEY: [total % 2], "value": [total]} if total != 6 else {})

    flow = flow_class(task_bytes=16)  # Each block is then shuffled by its own task.
    sums = flow.map_groups(add, flow.map_numbers(create, range(12)))
    assert sorted(row["value"] for row in flow.collect(sums)) == [3, 3, 3, 3]
    assert flow.collect(flow.map_groups(add, sums)) == [{GROUP_KEY: 0, "value": 12}]
    assert not flow.map_groups(add, flow.map_numbers(create, range(3)))
