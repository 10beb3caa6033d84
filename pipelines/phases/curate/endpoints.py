"""Check the models that a run will ask before it starts. Tables that are up to date need none."""

import logging
from collections.abc import Iterator, Sequence
from functools import partial

from nextscale.infra.recipe_paths import as_written
from nextscale.operators.operator import Operator, prepare_operators
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.chat_completions import check_address, check_endpoint
from nextscale.operators.vlm.generate_images import GenerateImages
from nextscale.operators.vlm.request import RequestParameters
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.session import uses_ray
from nextscale.pipelines.engine.status import Comparison
from nextscale.pipelines.recipes.images import ImageRecipe, Vllm
from nextscale.pipelines.recipes.recipe import Recipe

logger = logging.getLogger(__name__)


def check_endpoints(recipe: Recipe, outdated: Sequence[Comparison]) -> None:
    """Raise ConfigError if an endpoint does not answer, or if vLLM cannot run."""
    for operator in _operators(outdated):
        if isinstance(operator, GenerateImages):
            check_address(operator)
        elif isinstance(operator, RequestParameters) and operator.sends_requests:
            check_endpoint(operator.base_url, as_written(operator.model), operator.api_key_env)
    for caption, vllm in vllm_engines(recipe, _operators(outdated)):
        from nextscale.pipelines.phases.curate.vllm_engine import check_vllm  # imports Ray

        check_vllm(caption, vllm)


def prepare_models(outdated: Sequence[Comparison]) -> None:
    """Download and check local models, here and then on all other nodes. Raises ConfigError."""
    operators = _operators(outdated)
    if any("transformers" in getattr(operator, "packages", ()) for operator in operators):
        logger.info("checking the models, which are downloaded if necessary")
    prepare = partial(prepare_operators, operators)
    prepare()
    if uses_ray():  # a session that starts later has only this node
        from nextscale.infra.cluster import run_on_other_nodes

        run_on_other_nodes(prepare)


def wait_for_engines(recipe: Recipe, outdated: Sequence[Comparison]) -> None:
    """Wait until the engines of vLLM fit into the Ray session. Raises ConfigError."""
    for caption, vllm in vllm_engines(recipe, _operators(outdated)):
        from nextscale.pipelines.phases.curate.vllm_engine import require_vllm  # imports Ray

        require_vllm(caption, vllm)


def _operators(outdated: Sequence[Comparison]) -> list[Operator]:
    """Return the operators of these tables. Those of several sources appear once."""
    operators: list[Operator] = []
    for comparison in outdated:
        if isinstance(comparison.table, PhaseSpec):
            operators += [new for new in comparison.table.operators if new not in operators]
    return operators


def vllm_engines(recipe: Recipe, operators: Sequence[Operator]) -> Iterator[tuple[Caption, Vllm]]:
    """Yield those of the operators that run vLLM in the cluster, with its resources."""
    for operator in operators:
        if isinstance(operator, Caption) and operator.engine == "vllm":
            assert isinstance(recipe, ImageRecipe)  # only these recipes have the operator
            yield operator, recipe.captions.vllm
