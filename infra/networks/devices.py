"""Choose the device and the precision of a network.

All code that runs a network chooses its device here. PyTorch is only imported when a choice is
made, so that recipes can be validated without it.
"""

import os
import re
from typing import TYPE_CHECKING

from nextscale.infra.errors import ConfigError

if TYPE_CHECKING:
    import torch


def check_device(name: str) -> None:
    """Raise ConfigError if ``name`` is not a valid device name. The device need not exist here."""
    if not re.fullmatch(r"auto|cpu|cuda(:\d+)?", name):
        raise ConfigError(f"device is {name!r}: use cpu, cuda, cuda:N or auto")


def choose_device(name: str = "auto") -> "torch.device":
    """Return the device of this process. Raises ConfigError if it does not exist.

    `auto` is a GPU if the process can use one. If a launcher has started several processes, each
    uses the GPU of its local rank.
    """
    import torch

    check_device(name)
    if name == "cpu" or (name == "auto" and not torch.cuda.is_available()):
        return torch.device("cpu")

    _, _, index_text = name.partition(":")
    index = int(index_text) if index_text else 0
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        index = int(os.environ.get("LOCAL_RANK", index))
    if index >= torch.cuda.device_count():
        raise ConfigError(
            f"device is {name!r}, but GPU {index} is not among the {torch.cuda.device_count()} "
            "visible GPUs: use cpu, set `pool.num_gpus` in a recipe, or train with fewer processes"
        )
    return torch.device("cuda", index)


def choose_dtype(precision: str, device: str) -> "torch.dtype":
    """Return the dtype for "fp32", "bf16" or "auto", which is bf16 if the device supports it."""
    import torch

    if precision != "auto":
        use_bf16 = precision == "bf16"
    elif device == "cpu":
        use_bf16 = bool(torch.cpu.get_capabilities().get("avx512_bf16"))
    else:
        use_bf16 = torch.cuda.is_bf16_supported(including_emulation=False)
    return torch.bfloat16 if use_bf16 else torch.float32
