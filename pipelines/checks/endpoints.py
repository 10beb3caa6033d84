"""Check, before a run starts, that the models and API endpoints that it needs are available.

Only the operators of outdated tables are checked, because the others will not run.
"""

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
    """Raise ConfigError if an API or a vLLM engine that the outdated tables need is unavailable."""
    for operator in _operators_to_run(outdated):
        if isinstance(operator, GenerateImages):
            check_address(operator)
        elif isinstance(operator, RequestParameters) and operator.sends_requests:
            check_endpoint(operator.base_url, as_written(operator.model), operator.api_key_env)
    for caption_operator, vllm_settings in vllm_engines(recipe, _operators_to_run(outdated)):
        # The import is late because it loads Ray.
        from nextscale.pipelines.stages.recaption.vllm_engine import check_vllm

        check_vllm(caption_operator, vllm_settings)


def prepare_models(outdated: Sequence[Comparison]) -> None:
    """Download and check the models for the outdated tables, first here and then on other nodes.

    Raises:
        ConfigError: If a model is unusable.
    """
    operators = _operators_to_run(outdated)
    if any("transformers" in getattr(operator, "packages", ()) for operator in operators):
        logger.info("checking the models, which are downloaded if necessary")
    prepare = partial(prepare_operators, operators)
    prepare()
    # If Ray is not running yet, it can only start on this node, so there are no other nodes.
    if uses_ray():
        from nextscale.infra.cluster import run_on_other_nodes

        run_on_other_nodes(prepare)


def wait_for_engines(recipe: Recipe, outdated: Sequence[Comparison]) -> None:
    """Wait until Ray has resources for the needed vLLM engines, or else raise ConfigError."""
    for caption_operator, vllm_settings in vllm_engines(recipe, _operators_to_run(outdated)):
        # The import is late because it loads Ray.
        from nextscale.pipelines.stages.recaption.vllm_engine import require_vllm

        require_vllm(caption_operator, vllm_settings)


def _operators_to_run(outdated: Sequence[Comparison]) -> list[Operator]:
    """Return the operators of the outdated tables. An operator that tables share appears once."""
    operators: list[Operator] = []
    for comparison in outdated:
        if isinstance(comparison.table, PhaseSpec):
            operators += [
                operator for operator in comparison.table.operators if operator not in operators
            ]
    return operators


def vllm_engines(recipe: Recipe, operators: Sequence[Operator]) -> Iterator[tuple[Caption, Vllm]]:
    """Yield each caption operator that runs vLLM in the cluster, with its resource settings."""
    for operator in operators:
        if isinstance(operator, Caption) and operator.engine == "vllm":
            assert isinstance(recipe, ImageRecipe)  # Only image recipes have this operator.
            yield operator, recipe.captions.vllm
