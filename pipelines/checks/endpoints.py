"""Check, before a run starts, that the models and API endpoints that it needs are available.

Only the operators of outdated tables are checked, because the others will not run.
"""

import logging
from collections.abc import Iterator, Sequence
from functools import partial

from nextscale.infra.errors import ConfigError, prefix_errors
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.answer_files import ANSWERS
from nextscale.infra.waiting import announce_if_slow
from nextscale.operators.image.frame_scores import FrameScores
from nextscale.operators.operator import Operator, prepare_operators
from nextscale.operators.vlm.generate_images import GenerateImages
from nextscale.operators.vlm.request import RequestParameters
from nextscale.operators.vlm.trial import reach_servers, try_servers
from nextscale.operators.vlm.vllm_server import check_vllm
from nextscale.pipelines.asking.ask_servers import require_engines
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.session import uses_ray
from nextscale.pipelines.engine.status import Comparison

logger = logging.getLogger(__name__)

Client = RequestParameters | GenerateImages
"""An operator that may send requests to a server."""


def check_endpoints(storage: Storage, outdated: Sequence[Comparison]) -> None:
    """Try the servers that the outdated tables need from this machine. Raises ConfigError."""
    for table, operator in _list_clients(outdated):
        try_client(table, operator, storage)


def try_client(place: str, operator: Client, workspace: Storage | None) -> None:
    """Try an operator's servers from this machine. A ConfigError starts with ``place``."""
    with prefix_errors(place):
        if isinstance(operator, RequestParameters) and operator.engine == "vllm":
            check_vllm(operator)  # An engine gets its trial when it has started.
            return
        with announce_if_slow(f"trying the server for {place}"):
            if isinstance(operator, GenerateImages):
                operator.try_servers()
            else:
                try_servers(operator, has_answered=bool(workspace and workspace.names(ANSWERS)))


def check_cluster(outdated: Sequence[Comparison]) -> None:
    """Raise ConfigError if a node cannot reach a server, or this machine lacks vLLM's GPUs."""
    for table, operator in _list_clients(outdated):
        if isinstance(operator, RequestParameters) and operator.engine == "vllm":
            require_engines(table, operator, is_needed=False)
        elif uses_ray():
            try_other_nodes(table, operator)


def try_other_nodes(place: str, operator: Client) -> None:
    """Raise a ConfigError that starts with ``place`` if a node cannot reach a server."""
    from nextscale.infra.nodes import run_on_other_nodes

    with prefix_errors(place):
        if isinstance(operator, GenerateImages):
            run_on_other_nodes(partial(operator.try_servers, is_other_node=True))
        elif operator.sends_requests:
            run_on_other_nodes(partial(reach_servers, operator))


def prepare_models(outdated: Sequence[Comparison]) -> None:
    """Download and check the models for the outdated tables, first here and then on other nodes.

    Raises:
        ConfigError: If a model is unusable.
    """
    operators = _operators_to_run(outdated)
    if any("transformers" in operator.packages for operator in operators):
        logger.info("checking the models, which are downloaded if necessary")
    prepare = partial(prepare_operators, operators)
    prepare()
    # If Ray is not running yet, it can only start on this node, so there are no other nodes.
    if operators and uses_ray():
        from nextscale.infra.nodes import run_on_other_nodes

        run_on_other_nodes(prepare)


def _operators_to_run(outdated: Sequence[Comparison]) -> list[Operator]:
    """Return the operators of the outdated tables. An operator that tables share appears once."""
    operators: list[Operator] = []
    for comparison in outdated:
        if isinstance(comparison.table, PhaseSpec):
            operators += [
                operator for operator in comparison.table.operators if operator not in operators
            ]
    return operators


def _list_clients(outdated: Sequence[Comparison]) -> Iterator[tuple[str, Client]]:
    """Yield each distinct operator that will ask a server, with the first table that uses it."""
    seen: list[Operator] = []
    for comparison in outdated:
        phase = comparison.table
        for listed in phase.operators if isinstance(phase, PhaseSpec) else ():
            operator = find_client(phase.table, listed)
            if operator is not None and operator not in seen:
                seen.append(operator)
                yield phase.table, operator


def find_client(place: str, listed: Operator) -> Client | None:
    """Return an operator, or the one that it runs on each frame, if that will ask a server.

    Raises ConfigError if it cannot use its engine.
    """
    operator = listed.operator if isinstance(listed, FrameScores) else listed
    if isinstance(operator, GenerateImages):
        return operator
    if not (isinstance(operator, RequestParameters) and operator.asks_server):
        return None
    if operator is not listed and operator.engine == "vllm":
        raise ConfigError(
            f"{place}: a judge of single frames cannot use `engine: vllm`: run `vllm serve`, and "
            "use the engine openai"
        )
    return operator
