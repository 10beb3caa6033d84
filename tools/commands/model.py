"""The ``nextscale model`` commands. Those that run a model are in ``lab/commands.py``."""

from typing import Annotated, Literal

from nextscale.infra.messages import echo
from nextscale.tools.commands.options import argument, option, print_next

HELP = "Use trained models: export, sample, evaluate, serve-rewards."


def export(
    checkpoint: Annotated[
        str, argument("The checkpoint to export: a step-… folder of a training run.")
    ],
    folder: Annotated[str, argument("The folder to write the model to.")],
    dtype: Annotated[
        Literal["bfloat16", "float32"], option("Data type of the exported weights.")
    ] = "bfloat16",
) -> None:
    """Write a trained model as a folder of safetensors."""
    import torch

    from nextscale.trainer.export import export

    export(checkpoint, folder, getattr(torch, dtype))
    echo(f"The model is in {folder}")
    print_next("model sample", folder, "a red bus")


COMMANDS = (export,)
