"""Turn off the reports that libraries send to their makers. SECURITY.md lists what remains.

Commands, runs and the workers of their Ray sessions have these settings throughout. Code that
starts one of the libraries applies them too, because other programs may call it directly.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from nextscale.infra.global_settings import SharedSettings

HUB_OPT_OUT = "HF_HUB_DISABLE_TELEMETRY"  # It also covers hf_xet, transformers and diffusers.
GCS_OPT_OUT = "GCSFS_NO_TELEMETRY"
OPT_OUTS = {
    GCS_OPT_OUT: "1",
    HUB_OPT_OUT: "1",
    "ORT_DISABLE_TELEMETRY": "1",
    "RAY_USAGE_STATS_ENABLED": "0",
    "VLLM_NO_USAGE_STATS": "1",
    "WANDB_ERROR_REPORTING": "false",
}


def telemetry_variables() -> dict[str, str]:
    """Return the variables for another process: the user's values, or else the `OPT_OUTS`."""
    return {name: os.environ.get(name, value) for name, value in OPT_OUTS.items()}


@contextmanager
def _apply_opt_outs() -> Iterator[None]:
    """Set the variables that the user has not set, and remove them after the block."""
    unset_names = OPT_OUTS.keys() - os.environ.keys()
    with ExitStack() as restore:
        for name in unset_names:
            os.environ[name] = OPT_OUTS[name]
            restore.callback(os.environ.pop, name, None)

        # The hub's client copies its variable to a constant of the same name when it is imported.
        constants = sys.modules.get("huggingface_hub.constants")
        if HUB_OPT_OUT in unset_names and hasattr(constants, HUB_OPT_OUT):
            restore.callback(setattr, constants, HUB_OPT_OUT, getattr(constants, HUB_OPT_OUT))
            setattr(constants, HUB_OPT_OUT, True)
        yield


without_telemetry = SharedSettings(_apply_opt_outs)
"""Libraries and processes that start inside ``with without_telemetry:`` send no reports."""
