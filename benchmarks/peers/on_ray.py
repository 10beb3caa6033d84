"""Run our recipes and the stages of NeMo Curator on the same kind of Ray session.

Curator uses its executor for Ray Data. Its default executor reserves a core for each stage,
and so cannot stream on two cores.
"""

import os
from collections.abc import Callable
from typing import Any

NUM_CPUS = 2


def start_ray() -> Any:
    """Start Ray in the same way for both tools, and return its session, which must be kept."""
    from nextscale.infra.cluster import session

    # By default, workers have a low priority. On a busy machine, they would then wait, and the
    # polling of Ray's other processes would count as their work.
    os.environ.update(RAY_worker_niceness="0")
    ray_session = session(num_cpus=NUM_CPUS)
    ray_session.__enter__()
    return ray_session


def prepare_stages(stages: list[Any], count: Callable[[Any], int]) -> Callable[[], dict[str, int]]:
    """Return the work of running the stages. ``count`` gives the items in one of their results."""
    from nemo_curator.backends.ray_data import RayDataExecutor
    from nemo_curator.pipeline import Pipeline

    ray_session = start_ray()

    def work() -> dict[str, int]:
        results = Pipeline("peer", stages=stages).run(RayDataExecutor())
        return {"kept": sum(map(count, results))}

    work.ray_session = ray_session
    return work


def prepare_recipe(folder: str, tree: dict[str, Any], until: str) -> Callable[[], dict[str, int]]:
    """Return the work of running one of our recipes on Ray, from scratch."""
    import shutil

    import nextscale
    from nextscale.pipelines.engine import small_phases
    from nextscale.pipelines.recipes.load import build_recipe

    small_phases.MAX_UNITS = 0  # These few units stand for a large job, which uses Ray Data.
    shutil.rmtree(f"{folder}-workspace", ignore_errors=True)
    recipe = build_recipe({"dataset": "peer", "workspace": f"{folder}-workspace"} | tree)
    ray_session = start_ray()

    def work() -> dict[str, int]:
        return {"kept": nextscale.run(recipe, until).funnel["kept"]}

    work.ray_session = ray_session
    return work
