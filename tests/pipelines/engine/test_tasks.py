"""A function runs for many arguments, with and without Ray."""

import os
from pathlib import Path

import pytest

from nextscale.pipelines.engine.tasks import parallel_map


def touch(folder: str, name: str) -> None:
    if name == "bad":
        raise ValueError("a bug")
    Path(folder, name).touch()


def test_parallel_map_runs_in_this_process_without_ray(tmp_path: Path) -> None:
    # `check_each` checks the results, an empty input and an error.
    check_each(tmp_path)
    assert list(parallel_map(os.getpid, [(), ()])) == [os.getpid()] * 2


@pytest.mark.usefixtures("ray_session")
def test_parallel_map_runs_in_other_processes_with_ray(tmp_path: Path) -> None:
    # `check_each` checks the results, an empty input and an error.
    check_each(tmp_path)
    assert os.getpid() not in parallel_map(lambda: os.getpid(), [(), ()])


def check_each(tmp_path: Path) -> None:
    names = [str(number) for number in range(12)]
    results = parallel_map(touch, [(str(tmp_path), name) for name in names])
    assert list(results) == [None] * 12
    assert sorted(path.name for path in tmp_path.iterdir()) == sorted(names)
    assert list(parallel_map(touch, [])) == []
    with pytest.raises(ValueError, match="a bug"):
        list(parallel_map(touch, [(str(tmp_path), "bad")]))
